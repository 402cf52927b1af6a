//! Splits a datagram, or several that the kernel has coalesced, into payloads.

use std::ops::Range;

use eventstream_config::InputFormat;

/// A cursor over datagrams and the lines in them.
#[derive(Clone, Debug)]
pub(crate) struct Payloads {
    format: InputFormat,
    at: usize,
    /// End position of the current datagram.
    end: usize,
    segment_bytes: usize,
    last_end: usize,
}

pub(crate) enum Next {
    Event(Range<usize>),
    EndOfDatagram,
    End,
}

impl Payloads {
    #[inline]
    pub(crate) fn new(format: InputFormat, bytes: Range<usize>, segment_bytes: usize) -> Self {
        let segment_bytes = if segment_bytes == 0 { bytes.len() } else { segment_bytes };
        let end = bytes.end.min(bytes.start + segment_bytes);
        Self { format, at: bytes.start, end, segment_bytes, last_end: bytes.end }
    }

    #[inline]
    pub(crate) fn next(&mut self, bytes: &[u8]) -> Next {
        while self.at < self.end {
            let rest = &bytes[self.at..self.end];
            let (line, next) = match self.format {
                InputFormat::Datagram => (rest.len(), rest.len()),
                InputFormat::Lines => match memchr::memchr(b'\n', rest) {
                    Some(end) => (rest[..end].strip_suffix(b"\r").map_or(end, <[u8]>::len), end + 1),
                    None => (rest.len(), rest.len()),
                },
            };
            let start = self.at;
            self.at += next;
            if line > 0 {
                return Next::Event(start..start + line);
            }
        }
        if self.end > self.last_end {
            return Next::End;
        }
        let is_last = self.end == self.last_end;
        self.end = if is_last { self.last_end + 1 } else { self.last_end.min(self.end + self.segment_bytes) };
        if is_last {
            self.at = self.end;
        }
        Next::EndOfDatagram
    }
}
