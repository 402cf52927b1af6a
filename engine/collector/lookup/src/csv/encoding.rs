//! Converts a table's bytes to text.
//!
//! Spreadsheets on Windows save Windows-1252 unless they are asked for UTF-8, so that one code page is accepted without
//! being named, as long as the result looks like Western text. Other code pages need the `encoding` key.

use std::borrow::Cow;

use encoding_rs::{Encoding, WINDOWS_1252};

use crate::spec::Error;

/// The characters of Windows-1252 besides letters that are common in tables.
const WESTERN_SYMBOLS: &str = "€–—’“”„…•™\u{a0}°§®©µ²«»·";

pub(super) fn decode<'a>(bytes: &'a [u8], encoding: Option<&str>) -> Result<Cow<'a, str>, Error> {
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xd0\xcf\x11\xe0") || bytes.starts_with(b"\x1f\x8b") {
        return Err((0, "this is a workbook or a compressed file; save it as CSV".to_owned()));
    }
    let named = encoding.and_then(|name| Encoding::for_label(name.as_bytes()));
    let has_mark = Encoding::for_bom(bytes).is_some();
    let text = match (named.filter(|_| !has_mark), eventstream_text::decode(bytes)) {
        (Some(named), _) => {
            let text = named.decode_without_bom_handling_and_without_replacement(bytes);
            text.ok_or_else(|| (0, format!("the text is not valid {}; correct the key `encoding`", named.name())))?
        }
        (None, Ok(text)) => text,
        (None, Err(error)) => western(bytes).filter(|_| !has_mark).ok_or_else(|| {
            (last_line(&error.before), format!("{}, or name its code page with `encoding`", error.message))
        })?,
    };
    match text.find('\0') {
        Some(at) => Err((last_line(&text[..at]), "the text contains a NUL byte; save the file as CSV".to_owned())),
        None => Ok(text),
    }
}

/// Reads Windows-1252. Other scripts show up in it as runs of accented letters, or as rare symbols.
fn western(bytes: &[u8]) -> Option<Cow<'_, str>> {
    let text = WINDOWS_1252.decode_without_bom_handling(bytes).0;
    let is_usual =
        |letter: char| letter.is_ascii() || ('À'..='ÿ').contains(&letter) || WESTERN_SYMBOLS.contains(letter);
    let has_run = bytes.split(|byte| byte.is_ascii() || *byte == 0xa0).any(|run| run.len() > 2);
    let has_utf8 = bytes.utf8_chunks().any(|chunk| !chunk.valid().is_ascii());
    (text.chars().all(is_usual) && !has_run && !has_utf8).then_some(text)
}

fn last_line(text: &str) -> u32 {
    super::records::line_breaks(text) + 1
}
