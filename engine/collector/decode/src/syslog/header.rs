//! Parses what follows the priority: RFC 5424, RFC 3164, and the variants that devices send.
//!
//! **Invariant**: `message` is a suffix of the text. Every word before it is in another field, except for RFC 5424's
//! version and the message counters before a Cisco mnemonic.

use eventstream_record::scan::BYTE_ORDER_MARK;
use eventstream_record::time::Timestamp;
use eventstream_record::value::{Address, split_before};

use super::tag::Tag;
use super::timestamp::DeviceTime;
use super::words::{
    WORD_BYTES_MAX, can_be_host, is_alphabetic, is_event_record, is_hostname, is_level, is_mnemonic, is_number,
    is_opening_word, is_selector, name, skip, word,
};
use super::{abbreviations, pairs};

/// Maximum number of counters and names before the timestamp of a Cisco header.
const CISCO_PARTS_MAX: usize = 6;

/// The fields of a message. Absent fields are empty.
#[derive(Debug, Default)]
pub(super) struct Header<'a> {
    pub(super) time: Option<DeviceTime<'a>>,
    pub(super) hostname: &'a [u8],
    pub(super) app: &'a [u8],
    pub(super) procid: &'a [u8],
    pub(super) msgid: &'a [u8],
    pub(super) structured_data: &'a [u8],
    pub(super) message: &'a [u8],
}

impl<'a> Header<'a> {
    /// Parses the text after the priority into an empty header. `now` is the arrival time in seconds.
    pub(super) fn parse(&mut self, text: &'a [u8], now: i64) {
        self.message = text;
        let start = text.trim_ascii_start();
        if start.strip_prefix(b"1 ").and_then(|rest| self.rfc5424(rest, now)).is_none() {
            if self.rfc3164(start, now).is_none() {
                self.other_forms(start, now);
            }
            if self.hostname.is_empty() || self.time.is_none() {
                self.complete_from_pairs(now);
            }
        }
        self.message = skip(self.message, BYTE_ORDER_MARK);
    }

    /// Parses the text after the version.
    fn rfc5424(&mut self, text: &'a [u8], now: i64) -> Option<()> {
        // A standard time is one word, so that a host such as `PM` cannot become a part of it.
        let standard = Timestamp::parse(text).filter(|(time, rest)| time.offset.is_some() && rest.starts_with(b" "));
        let standard = standard.map(|(timestamp, rest)| (DeviceTime { timestamp, zone: &[] }, rest));
        let Some((time, rest)) = standard.or_else(|| DeviceTime::parse(text, now)) else {
            return self.meraki(text).or_else(|| self.rfc5424_without_time(text));
        };
        self.time = Some(time);
        let rest = rest.trim_ascii_start();
        if self.rfc5424_fields(rest).is_none() {
            match rest.strip_prefix(b"- ") {
                Some(rest) => self.tag_and_message(rest),
                None => self.host_and_tag(rest, false, now),
            }
        }
        Some(())
    }

    #[cold]
    fn rfc5424_without_time(&mut self, text: &'a [u8]) -> Option<()> {
        let (time @ ([b'-'] | [b'0'..=b'9', _, _, _, b'-', ..]), rest) = word(text) else { return None };
        self.rfc5424_fields(rest)?;
        if time != b"-" {
            self.message = text;
        }
        Some(())
    }

