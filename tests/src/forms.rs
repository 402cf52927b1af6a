//! Encodings and line endings that editors, spreadsheets and other systems produce.

/// One encoding of a text.
pub struct Form {
    pub name: &'static str,
    pub bytes: Vec<u8>,
}

/// Returns all equivalent encodings of `text`, which must have LF line endings.
pub fn same(text: &str) -> Vec<Form> {
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect();
    let crlf = text.replace('\n', "\r\n");
    let mixed: String = text
        .lines()
        .enumerate()
        .map(|(at, line)| format!("{line}{}", if at % 2 == 0 { "\r\n" } else { "\n" }))
        .collect();
    [
        ("as it is", text.as_bytes().to_vec()),
        ("with a byte-order mark", format!("\u{feff}{text}").into_bytes()),
        ("UTF-16, little-endian", utf16(u16::to_le_bytes)),
        ("UTF-16, big-endian", utf16(u16::to_be_bytes)),
        ("lines that end with CR LF", crlf.clone().into_bytes()),
        ("a byte-order mark and CR LF", format!("\u{feff}{crlf}").into_bytes()),
        ("both kinds of line end", mixed.into_bytes()),
        ("no line end after the last line", text.trim_end().as_bytes().to_vec()),
        ("empty lines at the end", format!("{crlf}\r\n\r\n").into_bytes()),
    ]
    .map(|(name, bytes)| Form { name, bytes })
    .into()
}

/// Encodes `text` as Windows-1252. It must contain only Latin-1 characters.
pub fn windows_1252(text: &str) -> Vec<u8> {
    text.chars().map(|character| u8::try_from(u32::from(character)).expect("a character of Latin-1")).collect()
}
