//! Decodes text files, including those saved by Windows tools and spreadsheets.
//!
//! - **Byte-order marks** select UTF-8 or UTF-16, and are not part of the first line. Without a mark, a NUL next to
//!   each of the first two characters indicates UTF-16, as in the JSON and YAML specifications.
//! - **Lines** end with LF or CR LF.
//! - **Code pages** are never guessed. Callers report the position of invalid text, and the user can specify the
//!   encoding.
//!
//! This crate also has helpers that the engine and the gateway share: the [`yaml`] reader, [`units`], a warning about
//! `*` in a [`topic`], terminal [`escape`] handling, [`csv`] and [`prometheus`] writers, [`http`] helpers, the
//! [`host`] header check, the [`file_mode`] of stored events, and the replacement of a [`state_file`].

pub mod csv;
pub mod escape;
pub mod file_mode;
pub mod host;
pub mod http;
pub mod prometheus;
#[cfg(unix)]
pub mod state_file;
pub mod throttle;
pub mod topic;
pub mod units;
pub mod yaml;

use std::borrow::Cow;
use std::fmt;
use std::io::{self, BufRead, BufReader, Cursor, ErrorKind, Read};
use std::str::FromStr;

use encoding_rs::{Decoder, DecoderResult, UTF_8, UTF_16BE, UTF_16LE};

/// Maximum line length, in bytes. This is more than twice the size of the largest payload in base64.
const LINE_BYTES_MAX: u64 = 64 << 20;
const READ_BYTES: usize = 64 << 10;

/// A character encoding, parsed from a web label such as `windows-1252`, `utf-16le` or `gbk`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encoding(&'static encoding_rs::Encoding);

impl FromStr for Encoding {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = encoding_rs::Encoding::for_label_no_replacement(name.as_bytes());
        found
            .map(Self)
            .ok_or_else(|| "unknown encoding; use a name such as windows-1252, iso-8859-15, utf-16le or gbk".to_owned())
    }
}

/// The encoding detected from the first bytes of the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// The detected encoding, and the length of its byte-order mark.
    Marked(&'static encoding_rs::Encoding, usize),
    Unmarked,
    /// More bytes are needed to detect the encoding.
    Short,
}

fn start_of(bytes: &[u8]) -> Start {
    match bytes {
        [0xef, 0xbb, 0xbf, ..] => Start::Marked(UTF_8, 3),
        [0xff, 0xfe, ..] => Start::Marked(UTF_16LE, 2),
        [0xfe, 0xff, ..] => Start::Marked(UTF_16BE, 2),
        [1..=255, 0, 1..=255, 0, ..] => Start::Marked(UTF_16LE, 0),
        [0, 1..=255, 0, 1..=255, ..] => Start::Marked(UTF_16BE, 0),
        // Do not block on more input when a complete line is available.
        [b'\n'] => Start::Unmarked,
        [] | [_] | [0xef, 0xbb] | [1..=255, 0] | [1..=255, 0, 1..=255] | [0, 1..=255] | [0, 1..=255, 0] => Start::Short,
        _ => Start::Unmarked,
    }
}

/// An error returned when bytes are not valid in the expected encoding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotText {
    /// The valid text that precedes the error.
    pub before: String,
    pub message: String,
}

impl fmt::Display for NotText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for NotText {}

/// Decodes an entire file.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (encoding, mark) = match start_of(bytes) {
        Start::Marked(encoding, mark) => (encoding, mark),
        Start::Unmarked | Start::Short => (UTF_8, 0),
    };
    let bytes = &bytes[mark..];
    if encoding == UTF_8 {
        return std::str::from_utf8(bytes).map(Cow::Borrowed).map_err(|error| {
            let (before, rest) = bytes.split_at(error.valid_up_to());
            NotText { before: String::from_utf8_lossy(before).into_owned(), message: not_utf8(rest) }
        });
    }
    encoding.decode_without_bom_handling_and_without_replacement(bytes).ok_or_else(|| NotText {
        before: String::new(),
        message: format!(
            "the input was detected as {}, but contains bytes that are invalid in that encoding",
            encoding.name()
        ),
    })
}

