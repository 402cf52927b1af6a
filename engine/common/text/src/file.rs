//! Reads a whole file, up to a limit. Its text is UTF-8, unless a byte order mark or the user names another encoding.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

pub use encoding_rs::Encoding;

use crate::yaml::{Error, Position};

/// Parses a web label such as `windows-1252`.
pub fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("unknown encoding; use a name such as windows-1252, utf-16le, shift_jis or gbk")
}

/// Reads at most one byte more than the limit, because a pipe or a device does not state its size.
pub fn read_to_end(input: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    read_sized(input, 0, bytes_max)
}

/// Reads a file, or fails with [`ErrorKind::FileTooLarge`] before it has read anything.
pub fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    read_sized(&file, file.metadata()?.len(), bytes_max)
}

fn read_sized(input: impl Read, stated_bytes: u64, bytes_max: usize) -> io::Result<Vec<u8>> {
    if stated_bytes <= bytes_max as u64 {
        let mut bytes = Vec::with_capacity(stated_bytes as usize);
        if input.take(bytes_max as u64 + 1).read_to_end(&mut bytes)? <= bytes_max {
            return Ok(bytes);
        }
    }
    Err(io::Error::new(ErrorKind::FileTooLarge, format!("it is larger than the limit of {bytes_max} bytes")))
}

/// Reads and decodes a file. An error starts with the path.
pub fn read_text(path: &Path, bytes_max: usize) -> Result<String, String> {
    let bytes = read(path, bytes_max).map_err(|error| format!("{}: {error}", path.display()))?;
    decode(&bytes, None).map(String::from).map_err(|error| format!("{}: {error}", path.display()))
}

/// Decodes a file's contents, without the byte order mark. Fails at the first NUL or invalid character.
pub fn decode<'b>(bytes: &'b [u8], encoding: Option<&'static Encoding>) -> Result<Cow<'b, str>, Error> {
    let (text, encoding, has_errors) = encoding.unwrap_or(encoding_rs::UTF_8).decode(bytes);
    let Some(end) = text.find(|letter| letter == '\0' || has_errors && letter == '\u{fffd}') else { return Ok(text) };
    let cause = match text.as_bytes()[end] {
        0 => "a NUL byte means binary data, or UTF-16 without a byte order mark",
        _ => "this character may come from a code page such as windows-1252",
    };
    let before = text[..end].replace("\r\n", "\n");
    let column = before.chars().rev().take_while(|letter| !['\r', '\n'].contains(letter)).count() as u32 + 1;
    let at = Position { line: before.matches(['\r', '\n']).count() as u32 + 1, column };
    Err(Error {
        at,
        key: String::new(),
        message: format!("not {} text: {cause}; save the file as UTF-8", encoding.name()),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the text as UTF-8, and in each Unicode encoding with its byte order mark.
    pub fn saved(text: &str) -> [Vec<u8>; 4] {
        let marked = format!("\u{feff}{text}");
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(to_bytes).collect();
        [text.into(), marked.clone().into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)]
    }

    #[test]
    fn every_unicode_form_is_the_same_text() {
        for text in ["", "a", "grün: 1\r\n", "{\"topic\": \"ß𝄞\u{fffd}\"}\n\n"] {
            for bytes in saved(text) {
                assert_eq!(decode(&bytes, None).as_deref(), Ok(text), "{bytes:x?}");
                assert_eq!(decode(&bytes, encoding("utf-8").ok()).as_deref(), Ok(text), "{bytes:x?}");
            }
        }
    }

    #[test]
    fn another_encoding_must_be_named() {
        for (bytes, name, error) in [
            (&b"a\nM\xfc"[..], "windows-1252", "line 2, column 2: not UTF-8 text: this character"),
            (b"a\0\n\0M\0\xfc\0", "utf-16le", "line 1, column 2: not UTF-8 text: a NUL byte"),
        ] {
            assert_eq!(decode(bytes, encoding(name).ok()).as_deref(), Ok("a\nMü"));
            assert!(decode(bytes, None).unwrap_err().to_string().starts_with(error), "{name}");
        }
        assert!(encoding("ebcdic").is_err());
    }

    #[test]
    fn endless_input_is_refused() {
        assert_eq!(read(Path::new("/dev/zero"), 100).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read_to_end(io::repeat(1).take(100), 100).unwrap().len(), 100);
    }
}
