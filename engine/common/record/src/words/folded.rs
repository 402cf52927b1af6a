//! Gives all letters of a text one case, and finds where its words start and end.

use memchr::memmem::Finder;

use super::escapes;

/// The lower case of `İ` is `i` followed by this mark, which is not a letter.
const DOT_ABOVE: char = '\u{307}';

/// The treatment of the dot of `İ`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Dots {
    /// `İ` equals `i`, as it does in a word.
    Dropped,
    /// `İ` ends a run.
    Kept,
}

/// A buffer for text with one case for all letters. Bytes that are not valid UTF-8 stay as they are.
#[derive(Clone, Debug, Default)]
pub(crate) struct Folded {
    pub(super) text: Vec<u8>,
    /// Whether the last text depends on [`Dots`].
    pub(crate) has_dots: bool,
}

impl Folded {
    pub(crate) fn fold(&mut self, text: &[u8], dots: Dots) -> &[u8] {
        self.text.clear();
        self.has_dots = false;
        self.append(text, dots);
        &self.text
    }

    /// Folds a text without dots, and returns the positions in the result at which its escapes end.
    pub(super) fn fold_with_escapes(&mut self, text: &[u8]) -> Vec<usize> {
        let (mut ends, mut start, dots) = (escapes::ends(text), 0, Dots::Dropped);
        self.fold(&[], dots);
        for end in &mut ends {
            self.append(&text[start..*end], dots);
            start = std::mem::replace(end, self.text.len());
        }
        self.append(&text[start..], dots);
        ends
    }

    fn append(&mut self, text: &[u8], dots: Dots) {
        if text.is_ascii() {
            return self.text.extend(text.iter().map(u8::to_ascii_lowercase));
        }
        for chunk in text.utf8_chunks() {
            for letter in chunk.valid().chars() {
                if letter.is_ascii() {
                    self.text.push(letter.to_ascii_lowercase() as u8);
                } else if is_cjk(letter) {
                    self.push(letter, dots);
                } else {
                    // Going through upper case unites letters that have several lower cases, such as the Greek sigma.
                    let folded = letter.to_lowercase().flat_map(char::to_uppercase).flat_map(char::to_lowercase);
                    folded.for_each(|letter| self.push(letter, dots));
                }
            }
            self.text.extend_from_slice(chunk.invalid());
        }
    }

    fn push(&mut self, letter: char, dots: Dots) {
        let is_dot = letter == DOT_ABOVE && self.text.ends_with(b"i");
        self.has_dots |= is_dot;
        if !is_dot || dots == Dots::Kept {
            self.text.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }

    /// Returns whether `text` has a folded term that neither starts nor ends inside a word.
    pub(crate) fn has_words(&mut self, text: &[u8], term: &Finder<'_>) -> bool {
        let mut escape_ends = None;
        self.fold(text, Dots::Dropped);
        self.has(term, is_same_word, |folded, start| {
            let ends = escape_ends.get_or_insert_with(|| folded.fold_with_escapes(text));
            ends.binary_search(&start).is_ok()
        })
    }

    /// Returns whether `text` has a folded term that neither starts nor ends inside a run.
    pub(crate) fn has_runs(&mut self, text: &[u8], term: &Finder<'_>) -> bool {
        self.fold(text, Dots::Kept);
        self.has(term, is_same_run, |_, _| false)
    }

    fn has(
        &mut self,
        term: &Finder<'_>,
        joins: impl Fn(char, char) -> bool,
        mut follows_escape: impl FnMut(&mut Self, usize) -> bool,
    ) -> bool {
        let mut from = 0;
        while let Some(start) = term.find(&self.text[from..]).map(|at| from + at) {
            let is_edge = |at| self.around(at).is_none_or(|(before, after)| !joins(before, after));
            if is_edge(start + term.needle().len()) && (is_edge(start) || follows_escape(self, start)) {
                return true;
            }
            from = start + 1;
        }
        false
    }

    /// Returns the characters on both sides of a position.
    fn around(&self, at: usize) -> Option<(char, char)> {
        let before = self.text[at.saturating_sub(4)..at].utf8_chunks().last().filter(|it| it.invalid().is_empty())?;
        let after = self.text[at..self.text.len().min(at + 4)].utf8_chunks().next()?;
        before.valid().chars().next_back().zip(after.valid().chars().next())
    }
}

fn is_same_run(before: char, after: char) -> bool {
    before.is_alphanumeric() && after.is_alphanumeric()
}

fn is_same_word(before: char, after: char) -> bool {
    is_same_run(before, after) && is_cjk(before) == is_cjk(after)
}

/// Splits folded text at each character that is no letter or digit. Some of the runs are empty.
pub(crate) fn runs(text: &[u8]) -> impl Iterator<Item = &str> {
    text.utf8_chunks().flat_map(|chunk| chunk.valid().split(|letter: char| !letter.is_alphanumeric()))
}

/// Splits a run where Chinese, Japanese or Korean meets another script.
pub(crate) fn words(mut run: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let (starts_with_cjk, word) = (is_cjk(run.chars().next()?), run);
        run = run.trim_start_matches(|letter| is_cjk(letter) == starts_with_cjk);
        Some(&word[..word.len() - run.len()])
    })
}

/// Returns whether a character is in the Unicode blocks of Han, kana, Bopomofo or Hangul, none of which has cases.
const fn is_cjk(letter: char) -> bool {
    matches!(
        letter as u32,
        0x1100..0x1200
            | 0x2e80..0xa000
            | 0xa960..0xa980
            | 0xac00..0xd800
            | 0xf900..0xfb00
            | 0xff66..0xffe0
            | 0x1_aff0..0x1_b170
            | 0x2_0000..0x4_0000
    )
}
