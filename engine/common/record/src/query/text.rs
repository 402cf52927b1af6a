//! Finds text in a payload, also where JSON has escaped it.

use memchr::memmem::Finder;

use crate::json;

/// Selects the payloads that contain a text.
#[derive(Clone, Debug)]
pub struct TextFilter {
    finder: Finder<'static>,
    ignores_case: bool,
    unescaped: Vec<u8>,
    folded: Vec<u8>,
}

impl TextFilter {
    /// Creates a filter for payloads that contain `text`.
    pub fn new(text: &str, ignores_case: bool) -> Self {
        let mut folded = Vec::new();
        let needle = if ignores_case { fold(text.as_bytes(), &mut folded) } else { text.as_bytes() };
        Self { finder: Finder::new(needle).into_owned(), ignores_case, unescaped: Vec::new(), folded: Vec::new() }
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
        let Self { finder, ignores_case, unescaped, folded } = self;
        let mut contains = |text: &[u8]| finder.find(if *ignores_case { fold(text, folded) } else { text }).is_some();
        let is_json = matches!(payload.trim_ascii_start().first(), Some(b'{' | b'[' | b'"'));
        contains(payload) || is_json && json::unescape(payload, unescaped) && contains(unescaped)
    }
}

/// Returns `text` with one case for all letters. Bytes that are not valid UTF-8 stay as they are.
fn fold<'b>(text: &[u8], buffer: &'b mut Vec<u8>) -> &'b [u8] {
    buffer.clear();
    if text.is_ascii() {
        buffer.extend(text.iter().map(u8::to_ascii_lowercase));
        return buffer;
    }
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if letter.is_ascii() {
                buffer.push(letter.to_ascii_lowercase() as u8);
                continue;
            }
            // Going through upper case unites letters that have several lower cases, such as the Greek sigma.
            let folded = letter.to_lowercase().flat_map(char::to_uppercase).flat_map(char::to_lowercase);
            folded.for_each(|letter| buffer.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()));
        }
        buffer.extend_from_slice(chunk.invalid());
    }
    buffer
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
            ("straße", b"\xff STRASSE"),
        ] {
            let mut filter = TextFilter::new(text, true);
            assert!(filter.matches(payload) && !filter.matches(b"other"), "{text}");
            assert!(memchr::memmem::find(payload, filter.literal()).is_some(), "{text}");
            assert!(!TextFilter::new(text, false).matches(payload), "{text}");
        }
    }
}
