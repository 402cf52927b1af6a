//! The syslog decoder. It accepts any text: what is not a header stays in `message`.
//!
//! Only the priority is parsed up front, so a message that is filtered by severity costs almost nothing.

mod header;
mod timestamp;
mod zone;

use std::cell::OnceCell;

use self::header::Header;
pub use self::zone::TimeZone;
use crate::scalars::HourCache;
use crate::schema::Kind;
use crate::value::{Address, FieldId, Record, Value, decimal};
use crate::writer::{Writer, key};

pub(crate) const FIELDS: [(&str, Kind); 10] = [
    ("source", Kind::Address),
    ("facility", Kind::Number),
    ("severity", Kind::Number),
    ("time", Kind::Time),
    ("hostname", Kind::Text),
    ("app", Kind::Text),
    ("procid", Kind::Text),
    ("msgid", Kind::Text),
    ("structured_data", Kind::Text),
    ("message", Kind::Text),
];

#[rustfmt::skip]
pub(crate) const SEVERITIES: &[(&str, u64)] = &[
    ("emerg", 0), ("emergency", 0), ("alert", 1), ("crit", 2), ("critical", 2), ("err", 3), ("error", 3), ("warn", 4),
    ("warning", 4), ("notice", 5), ("info", 6), ("informational", 6), ("debug", 7),
];

#[rustfmt::skip]
pub(crate) const FACILITIES: &[(&str, u64)] = &[
    ("kern", 0), ("user", 1), ("mail", 2), ("daemon", 3), ("auth", 4), ("syslog", 5), ("lpr", 6), ("news", 7),
    ("uucp", 8), ("cron", 9), ("authpriv", 10), ("ftp", 11), ("ntp", 12), ("audit", 13), ("alert", 14), ("clock", 15),
    ("local0", 16), ("local1", 17), ("local2", 18), ("local3", 19), ("local4", 20), ("local5", 21), ("local6", 22),
    ("local7", 23),
];

/// `user.notice`, which RFC 3164 prescribes for a message without a priority.
const DEFAULT_PRIORITY: u64 = 13;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

pub(crate) struct Message<'a> {
    source: Address,
    priority: u64,
    /// The text after the priority.
    text: &'a [u8],
    header: OnceCell<Header<'a>>,
    zone: &'a TimeZone,
    now_ns: i64,
}

impl<'a> Message<'a> {
    #[inline]
    pub(crate) fn new(text: &'a [u8], source: Address, zone: &'a TimeZone, now_ns: i64) -> Self {
        let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
        let (priority, text) = priority(text).unwrap_or((DEFAULT_PRIORITY, text));
        Self { source, priority, text, header: OnceCell::new(), zone, now_ns }
    }

    fn header(&self) -> &Header<'a> {
        self.header.get_or_init(|| Header::parse(self.text))
    }

    /// Renders the message. With `text_bytes_max`, its two unbounded fields are cut, and it is marked as truncated.
    #[inline(never)]
    pub(crate) fn render(
        &self,
        buffer: &mut [u8],
        cache: &mut HourCache,
        one_in: u64,
        text_bytes_max: Option<usize>,
    ) -> Option<usize> {
        let (header, mut out) = (self.header(), Writer::new(buffer));
        let cut = |text: &'a [u8]| text_bytes_max.map_or(text, |bytes| &text[..floor_char_boundary(text, bytes)]);
        out.member(b"{\"source\":", Value::Address(self.source), cache);
        out.member(key!("time"), self.time(), cache);
        out.member(key!("facility"), Value::Unsigned(self.priority / 8), cache);
        out.member(key!("severity"), Value::Unsigned(self.priority % 8), cache);
        out.member(key!("hostname"), optional(header.hostname), cache);
        out.member(key!("app"), optional(header.app), cache);
        out.member(key!("procid"), optional(header.procid), cache);
        out.member(key!("msgid"), optional(header.msgid), cache);
        out.member(key!("structured_data"), optional(cut(header.structured_data)), cache);
        out.member(key!("message"), Value::Text(cut(header.message)), cache);
        if one_in > 1 {
            out.member(key!("sampling_rate"), Value::Unsigned(one_in), cache);
        }
        if text_bytes_max.is_some() {
            out.member(key!("truncated"), Value::Bool(true), cache);
        }
        out.raw(b"}");
        out.finish()
    }

    fn time(&self) -> Value<'static> {
        let time_ns = self.header().timestamp.and_then(|timestamp| self.zone.resolve(&timestamp, self.now_ns));
        time_ns.map_or(Value::Absent, Value::Time)
    }
}

impl Record for Message<'_> {
    /// The numbers are positions in [`FIELDS`].
    #[inline]
    fn get(&self, field: FieldId) -> Value<'_> {
        match field {
            0 => Value::Address(self.source),
            1 => Value::Unsigned(self.priority / 8),
            2 => Value::Unsigned(self.priority % 8),
            3 => self.time(),
            4 => optional(self.header().hostname),
            5 => optional(self.header().app),
            6 => optional(self.header().procid),
            7 => optional(self.header().msgid),
            8 => optional(self.header().structured_data),
            _ => Value::Text(self.header().message),
        }
    }
}

#[inline]
fn priority(text: &[u8]) -> Option<(u64, &[u8])> {
    let text = text.strip_prefix(b"<")?;
    let end = text.iter().take(4).position(|&byte| byte == b'>')?;
    Some((decimal(&text[..end]).filter(|priority| *priority < 192)?, &text[end + 1..]))
}

#[inline(always)]
fn optional(text: &[u8]) -> Value<'_> {
    if text.is_empty() { Value::Absent } else { Value::Text(text) }
}

/// Returns the largest length up to `bytes` that does not split a UTF-8 sequence.
pub(crate) fn floor_char_boundary(text: &[u8], bytes: usize) -> usize {
    let is_boundary = |&index: &usize| text.get(index).is_none_or(|byte| byte & 0xc0 != 0x80);
    (bytes.saturating_sub(3)..=bytes).rev().find(is_boundary).unwrap_or(bytes).min(text.len())
}