    /// Parses the fields from the host onwards, unless the sender has left some out and these words are its message.
    fn rfc5424_fields(&mut self, mut rest: &'a [u8]) -> Option<()> {
        let mut field = || {
            let field;
            (field, rest) = word(rest);
            let is_valid = (1..=WORD_BYTES_MAX).contains(&field.len()) && !is_event_record(field);
            is_valid.then_some(if field == b"-" { &[][..] } else { field })
        };
        let (hostname, app, procid, msgid) = (field()?, field()?, field()?, field()?);
        let is_usual_procid = || procid.iter().all(u8::is_ascii_digit);
        let (structured_data, message) = match rest {
            _ if app.ends_with(b":") && !is_usual_procid() => return None,
            [b'-'] | [b'-', b' ', ..] => (&[][..], &rest[1..]),
            [b'[', ..] => rest.split_at(structured_data_bytes(rest)),
            // Some senders omit only the structured data.
            _ if is_usual_procid() && (msgid.is_empty() || rest.starts_with(BYTE_ORDER_MARK)) => (&[][..], rest),
            _ if is_usual_procid() && is_code(msgid) => (&[][..], rest),
            // Heroku does so too, and has names such as `web.1` and `router` as process ids.
            _ if msgid.is_empty() && matches!(app, b"app" | b"heroku") => (&[][..], rest),
            _ => return None,
        };
        let app = app.strip_suffix(b":").unwrap_or(app);
        (self.hostname, self.app, self.procid, self.msgid) = (hostname, app, procid, msgid);
        (self.structured_data, self.message) = (structured_data, skip(message, b" "));
        Some(())
    }

    /// Parses a header that starts with a timestamp.
    fn rfc3164(&mut self, text: &'a [u8], now: i64) -> Option<()> {
        let (time, rest) = DeviceTime::parse(text, now)?;
        self.time = Some(time);
        // Logging libraries write `2026-03-14 09:26:53`, and usually no host.
        let is_from_library = text.get(10) == Some(&b' ') && time.timestamp.offset.is_none() && text[0] <= b'9';
        self.host_and_tag(skip_separator(rest), is_from_library, now);
        Some(())
    }

    /// Parses the text after a timestamp.
    fn host_and_tag(&mut self, text: &'a [u8], is_from_library: bool, now: i64) {
        let (first, rest) = name(text);
        if let [b' ', rest @ ..] = rest
            && can_be_host(first)
            // A relay can put its own timestamp before the sender's.
            && !(matches!(first, [b'A'..=b'Z', b'a'..=b'z', b'a'..=b'z']) && starts_with_time(text))
        {
            let rest = skip(rest.trim_ascii_start(), b": ");
            let tag = Tag::parse(rest).or_else(|| other_tag(first, rest));
            // ScreenOS puts its device name where the tag belongs.
            let tag = tag.filter(|tag| !tag.message.starts_with(b"NetScreen "));
            let is_prose = match tag {
                Some(tag) => tag.procid.is_empty() && first.last() >= Some(&b'a') && is_opening_word(first),
                None => starts_sentence(first, rest, is_from_library),
            };
            if !is_prose {
                self.hostname = first;
                self.set_tag(tag, rest);
                // RFC 5424 without its version.
                if tag.is_none() && name(rest).1.starts_with(b" - - - ") {
                    self.rfc5424_fields(text);
                }
                return;
            }
        }
        if rest.starts_with(b"[") && !first.is_empty() {
            self.tag_and_message(text)
        } else {
            self.unusual_host(text, now)
        }
    }

