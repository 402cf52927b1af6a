//! Escapes untrusted text so that it cannot control a terminal, forge a log line or reorder the displayed text.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Returns whether `c` is a control character, line separator or bidirectional override.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns `bytes` as one line of printable text, with escapes such as `\n`, `\u{1b}` and, for invalid UTF-8, `\xff`.
pub fn escaped(bytes: &[u8]) -> Cow<'_, str> {
    if let Some(text) = std::str::from_utf8(bytes).ok().filter(|text| !text.contains(is_unsafe)) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if is_unsafe(c) { out.extend(c.escape_default()) } else { out.push(c) }
        }
        out.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    Cow::Owned(out)
}

/// Escapes the unsafe characters that JSON allows inside strings, without changing the JSON value.
pub fn escaped_json(json: String) -> String {
    let is_left_raw = |c: char| c >= '\x7f' && is_unsafe(c);
    if json.bytes().all(|byte| byte < 0x7f) {
        return json;
    }
    json.chars().fold(String::with_capacity(json.len()), |mut out, c| {
        if is_left_raw(c) {
            let _ = write!(out, "\\u{:04x}", u32::from(c));
        } else {
            out.push(c);
        }
        out
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unsafe_characters_are_escaped() {
        let plain = "grün \"C:\\dir\" नमस्ते 👩‍💻";
        assert_eq!(escaped(plain.as_bytes()), plain);
        assert_eq!(escaped(b"a\x1b[2J\r\n\x7f\xc2\x9b\xe2\x80\xae\x9b"), r"a\u{1b}[2J\r\n\u{7f}\u{9b}\u{202e}\x9b");
        assert_eq!(escaped_json("{\n\"a\": \"ü\u{9b}\x7f\u{202e}\"}".into()), "{\n\"a\": \"ü\\u009b\\u007f\\u202e\"}");
    }
}
