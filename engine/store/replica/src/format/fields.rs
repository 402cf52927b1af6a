//! Helpers for encoding and decoding sequences of fields.

/// A cursor over encoded bytes. Each method consumes the next field, or returns `None` if too few bytes remain.
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    pub fn u8(&mut self) -> Option<u8> {
        self.array().map(|[byte]| byte)
    }

    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a length-prefixed string.
    pub fn text(&mut self) -> Option<String> {
        let count = self.u32()? as usize;
        String::from_utf8(self.bytes(count)?.to_vec()).ok()
    }
}

pub(crate) fn put_u32(out: &mut Vec<u8>, number: u32) {
    out.extend_from_slice(&number.to_be_bytes());
}

pub(crate) fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_be_bytes());
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &str) {
    put_u32(out, text.len() as u32);
    out.extend_from_slice(text.as_bytes());
}

/// Appends a CRC32C checksum of `bytes`.
pub fn seal(mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = crc32c::crc32c(&bytes);
    put_u32(&mut bytes, checksum);
    bytes
}

/// Verifies and strips the checksum added by [`seal`]. Returns `None` on a mismatch.
pub fn unseal(bytes: &[u8]) -> Option<Fields<'_>> {
    let (sealed, checksum) = bytes.split_last_chunk()?;
    (crc32c::crc32c(sealed) == u32::from_be_bytes(*checksum)).then_some(Fields(sealed))
}
