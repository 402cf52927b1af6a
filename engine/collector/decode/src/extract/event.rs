//! Reads the event formats of SIEMs: CEF and LEEF. Both have a header with pipes, followed by pairs without quotes.

use super::output::Output;
use super::{find, find_unescaped, is_key_byte, split_last_run, unescape};

pub(super) const CEF_MARKER: &[u8] = b"CEF:";
pub(super) const LEEF_MARKER: &[u8] = b"LEEF:";
const CEF_HEADER: [&str; 7] =
    ["cef_version", "device_vendor", "device_product", "device_version", "event_id", "event_name", "event_severity"];
const LEEF_HEADER: [&str; 5] = ["leef_version", "device_vendor", "device_product", "device_version", "event_id"];
const CEF_ESCAPES: &[u8] = b"\\=|nr";
/// Maximum number of custom labels in a record. The standard defines fewer than 30.
const LABELS_MAX: usize = 64;
/// The delimiters that devices use in LEEF without declaring them. `#011` is a tab that rsyslog has relayed.
const LEEF_DELIMITERS: [&[u8]; 4] = [b"\t", b"#011", b"|", b"^"];

pub(super) fn cef(text: &[u8], buffer: &mut Vec<u8>, out: &mut Output<'_>) -> Option<()> {
    let extension = header(text, CEF_MARKER, CEF_HEADER, buffer, out)?;
    let (mut labels, mut label_count) = ([(&b""[..], &b""[..]); LABELS_MAX], 0);
    for (key, value) in pairs(extension, b" ", false) {
        out.text(key, unescape(value, CEF_ESCAPES, buffer));
        if let (Some(key), [_, ..]) = (key.strip_suffix(b"Label"), value.trim_ascii()) {
            match labels.get_mut(label_count) {
                Some(label) => (*label, label_count) = ((key, value.trim_ascii()), label_count + 1),
                None => *out.is_limited = true,
            }
        }
    }
    // These fields come last, so that a label such as `src` cannot take the name of a standard key.
    if label_count > 0 {
        for (key, value) in pairs(extension, b" ", false) {
            if let Some((_, label)) = labels[..label_count].iter().find(|(labeled, _)| *labeled == key) {
                out.text(label, unescape(value, CEF_ESCAPES, buffer));
            }
        }
    }
    Some(())
}

pub(super) fn leef(text: &[u8], buffer: &mut Vec<u8>, out: &mut Output<'_>) -> Option<()> {
    let rest = header(text, LEEF_MARKER, LEEF_HEADER, buffer, out)?;
    let mut encoded = [0; 4];
    let declared = declared_delimiter(rest);
    let (delimiter, attributes) = match declared {
        // rsyslog writes a control character as `#` and three octal digits.
        Some((letter @ ..' ', attributes)) if find(attributes, &[letter as u8]).is_none() => {
            encoded = [b'#', b'0', b'0' + letter as u8 / 8, b'0' + letter as u8 % 8];
            (&encoded[..], attributes)
        }
        Some((letter, attributes)) => (letter.encode_utf8(&mut encoded).as_bytes(), attributes),
        None => {
            let is_used = |delimiter: &&[u8]| pairs(rest, delimiter, false).nth(1).is_some();
            (LEEF_DELIMITERS.into_iter().find(is_used).unwrap_or(b" "), rest)
        }
    };
    pairs(attributes, delimiter, declared.is_some() || delimiter != b" ").for_each(|(key, value)| out.text(key, value));
    Some(())
}

/// Splits off the optional last field of a LEEF 2.0 header: a character, or its code as in `x5E` or `0x5E`.
fn declared_delimiter(text: &[u8]) -> Option<(char, &[u8])> {
    let end = if text.starts_with(b"||") { 1 } else { find(text, b"|")? };
    let field = str::from_utf8(&text[..end]).ok()?;
    let letter = match field.strip_prefix("0x").or(field.strip_prefix('x')) {
        Some(code) => char::from_u32(u16::from_str_radix(code, 16).ok()?.into())?,
        None if matches!(field, "" | "\\t") => '\t',
        None if field.starts_with("#0") => u8::from_str_radix(&field[1..], 8).ok()?.into(),
        None => field.parse().ok()?,
    };
    Some((letter, &text[end + 1..]))
}

