//! Finds text in the values of a payload, also where JSON has escaped it.

use std::sync::Arc;

use memchr::memmem::Finder;

use crate::columns::{Clue, ColumnReader, Kind};
use crate::json::{self, Scanner};
use crate::schema::Schema;
use crate::words::{Dots, Folded};

/// Selects the payloads with a value that contains a text. A payload that is not JSON is one value.
#[derive(Clone, Debug)]
pub struct TextFilter {
    finder: Finder<'static>,
    clue: Arc<Clue>,
    ignores_case: bool,
    unescaped: Vec<u8>,
    scanner: Scanner,
    folded: Folded,
}

impl TextFilter {
    /// Creates a filter for payloads that contain `text`.
    pub fn new(text: &str, ignores_case: bool) -> Self {
        let mut folded = Folded::default();
        let needle = if ignores_case { folded.fold(text.as_bytes(), Dots::Dropped) } else { text.as_bytes() };
        let clue = Arc::new(Clue::new(needle, ignores_case));
        let scanner = Scanner::new(&Schema::json(), 0);
        Self { finder: Finder::new(needle).into_owned(), clue, ignores_case, unescaped: Vec::new(), scanner, folded }
    }

    /// Returns a part of the text that has only one spelling. A search can skip data that does not contain it.
    pub fn literal(&self) -> &[u8] {
        // Besides what JSON requires, common encoders escape `/`, HTML's special characters, and all that is not ASCII.
        let may_be_escaped = |byte: &u8| !(b' '..=b'~').contains(byte) || b"\"\\/<>&'+=`".contains(byte);
        let varies = |byte: &u8| may_be_escaped(byte) || self.ignores_case && byte.is_ascii_alphabetic();
        self.finder.needle().split(varies).max_by_key(|run| run.len()).unwrap_or_default()
    }

    /// Returns whether `payload` has the text.
    pub fn matches(&mut self, payload: &[u8]) -> bool {
        let is_json = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'[' | b'"'));
        if !is_json || self.finder.needle().is_empty() {
            return self.is_in(payload);
        }
        // Most payloads lack the text altogether, and need no parsing.
        self.is_in_escaped(payload)
            && (!self.scanner.is_valid(payload) || json::values(payload).any(|value| self.is_in_escaped(value)))
    }

    /// Searches JSON text both as it is written and with its escapes resolved.
    fn is_in_escaped(&mut self, text: &[u8]) -> bool {
        let mut unescaped = std::mem::take(&mut self.unescaped);
        let is_found = self.is_in(text) || json::unescape(text, &mut unescaped) && self.is_in(&unescaped);
        self.unescaped = unescaped;
        is_found
    }

    fn is_in(&mut self, text: &[u8]) -> bool {
        text.len() * 3 >= self.finder.needle().len()
            && self.finder.find(if self.ignores_case { self.folded.fold(text, Dots::Dropped) } else { text }).is_some()
    }

    /// Returns whether the text can be a part of a number, an address or a time, whose columns have no text.
    fn may_be_in_numbers(&self) -> bool {
        self.finder.needle().iter().all(|byte| b"0123456789.:-tTzZ".contains(byte))
    }

    /// Removes the split rows that lack the text. Returns `None` if the columns are malformed.
    pub(super) fn select(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>) -> Option<()> {
        let mut marks = vec![false; *rows.last()? as usize + 1];
        let uses_entries = !self.may_be_in_numbers();
        let is_searched = |(_, kind): &(usize, Kind)| uses_entries && matches!(kind, Kind::Text | Kind::Literal);
        for (column, _) in reader.used_columns().into_iter().filter(is_searched) {
            mark_entries(reader, (column, rows), &self.clue.clone(), &mut marks, |reader, entry| {
                let (plain, escaped) = (reader.entry(entry), reader.escaped_entry(entry));
                self.is_in(plain) || plain.len() < escaped.len() && self.is_in(escaped)
            })?;
        }
        let needs_printing = |reader: &ColumnReader, shape| !uses_entries || reader.has_extension(shape);
        retain_marked(reader, rows, marks, needs_printing, |payload| self.matches(payload))
    }
}

/// Marks those of `rows` whose entry in a column has a clue and passes a test. Each entry is tested at most once.
pub(super) fn mark_entries(
    reader: &mut ColumnReader,
    (column, rows): (usize, &[u32]),
    clue: &Clue,
    marks: &mut [bool],
    mut test: impl FnMut(&ColumnReader, u64) -> bool,
) -> Option<()> {
    let candidates = reader.candidates(column, rows, clue)?;
    let mut known = vec![None; if candidates.is_empty() { 0 } else { reader.entry_count() }];
    for (row, entry) in candidates {
        marks[row as usize] |= *known[entry as usize].get_or_insert_with(|| test(reader, entry));
    }
    Some(())
}

/// Keeps the rows that are marked or were not split. In the shapes that need it, the other rows are printed and tested.
pub(super) fn retain_marked(
    reader: &mut ColumnReader,
    rows: &mut Vec<u32>,
    mut marks: Vec<bool>,
    needs_printing: impl Fn(&ColumnReader, usize) -> bool,
    mut test: impl FnMut(&[u8]) -> bool,
) -> Option<()> {
    let is_printed = Vec::from_iter((0..reader.shape_count()).map(|shape| shape > 0 && needs_printing(reader, shape)));
    if is_printed.contains(&true) {
        let undecided =
            Vec::from_iter(rows.iter().copied().filter(|row| is_printed[reader.shape(*row)] && !marks[*row as usize]));
        reader.print(&undecided)?;
        undecided.into_iter().for_each(|row| marks[row as usize] = test(reader.payload(row)));
    }
    rows.retain(|row| marks[*row as usize] || !reader.is_split(*row));
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_are_searched() {
        let payload = br#" {"error" : {"code":-1.5,"list":[true,"a \"disk\": x"]},"host":"db\u0031","e":""}"#;
        for (text, expected) in [
            ("err", false),
            ("code", false),
            ("\"host\":", false),
            ("true,", false),
            ("1.5", true),
            ("rue", true),
            ("\"disk\":", true),
            ("db1", true),
        ] {
            assert_eq!(TextFilter::new(text, false).matches(payload), expected, "{text}");
        }
        assert!(TextFilter::new("err", false).matches(br#"{"error": NaN}"#), "invalid JSON is one value");
    }

    #[test]
    fn case_is_ignored_only_on_request() {
        for (text, payload) in [
            ("timed OUT 42", &b"Timed out 42 times"[..]),
            ("ÜBER", r#"{"m":"\u00fcber"}"#.as_bytes()),
            ("ΟΔΟΣ", "οδος".as_bytes()),
            ("istanbul", "İSTANBUL".as_bytes()),
            ("straße", b"\xff STRASSE"),
        ] {
            let mut filter = TextFilter::new(text, true);
            assert!(filter.matches(payload) && !filter.matches(b"other"), "{text}");
            assert!(memchr::memmem::find(payload, filter.literal()).is_some(), "{text}");
            assert!(!TextFilter::new(text, false).matches(payload), "{text}");
        }
    }
}