    /// Parses text in which the host is absent, or is not a plain name before a space.
    #[inline(never)]
    fn unusual_host(&mut self, text: &'a [u8], now: i64) {
        // AIX inserts these words before the host.
        let forwarded = text.strip_prefix(b"Message forwarded from ").or_else(|| text.strip_prefix(b"Forwarded from "));
        let (first, rest) = word(forwarded.unwrap_or(text));
        let (host, rest) = match name(first) {
            (host, b":") if (forwarded.is_some() || is_host_before_colon(host, rest)) && can_be_host(host) => {
                (host, rest)
            }
            _ if forwarded.is_some() => (&[][..], text),
            (zone, b":") if is_mnemonic(rest) && abbreviations::meanings_in_any_case(zone).is_some() => {
                let offsets = abbreviations::meanings_in_any_case(zone).into_iter().flatten();
                if let Some(time) = self.time.filter(|time| time.zone.is_empty() && !time.contradicts(offsets, now)) {
                    self.time = Some(time.in_zone(zone));
                }
                return self.set_tag(None, text);
            }
            // Branches and stores often have a number as their name.
            ([b'1'..=b'9', ..], [])
                if is_number(first)
                    && first.len() < 10
                    && Tag::parse(rest).is_some_and(|tag| is_number(tag.procid)) =>
            {
                (first, rest)
            }
            // CEF puts the host here, and RFC 3164 the tag.
            (_, b":") if is_event_record(rest) => return self.set_tag(None, text),
            (_, [b':', _, ..]) if is_hostname(first) => (first, skip(rest, b": ")),
            // A blade in a chassis, or a chain of relays: `slot1/fw1`.
            ([_, ..], [b'/', host @ ..]) if is_hostname(host) && has_procid(rest) => (first, rest),
            (host, [b',', pair @ ..]) if is_unusual_name(host) && name(pair).1.starts_with(b"=") => {
                (host, &text[host.len() + 1..])
            }
            ([], [b'[', host @ .., b']']) if Address::parse(host).is_some() && Tag::parse(rest).is_some() => {
                (host, rest)
            }
            // `[filer1:disk.failed:error]: text`
            ([], [b'[', inner @ .., b']', b':']) => {
                let (host, event) = name(inner);
                let has_level = name(skip(event, b":")).1.strip_prefix(b":").is_some_and(is_level);
                (if has_level && can_be_host(host) { host } else { &[] }, text)
            }
            (_, []) if is_selector(first) && is_hostname(word(rest).0) => {
                let (host, rest) = word(rest);
                let tag = Tag::parse(rest).map(|tag| Tag { message: text, ..tag });
                self.hostname = if tag.is_some() { host } else { &[] };
                return self.set_tag(tag, text);
            }
            _ => (&[][..], text),
        };
        self.hostname = host;
        // Some devices repeat their name in place of the tag.
        if !host.is_empty() && name(rest).0 == host {
            self.message = rest
        } else {
            self.tag_and_message(rest)
        }
        if forwarded.is_some() {
            self.message = text;
        }
    }

    /// Parses text that does not start with a date.
    #[inline(never)]
    fn other_forms(&mut self, text: &'a [u8], now: i64) {
        match name(text) {
            (_, [b'=', ..]) => return,
            (_, [b':' | b'/', ..]) if self.cisco(text, now).is_some() => return,
            ([b'1' | b'2', ..], _) if self.meraki(text).is_some() => return,
            (host, [b':', b' ', rest @ ..]) if is_host_before_colon(host, rest) => return self.unusual_host(text, now),
            // This could as well be a host or a message id.
            (label, [b':', ..]) if is_code(label) => return,
            _ => {}
        }
        if let Some(tag) = Tag::parse(text) {
            return self.set_tag(Some(tag), text);
        }
        // The first word of plain text must not be mistaken for a host.
        let (first, rest) = word(text);
        let rest = skip(rest, b": ");
        let tag = Tag::parse(rest).or_else(|| Tag::after_repeated_host(first, rest));
        let is_header = match tag {
            Some(tag) => !tag.procid.is_empty() || !is_alphabetic(first),
            None => is_mnemonic(rest) || (is_event_record(rest) && !is_alphabetic(first)),
        };
        if is_header && is_hostname(first) {
            self.hostname = first;
            self.set_tag(tag, rest);
        } else if tag.is_some() {
            self.set_tag(Tag::after_other_words(text), self.message);
        }
    }

