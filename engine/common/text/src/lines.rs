//! Reads lines that end with LF or CR LF, from input that is too large for memory or is still being written.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::file::Encoding;

/// Maximum line length, in bytes. This is more than twice the size of the largest payload in base64.
const LINE_BYTES_MAX: u64 = 64 << 20;
const READ_BYTES: usize = 64 << 10;

/// A line of text, without its line ending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line<'l> {
    /// Line number, starting at 1.
    pub number: u64,
    pub bytes: &'l [u8],
    /// Whether the line ends with a line feed. This is `false` only for the last line or a truncated line.
    pub has_end: bool,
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
        let is_cut = self.bytes.len() as u64 == LINE_BYTES_MAX;
        if is_cut { Err(format!("the line is longer than {LINE_BYTES_MAX} bytes")) } else { Ok(()) }
    }
}

pub struct Lines<'r> {
    input: Box<dyn BufRead + 'r>,
    line: Vec<u8>,
    number: u64,
}

impl<'r> Lines<'r> {
    /// Converts the input to UTF-8 from the encoding of its byte order mark, or else from `encoding`. UTF-8 passes
    /// unchanged, even if it is invalid.
    pub fn new(input: impl Read + 'r, encoding: Option<&'static Encoding>) -> Self {
        let encoding = encoding.filter(|named| *named != encoding_rs::UTF_8);
        let mut input = BufReader::with_capacity(READ_BYTES, input);
        // The decoder waits for three bytes, which would hold back a typed line of one character.
        let input: Box<dyn BufRead> = if encoding.is_none() && matches!(input.fill_buf(), Ok([_, b'\n'] | [b'\n'])) {
            Box::new(input)
        } else {
            let mut decoder = DecodeReaderBytesBuilder::new();
            decoder.encoding(encoding).bom_override(true).strip_bom(true).utf8_passthru(encoding.is_none());
            Box::new(BufReader::with_capacity(READ_BYTES, decoder.build(input)))
        };
        Self { input, line: Vec::new(), number: 0 }
    }

    /// Returns the next line, or `None` at the end of the input.
    pub fn next_line(&mut self) -> io::Result<Option<Line<'_>>> {
        self.line.clear();
        if self.input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut self.line)? == 0 {
            return Ok(None);
        }
        self.number += 1;
        let has_end = self.line.ends_with(b"\n");
        if self.line.len() as u64 == LINE_BYTES_MAX && !has_end {
            self.input.skip_until(b'\n')?;
        }
        let bytes =
            self.line.strip_suffix(b"\n").map_or(&self.line[..], |line| line.strip_suffix(b"\r").unwrap_or(line));
        Ok(Some(Line { number: self.number, bytes, has_end }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::encoding;
    use crate::file::tests::saved;

    fn lines(bytes: &[u8], name: &str) -> Vec<Vec<u8>> {
        let mut lines = Lines::new(bytes, encoding(name).ok());
        std::iter::from_fn(|| Some(lines.next_line().unwrap()?.bytes.to_vec())).collect()
    }

    #[test]
    fn lines_end_with_lf_or_cr_lf() {
        for text in ["first\n\ngrün\r\r\n last ", "first\r\n\r\ngrün\r\r\n last \r\n"] {
            for bytes in saved(text) {
                assert_eq!(lines(&bytes, ""), ["first", "", "grün\r", " last "].map(str::as_bytes), "{bytes:x?}");
            }
        }
    }

    #[test]
    fn a_code_page_must_be_named_and_a_mark_overrides_it() {
        assert_eq!(lines(b"M\xfcnchen", "windows-1252"), ["München".as_bytes()]);
        for name in ["", "utf-8"] {
            assert_eq!(lines(b"M\xfcnchen", name), [b"M\xfcnchen"], "the bytes pass unchanged");
        }
        for bytes in &saved("München")[1..] {
            assert_eq!(lines(bytes, "gbk"), ["München".as_bytes()], "{bytes:x?}");
        }
    }

    #[test]
    fn a_short_first_line_does_not_wait_for_the_next() {
        let (reader, mut writer) = io::pipe().unwrap();
        io::Write::write_all(&mut writer, b"1\n").unwrap();
        assert_eq!(Lines::new(reader, None).next_line().unwrap().unwrap().bytes, b"1");
    }

    #[test]
    fn an_overlong_line_is_truncated() {
        let mut lines = Lines::new(io::repeat(b'x').take(LINE_BYTES_MAX + 5).chain(&b"\nnext"[..]), None);
        assert!(lines.next_line().unwrap().unwrap().check_length().is_err());
        assert_eq!(lines.next_line().unwrap(), Some(Line { number: 2, bytes: b"next", has_end: false }));
    }
}
