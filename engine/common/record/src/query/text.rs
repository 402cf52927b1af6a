//! Finds text in a payload, also where JSON has escaped it.

use std::sync::Arc;

use memchr::memmem::Finder;

use crate::columns::{Clue, ColumnReader, Kind};
use crate::json;
use crate::words::{Dots, Folded};

/// Selects the payloads that contain a text.
#[derive(Clone, Debug)]
pub struct TextFilter {
    finder: Finder<'static>,
    clue: Arc<Clue>,
    ignores_case: bool,
    unescaped: Vec<u8>,
    folded: Folded,
}

impl TextFilter {
    /// Creates a filter for payloads that contain `text`.
    pub fn new(text: &str, ignores_case: bool) -> Self {
        let mut folded = Folded::default();
        let needle = if ignores_case { folded.fold(text.as_bytes(), Dots::Dropped) } else { text.as_bytes() };
        let clue = Arc::new(Clue::new(needle, ignores_case));
        Self { finder: Finder::new(needle).into_owned(), clue, ignores_case, unescaped: Vec::new(), folded }
    }

    /// Returns a part of the text that has only one spelling. A search can skip data that does not contain it.
    pub fn literal(&self) -> &[u8] {
        // Besides what JSON requires, common encoders escape `/`, HTML's special characters, and all that is not ASCII.
        let may_be_escaped = |byte: &u8| !(b' '..=b'~').contains(byte) || b"\"\\/<>&'+=`".contains(byte);
        let varies = |byte: &u8| may_be_escaped(byte) || self.ignores_case && byte.is_ascii_alphabetic();
        self.finder.needle().split(varies).max_by_key(|run| run.len()).unwrap_or_default()
    }

    /// Returns whether `payload` contains the text.
    pub fn matches(&mut self, payload: &[u8]) -> bool {
        let Self { finder, ignores_case, unescaped, folded, .. } = self;
        let mut contains =
            |text: &[u8]| finder.find(if *ignores_case { folded.fold(text, Dots::Dropped) } else { text }).is_some();
        let is_json = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'[' | b'"'));
        contains(payload) || is_json && json::unescape(payload, unescaped) && contains(unescaped)
    }

    fn is_in(&mut self, text: &[u8]) -> bool {
        text.len() * 3 >= self.finder.needle().len()
            && self.finder.find(if self.ignores_case { self.folded.fold(text, Dots::Dropped) } else { text }).is_some()
    }

    /// Returns whether the text can occur only within one key or within one string that is stored as text.
    fn is_only_in_strings(&self) -> bool {
        let text = String::from_utf8_lossy(self.finder.needle());
        let inner = text.trim_matches(|letter| "{}:, \t\r\n".contains(letter));
        let is_in_literal = ["true", "false", "null"].iter().any(|literal| literal.contains(inner));
        !text.contains('"') && !is_in_literal && !inner.chars().all(|letter| "0123456789.:+-eEtTzZ".contains(letter))
    }

    /// Removes the split rows that lack the text. Returns `None` if the columns are malformed.
    pub(super) fn select(&mut self, reader: &mut ColumnReader, rows: &mut Vec<u32>) -> Option<()> {
        let mut marks = vec![false; *rows.last()? as usize + 1];
        let is_in_key = reader.used_shapes().flat_map(|shape| reader.fragments(shape)).any(|text| self.is_in(text));
        let uses_entries = self.is_only_in_strings() && !is_in_key;
        for (column, _) in reader.used_columns().into_iter().filter(|(_, kind)| uses_entries && *kind == Kind::Text) {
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