    /// Parses `123: router1: *Mar 14 09:26:53.123 UTC: %SYS-5-CONFIG_I: text`, in which most parts are optional.
    fn cisco(&mut self, text: &'a [u8], now: i64) -> Option<()> {
        let has_counter = split_before(text, |byte| !byte.is_ascii_digit()).1.starts_with(b":");
        let is_nexus = matches!(name(text).1, [b':', b' ', b'2', _, _, _, b' ', b'A'..=b'Z', ..]);
        if !has_counter && !is_nexus {
            // Only a mnemonic, or the year that NX-OS puts before the month, distinguishes the header from a tag.
            memchr::memchr(b'%', text)?;
        }
        // `unknown` starts at the first part that belongs in no field, such as an uptime or a line card.
        let (mut header, mut rest, mut unknown) = (Self::default(), text, None);
        for index in 0..=CISCO_PARTS_MAX {
            if index > 0
                && let Some((time, after)) = DeviceTime::parse(rest, now)
            {
                let (time, after) = time.with_cisco_zone(after);
                // A word that is neither capitalized nor a known zone may be something else, so the message keeps it.
                if time.zone.first().is_some_and(|first| !first.is_ascii_uppercase())
                    && abbreviations::meanings_in_any_case(time.zone).is_none()
                {
                    unknown = unknown.or(Some(rest));
                }
                let message = skip_separator(after);
                let tag = Tag::parse(message).filter(|_| header.app.is_empty());
                header.time = Some(time);
                header.set_tag(tag, message);
                // Debug output has no mnemonic.
                let is_debug =
                    (is_nexus || (has_counter && !rest[0].is_ascii_digit())) && skip(after, b" ").starts_with(b":");
                if !is_mnemonic(header.message) {
                    // A relay puts its own time before the sender's header.
                    let is_relayed = || has_counter && message.split(|&byte| byte == b' ').any(is_mnemonic);
                    // The number could as well be an application's status code, so the message keeps it.
                    unknown = Some((is_debug || is_relayed()).then_some(text)?);
                    if !is_debug {
                        (header.app, header.procid) = (&[], &[]);
                    }
                }
            } else if is_mnemonic(rest) && (has_counter || unknown.is_some()) {
                header.message = rest;
            } else {
                let (part, after) = cisco_part(rest)?;
                let is_free = header.hostname.is_empty() && unknown.is_none();
                match (part, after) {
                    (_, [b':', next, ..]) if part.iter().all(u8::is_ascii_digit) && !next.is_ascii_digit() => {}
                    // Wireless controllers name their task.
                    ([b'*', task @ ..], _) if header.app.is_empty() && !is_free => header.app = task,
                    _ if is_free && !is_uptime(part) && is_hostname(part) => header.hostname = part,
                    _ => unknown = unknown.or(Some(rest)),
                }
                rest = skip(after, b":").trim_ascii_start();
                continue;
            }
            *self = Self { message: unknown.unwrap_or(header.message), ..header };
            return Some(());
        }
        None
    }

    /// Parses `1773480413.123456789 MX84 flows text`.
    fn meraki(&mut self, text: &'a [u8]) -> Option<()> {
        let (time, rest) = word(text);
        let (time, (host, message)) = (DeviceTime::unix(time).filter(|_| time.contains(&b'.'))?, word(rest));
        is_hostname(host).then(|| (self.time, self.hostname, self.message) = (Some(time), host, message))
    }

    fn complete_from_pairs(&mut self, now: i64) {
        let (host, time) = match self.message.trim_ascii_start() {
            text if text.starts_with(b"CEF:") => pairs::cef_host_and_time(text, now),
            text if self.app.is_empty() && name(text).1.starts_with(b"=") => pairs::host_and_time(text, now),
            _ => return,
        };
        self.time = self.time.or(time);
        if self.hostname.is_empty() {
            self.hostname = host;
        }
    }

    fn tag_and_message(&mut self, text: &'a [u8]) {
        self.set_tag(Tag::parse(text).or_else(|| Tag::after_other_words(text)), text);
    }

    #[inline(always)]
    fn set_tag(&mut self, tag: Option<Tag<'a>>, text: &'a [u8]) {
        match tag {
            Some(Tag { app, procid, message }) => (self.app, self.procid, self.message) = (app, procid, message),
            None => self.message = text,
        }
    }
}

#[inline(never)]
fn other_tag<'a>(host: &[u8], text: &'a [u8]) -> Option<Tag<'a>> {
    Tag::after_repeated_host(host, text).or_else(|| Tag::after_other_words(text)).or_else(|| Tag::without_colon(text))
}

#[cold]
fn starts_with_time(text: &[u8]) -> bool {
    DeviceTime::parse(text, 0).is_some()
}