/// Returns an error message for invalid UTF-8, including how to fix it.
pub(crate) fn not_utf8(bytes: &[u8]) -> String {
    let first = bytes.first().copied().unwrap_or_default();
    format!("not UTF-8 text: byte 0x{first:02x} may come from a code page such as windows-1252; save the file as UTF-8")
}

/// A line of text, without its line ending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line<'l> {
    /// Line number, starting at 1.
    pub number: u64,
    pub bytes: &'l [u8],
    /// Whether the line exceeded the maximum length and was truncated.
    pub is_cut: bool,
    /// Whether the line ends with a line feed. This is `false` only for the last line or a truncated line.
    pub has_end: bool,
}

/// A streaming line reader, for input that is too large for memory or is still being written.
pub struct Lines<'r> {
    input: Box<dyn BufRead + 'r>,
    line: Vec<u8>,
    number: u64,
}

impl Line<'_> {
    /// Returns whether the input uses classic Mac OS line endings (CR only), and was therefore read as a single line.
    pub fn is_old_mac(&self) -> bool {
        self.number == 1 && !self.has_end && self.bytes.contains(&b'\r')
    }

    pub fn is_blank(&self) -> bool {
        self.bytes.trim_ascii().is_empty()
    }

    /// Returns an error if the line was truncated.
    pub fn check_length(&self) -> Result<(), String> {
        if self.is_cut { Err(format!("the line is longer than {} bytes", self.bytes.len())) } else { Ok(()) }
    }

    /// Returns an error if the line was truncated or is not valid UTF-8.
    pub fn check_text(&self) -> Result<(), String> {
        self.check_length()?;
        std::str::from_utf8(self.bytes).map(drop).map_err(|error| {
            format!("{}, or specify its encoding with --encoding", not_utf8(&self.bytes[error.valid_up_to()..]))
        })
    }
}

impl<'r> Lines<'r> {
    /// Creates a line reader. `encoding` is used if the input has no byte-order mark. If there is neither a mark nor an
    /// encoding, the bytes are passed through unchanged.
    pub fn new(mut input: impl BufRead + 'r, encoding: Option<Encoding>) -> io::Result<Self> {
        let mut head = Vec::new();
        let mut start = start_of(&head);
        while start == Start::Short && input.by_ref().take(1).read_to_end(&mut head)? > 0 {
            start = start_of(&head);
        }
        let (encoding, mark) = match start {
            Start::Marked(encoding, mark) => (encoding, mark),
            _ => (encoding.map_or(UTF_8, |Encoding(named)| named), 0),
        };
        head.drain(..mark);
        let input = Cursor::new(head).chain(input);
        let input: Box<dyn BufRead + 'r> = if encoding == UTF_8 {
            Box::new(input)
        } else {
            let (decoder, name) = (encoding.new_decoder_without_bom_handling(), encoding.name());
            let transcoder = Transcoder { input, decoder, name, state: State::Reading };
            Box::new(BufReader::with_capacity(READ_BYTES, transcoder))
        };
        Ok(Self { input, line: Vec::new(), number: 0 })
    }

    /// Returns the next line, or `None` at the end of the input.
    pub fn next_line(&mut self) -> io::Result<Option<Line<'_>>> {
        self.line.clear();
        if self.input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line)? == 0 {
            return Ok(None);
        }
        self.number += 1;
        let has_end = self.line.ends_with(b"\n");
        let is_cut = self.line.len() as u64 == LINE_BYTES_MAX && !has_end;
        if is_cut {
            self.input.skip_until(b'\n')?;
        }
        let bytes =
            self.line.strip_suffix(b"\n").map_or(&self.line[..], |line| line.strip_suffix(b"\r").unwrap_or(line));
        Ok(Some(Line { number: self.number, bytes, is_cut, has_end }))
    }
}

/// A reader that converts its input to UTF-8.
struct Transcoder<R> {
    input: R,
    decoder: Decoder,
    name: &'static str,
    /// Whether decoding is in progress, has failed, or has reached the end of the input.
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Reading,
    Broken,
    Ended,
}