/// Adds the fields of a complete header, and returns the text after it.
fn header<'a, const N: usize>(
    text: &'a [u8],
    marker: &[u8],
    names: [&str; N],
    buffer: &mut Vec<u8>,
    out: &mut Output<'_>,
) -> Option<&'a [u8]> {
    let starts = memchr::memchr_iter(marker[0], text).filter_map(|at| text[at..].strip_prefix(marker));
    let has_version =
        |rest: &&[u8]| matches!(rest, [b'0'..=b'9', b'|', ..] | [b'0'..=b'9', b'.', b'0'..=b'9', b'|', ..]);
    let (mut rest, mut values) = (starts.map(<[u8]>::trim_ascii_start).find(has_version)?, [&b""[..]; N]);
    for (index, value) in values.iter_mut().enumerate() {
        // Some devices omit the last pipe if nothing follows.
        let end = find_unescaped(rest, b'|').or((index == N - 1).then_some(rest.len()))?;
        (*value, rest) = (&rest[..end], rest.get(end + 1..).unwrap_or_default());
    }
    names.iter().zip(values).for_each(|(name, value)| out.text(name.as_bytes(), unescape(value, b"\\|", buffer)));
    Some(rest)
}

/// Returns pairs whose values end only where a delimiter, a key and `=` follow. Many devices escape neither.
fn pairs<'a>(
    text: &'a [u8],
    delimiter: &'a [u8],
    allows_punctuation: bool,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let (is_space, is_tab) = (delimiter == b" ", matches!(delimiter, b"\t" | b"#011"));
    let is_in_key = move |byte| match byte {
        _ if delimiter == [byte] => false,
        b' ' => !is_space,
        // No value contains a tab, so anything may follow it.
        _ if is_tab => byte != b'=',
        // These mark the query of a URL, or quoted text, in a value that contains the delimiter.
        _ if allows_punctuation => !matches!(byte, b'=' | b'?' | b'&' | b'"' | b'\\'),
        _ => is_key_byte(byte) || matches!(byte, b'[' | b']'),
    };
    // Each key has the end of the previous value, its own text, and the start of its value.
    let keys = memchr::memchr_iter(b'=', text).filter_map(move |at| {
        let mut run = split_last_run(&text[..at], is_in_key).0.len();
        // ArcSight's additional data keeps the device's own names, as in `ad.Size(KB)`.
        if is_space && !text[..run].ends_with(b" ") {
            let (before, word) = split_last_run(&text[..at], |byte| !matches!(byte, b' ' | b'=' | b'\\'));
            run = if word.starts_with(b"ad.") { before.len() } else { run };
        }
        // A delimiter of several bytes can look like a part of the key.
        let mut starts = run..if delimiter.len() == 1 { run + 1 } else { at };
        let start = starts.rfind(|&start| text[..start].ends_with(delimiter)).or((run == 0).then_some(0))?;
        let key = Some(text[start..at].trim_ascii()).filter(|key| !key.is_empty())?;
        Some((start.saturating_sub(delimiter.len()), key, at + 1))
    });
    let mut keys = keys.peekable();
    let last = text.strip_suffix(delimiter).unwrap_or(text).trim_ascii_end().len();
    std::iter::from_fn(move || {
        let (_, key, start) = keys.next()?;
        let mut value = text.get(start..keys.peek().map_or(last, |next| next.0)).unwrap_or_default();
        // An omitted attribute leaves its delimiter behind. In CEF, further spaces belong to the value.
        while let Some(shorter) = value.strip_suffix(delimiter).filter(|_| !is_space) {
            value = shorter;
        }
        Some((key, value))
    })
}