fn has_procid(text: &[u8]) -> bool {
    Tag::parse(text).or_else(|| Tag::after_other_words(text)).is_some_and(|tag| !tag.procid.is_empty())
}

/// Removes the spaces and the colon after a timestamp.
#[inline(always)]
fn skip_separator(text: &[u8]) -> &[u8] {
    skip(skip(text, b":").trim_ascii_start(), b": ")
}

/// Returns whether `first`, which no tag follows, is more likely to be the first word of the text than a host.
fn starts_sentence(first: &[u8], rest: &[u8], is_from_library: bool) -> bool {
    // Huawei's and H3C's mnemonics start with `%%`.
    if !is_alphabetic(first) || is_mnemonic(rest) || rest.starts_with(b"%%") || is_event_record(rest) {
        return rest.is_empty();
    }
    let is_capitalized = first[0].is_ascii_uppercase() && first[1..].iter().all(u8::is_ascii_lowercase);
    match name(rest) {
        (b"last", after) if after.starts_with(b" message repeated") => false,
        _ if is_from_library || rest.is_empty() || is_opening_word(first) => true,
        (b"error" | b"failed", [b':', ..]) => true,
        (b"denied" | b"refused", [b':', ..]) => is_capitalized,
        (b"message", _) if first == b"last" => true,
        (second, [] | [b' ', ..]) => is_capitalized && is_alphabetic(second),
        _ => false,
    }
}

/// Returns whether `label`, which a colon and `rest` follow, is a host although it has the form of a tag.
fn is_host_before_colon(label: &[u8], rest: &[u8]) -> bool {
    let is_address = label.first().is_some_and(u8::is_ascii_digit) && Address::parse(label).is_some();
    let is_repeated = || rest.get(label.len()) == Some(&b':') && rest.starts_with(label) && is_unusual_name(label);
    // Juniper ScreenOS and Dell Avamar can only be recognized by their text.
    (is_address && is_mnemonic(rest))
        || is_repeated()
        || rest.starts_with(b"NetScreen ")
        || rest.starts_with(b"<Code> ")
}

fn is_unusual_name(name: &[u8]) -> bool {
    can_be_host(name) && !is_alphabetic(name)
}

/// Returns whether `word` looks like `ID47` or `DISK-FULL`.
fn is_code(word: &[u8]) -> bool {
    word.first().is_some_and(u8::is_ascii_uppercase)
        && word.iter().all(|byte| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_'))
        && !is_alphabetic(word)
}

/// Splits `text` after a part of a Cisco header, unless it starts with prose.
fn cisco_part(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let (part, rest) = split_before(text, |byte| byte == b':' || byte == b' ');
    match rest {
        [b':', b' ', ..] => Some((part, rest)),
        [b':', ..] => {
            // An access point sends `AP:` and its MAC address.
            let address = word(text).0.strip_suffix(b":").filter(|word| part == b"AP" || is_hostname(word));
            Some(text.split_at(address.unwrap_or(part).len()))
        }
        [_, next @ ..] => {
            // The name of a task or a slot can have spaces: `*Link Test Task`, `SLOT 6`.
            let (more, after) = split_before(next, |byte| byte == b':');
            let is_slot = is_alphabetic(part) && more.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'/'));
            let length = text.len() - after.len();
            if (is_slot || part.starts_with(b"*")) && after.starts_with(b": ") && length <= WORD_BYTES_MAX {
                return Some(text.split_at(length));
            }
            // IOS XR has no colon between the host and a line card such as `RP/0/RSP0/CPU0`.
            (!is_alphabetic(part) || name(next).1.starts_with(b"/")).then_some((part, rest))
        }
        [] => None,
    }
}

/// Returns whether `word` looks like `1w2d`.
fn is_uptime(word: &[u8]) -> bool {
    matches!(word, [b'0'..=b'9', .., b'w' | b'd' | b'h'])
        && word.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'y' | b'w' | b'd' | b'h'))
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
