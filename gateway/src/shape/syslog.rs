//! Splits a syslog message where rsyslog's default parsers split it, so that files, and the scripts that read them,
//! stay the same. The engine's decoder understands more devices, but does not keep the header's exact text.

use eventstream_decode::without_stray_bytes;

/// The priority of a message without one (RFC 3164, section 4.3.3).
const DEFAULT_PRIORITY: u8 = 13;
/// `debug` in a facility that does not exist, for a message whose priority is malformed.
const INVALID_PRIORITY: u8 = 24 * 8 + 7;
const TAG_BYTES_MAX: usize = 510;
pub const MONTHS: [&[u8; 3]; 12] =
    [b"Jan", b"Feb", b"Mar", b"Apr", b"May", b"Jun", b"Jul", b"Aug", b"Sep", b"Oct", b"Nov", b"Dec"];

/// A timestamp as the sender wrote it.
#[derive(Clone, Copy, Default)]
pub struct Stamp<'a> {
    pub year: Option<u32>,
    /// From 1 to 12.
    pub month: u32,
    pub day: u32,
    /// Hour, minute and second.
    pub clock: [u32; 3],
    /// The fraction with its dot, and the offset. Either can be empty.
    pub fraction: &'a [u8],
    pub offset: &'a [u8],
}

/// The parts of a message. Absent parts are empty.
#[derive(Default)]
pub struct Header<'a> {
    pub priority: u8,
    pub stamp: Option<Stamp<'a>>,
    pub host: &'a [u8],
    /// The whole tag of RFC 3164, such as `sshd[7]:`, or the application of RFC 5424.
    pub tag: &'a [u8],
    /// The process id, if it is not part of `tag`.
    pub procid: &'a [u8],
    pub msgid: &'a [u8],
    pub structured_data: &'a [u8],
    /// The text after the tag, including the space that RFC 3164 senders put before it.
    pub message: &'a [u8],
    /// Whether the parts come from a decoded record, whose tag has lost its colon.
    pub lacks_colon: bool,
}

/// Removes the terminators that senders append.
pub fn trim_end(text: &[u8]) -> &[u8] {
    let text = text.strip_suffix(b"\0").unwrap_or(text);
    text.strip_suffix(b"\n").unwrap_or(text)
}

fn split_while(text: &[u8], belongs: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().position(|byte| !belongs(*byte)).unwrap_or(text.len()))
}

/// Removes a number of up to four digits from `text`.
#[inline(always)]
fn number(text: &mut &[u8]) -> Option<u32> {
    let start_bytes = text.len();
    let mut number = 0_u32;
    while let [digit @ b'0'..=b'9', rest @ ..] = text {
        number = number.wrapping_mul(10).wrapping_add((digit - b'0').into());
        *text = rest;
    }
    (1..=4).contains(&(start_bytes - text.len())).then_some(number)
}

fn number_before(text: &mut &[u8], separator: u8) -> Option<u32> {
    let number = number(text)?;
    *text = text.strip_prefix(&[separator])?;
    Some(number)
}

/// Removes a word and the space after it from `text`.
fn word<'a>(text: &mut &'a [u8]) -> &'a [u8] {
    let (word, rest) = split_while(text, |byte| byte != b' ');
    *text = rest.get(1..).unwrap_or_default();
    word
}

impl<'a> Stamp<'a> {
    /// Parses `2026-03-14T09:26:53.5+01:00`, and returns the rest too.
    pub fn rfc3339(mut text: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let year = Some(number_before(&mut text, b'-')?);
        let (month, day) = (number_before(&mut text, b'-')?, number_before(&mut text, b'T')?);
        let mut stamp = Self { year, month, day, ..Self::default() }.with_clock(&mut text)?;
        (stamp.offset, text) = match text {
            [b'Z', ..] => text.split_at(1),
            [b'+' | b'-', b'0'..=b'2', b'0'..=b'9', b':', b'0'..=b'5', b'0'..=b'9', ..] => text.split_at(6),
            _ => return None,
        };
        word(&mut text).is_empty().then_some((stamp, text))
    }

