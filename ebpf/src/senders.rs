//! Sender limits: allowed networks per port, and a rate limit per source address.
//!
//! **Networks** are stored in a longest-prefix-match map. Keys start with the port, so one map holds the lists of all
//! ports. A port that is open to all senders has a single entry with an empty address prefix.
//!
//! **The rate limit** keeps one timestamp per source: the time up to which the source has used its allowance. Each
//! packet advances the timestamp by a fixed interval. A packet is dropped if that would move the timestamp more than
//! one burst into the future. An idle source restarts from the current time, so no refill timer is needed.
//!
//! Each source also caches the list version and the port for which it was last allowed. The prefix lookup is repeated
//! only when either changes.
//!
//! Several CPUs may handle packets from one source at once. While the source sends continuously, the timestamp advances
//! only by atomic additions, so every packet is counted. After a pause each CPU may reset the timestamp, which lets
//! through at most one extra packet per CPU.

use crate::maps::AddressKey;

/// A key of the prefix map, without the prefix length: the port, followed by the source address.
pub type NetworkKey = [u8; 20];

/// Number of bits that the port occupies in a [`NetworkKey`].
pub const PORT_BITS: u32 = 32;
/// Length of a whole key in bits, used as the prefix length in lookups.
pub const KEY_BITS: u32 = 160;

#[inline(always)]
pub const fn network_key(port: u16, address: &AddressKey) -> NetworkKey {
    let [high, low] = port.to_be_bytes();
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = *address;
    [0, 0, high, low, a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p]
}

/// Rate limiter state of one source address. The fields are accessed individually.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceState {
    pub used_until_ns: u64,
    /// The cached result of the network check, encoded by [`admission`].
    pub admission: u64,
}

/// Encodes the list version and the port for which a source was allowed.
#[inline(always)]
pub const fn admission(lists: u32, port: u16) -> u64 {
    (lists as u64) << 32 | port as u64
}

/// A per-source rate limit. The all-zero value means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceRate {
    /// Time charged for each packet, in nanoseconds.
    pub interval_ns: u64,
    /// Burst allowance, in nanoseconds: the interval times the number of packets in a burst.
    pub burst_ns: u64,
}

impl SourceRate {
    /// Creates a rate limit, which is unlimited if either argument is zero. The interval is rounded down, which matters
    /// above a million packets per second and reaches 1 % at ten million.
    pub const fn new(packets_per_s: u32, burst_packets: u32) -> Self {
        if packets_per_s == 0 || burst_packets == 0 {
            return Self { interval_ns: 0, burst_ns: 0 };
        }
        let interval_ns = 1_000_000_000 / packets_per_s as u64;
        Self { interval_ns, burst_ns: interval_ns * burst_packets as u64 }
    }

    #[inline(always)]
    pub const fn is_limited(&self) -> bool {
        self.interval_ns != 0
    }

    /// Returns whether a source that has used its allowance up to `used_until_ns` may send another packet.
    #[inline(always)]
    pub const fn admits(&self, used_until_ns: u64, now_ns: u64) -> bool {
        used_until_ns + self.interval_ns <= now_ns + self.burst_ns
    }
}
