//! The building blocks of the format: numbers, packed bytes, and lists of numbers as byte planes.

use std::ops::{Range, RangeInclusive, Shr, Sub};

use zstd::bulk::Decompressor;
use zstd::zstd_safe::get_frame_content_size;

use super::{BODY_VERSION, PREAMBLE_BYTES};
use crate::vector::vectorized;

/// Fills a buffer from a position in a body, or returns `None`.
pub type PartSource = Box<dyn Fn(usize, &mut [u8]) -> Option<()> + Send + Sync>;

/// Returns the end of a body's head, and its checksum.
pub(super) fn preamble(body: &[u8]) -> Option<(usize, u32)> {
    let &[BODY_VERSION, a, b, c, d, e, f, g, h] = body.first_chunk()? else { return None };
    Some((PREAMBLE_BYTES + u32::from_be_bytes([a, b, c, d]) as usize, u32::from_be_bytes([e, f, g, h])))
}

/// Returns the size of a body without its parts, given its start. Returns `None` if it can only be read whole.
pub fn head_bytes(start: &[u8]) -> Option<usize> {
    preamble(start).filter(|(_, checksum)| *checksum != 0).map(|(end, _)| end)
}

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
    /// The position of the next part, in a format that has parts.
    part_position: Option<usize>,
}

impl<'b> Cursor<'b> {
    /// Creates a cursor at the start of `bytes`.
    pub const fn new(bytes: &'b [u8]) -> Self {
        Self::at(bytes, 0, None)
    }

    pub(super) const fn at(bytes: &'b [u8], position: usize, part_position: Option<usize>) -> Self {
        Self { bytes, position, part_position }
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
        let tag = self.count(u32::MAX as usize)?;
        let (bytes, checksum) = match self.part_position {
            None => (self.take(tag / 2)?, None),
            Some(_) if tag & 2 == 0 => (self.take(tag / 4)?, None),
            Some(start) => {
                self.part_position = Some(start + tag / 4);
                (start..start + tag / 4, Some(u32::from_be_bytes(*self.bytes[self.take(4)?].first_chunk()?)))
            }
        };
        Some(Packed { bytes, is_compressed: tag % 2 == 1, checksum })
    }

    pub(super) fn numbers(&mut self) -> Option<Numbers> {
        let (min, span) = (self.number()?, self.number()?);
        let unit = if span == 0 { 1 } else { self.number()? };
        let (max, start) = (span.checked_mul(unit)?.checked_add(min)?, self.position);
        let part_position = self.part_position;
        (0..plane_count(span)).try_for_each(|_| self.packed().map(drop))?;
        let parts_end = self.part_position.unwrap_or(0);
        Some(Numbers { range: min..=max, unit, planes: start..self.position, part_position, parts_end })
    }
}

pub(super) const fn plane_count(span: u64) -> u32 {
    (u64::BITS - span.leading_zeros()).div_ceil(8)
}

/// Returns the bits per value in a plane, given the largest value of this and all higher planes.
pub(super) const fn plane_bits(largest: u64) -> usize {
    match largest {
        0..2 => 1,
        2..4 => 2,
        4..16 => 4,
        _ => 8,
    }
}

/// The location of bytes that may be compressed.
#[derive(Clone, Debug, Default)]
pub(super) struct Packed {
    pub(super) bytes: Range<usize>,
    pub(super) is_compressed: bool,
    /// Set for a part.
    pub(super) checksum: Option<u32>,
}

/// The location of a list of numbers.
#[derive(Clone, Debug)]
pub(super) struct Numbers {
    /// The minimum and the maximum.
    pub(super) range: RangeInclusive<u64>,
    unit: u64,
    planes: Range<usize>,
    part_position: Option<usize>,
    parts_end: usize,
}

impl Numbers {
    /// Returns the same planes as numbers of 32 bits, and the base and the unit that restore the stored ones.
    pub(super) fn scaled(&self) -> Option<(Self, u64, u64)> {
        let (min, max) = self.range.clone().into_inner();
        if max <= u32::MAX.into() {
            return Some((self.clone(), 0, 1));
        }
        let span = (max - min).checked_div(self.unit).filter(|span| *span <= u32::MAX.into())?;
        Some((Self { range: 0..=span, unit: 1, ..self.clone() }, min, self.unit))
    }
}

/// Decompresses the contents of one body.
#[derive(Default)]
pub(super) struct Unpacker {
    /// The body. With a `source`, it may end anywhere after the head.
    pub(super) bytes: Vec<u8>,
    pub(super) source: Option<PartSource>,
    zstd: Decompressor<'static>,
    /// The parts that were last read from the `source`, and their location in the body.
    parts: Vec<u8>,
    pub(super) fetched: Range<usize>,
    plane: Vec<u8>,
}

impl Unpacker {
    /// Reads parts of at most `max` bytes from the source, unless they are in memory.
    fn fetch(&mut self, range: Range<usize>, max: usize) -> Option<()> {
        let is_fetched = range.is_empty() || self.fetched.start <= range.start && range.end <= self.fetched.end;
        if let Some(source) = self.source.as_ref().filter(|_| !is_fetched && range.end > self.bytes.len()) {
            self.fetched = 0..0;
            self.parts.resize(Some(range.len()).filter(|bytes| *bytes <= max)?, 0);
            source(range.start, &mut self.parts)?;
            self.fetched = range;
        }
        Some(())
    }