    /// Parses `Mar 14 09:26:53`, also with a year before the month or after the day, a fraction, or a final colon.
    fn rfc3164(mut text: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let year = |text: &mut &'a [u8]| {
            let mut rest = *text;
            number_before(&mut rest, b' ').filter(|year| (1970..=2100).contains(year)).inspect(|_| *text = rest)
        };
        let leading_year = year(&mut text);
        let (name, [b' ', rest @ ..]) = text.split_first_chunk::<3>()? else { return None };
        let name = [name[0] & !0x20, name[1] | 0x20, name[2] | 0x20];
        let month = MONTHS.iter().position(|month| **month == name)? as u32 + 1;
        text = rest.strip_prefix(b" ").unwrap_or(rest);
        let day = number_before(&mut text, b' ')?;
        let stamp = Self { year: year(&mut text).or(leading_year), month, day, ..Self::default() };
        let stamp = stamp.with_clock(&mut text)?;
        text = text.strip_prefix(b":").unwrap_or(text);
        word(&mut text).is_empty().then_some((stamp, text))
    }

    /// Returns the offset with which this timestamp denotes `time_ns`.
    pub fn offset_minutes(&self, time_ns: i64) -> Option<i64> {
        let minutes = time_ns.div_euclid(60_000_000_000);
        let utc_day = minutes.div_euclid(1440);
        (utc_day - 1..=utc_day + 1).find_map(|days| {
            let (_, month, day) = eventstream_record::date(days);
            let offset = days * 1440 + i64::from(self.clock[0] * 60 + self.clock[1]) - minutes;
            ([month, day] == [self.month, self.day].map(i64::from) && offset.abs() < 1440).then_some(offset)
        })
    }

    #[inline(always)]
    fn with_clock(mut self, text: &mut &'a [u8]) -> Option<Self> {
        self.clock = [number_before(text, b':')?, number_before(text, b':')?, number(text)?];
        if let [b'.', rest @ ..] = text {
            (self.fraction, *text) = text.split_at(1 + split_while(rest, |byte| byte.is_ascii_digit()).0.len());
        }
        let is_valid = (1..=12).contains(&self.month) && (1..=31).contains(&self.day);
        (is_valid && matches!(self.clock, [..24, ..60, ..=60])).then_some(self)
    }
}

impl<'a> Header<'a> {
    pub fn parse(text: &'a [u8]) -> Self {
        let text = if text.starts_with(b"<") { text } else { without_stray_bytes(text) };
        let mut header = Self { priority: DEFAULT_PRIORITY, message: trim_end(text), ..Self::default() };
        if let [b'<', rest @ ..] = header.message {
            let mut rest = rest;
            let priority = if rest.starts_with(b">") { Some(0) } else { number(&mut rest) };
            let (Some(priority @ ..192), [b'>', rest @ ..]) = (priority, rest) else {
                return Self { priority: INVALID_PRIORITY, ..header };
            };
            (header.priority, header.message) = (priority as u8, rest);
        }
        match header.message {
            [b'1', b' ', rest @ ..] => header.rfc5424(rest),
            text if matches!(split_while(text, |byte| byte == b' ').1, [b'{' | b'[', ..]) => {}
            text => header.rfc3164(text),
        }
        header
    }

    fn rfc5424(&mut self, text: &'a [u8]) {
        let stamp = Stamp::rfc3339(text);
        self.stamp = stamp.map(|(stamp, _)| stamp);
        let Some(mut text) = stamp.map(|(_, rest)| rest).or_else(|| text.strip_prefix(b"- ")) else {
            self.message = text;
            return;
        };
        [self.host, self.tag, self.procid, self.msgid] = std::array::from_fn(|_| word(&mut text));
        if self.procid == b"-" {
            self.procid = &[];
        }
        let mut end = usize::from(text.starts_with(b"-"));
        while text.starts_with(b"[") && end < text.len() {
            let rest = &text[end..];
            end += if rest.starts_with(b"\\]") { 2 } else { 1 };
            if rest.starts_with(b"] ") {
                break;
            }
        }
        // An element that is never closed stays in the message, although rsyslog drops it.
        (self.structured_data, text) =
            text.split_at(if matches!(text[..end], [b'[', .., b']'] | [b'-']) { end } else { 0 });
        self.message = text.strip_prefix(b" ").unwrap_or(text);
    }

    fn rfc3164(&mut self, mut text: &'a [u8]) {
        let stamp = Stamp::rfc3339(text).or_else(|| Stamp::rfc3164(text.strip_prefix(b" ").unwrap_or(text)));
        if let Some((stamp, rest)) = stamp {
            (self.stamp, text) = (Some(stamp), rest);
        }
        match split_while(text, |byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-')) {
            (host, []) => (self.host, text) = (host, &[]),
            (host @ [.., last], [b' ', rest @ ..]) if last.is_ascii_alphanumeric() => (self.host, text) = (host, rest),
            _ => {}
        }
        let length = split_while(text, |byte| byte != b':' && byte != b' ').0.len().min(TAG_BYTES_MAX);
        (self.tag, self.message) = text.split_at(length + usize::from(text.get(length) == Some(&b':')));
    }

    /// Appends the tag with its process id, such as `postfix/smtpd[7]:`.
    pub fn write_tag(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.tag);
        if !self.procid.is_empty() {
            [b"[", self.procid, b"]"].iter().for_each(|part| out.extend_from_slice(part));
        }
        out.extend(self.lacks_colon.then_some(b':'));
    }

    /// Returns the start of the tag: `postfix` for `postfix/smtpd[7]:`.
    pub fn program(&self) -> &'a [u8] {
        split_while(self.tag, |byte| byte.is_ascii_graphic() && !matches!(byte, b':' | b'[' | b'/')).0
    }

    /// Returns the message without the space after the tag.
    pub fn text(&self) -> &'a [u8] {
        self.message.strip_prefix(b" ").unwrap_or(self.message)
    }
}
