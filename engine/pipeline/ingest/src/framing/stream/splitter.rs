//! Splits a byte stream into messages, without doing any I/O or buffering.
//!
//! A message is either terminated by a newline or NUL, or prefixed with its length (octet counting, RFC 6587). With
//! `framing: auto`, the delimiter is detected from the connection's first message, and a length prefix is accepted
//! before any message that starts with a syslog priority. A first syslog message can have several lines and end with a
//! NUL, so it is [held](Part::Undecided) until a NUL or the next message shows where it ends.
//!
//! **Invariant**: every byte is returned exactly once, as message data, framing or refused data.

use std::ops::Range;

use eventstream_config::Framing;
use eventstream_decode::has_priority;
use memchr::{memchr, memchr_iter};
use serde::{Deserialize, Serialize};

use super::LINE_BYTES_MAX;

const COUNT_DIGITS_MAX: usize = 9;
/// Maximum length of a message including its CR LF. A delimiter must appear within this many bytes.
const DELIMITED_BYTES_MAX: usize = LINE_BYTES_MAX + 2;

/// Signatures of transport protocols that a sender may use by mistake. Their handshakes must not be published as
/// events.
const PREAMBLES: [(&[u8], Refusal); 5] = [
    (b"\x16\x03", Refusal::UnexpectedTls),
    (b"\r\n\r\n\0\r\nQUIT\n", Refusal::UnexpectedProxy),
    (b"PROXY TCP4 ", Refusal::UnexpectedProxy),
    (b"PROXY TCP6 ", Refusal::UnexpectedProxy),
    (b"PROXY UNKNOWN", Refusal::UnexpectedProxy),
];

/// Reason why a message, or a whole connection, is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    TooLong,
    Truncated,
    NoOctetCount,
    UnexpectedTls,
    UnexpectedProxy,
    NotAllowed,
    InvalidProxyHeader,
    TooManyConnections,
}

/// State of a stream after the bytes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum End {
    /// More bytes may arrive.
    Open,
    /// The sender closed the stream normally.
    Closed,
    /// The stream was reset, timed out, or was stopped by the engine.
    Interrupted,
}

/// The next part of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Part {
    /// A message, which may be empty. Any other bytes before `next` are framing, such as a delimiter or length prefix.
    Message { payload: Range<usize>, next: usize },
    /// The first [`LINE_BYTES_MAX`] bytes of a longer message, and the framing before them. The rest follows as
    /// [`Refused`](Self::Refused) parts without a reason.
    Oversized(Range<usize>),
    /// Bytes to discard. If a refused message is returned in several parts, only the first part has a reason.
    Refused { bytes: usize, reason: Option<Refusal> },
    /// The stream cannot be read any further.
    Fatal(Refusal),
    /// More bytes are needed. Never returned once the stream has ended.
    Incomplete,
    /// The same, but the bytes will be split into lines once [`Splitter::may_hold`] is cleared.
    Undecided,
}

/// State of delimiter detection with `framing: auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Detection {
    /// No delimited message has been seen.
    Undecided,
    /// The first line was a syslog message. It may be the start of a multi-line message that is terminated by a NUL.
    AfterSyslogLine,
    Decided(u8),
}

/// Remainder of an oversized message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Skip {
    Bytes(usize),
    Until(u8),
}

/// Framing state of one connection. It is [saved](super::saved) during a restart.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Splitter {
    #[serde(skip, default = "default_framing")]
    pub(super) framing: Framing,
    detection: Detection,
    skip: Option<Skip>,
    is_at_start: bool,
    /// Whether the last message had an octet count.
    was_counted: bool,
    /// Whether the first message may still wait for its delimiter. Each run waits again.
    #[serde(skip)]
    pub(super) may_hold: bool,
}

const fn default_framing() -> Framing {
    Framing::Auto
}

impl Splitter {
    pub(super) fn new(framing: Framing) -> Self {
        Self {
            framing,
            detection: Detection::Undecided,
            skip: None,
            is_at_start: true,
            was_counted: false,
            may_hold: true,
        }
    }

    /// Returns whether the next message is a line, unless it has an octet count.
    pub(super) fn expects_lines(&self) -> bool {
        self.framing == Framing::Newline || (self.framing == Framing::Auto && self.detection != Detection::Decided(0))
    }

