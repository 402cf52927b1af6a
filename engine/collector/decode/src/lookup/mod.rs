//! Adds fields to a record from a table, the resolver's cache, or an exporter's list of interfaces.
//!
//! - **Threads**: each ingest agent has its own [`Searcher`]. Tables are built and replaced off the data path.
//! - **Invariant**: a lookup never waits. It changes an existing field only with `fill`, and only if that is absent or 0.

mod plan;

use eventstream_record::schema::{Kind, Phase};
use eventstream_record::set::{Memo, ROWS_MAX, RecordSet};
use eventstream_record::value::{Extensible, Found, SOURCE, Value};

pub(crate) use self::plan::Lookups;
use self::plan::{Lookup, Output};
use crate::counts::Counts;
use crate::flow::{Exporters, InterfaceCache};
use crate::spec::{LookupSource, LookupSpec};
use crate::table::{self, TableReader, TableRow};

/// The position for a key without a row.
const NO_ROW: u32 = u32::MAX;

enum Source {
    /// Holds the positions of the keys that recent sets had, and the version of the table that has them.
    Table(TableReader, Memo, u64),
    Resolver(TableReader),
    Exporter(InterfaceCache),
}

/// One agent's state for the lookups of an input.
pub(crate) struct Searcher {
    /// One for each lookup.
    sources: Vec<Source>,
    key: Vec<u8>,
}

impl Searcher {
    pub(crate) fn new(specs: &[LookupSpec], exporters: &Exporters) -> Self {
        let source = |spec: &LookupSpec| match &spec.source {
            LookupSource::Table(shared) => Source::Table(TableReader::new(shared.clone()), Memo::default(), 0),
            LookupSource::Resolver(shared) => Source::Resolver(TableReader::new(shared.clone())),
            LookupSource::Exporter => Source::Exporter(InterfaceCache::new(exporters)),
        };
        Self { sources: specs.iter().map(source).collect(), key: Vec::with_capacity(table::KEY_BYTES_MAX) }
    }

    /// Runs the lookups that are due before `phase`.
    #[inline]
    pub(crate) fn run(&mut self, lookups: &Lookups, phase: Phase, record: &mut impl Extensible, counts: &mut Counts) {
        for &index in lookups.due(phase) {
            self.look_up(index, &lookups.all[index], record, counts);
        }
    }

    /// Like [`run`](Self::run), for each record of a set.
    pub(crate) fn run_on_set(&mut self, lookups: &Lookups, phase: Phase, set: &mut RecordSet, counts: &mut Counts) {
        for &index in lookups.due(phase) {
            let lookup = &lookups.all[index];
            let Source::Table(reader, memo, memo_version) = &mut self.sources[index] else {
                (0..set.row_count()).for_each(|row| self.look_up(index, lookup, &mut set.row_mut(row), counts));
                continue;
            };
            reader.refresh();
            let table = &*reader.table;
            let with_key = set.rows_with(lookup.key[0]);
            if table.entry_count() == 0 && !lookup.has_fallbacks {
                counts.count_lookups(index, false, with_key.count_ones());
                continue;
            }
            if std::mem::replace(memo_version, reader.version) != reader.version {
                memo.clear();
            }
            let mut find = |row| {
                table.find(lookup.key.len(), |part| set.get(lookup.key[part], row), &mut self.key).unwrap_or(NO_ROW)
            };
            // The addresses in a network rarely repeat.
            let positions = match table.has_networks() {
                true => std::array::from_fn(|row| if row < set.row_count() { find(row) } else { NO_ROW }),
                false => memo.resolve(set, &lookup.key, find),
            };
            let mut rows = [TableRow::default(); ROWS_MAX];
            let mut hit_count = 0;
            for (row, &position) in rows.iter_mut().zip(&positions[..set.row_count()]) {
                *row = table.row(position);
                row.prefetch();
                hit_count += u32::from(position != NO_ROW);
            }
            lookup.outputs.iter().for_each(|output| output.fill(&mut rows, set));
            counts.count_lookups(index, true, hit_count);
            counts.count_lookups(index, false, with_key.count_ones() - hit_count);
        }
    }

