//! Parses what follows the priority: RFC 5424, RFC 3164, and the variants that devices send.

use super::{BYTE_ORDER_MARK, FACILITIES, timestamp};
use crate::time::Timestamp;
use crate::value::{Address, split_before};

/// Longest word that is accepted as a header field.
const WORD_BYTES_MAX: usize = 255;

/// The fields of a message. Absent fields are empty.
#[derive(Debug, Default)]
pub(super) struct Header<'a> {
    pub(super) timestamp: Option<Timestamp>,
    pub(super) hostname: &'a [u8],
    pub(super) app: &'a [u8],
    pub(super) procid: &'a [u8],
    pub(super) msgid: &'a [u8],
    pub(super) structured_data: &'a [u8],
    pub(super) message: &'a [u8],
}

impl<'a> Header<'a> {
    pub(super) fn parse(mut text: &'a [u8]) -> Self {
        while let [rest @ .., 0 | b'\n' | b'\r'] = text {
            text = rest;
        }
        let variant = || Self::cisco(text).or_else(|| Self::cisco_without_counter(text)).or_else(|| Self::meraki(text));
        Self::rfc5424(text).or_else(variant).unwrap_or_else(|| Self::rfc3164(text))
    }

    fn rfc5424(text: &'a [u8]) -> Option<Self> {
        let mut rest = text.strip_prefix(b"1 ")?;
        let mut field = || {
            let field;
            (field, rest) = word(rest);
            (1..=WORD_BYTES_MAX).contains(&field.len()).then_some(if field == b"-" { &[][..] } else { field })
        };
        let time = field().filter(|time| time.is_empty() || time.get(4) == Some(&b'-'))?;
        let (hostname, app, procid, msgid) = (field()?, field()?, field()?, field()?);
        let (structured_data, message) = match rest {
            [b'-'] | [b'-', b' ', ..] => (&[][..], &rest[1..]),
            _ => rest.split_at(structured_data_bytes(rest)),
        };
        let message = skip(skip(message, b" "), BYTE_ORDER_MARK);
        let timestamp = Timestamp::parse(time).map(|(timestamp, _)| timestamp);
        Some(Self { timestamp, hostname, app, procid, msgid, structured_data, message })
    }

    /// Parses `123: router1: *Mar 14 09:26:53.123 UTC: %SYS-5-CONFIG_I: text`, in which most parts are optional.
    fn cisco(text: &'a [u8]) -> Option<Self> {
        let mut rest = split_before(text, |byte| !byte.is_ascii_digit()).1.strip_prefix(b":")?.trim_ascii_start();
        let mut header = Self::default();
        for _ in 0..4 {
            if let Some((timestamp, after)) = timestamp::any(rest) {
                (header.timestamp, rest) = (Some(timestamp), after);
                header.tag_and_message(rest);
                return Some(header);
            }
            if rest.starts_with(b"%") {
                return Some(Self { message: rest, ..header });
            }
            let (part, after) = split_before(rest, |byte| byte == b':' || byte == b' ');
            // Counters and uptimes start with a digit, and IOS XR's node names contain slashes.
            let is_name = part.first().is_some_and(u8::is_ascii_alphabetic) || Address::parse(part).is_some();
            if header.hostname.is_empty() && is_name && is_hostname(part) {
                header.hostname = part;
            }
            rest = skip(after, b":").trim_ascii_start();
        }
        None
    }

    /// Parses NX-OS's `switch1: 2026 Mar 14 09:26:53 UTC: %ETHPORT-5-IF_UP: text`. Wireless controllers have `*task: `
    /// before the time.
    fn cisco_without_counter(text: &'a [u8]) -> Option<Self> {
        let (hostname, rest) = word(text);
        let hostname = hostname.strip_suffix(b":").filter(|name| is_hostname(name))?;
        let after_task = || timestamp::any(word(rest.strip_prefix(b"*")?).1);
        let (timestamp, message) = timestamp::any(rest).or_else(after_task)?;
        is_mnemonic(message).then(|| Self { timestamp: Some(timestamp), hostname, message, ..Self::default() })
    }

    /// Parses `1 1773480413.123456789 MX84 flows text`.
    fn meraki(text: &'a [u8]) -> Option<Self> {
        let (time, rest) = word(text.strip_prefix(b"1 ")?);
        let (timestamp, (hostname, message)) = (Some(timestamp::unix(time)?), word(rest));
        is_hostname(hostname).then(|| Self { timestamp, hostname, message, ..Self::default() })
    }

