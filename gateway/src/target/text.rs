//! Converts a payload for a target that stores text.

use std::borrow::Cow;

/// Returns the payload as text. Trailing NULs, which many syslog senders append, are removed. Other NULs become U+FFFD, because
/// PostgreSQL cannot store them. Each byte that is not part of valid UTF-8 is read as Latin-1.
pub fn text(payload: &[u8]) -> Cow<'_, str> {
    let payload = &payload[..payload.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)];
    match std::str::from_utf8(payload) {
        Ok(text) if !payload.contains(&0) => Cow::Borrowed(text),
        _ => {
            let chunks = payload.utf8_chunks();
            let characters = chunks
                .flat_map(|chunk| chunk.valid().chars().chain(chunk.invalid().iter().map(|byte| char::from(*byte))));
            characters
                .map(|character| if character == '\0' { char::REPLACEMENT_CHARACTER } else { character })
                .collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syslog_becomes_text() {
        for (payload, expected) in [
            (&b"disk is slow\0\0"[..], "disk is slow"),
            (b"L\xfcfter \xc3\xbc\0", "Lüfter ü"),
            (b"a\0b\n", "a\u{fffd}b\n"),
            (b"\0", ""),
        ] {
            assert_eq!(text(payload), expected);
        }
    }
}
