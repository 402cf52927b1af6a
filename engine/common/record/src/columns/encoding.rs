//! The building blocks of the format: numbers, packed bytes, and lists of numbers as byte planes.

use std::io;
use std::ops::{Range, RangeInclusive};

use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{CParameter, compress_bound, get_frame_content_size};

const ZSTD_LEVEL: i32 = 1;
/// Size below which a zstd frame's own overhead exceeds what it can save.
const COMPRESSED_BYTES_MIN: usize = 48;
/// Shortest match in a byte plane, which is the most that zstd allows. Shorter ones are mostly chance, and cost more
/// space and time than entropy coding.
const PLANE_MATCH_BYTES: u32 = 7;

/// Appends a number as LEB128.
#[inline]
pub fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Appends the size of `bytes`, and then the bytes.
pub(super) fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Reads consecutive fields. Each method returns `None` if its field is truncated.
pub struct Cursor<'b> {
    bytes: &'b [u8],
    position: usize,
}

impl<'b> Cursor<'b> {
    /// Creates a cursor at the start of `bytes`.
    pub const fn new(bytes: &'b [u8]) -> Self {
        Self { bytes, position: 0 }
    }

    /// Returns whether all bytes have been read.
    pub const fn is_at_end(&self) -> bool {
        self.position == self.bytes.len()
    }

    /// Skips `count` bytes, and returns their location.
    #[inline(always)]
    pub fn take(&mut self, count: usize) -> Option<Range<usize>> {
        let end = self.position.checked_add(count).filter(|end| *end <= self.bytes.len())?;
        Some(std::mem::replace(&mut self.position, end)..end)
    }

    /// Reads a LEB128 number.
    #[inline(always)]
    pub fn number(&mut self) -> Option<u64> {
        let (mut number, mut shift) = (0, 0);
        loop {
            let byte = *self.bytes.get(self.position)?;
            self.position += 1;
            number |= u64::from(byte & 0x7f).checked_shl(shift)?;
            if byte < 0x80 {
                return Some(number);
            }
            shift += 7;
        }
    }

    /// Reads a number that must not exceed `max`.
    pub(super) fn count(&mut self, max: usize) -> Option<usize> {
        usize::try_from(self.number()?).ok().filter(|count| *count <= max)
    }

    pub(super) fn sized(&mut self) -> Option<Range<usize>> {
        let count = self.count(usize::MAX)?;
        self.take(count)
    }

    pub(super) fn packed(&mut self) -> Option<Packed> {
        let tag = self.count(usize::MAX)?;
        Some(Packed { bytes: self.take(tag / 2)?, is_compressed: tag % 2 == 1 })
    }

    pub(super) fn numbers(&mut self) -> Option<Numbers> {
        let (min, span) = (self.number()?, self.number()?);
        let unit = if span == 0 { 1 } else { self.number()? };
        let (max, start) = (span.checked_mul(unit)?.checked_add(min)?, self.position);
        (0..plane_count(span)).try_for_each(|_| self.packed().map(drop))?;
        Some(Numbers { range: min..=max, unit, planes: start..self.position })
    }
}

const fn plane_count(span: u64) -> u32 {
    (u64::BITS - span.leading_zeros()).div_ceil(8)
}

/// The location of bytes that may be compressed.
#[derive(Clone, Debug, Default)]
pub(super) struct Packed {
    pub(super) bytes: Range<usize>,
    pub(super) is_compressed: bool,
}

/// The location of a list of numbers.
#[derive(Clone, Debug)]
pub(super) struct Numbers {
    /// The minimum and the maximum.
    pub(super) range: RangeInclusive<u64>,
    unit: u64,
    planes: Range<usize>,
}

pub(super) struct Packer {
    text_zstd: Compressor<'static>,
    plane_zstd: Compressor<'static>,
    plane: Vec<u8>,
    frame: Vec<u8>,
}

impl Packer {
    pub(super) fn new() -> io::Result<Self> {
        let mut plane_zstd = Compressor::new(ZSTD_LEVEL)?;
        plane_zstd.set_parameter(CParameter::MinMatch(PLANE_MATCH_BYTES))?;
        Ok(Self { text_zstd: Compressor::new(ZSTD_LEVEL)?, plane_zstd, plane: Vec::new(), frame: Vec::new() })
    }