impl<R: BufRead> Read for Transcoder<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.state == State::Reading {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            let (result, read, written) = self.decoder.decode_to_utf8_without_replacement(bytes, out, is_last);
            self.input.consume(read);
            self.state = match result {
                DecoderResult::Malformed(..) => State::Broken,
                DecoderResult::InputEmpty if is_last => State::Ended,
                _ => State::Reading,
            };
            if written > 0 {
                return Ok(written);
            }
        }
        if self.state == State::Broken {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("the input contains a character that is not valid {}", self.name),
            ));
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    /// Returns the text in every supported Unicode encoding, with and without a byte-order mark.
    fn saved(text: &str) -> Vec<Vec<u8>> {
        let marked = format!("\u{feff}{text}");
        let (little, big) = (u16::to_le_bytes, u16::to_be_bytes);
        let plain = [text.as_bytes().to_vec(), marked.as_bytes().to_vec()];
        plain
            .into_iter()
            .chain([&*marked, text].into_iter().flat_map(|text| [utf16(text, little), utf16(text, big)]))
            .collect()
    }

    fn lines(bytes: &[u8], encoding: Option<&str>) -> io::Result<Vec<(u64, String)>> {
        let encoding = encoding.map(|name| name.parse().expect("known"));
        // Read one byte at a time, as from a slow pipe.
        let mut lines = Lines::new(BufReader::with_capacity(1, bytes), encoding)?;
        let mut found = Vec::new();
        while let Some(line) = lines.next_line()? {
            found.push((line.number, String::from_utf8_lossy(line.bytes).into_owned()));
        }
        Ok(found)
    }

    #[test]
    fn every_unicode_form_is_the_same_text() {
        for text in ["", "a", "ab\ncd", "grün: 1\r\n", "{\"topic\": \"ß𝄞\"}\n\n"] {
            for bytes in saved(text) {
                // Very short UTF-16 input cannot be detected without a byte-order mark.
                if text.len() > 1 || bytes.len() == text.len() {
                    assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:x?}");
                }
            }
        }
    }

    #[test]
    fn lines_end_with_lf_or_cr_lf() {
        let wanted = ["first", "", "grün\r", " last "].map(str::to_owned);
        for text in ["first\n\ngrün\r\r\n last ", "first\r\n\r\ngrün\r\r\n last \r\n", "first\n\r\ngrün\r\r\n last \n"]
        {
            for bytes in saved(text) {
                let found = lines(&bytes, None).expect("text");
                assert!(found.iter().map(|(_, line)| line).eq(&wanted), "{found:?}");
                assert!(found.iter().map(|(number, _)| *number).eq(1..=4));
            }
        }
    }

    #[test]
    fn a_code_page_must_be_specified() {
        let bytes = b"M\xfcnchen\nab";
        assert_eq!(lines(bytes, Some("windows-1252")).expect("text")[0].1, "München");
        assert_eq!(lines(bytes, None).expect("bytes")[0].1, "M\u{fffd}nchen", "the bytes are passed through unchanged");
        let refused = decode(bytes).unwrap_err();
        assert_eq!(refused.before, "M");
        assert!(refused.message.contains("0xfc") && refused.message.contains("windows-1252"), "{refused}");
        assert!("ebcdic".parse::<Encoding>().is_err());
        // A byte-order mark overrides the specified encoding.
        assert_eq!(lines("\u{feff}ü".as_bytes(), Some("gbk")).expect("text")[0].1, "ü");
        assert!(lines(b"\xff\xfea\0\0\xd8b\0", None).unwrap_err().to_string().contains("UTF-16LE"));
    }

    #[test]
    fn an_overlong_line_is_truncated() {
        let long = std::io::repeat(b'x').take(LINE_BYTES_MAX + 5);
        let mut lines = Lines::new(BufReader::new(long.chain(&b"\nnext"[..])), None).expect("reads");
        let first = lines.next_line().expect("reads").expect("a line");
        assert!(first.is_cut && first.bytes.len() as u64 == LINE_BYTES_MAX);
        let second = Line { number: 2, bytes: b"next", is_cut: false, has_end: false };
        assert_eq!(lines.next_line().expect("reads"), Some(second));
    }
}
