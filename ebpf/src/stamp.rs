//! Receive timestamps, which the steering program writes in front of one in every [`STAMP_INTERVAL`] packets.
//!
//! The timestamp is XDP metadata: the [`STAMP_BYTES`] before the packet's first byte, reserved with
//! `bpf_xdp_adjust_meta`. In zero-copy mode, the program writes directly to the memory that userspace reads. In copy
//! mode, the kernel copies the metadata along with the packet (`__xsk_rcv` in net/xdp/xsk.c). If the driver does not
//! support metadata, the helper fails and packets simply have no timestamps.
//!
//! A packet without a timestamp is preceded by the frame's previous contents, which may be an old timestamp. A reader
//! must therefore accept only timestamps that are newer than all it has seen on that queue.

/// Size of a timestamp in bytes: a magic number, followed by CLOCK_MONOTONIC in nanoseconds.
pub const STAMP_BYTES: usize = 16;
/// Sampling interval for timestamps, in steered packets per queue and CPU. A timestamp costs two helper calls, and a
/// sample is enough to estimate percentiles.
pub const STAMP_INTERVAL: u64 = 64;

/// Distinguishes a timestamp from other data in front of a packet, such as a driver's own metadata.
const MAGIC: [u8; 8] = *b"ESrxtime";

/// Returns whether to timestamp a packet, given the number of packets steered so far, including this one.
#[inline(always)]
pub const fn is_due(steered: u64) -> bool {
    steered % STAMP_INTERVAL == 1
}

/// Encodes `time_ns` as a timestamp.
#[inline(always)]
pub const fn stamp(time_ns: u64) -> [[u8; 8]; 2] {
    [MAGIC, time_ns.to_ne_bytes()]
}

/// Decodes the bytes in front of a packet as a timestamp. The result is untrusted: it may be stale, or written by
/// another program.
#[inline(always)]
pub fn stamped_time(bytes: &[u8; STAMP_BYTES]) -> Option<u64> {
    let (magic, time) = bytes.split_first_chunk::<8>()?;
    (*magic == MAGIC).then_some(u64::from_ne_bytes(*time.first_chunk()?))
}
