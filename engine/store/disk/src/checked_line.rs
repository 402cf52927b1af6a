//! A line of JSON that is preceded by its CRC32C, in eight hexadecimal digits and a space.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Returns the line, including its line break.
pub fn encode(value: &impl Serialize) -> String {
    let mut line = Vec::new();
    append(&mut line, value);
    String::from_utf8(line).unwrap_or_default()
}

/// Appends the line, including its line break.
pub fn append(out: &mut Vec<u8>, value: &impl Serialize) {
    out.extend_from_slice(b"00000000 ");
    let start = out.len();
    let _ = serde_json::to_writer(&mut *out, value);
    let checksum = format!("{:08x} ", crc32c::crc32c(&out[start..]));
    out[start - checksum.len()..start].copy_from_slice(checksum.as_bytes());
    out.push(b'\n');
}

/// Returns `None` if the line is corrupt.
pub fn decode<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let (checksum, json) = std::str::from_utf8(line).ok()?.trim_end_matches('\n').split_once(' ')?;
    let is_intact = u32::from_str_radix(checksum, 16) == Ok(crc32c::crc32c(json.as_bytes()));
    serde_json::from_str(json).ok().filter(|_| is_intact)
}
