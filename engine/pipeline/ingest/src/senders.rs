//! Sender limits for datagrams received through kernel sockets. The XDP program applies the same rules to AF_XDP
//! traffic.
//!
//! - **Threads**: the control thread publishes the allowed networks in [`SenderRules`]. Each UDP socket caches its own
//!   in a [`Gate`].
//! - **Invariant**: a datagram that is refused here is counted only as refused.
//!
//! The rules are applied after reading instead of in a socket filter, because the kernel counts filtered datagrams
//! together with buffer overflows.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use eventstream_config::{Config, Network, Senders};
use eventstream_core::memory::{Peer, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;
use eventstream_metrics::{Counter, Counters};
use eventstream_nic::{Message, SourceRefusal};
use eventstream_steer::senders::SourceRate;

use super::inputs::{ChannelTable, Destination, Multicast};

/// Number of buckets in [`SourceTimes`], which take 4 MiB in total.
const BUCKETS: usize = 1 << 16;
/// Maximum number of refused senders queued for the control thread.
const SAMPLES_MAX: usize = 64;
/// Minimum backward step that is detected as the host's clock being set back. After a smaller step, sources may be
/// rate-limited until the clock catches up.
const CLOCK_STEP_NS: u64 = 1_000_000_000;

/// The current network allow lists and per-source rate limit.
pub struct SenderRules {
    version: AtomicU64,
    networks: ArcSwap<PortNetworks>,
    times: Option<Arc<SourceTimes>>,
    /// A sample of refused senders, for reporting to the operator.
    refused: Mutex<Vec<(SourceRefusal, Peer)>>,
}

/// The allowed networks for the native port and for each input. `None` allows all senders.
#[derive(Debug, Default)]
pub struct PortNetworks {
    frames: Option<Arc<Ranges>>,
    inputs: Vec<(u16, Option<Arc<Ranges>>)>,
    channels: ChannelTable<Option<Arc<Ranges>>>,
    /// The groups in `xdp.multicast_groups`. Their datagrams are checked against the allow list of the destination
    /// port.
    port_groups: Vec<[u8; 16]>,
}

impl SenderRules {
    pub fn new(config: &Config) -> Self {
        let rate = config.udp.source_rate();
        Self {
            version: AtomicU64::new(0),
            networks: ArcSwap::from_pointee(PortNetworks::new(config)),
            times: rate.is_limited().then(|| Arc::new(SourceTimes::new(rate))),
            refused: Mutex::default(),
        }
    }

    /// Applies the allowed networks from `config`, and returns the previous ones.
    pub fn publish(&self, config: &Config) -> Arc<PortNetworks> {
        self.restore(Arc::new(PortNetworks::new(config)))
    }

    pub fn restore(&self, networks: Arc<PortNetworks>) -> Arc<PortNetworks> {
        let before = self.networks.swap(networks);
        // Release: paired with the Acquire in `version`.
        self.version.fetch_add(1, Ordering::Release);
        before
    }

    /// Returns a sample of the senders refused since the last call.
    pub fn refused_sources(&self) -> Vec<(SourceRefusal, IpAddr)> {
        let refused = std::mem::take(&mut *lock(&self.refused));
        refused.into_iter().map(|(why, peer)| (why, peer.socket_address().ip())).collect()
    }

    /// Reports the sender most recently refused by `gate`, unless another thread holds the lock.
    pub(super) fn report_refused(&self, gate: &mut Gate) {
        if let Some(refused) = gate.refused
            && let Ok(mut samples) = self.refused.try_lock()
        {
            if samples.len() < SAMPLES_MAX {
                off_data_path(|| samples.push(refused));
            }
            gate.refused = None;
        }
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Creates the gate for an input's socket, or for the native port if `input` is `None`.
    pub(super) fn gate(&self, input: Option<Destination<'_>>) -> Gate {
        let mut gate = Gate { networks: None, times: self.times.clone(), refused: None };
        self.renew(&mut gate, input);
        gate
    }

    /// Updates a gate with the current allow list. If the gate's input has been removed, the gate keeps its old list.
    pub(super) fn renew(&self, gate: &mut Gate, input: Option<Destination<'_>>) {
        let now = self.networks.load();
        match input {
            None => gate.networks.clone_from(&now.frames),
            Some(Destination { port, multicast }) => {
                let of_port = || now.inputs.iter().find(|(known, _)| *known == port).map(|(_, networks)| networks);
                let of_channel = multicast.and_then(|channel| now.channels.find(port, channel));
                let follows_port = multicast.is_none_or(|channel| now.port_groups.contains(&channel.group));
                if let Some(networks) = of_channel.or_else(|| of_port().filter(|_| follows_port)) {
                    gate.networks.clone_from(networks);
                }
            }
        }
    }
}

impl PortNetworks {
    fn new(config: &Config) -> Self {
        let ranges = |senders: &Senders| (!senders.is_all()).then(|| Arc::new(Ranges::new(senders.networks())));
        let inputs = config.inputs.iter().filter(|input| input.takes_unicast(&config.inputs));
        let inputs = inputs.filter_map(|input| Some((input.udp_port?, ranges(&input.allow))));
        let channels = ChannelTable::new(config.inputs.iter().map(|input| (input, ranges(&input.allow))));
        let port_groups = config.xdp.multicast_groups.iter().map(|group| Multicast::new(*group, None, None).group);
        Self {
            frames: ranges(&config.native_senders()),
            inputs: inputs.collect(),
            channels,
            port_groups: port_groups.collect(),
        }
    }
}

/// A set of networks, stored as sorted, disjoint, inclusive address ranges.
#[derive(Debug, Default)]
struct Ranges {
    v4: Vec<(u32, u32)>,
    v6: Vec<(u128, u128)>,
}

impl Ranges {
    fn new(networks: &[Network]) -> Self {
        let mut ranges = Self::default();
        for network in networks {
            match network {
                Network::V4(v4) => ranges.v4.push((v4.ip().to_bits(), v4.broadcast().to_bits())),
                Network::V6(v6) => ranges.v6.push((v6.ip().to_bits(), v6.broadcast().to_bits())),
            }
        }
        remove_nested(&mut ranges.v4);
        remove_nested(&mut ranges.v6);
        ranges
    }

    /// Returns whether the set contains `address`. IPv4 addresses are given as `::ffff:a.b.c.d`.
    #[inline]
    fn has(&self, address: &[u8; 16]) -> bool {
        match address {
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, v4 @ ..] => is_in(&self.v4, &u32::from_be_bytes(*v4)),
            v6 => is_in(&self.v6, &u128::from_be_bytes(*v6)),
        }
    }
}

/// Sorts the ranges and removes nested ones. Two networks are always either disjoint or nested.
fn remove_nested<T: Ord + Copy>(ranges: &mut Vec<(T, T)>) {
    ranges.sort_by_key(|(first, last)| (*first, std::cmp::Reverse(*last)));
    ranges.dedup_by(|later, kept| later.1 <= kept.1);
}

#[inline]
fn is_in<T: Ord>(ranges: &[(T, T)], address: &T) -> bool {
    let after = ranges.partition_point(|(first, _)| first <= address);
    after.checked_sub(1).is_some_and(|index| *address <= ranges[index].1)
}

/// Applies the sender limits to one socket.
#[derive(Default)]
pub(super) struct Gate {
    networks: Option<Arc<Ranges>>,
    times: Option<Arc<SourceTimes>>,
    /// The most recently refused sender.
    refused: Option<(SourceRefusal, Peer)>,
}

impl Gate {
    #[inline]
    pub fn is_open(&self) -> bool {
        self.networks.is_none() && self.times.is_none()
    }

    pub const fn has_rate(&self) -> bool {
        self.times.is_some()
    }

    /// Returns whether the last refusal was caused by the rate limit.
    pub fn was_over_rate(&self) -> bool {
        matches!(self.refused, Some((SourceRefusal::Rate, _)))
    }

    /// Applies the sender limits to a message, which may contain several coalesced datagrams. Returns the number of
    /// datagrams to accept from the start of the message. The rest are counted as refused. No network
    /// contains a source that `is_forged`.
    // If this is inlined, the caller splits every address into single bytes, even while the gate is open.
    #[inline(never)]
    pub fn admit(&mut self, message: &Message, is_forged: bool, arrived_ns: Nanos, counters: &mut Counters) -> usize {
        let count = message.datagrams();
        let source = &message.peer.address;
        if self.networks.as_ref().is_some_and(|networks| is_forged || !networks.has(source)) {
            counters.add(Counter::DATAGRAMS_SOCKET_SOURCE_REFUSED, count as u64);
            self.refused = Some((SourceRefusal::Network, message.peer));
            return 0;
        }
        let Some(times) = &self.times else { return count };
        let admitted = times.take(source, count, arrived_ns);
        if admitted < count {
            counters.add(Counter::DATAGRAMS_SOCKET_SOURCE_OVER_RATE, (count - admitted) as u64);
            self.refused = Some((SourceRefusal::Rate, message.peer));
        }
        admitted
    }
}

/// Per-source rate limiter, shared by all sockets. It uses the same algorithm as the XDP program.
///
/// Each source hashes to a bucket of four entries. If the bucket is full, the source that has been idle longest is
/// evicted, and starts with a full burst when it returns. A full table therefore never causes a refusal.
struct SourceTimes {
    rate: SourceRate,
    /// Randomly seeded at startup, so that a sender cannot choose addresses that collide.
    hasher: RandomState,
    buckets: Box<[Bucket]>,
}

#[derive(Default)]
#[repr(align(64))]
struct Bucket([SourceTime; 4]);

#[derive(Default)]
struct SourceTime {
    /// Hash of the address, or zero if the entry is free.
    source: AtomicU64,
    used_until_ns: AtomicU64,
}

impl SourceTimes {
    fn new(rate: SourceRate) -> Self {
        let buckets = std::iter::repeat_with(Bucket::default).take(BUCKETS).collect();
        Self { rate, hasher: RandomState::new(), buckets }
    }

    /// Charges up to `wanted` datagrams to a source's allowance, and returns the number accepted. `now` is their
    /// arrival time.
    fn take(&self, source: &[u8; 16], wanted: usize, now: u64) -> usize {
        let hash = self.hasher.hash_one(u128::from_ne_bytes(*source)) | 1;
        let bucket = &self.buckets[(hash >> 32) as usize % BUCKETS].0;
        // Relaxed, here and below: these values do not synchronize other memory.
        let known = bucket.iter().find(|time| time.source.load(Ordering::Relaxed) == hash);
        let time = known.unwrap_or_else(|| replace_oldest(bucket, hash));
        let limit = now + self.rate.burst_ns;
        let mut admitted = 0;
        // An error only means that no datagram was accepted.
        let _ = time.used_until_ns.try_update(Ordering::Relaxed, Ordering::Relaxed, |until| {
            let is_clock_set_back = until > limit + CLOCK_STEP_NS;
            let from = if is_clock_set_back { now } else { until.max(now) };
            admitted = (limit.saturating_sub(from) / self.rate.interval_ns).min(wanted as u64);
            (admitted > 0).then(|| from + admitted * self.rate.interval_ns)
        });
        admitted as usize
    }
}

#[cold]
fn replace_oldest(bucket: &[SourceTime; 4], hash: u64) -> &SourceTime {
    let until = |time: &&SourceTime| time.used_until_ns.load(Ordering::Relaxed);
    let [first, ..] = bucket;
    let oldest = bucket.iter().min_by_key(until).unwrap_or(first);
    oldest.used_until_ns.store(0, Ordering::Relaxed);
    oldest.source.store(hash, Ordering::Relaxed);
    oldest
}

#[cfg(test)]
mod tests {
    use eventstream_core::memory::Peer;

    use super::*;

    fn address(text: &str) -> [u8; 16] {
        Peer::from(std::net::SocketAddr::new(text.parse().unwrap(), 1)).address
    }

    #[test]
    fn network_boundaries_are_exact() {
        let networks = ["10.0.0.0/8", "10.1.0.0/16", "192.0.2.7", "11.0.0.0/30", "fd00::/8", "2001:db8::1"]
            .map(str::parse::<Network>);
        let ranges = Ranges::new(&networks.map(Result::unwrap));
        assert_eq!((ranges.v4.len(), ranges.v6.len()), (3, 2), "nested networks must be merged");
        for inside in
            ["10.0.0.0", "10.1.2.3", "10.255.255.255", "11.0.0.3", "192.0.2.7", "fd00::", "fdff::1", "2001:db8::1"]
        {
            assert!(ranges.has(&address(inside)), "{inside}");
        }
        for outside in ["9.255.255.255", "11.0.0.4", "192.0.2.6", "192.0.2.8", "fc00::1", "fe00::", "2001:db8::", "::"]
        {
            assert!(!ranges.has(&address(outside)), "{outside}");
        }
        let whole = |network: &str| Ranges::new(&[network.parse::<Network>().unwrap()]);
        assert!(whole("0.0.0.0/0").has(&address("255.255.255.255")) && !whole("0.0.0.0/0").has(&address("::1")));
        assert!(whole("::/0").has(&address("::1")) && !whole("::/0").has(&address("10.0.0.1")));
    }

    #[test]
    fn rate_and_burst_are_limited_per_source() {
        const SECOND: u64 = 1_000_000_000;
        let times = SourceTimes::new(SourceRate::new(1_000, 50));
        let (fast, slow) = (address("10.0.0.1"), address("fd00::1"));
        let start = 7 * SECOND;
        assert_eq!(times.take(&fast, 80, start), 50, "the burst");
        let mut admitted = [0, 0];
        for step in 1..=100_000 {
            let now = start + step * SECOND / 10_000;
            admitted[0] += times.take(&fast, 3, now);
            admitted[1] += if step % 10 == 0 { times.take(&slow, 1, now) } else { 0 };
        }
        assert_eq!(admitted, [10_000, 10_000]);
        assert_eq!(times.take(&fast, 1, start + 100 * SECOND), 1);
        assert_eq!(times.take(&fast, 1, start + 10 * SECOND), 1, "the clock was set back");
    }

    #[test]
    fn a_full_source_table_refuses_no_sender() {
        let times = SourceTimes::new(SourceRate::new(1, 1));
        for source in 0..3 * 4 * BUCKETS as u128 {
            assert_eq!(times.take(&source.to_be_bytes(), 1, 5_000_000_000), 1);
        }
    }
}