    /// Returns the next part of the stream from the start of `bytes`, which must not be empty. The caller must consume
    /// that part before calling this again.
    pub(super) fn next(&mut self, bytes: &[u8], end: End) -> Part {
        if self.is_at_start {
            for (preamble, refusal) in PREAMBLES {
                if bytes.starts_with(preamble) {
                    return Part::Fatal(refusal);
                }
                if preamble.starts_with(bytes) && end == End::Open {
                    return Part::Incomplete;
                }
            }
            self.is_at_start = false;
        }
        if let Some(skip) = self.skip {
            return self.skip_rest(bytes, skip);
        }
        match self.framing {
            Framing::Auto => self.auto(bytes, end),
            Framing::Newline => self.delimited(bytes, b'\n', end),
            Framing::Nul => self.delimited(bytes, 0, end),
            // Some senders put a delimiter after each counted message.
            Framing::OctetCount if b"\r\n\0".contains(&bytes[0]) => Part::Message { payload: 0..0, next: 1 },
            Framing::OctetCount => match octet_count(bytes) {
                Some(payload) => self.counted(bytes, payload, end),
                None if is_count_prefix(bytes) => unfinished(bytes, end),
                None => Part::Fatal(Refusal::NoOctetCount),
            },
        }
    }

    fn auto(&mut self, bytes: &[u8], end: End) -> Part {
        if let Some(payload) = syslog_count(bytes)
            && (self.detection == Detection::Undecided || !is_line(bytes, &payload, end))
        {
            return self.counted(bytes, payload, end);
        }
        if end == End::Closed && self.is_truncated_count(bytes) {
            return unfinished(bytes, end);
        }
        let delimiter = match self.detection {
            Detection::Decided(delimiter) => delimiter,
            Detection::Undecided if bytes[0] == 0 => return Part::Message { payload: 0..0, next: 1 },
            _ if self.ends_with_nul(bytes) => 0,
            Detection::Undecided if end == End::Open && self.awaits_nul(bytes) => return Part::Undecided,
            _ => b'\n',
        };
        let mut part = self.delimited(bytes, delimiter, end);
        match &mut part {
            Part::Message { payload, .. } if delimiter == 0 => {
                self.detection = Detection::Decided(0);
                payload.end = without_newline(&bytes[payload.clone()]).len();
            }
            Part::Oversized(_) | Part::Refused { .. } if delimiter == 0 => self.detection = Detection::Decided(0),
            Part::Oversized(_) if has_priority(bytes) && self.detection == Detection::Undecided => {
                self.detection = Detection::AfterSyslogLine;
            }
            Part::Message { payload, .. } if payload.end > 0 => {
                self.was_counted = false;
                self.detection = match self.detection {
                    Detection::Undecided if has_priority(bytes) => Detection::AfterSyslogLine,
                    Detection::AfterSyslogLine if !has_priority(bytes) => Detection::AfterSyslogLine,
                    _ => Detection::Decided(b'\n'),
                };
            }
            _ => {}
        }
        part
    }

    /// Returns whether all of `bytes` may be the start of one message of several lines.
    fn awaits_nul(&self, bytes: &[u8]) -> bool {
        self.may_hold
            && !self.was_counted
            && has_priority(bytes)
            && bytes.len() < DELIMITED_BYTES_MAX
            && bytes.contains(&b'\n')
            && first_message(bytes).len() == bytes.len()
    }

    /// Returns whether the first NUL is a delimiter, and not a byte within a line.
    fn ends_with_nul(&self, bytes: &[u8]) -> bool {
        let line_end = memchr(b'\n', bytes);
        // Python's SysLogHandler sends a traceback as one message of several lines.
        let may_span_lines = has_priority(bytes) == (self.detection == Detection::Undecided);
        let searched = if may_span_lines { first_message(bytes) } else { &bytes[..line_end.unwrap_or(bytes.len())] };
        let Some(nul) = memchr(0, searched) else { return false };
        let rest = &bytes[nul + 1..];
        is_message_start(rest)
            // GELF sends JSON objects, which never contain a NUL.
            || (bytes[0] == b'{' && rest[0] == b'{')
            || (line_end.is_none() && (rest.ends_with(b"\0") || bytes.len() >= DELIMITED_BYTES_MAX))
    }

    /// Returns whether the last bytes of a stream are the start of an octet count rather than a line.
    fn is_truncated_count(&self, bytes: &[u8]) -> bool {
        match octet_count(bytes).map(|payload| &bytes[payload.start..]) {
            Some(rest) => is_priority_prefix(rest) || (self.was_counted && rest.is_empty()),
            None => self.was_counted && is_count_prefix(bytes),
        }
    }

    fn counted(&mut self, bytes: &[u8], payload: Range<usize>, end: End) -> Part {
        self.was_counted = true;
        let kept_end = payload.end.min(payload.start + LINE_BYTES_MAX);
        if kept_end > bytes.len() {
            unfinished(bytes, end)
        } else if kept_end < payload.end {
            self.skip = Some(Skip::Bytes(payload.end - kept_end));
            Part::Oversized(payload.start..kept_end)
        } else {
            Part::Message { next: payload.end, payload }
        }
    }

