//! Finds whole words in the values of a payload, in any case.

use std::sync::Arc;

use memchr::memmem::Finder;

use super::text::{mark_entries, retain_marked};
use crate::columns::{BlockFilter, Clue, ColumnReader, Kind, address_key, as_in_json};
use crate::json::{Scanner, unescape, values};
use crate::scalars::Window;
use crate::schema::Schema;
use crate::value::{Address, Value, decimal};
use crate::words::{Dots, Folded, keys, runs, words};

/// Selects the payloads with a value that contains a term as whole [words or runs](crate::words). A payload that is not
/// JSON is one value.
#[derive(Clone, Debug)]
pub struct WordFilter {
    finder: Finder<'static>,
    /// The term with [`Dots::Kept`].
    dotted: Finder<'static>,
    clue: Arc<Clue>,
    word_keys: Vec<u64>,
    run_keys: Vec<u64>,
    /// The keys of the runs that every match has, whatever surrounds it.
    inner_keys: Vec<u64>,
    /// The only number and the only IPv4 address that contain the term.
    number: Option<u64>,
    address: Option<u32>,
    is_part_of_address: bool,
    is_part_of_time: bool,
    scanner: Scanner,
    folded: Folded,
}

impl WordFilter {
    /// Returns `None` if the term has no letter or digit.
    pub fn new(term: &str) -> Option<Self> {
        let mut folded = Folded::default();
        let [text, dotted] = [Dots::Dropped, Dots::Kept].map(|dots| folded.fold(term.as_bytes(), dots).to_vec());
        let run_keys = Some(keys(runs(&dotted))).filter(|keys| !keys.is_empty())?;
        // An `i` can match an `İ`, which ends a run.
        let inner = runs(&text).take(runs(&text).count() - 1).skip(1).filter(|run| !run.contains('i'));
        let address = term.parse::<std::net::Ipv4Addr>().ok().map(u32::from);
        let is_in_time = |word: &[u8]| match word.iter().all(u8::is_ascii_digit) {
            true => matches!(word.len(), 0 | 2 | 4),
            false => word.iter().all(|byte| b"0123456789tz".contains(byte)),
        };
        let is_in_address = |word: &[u8]| word.is_empty() || decimal(word).is_some_and(|octet| octet < 256);
        Some(Self {
            number: decimal(&text).filter(|number| number.to_string() == term),
            is_part_of_address: address.is_none() && text.split(|byte| *byte == b'.').all(is_in_address),
            is_part_of_time: address.is_none() && text.split(|byte| b"-:.".contains(byte)).all(is_in_time),
            finder: Finder::new(&text).into_owned(),
            dotted: Finder::new(&dotted).into_owned(),
            clue: Arc::new(Clue::new(&text, true)),
            word_keys: keys(runs(&text).flat_map(words)),
            run_keys,
            inner_keys: keys(inner),
            address,
            scanner: Scanner::new(&Schema::json(), 0),
            folded,
        })
    }

    /// Returns whether a block may have the term outside of its numeric columns.
    pub(crate) fn may_be_in_text(&self, filter: &BlockFilter<'_>) -> bool {
        let is_ascii = self.dotted.needle().is_ascii();
        self.word_keys.iter().all(|key| filter.may_have_word(*key, is_ascii))
            && self.inner_keys.iter().all(|key| filter.may_have(*key, is_ascii))
            || self.run_keys != self.word_keys && self.may_be_runs(filter)
    }

    /// Returns whether a block may have the term as whole runs, as it does if a value equals the term.
    pub(crate) fn may_be_runs(&self, filter: &BlockFilter<'_>) -> bool {
        self.run_keys.iter().all(|key| filter.may_have(*key, self.dotted.needle().is_ascii()))
    }

    /// Returns whether a block may have the term in its numeric columns.
    pub(crate) fn may_be_in_numbers(&self, filter: &BlockFilter<'_>) -> bool {
        let may_have = |address| filter.may_have(address_key(Address::of_v4(address)), true);
        self.number.is_some() || self.is_part_of_address || self.is_part_of_time || self.address.is_some_and(may_have)
    }

    fn is_in(&mut self, value: &[u8]) -> bool {
        // Without dots, whole runs are also whole words.
        self.folded.has_words(value, &self.finder) || self.folded.has_dots && self.folded.has_runs(value, &self.dotted)
    }

    /// Returns whether `payload` has the term.
    pub fn matches(&mut self, payload: &[u8]) -> bool {
        let is_anywhere = self.is_in(payload);
        if !is_anywhere && !payload.contains(&b'\\') || !self.scanner.is_valid(payload) {
            return is_anywhere;
        }
        let mut unescaped = Vec::new();
        values(payload).any(|value| self.is_in(if unescape(value, &mut unescaped) { &unescaped } else { value }))
    }

    /// Removes the split rows that lack the term. Returns `None` if the columns are malformed.
    pub(super) fn select(
        &mut self,
        reader: &mut ColumnReader,
        rows: &mut Vec<u32>,
        may_be_in_text: bool,
    ) -> Option<()> {
        let mut marks = vec![false; *rows.last()? as usize + 1];
        for (column, kind) in reader.used_columns() {
            let (only, is_part) = match kind {
                Kind::Unsigned => (self.number, false),
                Kind::Ipv4 => (self.address.map(u64::from), self.is_part_of_address),
                Kind::Time => (None, self.is_part_of_time),
                Kind::Text | Kind::Literal if may_be_in_text => {
                    mark_entries(reader, (column, rows), &self.clue.clone(), &mut marks, |reader, entry| {
                        self.is_in(reader.entry(entry))
                    })?;
                    continue;
                }
                _ => continue,
            };
            if is_part || only.is_some_and(|only| reader.range(column).contains(&only)) {
                reader.load(column)?;
                let values = reader.values_of(column);
                reader.for_each_value(column, rows, |row, index| {
                    marks[row as usize] |= match only {
                        Some(only) => values[index] == only,
                        None => match as_in_json(reader, kind, values[index], &mut Window::default()) {
                            Value::Text(text) => self.is_in(text),
                            _ => false,
                        },
                    };
                });
            }
        }
        let needs_printing = |reader: &ColumnReader, shape| may_be_in_text && reader.has_extension(shape);
        retain_marked(reader, rows, marks, needs_printing, |payload| self.matches(payload))
    }
}
