//! Helpers for encoding and decoding sequences of fields.

/// A cursor over encoded bytes. Each method consumes the next field, or returns `None` if too few bytes remain.
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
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

    pub fn u64s<const N: usize>(&mut self) -> Option<[u64; N]> {
        Some(self.bytes(8 * N)?.as_chunks().0.first_chunk()?.map(u64::from_be_bytes))
    }

    /// Reads bytes that are preceded by their length.
    pub fn prefixed(&mut self) -> Option<&'a [u8]> {
        let count = self.u32()?;
        self.bytes(count as usize)
    }

    /// Reads a length-prefixed string.
    pub fn text(&mut self) -> Option<String> {
        String::from_utf8(self.prefixed()?.to_vec()).ok()
    }
}

pub fn put_u32(out: &mut Vec<u8>, number: u32) {
    out.extend_from_slice(&number.to_be_bytes());
}

pub(crate) fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_be_bytes());
}

pub fn put_u64s(out: &mut Vec<u8>, numbers: impl IntoIterator<Item = u64>) {
    numbers.into_iter().for_each(|number| put_u64(out, number));
}

/// Appends `bytes`, preceded by their length.
pub(crate) fn put_prefixed(out: &mut Vec<u8>, bytes: &[u8]) {
    put_u32(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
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