    fn delimited(&mut self, bytes: &[u8], delimiter: u8, end: End) -> Part {
        let is_text = delimiter == b'\n';
        let (length, next) = match memchr(delimiter, bytes) {
            Some(at) => (at, at + 1),
            // `printf text | nc` sends no final newline. Senders that use NUL always send it.
            None if bytes.len() >= DELIMITED_BYTES_MAX || (is_text && end == End::Closed) => (bytes.len(), bytes.len()),
            None => return unfinished(bytes, end),
        };
        let length = length - usize::from(is_text && bytes[..length].ends_with(b"\r"));
        if length > LINE_BYTES_MAX {
            self.skip = Some(Skip::Until(delimiter));
            return Part::Oversized(0..LINE_BYTES_MAX);
        }
        Part::Message { payload: 0..length, next }
    }

    /// Discards the part of an oversized message that has arrived so far.
    fn skip_rest(&mut self, bytes: &[u8], skip: Skip) -> Part {
        let count;
        (count, self.skip) = match skip {
            Skip::Bytes(count) if count > bytes.len() => (bytes.len(), Some(Skip::Bytes(count - bytes.len()))),
            Skip::Bytes(count) => (count, None),
            Skip::Until(b'\n') if let Some(at) = self.first_delimiting_nul(bytes) => {
                self.detection = Detection::Decided(0);
                (at + 1, None)
            }
            Skip::Until(delimiter) => memchr(delimiter, bytes).map_or((bytes.len(), Some(skip)), |at| (at + 1, None)),
        };
        Part::Refused { bytes: count, reason: None }
    }

    /// Finds the NUL that ends an oversized line, if the connection's delimiter was unknown at its start.
    fn first_delimiting_nul(&self, bytes: &[u8]) -> Option<usize> {
        let is_undecided = self.framing == Framing::Auto && !matches!(self.detection, Detection::Decided(_));
        let line = &bytes[..memchr(b'\n', bytes).unwrap_or(bytes.len())];
        memchr(0, line).filter(|at| is_undecided && (is_message_start(&bytes[at + 1..]) || bytes[at + 1] == b'{'))
    }
}

/// Returns whether `bytes`, which follow a NUL, can be the start of a syslog message.
fn is_message_start(bytes: &[u8]) -> bool {
    bytes.is_empty() || has_priority(bytes) || is_priority_prefix(bytes)
}

fn unfinished(bytes: &[u8], end: End) -> Part {
    match end {
        End::Open => Part::Incomplete,
        End::Closed | End::Interrupted => Part::Refused { bytes: bytes.len(), reason: Some(Refusal::Truncated) },
    }
}

/// Parses `LENGTH SP`, and returns the range of the message after it.
fn octet_count(bytes: &[u8]) -> Option<Range<usize>> {
    let digits = bytes.iter().take(COUNT_DIGITS_MAX).take_while(|byte| byte.is_ascii_digit()).count();
    let length = bytes[..digits].iter().fold(0, |number, digit| number * 10 + usize::from(digit - b'0'));
    (digits > 0 && bytes.get(digits) == Some(&b' ')).then_some(digits + 1..digits + 1 + length)
}

fn is_count_prefix(bytes: &[u8]) -> bool {
    bytes.len() <= COUNT_DIGITS_MAX && bytes.iter().all(u8::is_ascii_digit)
}

/// Parses an octet count that is followed by a syslog priority, as in `52 <34>1 ...`.
fn syslog_count(bytes: &[u8]) -> Option<Range<usize>> {
    octet_count(bytes).filter(|payload| bytes[0] != b'0' && has_priority(&bytes[payload.start..]))
}

fn is_priority_prefix(bytes: &[u8]) -> bool {
    matches!(bytes, [b'<', digits @ ..] if digits.len() <= 3 && digits.iter().all(u8::is_ascii_digit))
}

/// Returns the first message in `bytes`. It ends before the next line that starts a syslog message, or at the end of
/// `bytes` if there is no such line.
fn first_message(bytes: &[u8]) -> &[u8] {
    let starts_message = |rest: &[u8]| has_priority(rest) || syslog_count(rest).is_some();
    memchr_iter(b'\n', bytes).find(|at| starts_message(&bytes[at + 1..])).map_or(bytes, |at| &bytes[..at])
}

/// Returns whether data that appears to start with an octet count is actually an ordinary line. Only used for streams
/// that have already contained lines.
fn is_line(bytes: &[u8], payload: &Range<usize>, end: End) -> bool {
    if payload.len() > LINE_BYTES_MAX {
        // Treat the bytes as a line while waiting for a newline. Without one, they are an oversized message.
        return bytes.len() < DELIMITED_BYTES_MAX || memchr(b'\n', &bytes[..DELIMITED_BYTES_MAX]).is_some();
    }
    let covered = &bytes[..payload.end.min(bytes.len())];
    let is_last_lines = end == End::Closed && payload.end > bytes.len() && bytes.ends_with(b"\n");
    is_last_lines || first_message(covered).len() < covered.len()
}

fn without_newline(message: &[u8]) -> &[u8] {
    message.strip_suffix(b"\n").map_or(message, |line| line.strip_suffix(b"\r").unwrap_or(line))
}