    pub(super) fn put_text(&mut self, out: &mut Vec<u8>, text: &[u8]) -> io::Result<()> {
        put_packed(out, text, &mut self.text_zstd, &mut self.frame)
    }

    /// Appends a list of numbers, and overwrites them. They must differ by multiples of `unit`.
    pub(super) fn put_numbers(&mut self, out: &mut Vec<u8>, values: &mut [u64], unit: u64) -> io::Result<()> {
        let first = values.first().copied().unwrap_or(0);
        let (min, max) = values.iter().fold((first, first), |(min, max), &value| (min.min(value), max.max(value)));
        let span = (max - min) / unit;
        put_number(out, min);
        put_number(out, span);
        if span == 0 {
            return Ok(());
        }
        put_number(out, unit);
        values.iter_mut().for_each(|value| *value -= min);
        if unit > 1 {
            values.iter_mut().for_each(|value| *value /= unit);
        }
        for shift in (0..plane_count(span)).map(|plane| 8 * plane) {
            self.plane.clear();
            self.plane.extend(values.iter().map(|value| (value >> shift) as u8));
            put_packed(out, &self.plane, &mut self.plane_zstd, &mut self.frame)?;
        }
        Ok(())
    }
}

fn put_packed(out: &mut Vec<u8>, bytes: &[u8], zstd: &mut Compressor<'_>, frame: &mut Vec<u8>) -> io::Result<()> {
    frame.clear();
    frame.reserve(compress_bound(bytes.len()));
    let is_compressed = bytes.len() >= COMPRESSED_BYTES_MIN && zstd.compress_to_buffer(bytes, frame)? < bytes.len();
    let stored = if is_compressed { &frame[..] } else { bytes };
    put_number(out, 2 * stored.len() as u64 + u64::from(is_compressed));
    out.extend_from_slice(stored);
    Ok(())
}

#[derive(Default)]
pub(super) struct Unpacker {
    zstd: Decompressor<'static>,
    plane: Vec<u8>,
}

impl Unpacker {
    /// Appends packed bytes to `out`, unless that would make it longer than `max`.
    pub(super) fn text(&mut self, bytes: &[u8], packed: &Packed, out: &mut Vec<u8>, max: usize) -> Option<()> {
        unpack(bytes, packed, out, max, &mut self.zstd)
    }

    /// Appends a list of `count` numbers to `out`.
    pub(super) fn numbers(&mut self, bytes: &[u8], numbers: &Numbers, count: usize, out: &mut Vec<u64>) -> Option<()> {
        let (start, min) = (out.len(), *numbers.range.start());
        out.resize(start + count, min);
        let (bytes, values) = (&bytes[numbers.planes.clone()], &mut out[start..]);
        let (mut planes, mut weight) = (Cursor::new(bytes), numbers.unit);
        while !planes.is_at_end() {
            self.plane.clear();
            unpack(bytes, &planes.packed()?, &mut self.plane, count, &mut self.zstd)?;
            let pairs = values.iter_mut().zip(Some(&self.plane).filter(|plane| plane.len() == count)?);
            // Unlike the multiplication, the shift is vectorized.
            if weight.is_power_of_two() {
                let shift = weight.trailing_zeros();
                pairs.for_each(|(value, byte)| *value = value.wrapping_add(u64::from(*byte) << shift));
            } else {
                pairs.for_each(|(value, byte)| *value = value.wrapping_add(u64::from(*byte).wrapping_mul(weight)));
            }
            weight <<= 8;
        }
        Some(())
    }
}

fn unpack(bytes: &[u8], packed: &Packed, out: &mut Vec<u8>, max: usize, zstd: &mut Decompressor<'_>) -> Option<()> {
    let (stored, start) = (&bytes[packed.bytes.clone()], out.len());
    let size = if packed.is_compressed { get_frame_content_size(stored).ok()?? } else { stored.len() as u64 };
    let end = usize::try_from(size).ok()?.checked_add(start).filter(|end| *end <= max)?;
    if !packed.is_compressed {
        out.extend_from_slice(stored);
        return Some(());
    }
    out.resize(end, 0);
    zstd.decompress_to_buffer(stored, &mut out[start..]).ok().filter(|written| start + written == end).map(drop)
}
