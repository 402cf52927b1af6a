//! The syslog decoder. It accepts any text: what is not a header stays in `message`.
//!
//! Only the priority is parsed up front, so a message that is filtered by severity costs almost nothing.

mod abbreviations;
mod header;
mod pairs;
mod tag;
mod timestamp;
mod words;
mod zone;
pub mod zone_database;

use std::cell::OnceCell;

use eventstream_record::columns::{Key, RowBuilder, RowPrefix};
use eventstream_record::scan::{BYTE_ORDER_MARK, floor_char_boundary};
use eventstream_record::schema::{Declaration, Kind, SOURCE_FIELD, names_and_kinds};
use eventstream_record::time::SECOND_NS;
use eventstream_record::value::{Address, FieldId, Record, Value, decimal};

use self::header::Header;
use self::timestamp::DeviceTime;
pub(crate) use self::zone::SenderZones;
pub use self::zone::TimeZone;

pub(crate) const DECLARED: [Declaration; 10] = [
    SOURCE_FIELD,
    ("facility", Kind::Number, "0 to 23. It is 1 (user) if the message has no valid priority."),
    ("severity", Kind::Number, "0 (emergency) to 7 (debug). It is 5 (notice) if the message has no valid priority."),
    (
        "time",
        Kind::Time,
        "The sender's timestamp. Without a year, it gets the nearest one, at most half a year ahead. Without an \
         offset, it is in the sender's zone. A leap second becomes second 59. It may be absent outside the years 1678 \
         to 2261.",
    ),
    ("hostname", Kind::Text, "The host name in the header."),
    ("app", Kind::Text, "The application name, or the tag of RFC 3164."),
    ("procid", Kind::Text, "The process id."),
    ("msgid", Kind::Text, "The message type."),
    ("structured_data", Kind::Text, "The structured data of RFC 5424, as it was sent."),
    ("message", Kind::Text, "Always present. It has no byte order mark, and no trailing NUL or line break."),
];
pub(crate) const FIELDS: [(&str, Kind); 10] = names_and_kinds(&DECLARED);

/// `user.notice`, which RFC 3164 prescribes for a message without a priority.
const DEFAULT_PRIORITY: u64 = 13;

/// Number of bytes at the start of a message from which the next lines inherit its header. RFC 5424's fields take up to
/// 510, which leaves as many for structured data.
pub const INHERITED_BYTES_MAX: usize = 1024;

/// An input's syslog settings.
#[derive(Debug)]
pub(crate) struct SyslogOptions {
    pub(crate) zones: SenderZones,
    pub(crate) keeps_raw: bool,
    /// One bit for each field that a lookup writes instead.
    pub(crate) replaced: u64,
}

/// The sender, input settings and arrival time of a message.
struct Origin<'a> {
    source: Address,
    options: &'a SyslogOptions,
    now_ns: i64,
}

pub(crate) struct Message<'a> {
    origin: Origin<'a>,
    priority: u64,
    raw: &'a [u8],
    /// The text after the priority.
    text: &'a [u8],
    header: OnceCell<Header<'a>>,
    /// Whether the priority and the header are those of an earlier line.
    is_continued: bool,
}

impl<'a> Message<'a> {
    #[inline(always)]
    pub(crate) fn new(raw: &'a [u8], source: Address, options: &'a SyslogOptions, now_ns: i64) -> Self {
        let text = words::skip(raw, BYTE_ORDER_MARK);
        let (priority, text) =
            priority(text).unwrap_or_else(|| stray_priority(text).unwrap_or((DEFAULT_PRIORITY, text)));
        Self {
            origin: Origin { source, options, now_ns },
            priority,
            raw,
            text,
            header: OnceCell::new(),
            is_continued: false,
        }
    }

    /// Gives this line the priority and header of `previous`, the message that it continues, unless that is empty.
    #[inline(always)]
    pub(crate) fn inherit_header(&mut self, previous: &'a [u8]) {
        if !previous.is_empty() {
            self.replace_header(previous);
        }
    }

    #[cold]
    fn replace_header(&mut self, previous: &'a [u8]) {
        let Origin { source, options, now_ns } = self.origin;
        let previous = Self::new(previous, source, options, now_ns);
        let mut header = Header::default();
        self.origin.parse_header(previous.text, &mut header);
        header.message = without_terminators(self.text);
        (self.priority, self.is_continued) = (previous.priority, true);
        self.header = OnceCell::from(header);
    }

