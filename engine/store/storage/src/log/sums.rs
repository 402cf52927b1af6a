//! Computes the checksums of many overlapping ranges of a file in a single pass.
//!
//! After a corrupt region, a record can start at any multiple of 8. A sender could fill a payload with fake headers of
//! long records, and checksumming each candidate separately would take years. Instead, the file is checksummed once,
//! the running sum is recorded at every multiple of 8, and a range's checksum is derived from the sums at its two ends.

use std::collections::VecDeque;
use std::io;

use eventstream_core::memory::crc32c_append;

use super::super::disk::DiskFile;
use super::super::format::RECORD_ALIGN;

/// Number of bytes read at a time.
const READ_BYTES: u64 = 64 << 10;
const ALIGN: u64 = RECORD_ALIGN as u64;

/// The CRC32C polynomial without its highest term, in reflected form: the lowest bit is the highest power.
const POLYNOMIAL: u32 = 0x82f6_3b78;
/// Multipliers that advance a checksum over a block of zeros. The element at index `n` covers `8 << n` bytes.
const STEPS: [u32; 32] = {
    // Start with the polynomial x.
    let mut steps = [1 << 30; 32];
    // Square six times to get x^64, which corresponds to 8 bytes.
    let mut doubled = 0;
    while doubled < 6 {
        steps[0] = multiply(steps[0], steps[0]);
        doubled += 1;
    }
    let mut step = 1;
    while step < steps.len() {
        steps[step] = multiply(steps[step - 1], steps[step - 1]);
        step += 1;
    }
    steps
};

/// Multiplies two polynomials modulo the CRC polynomial.
const fn multiply(left: u32, mut right: u32) -> u32 {
    let (mut product, mut bit) = (0, 1 << 31);
    while bit != 0 {
        if left & bit != 0 {
            product ^= right;
        }
        right = right >> 1 ^ if right & 1 != 0 { POLYNOMIAL } else { 0 };
        bit >>= 1;
    }
    product
}

/// Advances a checksum over `bytes` zero bytes.
fn shifted(mut sum: u32, bytes: u64) -> u32 {
    let mut steps = bytes / ALIGN;
    while steps != 0 {
        sum = multiply(sum, STEPS[steps.trailing_zeros() as usize]);
        steps &= steps - 1;
    }
    sum
}

/// Running checksums of one file, optimized for ranges with increasing start positions.
#[derive(Debug, Default)]
pub(super) struct Sums {
    /// The running checksum at `start` and at every following multiple of 8.
    sums: VecDeque<u32>,
    start: u64,
    buffer: Vec<u8>,
}

impl Sums {
    /// Returns the CRC32C of `from..until`, or `None` if the file ends before `until`. Both positions must be multiples
    /// of 8.
    pub fn checksum(&mut self, file: &dyn DiskFile, from: u64, until: u64) -> io::Result<Option<u32>> {
        self.begin_at(from);
        let wanted = ((until - from) / ALIGN) as usize;
        while self.sums.len() <= wanted {
            let at = self.start + (self.sums.len() as u64 - 1) * ALIGN;
            self.buffer.resize((until - at).min(READ_BYTES) as usize, 0);
            let read = file.pread(&mut self.buffer, at)?;
            let (words, _) = self.buffer[..read].as_chunks::<RECORD_ALIGN>();
            if words.is_empty() {
                return Ok(None);
            }
            let mut sum = self.sums.back().copied().unwrap_or_default();
            self.sums.extend(words.iter().map(|word| {
                sum = crc32c_append(sum, word);
                sum
            }));
        }
        let (first, last) = (self.sums[0], self.sums[wanted]);
        Ok(Some(shifted(first, until - from) ^ last))
    }

    /// Discards the cached sums. Call this before switching to another file.
    pub fn clear(&mut self) {
        self.sums.clear();
    }

    fn begin_at(&mut self, from: u64) {
        let passed = (from.saturating_sub(self.start) / ALIGN) as usize;
        if from < self.start || passed >= self.sums.len() {
            self.sums.clear();
            self.sums.push_back(0);
        } else {
            self.sums.drain(..passed);
        }
        self.start = from;
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::disk::{Disk as _, RealDisk};
    use super::*;
    use proptest::prelude::*;
    use tempfile::TempDir;

    proptest! {
        #[test]
        fn range_checksums_match_direct_crc(
            seed in any::<u64>(),
            parts in prop::collection::vec((0..3000u64, 0..30_000u64), 1..20),
        ) {
            let scratch = TempDir::new().unwrap();
            let path = scratch.path().join("file");
            let bytes: Vec<u8> = (0..200_003u64).map(|at| (at.wrapping_mul(seed | 1) >> 7) as u8).collect();
            std::fs::write(&path, &bytes).unwrap();
            let file = RealDisk.open_to_read(&path).unwrap();
            let (mut sums, mut from) = (Sums::default(), 0);
            for (on, words) in parts {
                from += on * ALIGN;
                let until = from + words * ALIGN;
                let expected = bytes.get(from as usize..until as usize);
                // An empty range reads nothing, even beyond the end of the file.
                let expected = if words == 0 { Some(0) } else { expected.map(crc32c::crc32c) };
                prop_assert_eq!(sums.checksum(&*file, from, until).unwrap(), expected, "{}..{}", from, until);
            }
        }
    }
}
