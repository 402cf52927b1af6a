//! UDP checksum verification (RFC 768, RFC 8200 section 8.1), shared with the XDP program.
//!
//! The sum uses native-endian words. Whether the folded sum is all ones does not depend on byte order (RFC 1071), so
//! the program does not need to swap bytes.

use crate::maps::JUMBO_PACKET_BYTES_MAX;
use crate::packet::Packet;

/// Maximum size of a UDP header and payload that can be verified in place. A 4096-byte UMEM frame cannot hold more,
/// and the bound lets the verifier prove that the loop terminates.
pub const VERIFIED_BYTES_MAX: usize = 4_096;

/// Number of bytes of a multi-buffer packet that are copied at once, to the XDP program's stack of 512 bytes.
const CHUNK_BYTES: usize = 128;

/// Number of bytes that are summed for each bounds check.
const BLOCK_BYTES: usize = 64;

const UDP_PROTOCOL: u16 = 17;

/// Sums bytes as 32-bit words. A 64-bit total cannot overflow within a packet.
#[inline(always)]
pub fn sum_of<const N: usize>(bytes: &[u8; N]) -> u64 {
    bytes.as_chunks().0.iter().fold(0, |sum, word| sum + u64::from(u32::from_ne_bytes(*word)))
}

/// Returns the sum of the pseudo-header: the addresses (8 bytes for IPv4, 32 for IPv6), the protocol and the UDP
/// length.
#[inline(always)]
pub fn pseudo_header<P: Packet + ?Sized>(packet: &P, addresses_at: usize, is_v6: bool, udp_bytes: u16) -> Option<u64> {
    let mut sum = u64::from(UDP_PROTOCOL.to_be()) + u64::from(udp_bytes.to_be());
    sum += sum_of::<8>(&packet.bytes(addresses_at)?);
    if is_v6 {
        sum += sum_of::<24>(&packet.bytes(addresses_at + 8)?);
    }
    Some(sum)
}

/// Returns whether the nonzero checksum `field` covers only the pseudo-header, whose sum is `seed`.
#[inline(always)]
pub fn is_partial(field: u16, seed: u64) -> bool {
    is_all_ones(seed + u64::from(!field))
}

/// Returns whether `seed` plus the `byte_count` bytes at `position` folds to all ones. `byte_count` must not exceed
/// [`VERIFIED_BYTES_MAX`], and `position` must be at least 8.
///
/// The trailing partial block is added first, so that only the sum is live when the loop exits. Otherwise the verifier
/// explores the tail separately for every iteration count and exceeds its limit.
#[inline(always)]
pub fn folds_to_ones<P: Packet + ?Sized>(packet: &P, position: usize, byte_count: usize, seed: u64) -> bool {
    let mut sum = seed;
    let rest = byte_count % 8;
    if rest != 0 {
        let Some(last) = packet.bytes(position + byte_count - 8) else {
            return false;
        };
        // In little-endian order the trailing bytes are the most significant. Shifting them down pads them with zeros.
        let last = u64::from_le_bytes(last) >> (64 - 8 * rest);
        sum += sum_of(&last.to_le_bytes());
    }
    if byte_count & 8 != 0 {
        let Some(word) = packet.bytes(position + (byte_count & !15)) else { return false };
        sum += sum_of::<8>(&word);
    }
    if byte_count & 16 != 0 {
        let Some(quarter) = packet.bytes::<16>(position + (byte_count & !31)) else { return false };
        sum += sum_of(&quarter);
    }
    if byte_count & 32 != 0 {
        let Some(half) = packet.bytes::<32>(position + (byte_count & !63)) else { return false };
        sum += sum_of(&half);
    }
    for round in 0..VERIFIED_BYTES_MAX / BLOCK_BYTES {
        if round >= byte_count / BLOCK_BYTES {
            break;
        }
        let Some(block) = packet.bytes::<BLOCK_BYTES>(position + BLOCK_BYTES * round) else { return false };
        sum += sum_of(&block);
    }
    is_all_ones(sum)
}

/// Like [`folds_to_ones`], for a datagram of up to [`JUMBO_PACKET_BYTES_MAX`] in a multi-buffer packet.
#[inline(always)]
pub fn chunks_fold_to_ones<P: Packet + ?Sized>(packet: &P, position: usize, byte_count: usize, seed: u64) -> bool {
    let mut chunk = [0; CHUNK_BYTES];
    // The last chunk comes first, while the buffer still pads it with zeros. It is never empty, which the verifier requires.
    let last_bytes = byte_count.wrapping_sub(1) % CHUNK_BYTES + 1;
    let whole_bytes = byte_count.wrapping_sub(last_bytes);
    if !packet.copy_to(position + whole_bytes, &mut chunk[..last_bytes]) {
        return false;
    }
    let mut sum = seed + sum_of(&chunk);
    for round in 0..JUMBO_PACKET_BYTES_MAX as usize / CHUNK_BYTES {
        if round * CHUNK_BYTES >= whole_bytes {
            break;
        }
        if !packet.copy_to(position + round * CHUNK_BYTES, &mut chunk) {
            return false;
        }
        sum += sum_of(&chunk);
    }
    is_all_ones(sum)
}

/// Returns whether a nonzero sum folds to all ones, which is to say that it is a multiple of 65,535.
///
/// Multiplying by the inverse modulo 2^64 turns each multiple into its quotient, and every other number into a larger one.
#[inline(always)]
fn is_all_ones(sum: u64) -> bool {
    const INVERSE: u64 = 0xfffe_fffe_fffe_ffff;
    const { assert!(INVERSE.wrapping_mul(0xffff) == 1) };
    sum.wrapping_mul(INVERSE) <= u64::MAX / 0xffff
}
