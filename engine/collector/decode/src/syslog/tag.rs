//! Finds the name and process id of the program that sent a message.

use eventstream_record::value::split_before;

use super::abbreviations;
use super::words::{
    WORD_BYTES_MAX, is_alphabetic, is_event_record, is_level, is_number, is_numeric_container_id, is_selector, name,
    skip, word,
};

/// The length at which relays cut a tag (RFC 3164, section 4.1.3).
const TAG_BYTES_MAX: usize = 32;

#[derive(Clone, Copy)]
pub(super) struct Tag<'a> {
    pub(super) app: &'a [u8],
    pub(super) procid: &'a [u8],
    pub(super) message: &'a [u8],
}

impl<'a> Tag<'a> {
    /// Splits `app[procid]: message`. Either the brackets or the colon must be present.
    #[inline]
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        let is_end = |byte| matches!(byte, 0..=b' ' | b':' | b'[' | b'=' | b',' | b'"' | b'{' | b'<' | b'|' | b'%');
        let (app, rest) = text.split_at(text.len() - split_before(name(text).1, is_end).1.len());
        if !(1..=WORD_BYTES_MAX).contains(&app.len()) {
            return None;
        }
        let (procid, message) = match rest {
            [b'[', rest @ ..] => match split_before(rest, |byte| byte == b']' || byte == b' ') {
                (procid, _) if procid.len() > WORD_BYTES_MAX => return None,
                (procid, [b']', b':', rest @ ..]) => (procid, rest),
                (procid, [b']', rest @ ..]) if is_number(procid) => (procid, rest),
                // The process id may have lost digits, so it stays in the message.
                (_, rest) if text.len() - rest.len() == TAG_BYTES_MAX => (&[][..], text),
                _ => return None,
            },
            [b':', b'!'..=b'~', ..] if let Some(tag) = Self::with_colons(text) => return Some(tag),
            [b':', rest @ ..] if !is_event_record(text) && is_program(app, rest) => (&[][..], rest),
            _ => return None,
        };
        Some(Self { app, procid, message: skip(message, b" ") })
    }

    /// Splits a tag such as `nginx:1.27[812]:`, which Docker makes of an image's name.
    #[inline(never)]
    fn with_colons(text: &'a [u8]) -> Option<Self> {
        let is_end = |byte: u8| !byte.is_ascii_alphanumeric() && !b".-_/:@".contains(&byte);
        let (app @ [.., last], [b'[', rest @ ..]) = split_before(text, is_end) else { return None };
        let (procid, [b']', b':', message @ ..]) = split_before(rest, |byte| !byte.is_ascii_digit()) else {
            return None;
        };
        let (first, after) = split_before(app, |byte| byte == b':');
        let is_name = last.is_ascii_alphanumeric()
            && app.iter().any(u8::is_ascii_alphabetic)
            && !after.starts_with(b"://")
            && !is_line_card(first)
            // An image's name is in lower case, unlike the level in `ERROR:root[8]:`.
            && !(is_level(first) && first[0].is_ascii_uppercase());
        let is_tag = is_name && app.len() <= WORD_BYTES_MAX && (1..=WORD_BYTES_MAX).contains(&procid.len());
        is_tag.then(|| Self { app, procid, message: skip(message, b" ") })
    }

    /// Finds the tag after a second copy of the host's name, or of its first label, as UniFi devices send it.
    pub(super) fn after_repeated_host(host: &[u8], text: &'a [u8]) -> Option<Self> {
        let (repeated, rest) = word(text);
        let ([] | [b'.', ..]) = host.strip_prefix(repeated)? else { return None };
        // The host `backup` may well send "backup finished: 3 files".
        Self::parse(rest).filter(|tag| !tag.procid.is_empty() || !repeated.iter().all(u8::is_ascii_lowercase))
    }

    /// Finds a tag after one or two words that are not prose. The message keeps those words, and so the tag too.
    pub(super) fn after_other_words(text: &'a [u8]) -> Option<Self> {
        let mut rest = text;
        for _ in 0..2 {
            let (skipped, [b' ', after @ ..]) =
                split_before(rest, |byte| matches!(byte, b' ' | b'=' | b'"' | b'|' | b'/' | b'%'))
            else {
                return None;
            };
            let is_prose = !skipped.iter().any(u8::is_ascii_digit) && !is_level(skipped) && !is_selector(skipped);
            if is_prose {
                return None;
            }
            rest = after.trim_ascii_start();
            if let Some(tag) = Self::parse(rest) {
                let has_procid = is_number(tag.procid) && word(rest).0.ends_with(b":");
                return (has_procid || is_header_field(skipped)).then_some(Self { message: text, ..tag });
            }
        }
        None
    }

    /// Recognizes a name that ends with a space by what follows it. The message keeps the name.
    pub(super) fn without_colon(text: &'a [u8]) -> Option<Self> {
        let (app @ [b'A'..=b'Z' | b'a'..=b'z', ..], [b' ', rest @ ..]) = name(text) else { return None };
        let is_tag = is_event_record(rest)
            || rest.starts_with(b"{\"")
            || rest.starts_with(b"-: ")
            || (rest.starts_with(b": ") && app[0].is_ascii_lowercase() && !is_alphabetic(app))
            || (app.contains(&b'_') && is_number(word(rest).0));
        (is_tag && app.len() <= WORD_BYTES_MAX && !is_level(app)).then_some(Self { app, procid: &[], message: text })
    }
}

/// Returns whether `label`, which a colon and `rest` follow, can be the name of a program.
fn is_program(label: &[u8], rest: &[u8]) -> bool {
    let is_text = match rest {
        // A relay has removed a Cisco timestamp, except for its zone.
        [b' ', b'%', ..] => matches!(label, b"UTC" | b"GMT") || abbreviations::meanings(label).is_some(),
        // A list such as `Severity: Low, Category: Audit`.
        [b' ', value @ ..] if label[0].is_ascii_uppercase() => {
            let next = name(value).1.strip_prefix(b", ").map(name);
            matches!(next, Some(([b'A'..=b'Z', ..], [b':', b' ', ..])))
        }
        [] | [b' ', ..] => false,
        // A URL, a path or an address.
        [b'/', b'/', ..] | [b'\\' | b':', ..] => true,
        [b'0'..=b'9', ..] if label.iter().any(|byte| matches!(byte, b'0'..=b'9' | b'.')) => true,
        _ if is_line_card(label) => true,
        _ => {
            label.len() <= 4
                && label.iter().all(u8::is_ascii_hexdigit)
                && name(rest).0.iter().all(u8::is_ascii_hexdigit)
        }
    };
    let is_name = label.iter().any(u8::is_ascii_alphabetic) || !label.is_ascii() || is_numeric_container_id(label);
    !is_text && is_name && !is_level(label) && !matches!(label, b"failed" | b"denied" | b"refused")
}

/// Returns whether `label` looks like IOS XR's `RP/0/RSP0/CPU0`.
fn is_line_card(label: &[u8]) -> bool {
    matches!(label, [.., b'/', b'C', b'P', b'U', _])
}

/// Returns whether `word` is one that devices insert before the tag: a selector, a level as syslog spells it, a padded
/// event number, or a list with a MAC address.
fn is_header_field(word: &[u8]) -> bool {
    let is_mac = |part: &[u8]| part.len() == 12 && part.iter().all(u8::is_ascii_hexdigit);
    is_selector(word)
        || (is_level(word) && word[0].is_ascii_lowercase() && word != b"error")
        || (is_number(word) && word.len() > 3 && word[0] == b'0')
        || word.split(|&byte| byte == b',').take(2).any(is_mac)
}
