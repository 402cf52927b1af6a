//! A line of JSON that is preceded by its CRC32C, in eight hexadecimal digits and a space.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Returns the line, including its line break.
pub fn encode(value: &impl Serialize) -> String {
    let mut line = serde_json::to_string(value).unwrap_or_default();
    line.insert_str(0, &format!("{:08x} ", crc32c::crc32c(line.as_bytes())));
    line + "\n"
}

/// Returns `None` if the line is corrupt.
pub fn decode<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let (checksum, json) = std::str::from_utf8(line).ok()?.trim_end_matches('\n').split_once(' ')?;
    let is_intact = u32::from_str_radix(checksum, 16) == Ok(crc32c::crc32c(json.as_bytes()));
    serde_json::from_str(json).ok().filter(|_| is_intact)
}
