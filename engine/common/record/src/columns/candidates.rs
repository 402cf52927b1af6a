//! Finds the entries that may contain a text, with one pass over the loaded frames and without unescaping them.

use std::sync::LazyLock;

use memchr::memmem::Finder;

use super::ColumnReader;
use crate::vector::vectorized;

/// Number of entries that a pass covers in the time that one exact test takes.
const ENTRIES_PER_TEST: usize = 8;
/// Number of bytes that are searched at a time, so that their copy in lower case stays in the L1 cache.
const STEP_BYTES: usize = 16 << 10;

/// The only escape that can stand for a letter.
static UNICODE_ESCAPE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(b"\\u"));

/// A part of a text that every matching entry has verbatim, unless the entry has a `\u` escape or folds beyond ASCII.
#[derive(Clone, Debug)]
pub(crate) struct Clue {
    finder: Finder<'static>,
    ignores_case: bool,
}

impl Clue {
    /// With `ignores_case`, the text must be folded.
    pub(crate) fn new(text: &[u8], ignores_case: bool) -> Self {
        let pieces = text.split(|byte| *byte < b' ' || b"\"\\/".contains(byte));
        let longest = pieces.max_by_key(|piece| piece.len()).unwrap_or_default();
        Self { finder: Finder::new(longest).into_owned(), ignores_case }
    }

    /// Calls `found` with the position of the newline after each entry that may match.
    fn search(&self, entries: &[u8], lower_case: &mut Vec<u8>, mut found: impl FnMut(usize)) {
        let mut each_hit = |text: &[u8], find: &dyn Fn(&[u8]) -> Option<usize>| {
            let mut from = 0;
            while let Some(hit) = find(&text[from..]).map(|at| from + at) {
                let Some(end) = memchr::memchr(b'\n', &text[hit..]).map(|at| hit + at) else { break };
                found(end);
                from = end + 1;
            }
        };
        each_hit(entries, &|text| UNICODE_ESCAPE.find(text));
        if !self.ignores_case {
            return each_hit(entries, &|text| self.finder.find(text));
        }
        lower_case.clear();
        vectorized(
            #[inline(always)]
            || lower_case.extend(entries.iter().map(u8::to_ascii_lowercase)),
        );
        each_hit(lower_case, &|text| self.finder.find(text));
        if !entries.is_ascii() {
            each_hit(entries, &|text| text.iter().position(|byte| !byte.is_ascii()));
        }
    }
}

impl ColumnReader {
    /// Returns each of `rows` whose entry in a column may have the clue's text, together with that entry, which is
    /// unescaped. Returns `None` if the column is malformed.
    pub(crate) fn candidates(&mut self, column: usize, rows: &[u32], clue: &Clue) -> Option<Vec<(u32, u64)>> {
        self.load_narrow(column)?;
        self.load_frames(column, rows)?;
        let found = if rows.len() * ENTRIES_PER_TEST < self.columns[column].dictionary.entry_count {
            self.entries_in(column, rows, |_| true)
        } else {
            self.search(column, rows, clue)
        };
        found.iter().for_each(|(_, entry)| self.unescape(*entry));
        Some(found)
    }

    fn search(&mut self, column: usize, rows: &[u32], clue: &Clue) -> Vec<(u32, u64)> {
        let mut lower_case = std::mem::take(&mut self.buffer);
        // One bit for each byte of the text. It is set for the newline after a candidate.
        let mut ends = Vec::new();
        for mut rest in self.stored_texts(column) {
            while !rest.is_empty() {
                let text = &self.text[rest.clone()];
                let tail = text.get(STEP_BYTES..).and_then(|tail| memchr::memchr(b'\n', tail));
                let step = &text[..tail.map_or(text.len(), |at| STEP_BYTES + at + 1)];
                clue.search(step, &mut lower_case, |end| {
                    ends.resize(self.text.len().div_ceil(64), 0_u64);
                    ends[(rest.start + end) / 64] |= 1 << ((rest.start + end) % 64);
                });
                rest.start += step.len();
            }
        }
        self.buffer = lower_case;
        if ends.is_empty() {
            return Vec::new();
        }
        self.entries_in(column, rows, |entry| {
            let end = self.stored_entry(entry).end;
            ends[end / 64] >> (end % 64) & 1 == 1
        })
    }
}