    /// Appends packed bytes to `out`, unless that would make it longer than `max`.
    pub(super) fn text(&mut self, packed: &Packed, out: &mut Vec<u8>, max: usize) -> Option<()> {
        let stored = match self.source.as_ref().and(packed.checksum) {
            Some(checksum) => {
                self.fetch(packed.bytes.clone(), max)?;
                let (start, length) = (packed.bytes.start, packed.bytes.len());
                let fetched = || self.parts.get(start.checked_sub(self.fetched.start)?..)?.get(..length);
                self.bytes.get(packed.bytes.clone()).or_else(fetched).filter(|part| crc32c::crc32c(part) == checksum)?
            }
            None => self.bytes.get(packed.bytes.clone())?,
        };
        let size = if packed.is_compressed { get_frame_content_size(stored).ok()?? } else { stored.len() as u64 };
        let start = out.len();
        let end = usize::try_from(size).ok()?.checked_add(start).filter(|end| *end <= max)?;
        if !packed.is_compressed {
            out.extend_from_slice(stored);
            return Some(());
        }
        out.reserve(end - start);
        let mut tail = std::io::Cursor::new(out);
        tail.set_position(start as u64);
        self.zstd.decompress_to_buffer(stored, &mut tail).ok().filter(|written| start + written == end).map(drop)
    }

    /// Appends a list of `count` numbers to `out`, unless they are too large for it.
    pub(super) fn numbers<T: Width>(&mut self, numbers: &Numbers, count: usize, out: &mut Vec<T>) -> Option<()> {
        T::try_from(*numbers.range.end()).ok()?;
        self.fetch(numbers.part_position.unwrap_or(0)..numbers.parts_end, size_of::<u64>() * count)?;
        let (start, mut plane) = (out.len(), std::mem::take(&mut self.plane));
        let min = T::truncated(*numbers.range.start());
        let (mut position, mut part_position, mut weight) = (numbers.planes.start, numbers.part_position, numbers.unit);
        while position < numbers.planes.end {
            let mut cursor = Cursor::at(&self.bytes, position, part_position);
            let packed = cursor.packed()?;
            (position, part_position) = (cursor.position, cursor.part_position);
            plane.clear();
            let bits = if part_position.is_some() {
                plane_bits((numbers.range.end() - numbers.range.start()).checked_div(weight)?)
            } else {
                8
            };
            let plane = match packed.is_compressed || self.source.is_some() {
                true => self.text(&packed, &mut plane, count).map(|()| &plane[..]),
                false => self.bytes.get(packed.bytes),
            };
            let plane = plane.filter(|plane| plane.len() == (count * bits).div_ceil(8))?;
            if bits == 8 && out.len() == start {
                let weight = T::truncated(weight);
                vectorized(
                    #[inline(always)]
                    || out.extend(plane.iter().map(move |byte| min.plus(*byte, weight))),
                );
            } else if bits == 8 {
                add_plane(&mut out[start..], plane, |byte| byte, weight);
            } else {
                fill(out, start + count, min);
                for (index, stripe) in out[start..].chunks_mut(plane.len().max(1)).enumerate() {
                    add_plane(stripe, plane, move |byte| byte >> (index * bits) & u8::MAX >> (8 - bits), weight);
                }
            }
            weight <<= 8;
        }
        fill(out, start + count, min);
        self.plane = plane;
        Some(())
    }
}

/// A type to which numbers are unpacked.
pub(super) trait Width:
    Copy + Ord + Sub<Output = Self> + Shr<u32, Output = Self> + Into<u64> + TryFrom<u64>
{
    fn truncated(number: u64) -> Self;

    /// Adds a byte times its weight, and wraps around.
    fn plus(self, byte: u8, weight: Self) -> Self;
}

macro_rules! widths {
    ($($width:ty),*) => {$(
        impl Width for $width {
            #[inline(always)]
            fn truncated(number: u64) -> Self {
                number as Self
            }

            #[inline(always)]
            fn plus(self, byte: u8, weight: Self) -> Self {
                // Above 16 bits, the shift is cheaper than the multiplication.
                let is_shift = Self::BITS > 16 && weight.is_power_of_two();
                let byte = Self::from(byte);
                self.wrapping_add(if is_shift { byte << weight.trailing_zeros() } else { byte.wrapping_mul(weight) })
            }
        }
    )*};
}
widths!(u16, u32, u64);

/// Extends `values` to `length` with one value.
fn fill<T: Width>(values: &mut Vec<T>, length: usize, value: T) {
    vectorized(
        #[inline(always)]
        || values.extend(std::iter::repeat_n(value, length - values.len())),
    );
}

fn add_plane<T: Width>(values: &mut [T], plane: &[u8], select: impl Fn(u8) -> u8, weight: u64) {
    let weight = T::truncated(weight);
    vectorized(
        #[inline(always)]
        move || {
            for (value, byte) in values.iter_mut().zip(plane) {
                *value = value.plus(select(*byte), weight);
            }
        },
    );
}
