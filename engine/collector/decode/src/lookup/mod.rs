//! Adds fields to a record from a table, the resolver's cache, or an exporter's list of interfaces.
//!
//! - **Threads**: each ingest agent has its own [`Searcher`]. Tables are built and replaced off the data path.
//! - **Invariant**: a lookup never waits. It changes an existing field only with `fill`, and only if that is absent or 0.

mod plan;

use eventstream_record::schema::{Kind, Phase};
use eventstream_record::set::RecordSet;
use eventstream_record::value::{Extensible, SOURCE, Value};

pub(crate) use self::plan::Lookups;
use self::plan::{Lookup, Output};
use crate::counts::Counts;
use crate::flow::{Exporters, InterfaceCache};
use crate::spec::{LookupSource, LookupSpec};
use crate::table::{self, TableReader};

enum Source {
    Table(TableReader),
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
            LookupSource::Table(shared) => Source::Table(TableReader::new(shared.clone())),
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
            if let Source::Table(reader) = &mut self.sources[index] {
                reader.refresh();
                if reader.table.entry_count() == 0 && !lookup.has_fallbacks {
                    counts.count_lookups(index, false, set.rows_with(lookup.key[0]).count_ones());
                    continue;
                }
            }
            (0..set.row_count()).for_each(|row| self.look_up(index, lookup, &mut set.row_mut(row), counts));
        }
    }

    #[inline(always)]
    fn look_up(&mut self, index: usize, lookup: &Lookup, record: &mut impl Extensible, counts: &mut Counts) {
        let Lookup { key, outputs, has_fallbacks } = lookup;
        let first = record.get(key[0]);
        let has_key = !first.is_absent();
        let is_hit = match &mut self.sources[index] {
            Source::Table(reader) => {
                reader.refresh();
                let part = |part: usize| if part == 0 { first } else { record.get(key[part]) };
                let mut row = reader.table.find(key.len(), part, &mut self.key);
                if row.is_some() || *has_fallbacks {
                    for output in outputs {
                        output.set(row.as_mut().map_or(Value::Absent, table::TableRow::take), record);
                    }
                }
                row.is_some()
            }
            Source::Resolver(reader) => {
                let name = resolved(reader, first, &mut self.key);
                outputs.iter().for_each(|output| output.set(name, record));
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
                    output.set(text.map_or(Value::Absent, |text| Value::Text(text.as_bytes())), record);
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
    let row = reader.table.find(1, |_| Value::Address(address), buffer);
    let (name, is_old) = row.map_or((Value::Absent, true), |mut row| (row.take(), row.take() == Value::Bool(true)));
    if is_old {
        reader.shared.request(address);
    }
    name
}

impl Output {
    #[inline(always)]
    fn set(&self, found: Value<'_>, record: &mut impl Extensible) {
        let value = match (found, self.kind) {
            (Value::Unsigned(_) | Value::Float(_), Kind::Number) | (Value::Text(_), Kind::Text) => found,
            (_, Kind::Any) if !found.is_absent() => found,
            _ => self.default_text.as_deref().map_or(self.default_number, Value::Text),
        };
        let is_unset = |own: Value<'_>| matches!(own, Value::Absent | Value::Unsigned(0));
        match self.original.filter(|&original| value.is_absent() || !is_unset(record.get(original))) {
            None => record.set(self.field, value),
            Some(original) if original != self.field => record.copy(original, self.field),
            Some(_) => {}
        }
    }
}