    fn rfc3164(text: &'a [u8]) -> Self {
        let mut header = Self::default();
        let mut rest = text;
        if let Some((timestamp, after)) = timestamp::any(text.trim_ascii_start()) {
            (header.timestamp, rest) = (Some(timestamp), after);
        }
        let (first, after) = word(rest);
        // Without a timestamp, the first word of plain text must not be mistaken for a host.
        let is_header = || {
            let is_unusual_word = first.iter().any(|byte| !byte.is_ascii_alphabetic());
            is_mnemonic(skip(after, b": ")) || tag(after).is_some_and(|tag| is_unusual_word || !tag.1.is_empty())
        };
        // AIX inserts this text in place of the host.
        if let Some((host, after)) = rest.strip_prefix(b"Message forwarded from ").map(word)
            && let Some(host) = host.strip_suffix(b":").filter(|host| is_hostname(host))
        {
            (header.hostname, rest) = (host, after);
        } else if !after.is_empty() && is_hostname(first) && (header.timestamp.is_some() || is_header()) {
            (header.hostname, rest) = (first, skip(after.trim_ascii_start(), b": "));
        } else if rest.starts_with(b"date=") || rest.starts_with(b"logver=") {
            header.hostname = fortinet_device(rest).unwrap_or_default();
            header.timestamp = header.timestamp.or_else(|| timestamp::fortinet(rest));
        }
        header.tag_and_message(rest);
        header
    }

    fn tag_and_message(&mut self, text: &'a [u8]) {
        // BusyBox puts `daemon.info` before the tag.
        let after_selector = || {
            let (selector, rest) = word(text);
            let (facility, severity) = split_before(selector, |byte| byte == b'.');
            let is_selector = !severity.is_empty() && FACILITIES.iter().any(|(name, _)| name.as_bytes() == facility);
            tag(rest).filter(|_| is_selector)
        };
        (self.app, self.procid, self.message) = tag(text).or_else(after_selector).unwrap_or((&[], &[], text));
        self.message = skip(self.message, BYTE_ORDER_MARK);
    }
}

/// Splits `app[procid]: message`. Either the brackets or the colon must be present.
fn tag(text: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (app, rest) =
        split_before(text, |byte| matches!(byte, 0..=b' ' | b':' | b'[' | b'=' | b',' | b'"' | b'{' | b'<'));
    if !(1..=WORD_BYTES_MAX).contains(&app.len()) || is_mnemonic(app) || app == b"CEF" || app == b"LEEF" {
        return None;
    }
    match rest {
        [b'[', rest @ ..] => {
            let (procid, rest) = split_before(rest, |byte| byte == b']' || byte == b' ');
            let rest = rest.strip_prefix(b"]").filter(|_| procid.len() <= WORD_BYTES_MAX)?;
            Some((app, procid, skip(skip(rest, b":"), b" ")))
        }
        [b':', b'/', b'/', ..] => None,
        [b':', b'0'..=b'9', ..] if app[0].is_ascii_digit() => None,
        [b':', rest @ ..] => Some((app, &[], skip(rest, b" "))),
        _ => None,
    }
}

/// Returns whether `text` starts like Cisco's `%LINK-3-UPDOWN`, which is part of the message.
fn is_mnemonic(text: &[u8]) -> bool {
    matches!(text, [b'%', b'A'..=b'Z', ..])
}

fn is_hostname(word: &[u8]) -> bool {
    let is_name = word.iter().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'));
    let is_ipv6 =
        || word.iter().all(|byte| byte.is_ascii_hexdigit() || *byte == b':') && Address::parse(word).is_some();
    (1..=WORD_BYTES_MAX).contains(&word.len()) && word[0] != b'-' && (is_name || is_ipv6())
}

fn fortinet_device(text: &[u8]) -> Option<&[u8]> {
    let value = skip(&text[memchr::memmem::find(text, b"devname=")? + 8..], b"\"");
    Some(split_before(value, |byte| matches!(byte, b'"' | b' ' | b',')).0).filter(|name| is_hostname(name))
}

/// Returns the length of the complete structured data elements at the start of `text`.
fn structured_data_bytes(text: &[u8]) -> usize {
    let (mut end, mut at, mut is_quoted) = (0, 0, false);
    while at < text.len() && text[end] == b'[' {
        match text[at] {
            b'\\' if is_quoted => at += 1,
            b'"' => is_quoted = !is_quoted,
            b']' if !is_quoted => end = at + 1,
            _ => {}
        }
        at += 1;
    }
    end
}

/// Splits `text` around its first space.
pub(super) fn word(text: &[u8]) -> (&[u8], &[u8]) {
    let (word, rest) = split_before(text, |byte| byte == b' ');
    (word, skip(rest, b" "))
}

#[inline(always)]
pub(super) fn skip<'a>(text: &'a [u8], prefix: &[u8]) -> &'a [u8] {
    text.strip_prefix(prefix).unwrap_or(text)
}