    fn header(&self) -> &Header<'a> {
        self.header.get_or_init(|| {
            let mut header = Header::default();
            self.origin.parse_header(self.text, &mut header);
            header
        })
    }

    /// Parses the header now. This writes it in place, whereas the first use would copy it twice.
    #[inline(always)]
    pub(crate) fn parse_header(&mut self) {
        if self.header.get().is_none() {
            self.header = OnceCell::from(Header::default());
            self.header.get_mut().into_iter().for_each(|header| self.origin.parse_header(self.text, header));
        }
    }

    /// Builds the row of the message. With `text_bytes_max`, its two unbounded fields are cut, `raw` is omitted, and it
    /// is marked as truncated.
    #[inline(never)]
    pub(crate) fn build(&self, row: &mut RowBuilder, one_in: u64, text_bytes_max: Option<usize>) {
        let header = self.header();
        row.start(RowPrefix::default());
        let cut = |text: &'a [u8]| text_bytes_max.map_or(text, |bytes| &text[..floor_char_boundary(text, bytes)]);
        row.push(const { Key::of("source") }, Value::Address(self.origin.source));
        row.push(const { Key::of("time") }, self.origin.time(header));
        row.push(const { Key::of("facility") }, Value::Unsigned(self.priority / 8));
        row.push(const { Key::of("severity") }, Value::Unsigned(self.priority % 8));
        let own =
            |field: FieldId, text: &'a [u8]| if self.origin.options.replaced >> field & 1 == 0 { text } else { b"" };
        row.push(const { Key::of("hostname") }, optional(own(4, header.hostname)));
        row.push(const { Key::of("app") }, optional(own(5, header.app)));
        row.push(const { Key::of("procid") }, optional(header.procid));
        row.push(const { Key::of("msgid") }, optional(header.msgid));
        row.push(const { Key::of("structured_data") }, optional(cut(header.structured_data)));
        row.push(const { Key::of("message") }, Value::Text(cut(header.message)));
        if one_in > 1 {
            row.push(const { Key::of("sampling_rate") }, Value::Unsigned(one_in));
        }
        if text_bytes_max.is_some() {
            row.push(const { Key::of("truncated") }, Value::Bool(true));
        } else if self.origin.options.keeps_raw {
            row.push_repetition(const { Key::of("raw") }, self.raw);
            if self.is_continued {
                row.push_named(b"continued", Value::Bool(true));
            }
        }
    }

    /// Returns the host name, which may be empty, and the timestamp.
    pub(crate) fn hostname_and_time(&self) -> (&'a [u8], Option<i64>) {
        let header = self.header();
        (header.hostname, if let Value::Time(time_ns) = self.origin.time(header) { Some(time_ns) } else { None })
    }
}

impl Origin<'_> {
    fn parse_header<'a>(&self, text: &'a [u8], header: &mut Header<'a>) {
        let text = without_terminators(text);
        header.parse(text, self.now_ns / SECOND_NS);
        // A reader may understand an ambiguous zone or an impossible date, so the message keeps that timestamp.
        if header.time.as_ref().is_some_and(DeviceTime::is_doubtful) && self.time(header).is_absent() {
            header.message = text;
        }
    }

    fn time(&self, header: &Header<'_>) -> Value<'static> {
        let zone = self.options.zones.of(self.source);
        let time_ns = header.time.as_ref().and_then(|time| zone.resolve(time, self.now_ns / SECOND_NS));
        time_ns.map_or(Value::Absent, Value::Time)
    }
}

impl Record for Message<'_> {
    /// The numbers are positions in [`FIELDS`], which `raw` follows if it is configured.
    #[inline]
    fn get(&self, field: FieldId) -> Value<'_> {
        match field {
            0 => Value::Address(self.origin.source),
            1 => Value::Unsigned(self.priority / 8),
            2 => Value::Unsigned(self.priority % 8),
            3 => self.origin.time(self.header()),
            4 => optional(self.header().hostname),
            5 => optional(self.header().app),
            6 => optional(self.header().procid),
            7 => optional(self.header().msgid),
            8 => optional(self.header().structured_data),
            9 => Value::Text(self.header().message),
            _ => Value::Text(self.raw),
        }
    }
}

/// Parses a Unix time, or a time in any form that headers use, as `sender` means it at `now_ns`.
pub(crate) fn parse_time(text: &[u8], (zones, sender, now_ns): (&SenderZones, Address, i64)) -> Option<i64> {
    let now = now_ns / SECOND_NS;
    let whole = DeviceTime::parse(text, now).filter(|(_, rest)| rest.is_empty()).map(|(time, _)| time);
    zones.of(sender).resolve(&whole.or_else(|| DeviceTime::unix(text))?, now)
}

/// Returns whether `text` starts with a syslog priority: `<0>` to `<191>`.
#[inline]
pub fn has_priority(text: &[u8]) -> bool {
    match *words::skip(text, BYTE_ORDER_MARK) {
        [b'<', b'0'..=b'9', b'>', ..] | [b'<', b'0'..=b'9', b'0'..=b'9', b'>', ..] => true,
        [b'<', first @ b'0'..=b'1', second @ b'0'..=b'9', third @ b'0'..=b'9', b'>', ..] => {
            [first, second, third] <= *b"191"
        }
        _ => false,
    }
}

/// Returns whether the decoder finds a priority in `line`, which therefore starts a message.
#[inline]
pub fn starts_message(line: &[u8]) -> bool {
    has_priority(line) || stray_priority(line).is_some()
}

/// Returns the part of a line with a priority that precedes its message.
#[cold]
pub fn header_of(line: &[u8], now_ns: i64) -> &[u8] {
    let (line, mut header) = (without_terminators(line), Header::default());
    header.parse(stray_priority(line).map_or(line, |(_, text)| text), now_ns / SECOND_NS);
    &line[..line.len() - header.message.len()]
}

#[inline(never)]
fn stray_priority(text: &[u8]) -> Option<(u64, &[u8])> {
    priority(without_stray_bytes(text))
}

/// Removes the rest of a delimiter, such as LF CR, if a priority follows. Several spaces are an indented line's own.
pub fn without_stray_bytes(line: &[u8]) -> &[u8] {
    let mut text = line;
    while let [0 | b'\r', rest @ ..] | [0xef, 0xbb, 0xbf, rest @ ..] = text {
        text = rest;
    }
    text = text.strip_prefix(b" ").unwrap_or(text);
    if priority(text).is_some() { text } else { line }
}

#[inline(always)]
fn without_terminators(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., 0 | b'\n' | b'\r'] = text {
        text = rest;
    }
    text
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