    #[inline(always)]
    fn look_up(&mut self, index: usize, lookup: &Lookup, record: &mut impl Extensible, counts: &mut Counts) {
        let Lookup { key, outputs, has_fallbacks } = lookup;
        let first = record.get(key[0]);
        let has_key = !first.is_absent();
        let is_hit = match &mut self.sources[index] {
            Source::Table(reader, ..) => {
                reader.refresh();
                let part = |part: usize| if part == 0 { first } else { record.get(key[part]) };
                let position = reader.table.find(key.len(), part, &mut self.key);
                if position.is_some() || *has_fallbacks {
                    let mut row = reader.table.row(position.unwrap_or(NO_ROW));
                    outputs.iter().for_each(|output| output.set(row.take(), record));
                }
                position.is_some()
            }
            Source::Resolver(reader) => {
                let name = resolved(reader, first, &mut self.key);
                outputs.iter().for_each(|output| output.set(Found::Value(name), record));
                !name.is_absent()
            }
            Source::Exporter(cache) => {
                let found = match (record.get(SOURCE), first) {
                    (Value::Address(source), Value::Unsigned(interface)) => {
                        cache.get(source, record.origin(), interface)
                    }
                    _ => None,
                };
                for output in outputs {
                    let text = found.map(|it| if output.is_description { &it.description } else { &it.name });
                    let text = text.filter(|text| !text.is_empty());
                    output.set(Found::Value(text.map_or(Value::Absent, |text| Value::Text(text.as_bytes()))), record);
                }
                found.is_some()
            }
        };
        counts.count_lookups(index, is_hit, has_key.into());
    }
}

/// Returns the cached name of an address, and requests it if it is missing or old.
fn resolved<'a>(reader: &'a mut TableReader, key: Value<'_>, buffer: &mut Vec<u8>) -> Value<'a> {
    let Some(address) = table::address_of(key) else { return Value::Absent };
    reader.refresh();
    let row = reader.table.find(1, |_| Value::Address(address), buffer).map(|position| reader.table.row(position));
    let (name, is_old) =
        row.map_or((Value::Absent, true), |mut row| (row.take_value(), row.take_value() == Value::Bool(true)));
    if is_old {
        reader.shared.request(address);
    }
    name
}

impl Output {
    /// Returns what was found, or the default if that does not suit the field.
    #[inline(always)]
    fn or_default<'a>(&'a self, found: Found<'a>) -> Found<'a> {
        let found = match (found, self.kind) {
            (Found::Value(Value::Unsigned(_) | Value::Float(_)), Kind::Number)
            | (Found::Value(Value::Text(_)) | Found::Interned(_), Kind::Text) => found,
            (_, Kind::Any) if !found.is_absent() => found,
            _ => match self.default_interned {
                Some(text) => Found::Interned(text),
                None => Found::Value(self.default_text.as_deref().map_or(self.default_number, Value::Text)),
            },
        };
        match found {
            Found::Interned(text) if !self.is_only_table => Found::Value(Value::Text(text.text())),
            found => found,
        }
    }

    #[inline(always)]
    fn set(&self, found: Found<'_>, record: &mut impl Extensible) {
        let found = self.or_default(found);
        let is_unset = |own: Value<'_>| matches!(own, Value::Absent | Value::Unsigned(0));
        match (self.original.filter(|&original| found.is_absent() || !is_unset(record.get(original))), found) {
            (None, Found::Value(value)) => record.set(self.field, value),
            (None, Found::Interned(text)) => record.set_interned(self.field, text),
            (Some(original), _) if original != self.field => record.copy(original, self.field),
            (Some(_), _) => {}
        }
    }

    /// Sets the field in each record of a set, from the next value of its table row.
    #[inline(never)]
    fn fill(&self, rows: &mut [TableRow<'_>; ROWS_MAX], set: &mut RecordSet) {
        match self.original {
            None => set.fill_found(
                self.field,
                #[inline(always)]
                |row| self.or_default(rows[row].take()),
            ),
            Some(_) => (0..set.row_count()).for_each(|row| self.set(rows[row].take(), &mut set.row_mut(row))),
        }
    }
}
