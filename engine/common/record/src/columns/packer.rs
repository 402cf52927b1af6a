//! Writes the head and the parts of a body.

use std::io;

use zstd::bulk::Compressor;
use zstd::zstd_safe::compress_bound;

use super::encoding::{Width, plane_bits, plane_count, put_number};
use super::plane_coder::PlaneCoder;
use super::{BODY_VERSION, PREAMBLE_BYTES};
use crate::vector::vectorized;

pub(super) const ZSTD_LEVEL: i32 = 1;
/// Size below which a zstd frame's own overhead exceeds what it can save.
const COMPRESSED_BYTES_MIN: usize = 48;
/// Size from which bytes become a part. Fewer are not worth a read of their own.
const PART_BYTES_MIN: usize = 128;

/// The effort that goes into the size of a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// Nothing is compressed, because the block will be merged with others.
    Quick,
    /// Everything is compressed, and can be read alone.
    Compressed,
}

pub(super) struct Packer {
    pub(super) packing: Packing,
    /// The caller's output, which ends with the head so far.
    pub(super) head: Vec<u8>,
    /// The position of the body in it.
    body_start: usize,
    /// A hash of the name of the column that is being packed.
    pub(super) column_id: u64,
    parts: Vec<u8>,
    text_zstd: Compressor<'static>,
    planes: PlaneCoder,
    plane: Vec<u8>,
    frame: Vec<u8>,
}

impl Packer {
    pub(super) fn new() -> io::Result<Self> {
        let text_zstd = Compressor::new(ZSTD_LEVEL)?;
        let (head, parts, plane, frame) = Default::default();
        Ok(Self {
            packing: Packing::Quick,
            head,
            body_start: 0,
            column_id: 0,
            parts,
            text_zstd,
            planes: PlaneCoder::new()?,
            plane,
            frame,
        })
    }

    /// Returns text in a packed form that can be copied to the head of any body.
    pub(super) fn reusable(&mut self, text: &[u8]) -> io::Result<Vec<u8>> {
        let (frame, mut packed) = (self.text_zstd.compress(text)?, Vec::new());
        put_number(&mut packed, 4 * frame.len() as u64 + 1);
        packed.extend(frame);
        Ok(packed)
    }

    pub(super) fn put_text(&mut self, text: &[u8]) -> io::Result<()> {
        self.put(text, None)
    }

    /// Appends a list of equal numbers.
    pub(super) fn put_constant(&mut self, number: u64) {
        put_number(&mut self.head, number);
        self.head.push(0);
    }

    /// Appends a list of numbers, each of which is `base` plus a value times `unit`.
    pub(super) fn put_numbers<T: Width>(&mut self, values: &[T], base: u64, unit: u64) -> io::Result<()> {
        let (min, max) = vectorized(
            #[inline(always)]
            || {
                let mut min = T::truncated(u64::MAX);
                let mut max = T::truncated(0);
                for value in values {
                    (min, max) = (min.min(*value), max.max(*value));
                }
                (min.min(max), max)
            },
        );
        let span: u64 = (max - min).into();
        put_number(&mut self.head, base + min.into() * unit);
        put_number(&mut self.head, span);
        if min == max {
            return Ok(());
        }
        put_number(&mut self.head, unit);
        let mut plane = std::mem::take(&mut self.plane);
        plane.resize(values.len(), 0);
        for shift in (0..plane_count(span)).map(|plane| 8 * plane) {
            let bytes = &mut plane[..];
            vectorized(
                #[inline(always)]
                move || {
                    let select = |value: T| ((value - min) >> shift).into() as u8;
                    // With chunks of a whole vector of bytes, the compiler needs far fewer shuffles.
                    let (byte_chunks, last_bytes) = bytes.as_chunks_mut::<32>();
                    let (chunks, last_values) = values.as_chunks::<32>();
                    for (bytes, chunk) in byte_chunks.iter_mut().zip(chunks) {
                        let mut selected = [0; 32];
                        for at in 0..32 {
                            selected[at] = select(chunk[at]);
                        }
                        *bytes = selected;
                    }
                    for (byte, value) in last_bytes.iter_mut().zip(last_values) {
                        *byte = select(*value);
                    }
                },
            );
            let bits = plane_bits(span >> shift);
            let (packed, rest) = plane.split_at_mut((values.len() * bits).div_ceil(8));
            for (index, stripe) in rest.chunks(packed.len()).enumerate() {
                let shift = (index + 1) * bits;
                packed.iter_mut().zip(stripe).for_each(|(byte, value)| *byte |= value << shift);
            }
            self.put(packed, Some(shift + bits as u32))?;
        }
        self.plane = plane;
        Ok(())
    }

    fn put(&mut self, bytes: &[u8], plane: Option<u32>) -> io::Result<()> {
        let (is_final, mut stored) = (self.packing == Packing::Compressed, bytes);
        if is_final && bytes.len() >= COMPRESSED_BYTES_MIN {
            let size = match plane {
                Some(plane) => self.planes.compress((self.column_id, plane), bytes, &mut self.frame)?,
                None => compress(&mut self.text_zstd, bytes, &mut self.frame)?,
            };
            if size < bytes.len() {
                stored = &self.frame;
            }
        }
        let is_part = is_final && stored.len() >= PART_BYTES_MIN;
        put_number(
            &mut self.head,
            4 * stored.len() as u64 + 2 * u64::from(is_part) + u64::from(stored.len() < bytes.len()),
        );
        if is_part {
            self.head.extend(crc32c::crc32c(stored).to_be_bytes());
            self.parts.extend_from_slice(stored);
        } else {
            self.head.extend_from_slice(stored);
        }
        Ok(())
    }

    /// Starts a body at the end of `out`, and borrows that buffer until [`finish`](Self::finish).
    pub(super) fn start(&mut self, packing: Packing, out: &mut Vec<u8>) {
        self.packing = packing;
        self.head = std::mem::take(out);
        self.body_start = self.head.len();
        self.head.extend([0; PREAMBLE_BYTES]);
    }

    /// Completes the body, and returns the buffer.
    pub(super) fn finish(&mut self) -> Vec<u8> {
        let mut out = std::mem::take(&mut self.head);
        let (preamble, head) = out[self.body_start..].split_at_mut(PREAMBLE_BYTES);
        let checksum = if self.parts.is_empty() { 0 } else { crc32c::crc32c(head) };
        preamble[0] = BODY_VERSION;
        preamble[1..].copy_from_slice([head.len() as u32, checksum].map(u32::to_be_bytes).as_flattened());
        out.append(&mut self.parts);
        out
    }
}

/// Replaces the contents of `frame`, and returns its size.
pub(super) fn compress(zstd: &mut Compressor<'_>, bytes: &[u8], frame: &mut Vec<u8>) -> io::Result<usize> {
    frame.clear();
    frame.reserve(compress_bound(bytes.len()));
    zstd.compress_to_buffer(bytes, frame)
}
