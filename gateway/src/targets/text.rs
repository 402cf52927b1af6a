//! Converts payloads and times for a target that stores text.

use std::borrow::Cow;

use crate::item::without_trailing_nuls;

/// Appends an RFC 3339 time in UTC, with microseconds.
pub fn write_time(time_ns: i64, out: &mut Vec<u8>) {
    let (seconds, microseconds) = (time_ns.div_euclid(1_000_000_000), time_ns.rem_euclid(1_000_000_000) / 1000);
    let ((year, month, day), clock) =
        (eventstream_record::date(seconds.div_euclid(86_400)), seconds.rem_euclid(86_400));
    let numbers = [year, month, day, clock / 3600, clock / 60 % 60, clock % 60, microseconds];
    for ((number, digit_count), separator) in numbers.into_iter().zip([4, 2, 2, 2, 2, 2, 6]).zip(*b"--T::.Z") {
        out.extend((0..digit_count).rev().map(|power| b'0' + (number / 10_i64.pow(power) % 10) as u8));
        out.push(separator);
    }
}

/// Returns the payload as text. Trailing NULs, which many syslog senders append, are removed. Other NULs become U+FFFD, because
/// PostgreSQL cannot store them. Each byte that is not part of valid UTF-8 is read as Latin-1.
pub fn text(payload: &[u8]) -> Cow<'_, str> {
    let payload = without_trailing_nuls(payload);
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

/// Escapes the control characters from `start` on in octal, as rsyslog does: a newline becomes `#012`.
pub fn escape_controls(out: &mut Vec<u8>, start: usize, escapes_tabs: bool) {
    // There is no early exit, so that the compiler can vectorize the loop.
    if out[start..].iter().fold(b' ', |least, byte| least.min(*byte)) == b' ' {
        return;
    }
    for byte in out.split_off(start) {
        if byte < b' ' && (escapes_tabs || byte != b'\t') {
            out.extend_from_slice(&[b'#', b'0', b'0' + byte / 8, b'0' + byte % 8]);
        } else {
            out.push(byte);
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
