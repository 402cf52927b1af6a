//! Steers the engine's datagrams into the AF_XDP socket of their receive queue; everything else passes.
//!
//! Runs in the NIC's softirq, once per packet. All it decides is in [`eventstream_steer::decide`]; here are the maps
//! and the counting, and the stamps that say when a packet was seen. Invariant: every run adds one to its queue's `RUNS`
//! and, at its end, one to one of its `VERDICTS`, independently, so that userspace can compare the two.
#![no_std]
#![no_main]

use aya_ebpf::bindings::{BPF_ANY, xdp_action};
use aya_ebpf::btf_maps::lpm_trie::{Key, LpmTrie};
use aya_ebpf::btf_maps::{Array, HashMap, LruHashMap, PerCpuArray, XskMap};
use aya_ebpf::helpers::generated::{bpf_ktime_get_ns, bpf_xdp_adjust_meta};
use aya_ebpf::macros::{btf_map, xdp};
use aya_ebpf::programs::XdpContext;
use aya_ebpf::Global;
use eventstream_steer::maps::{self, AddressKey, ChannelKey, LinkKey, SteerConfig};
use eventstream_steer::senders::{KEY_BITS, NetworkKey, SourceRate, SourceState, admission, network_key};
use eventstream_steer::stamp::{STAMP_BYTES, is_due, stamp};
use eventstream_steer::{Policy, Verdict, decide};
use eventstream_xdp::{XdpPacket, add_atomically, metadata};

#[btf_map]
static CONFIG: Array<SteerConfig, 1> = Array::new();

#[btf_map]
static PORTS: Array<u64, { maps::PORT_WORD_COUNT }> = Array::new();

#[btf_map]
static ADDRESSES: HashMap<AddressKey, u32, { maps::ADDRESS_COUNT }> = HashMap::new();

#[btf_map]
static CHANNELS: HashMap<ChannelKey, u32, { maps::CHANNEL_COUNT }> = HashMap::new();

#[btf_map]
static LOCAL_SOURCES: HashMap<[u8; 4], u32, { maps::LOCAL_SOURCE_COUNT }> = HashMap::new();

#[btf_map]
static LOCAL_FILTER: Array<u64, { maps::PORT_WORD_COUNT }> = Array::new();

#[btf_map]
static OWN_MAC: Array<u64, 1> = Array::new();

#[btf_map]
static LINKS: HashMap<LinkKey, u32, { maps::LINK_COUNT }> = HashMap::new();

#[btf_map]
static NETWORKS: LpmTrie<NetworkKey, u32, { maps::NETWORK_ENTRY_COUNT }> = LpmTrie::new();

#[btf_map]
static SOURCES: LruHashMap<AddressKey, SourceState, 1> = LruHashMap::new();

#[btf_map]
static REFUSED_SOURCES: PerCpuArray<AddressKey, 2> = PerCpuArray::new();

#[btf_map]
static SOCKETS: XskMap<{ maps::QUEUE_COUNT }> = XskMap::new();

#[btf_map]
static VERDICTS: PerCpuArray<u64, { maps::VERDICT_ENTRY_COUNT }> = PerCpuArray::new();

#[btf_map]
static RUNS: PerCpuArray<u64, { maps::ROW_COUNT }> = PerCpuArray::new();

/// Whether packets are stamped; set before loading, under the name [`maps::STAMPS`]. The verifier follows no branch that a
/// constant switches off, so a kernel without the helper for stamps loads the program all the same. Off by default: loaders
/// that set nothing load it everywhere.
#[unsafe(no_mangle)]
static STAMPS: Global<u32> = Global::new(0);

/// How fast a source may send; set before loading, as [`STAMPS`] is. A program without a rate has none of its code left.
#[unsafe(no_mangle)]
static SOURCE_INTERVAL_NS: Global<u64> = Global::new(0);
#[unsafe(no_mangle)]
static SOURCE_BURST_NS: Global<u64> = Global::new(0);

/// The kernel asks for a licence; nothing here needs a GPL-only helper.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"MIT\0";

struct Maps;

impl Policy for Maps {
    #[inline(always)]
    fn config(&self) -> SteerConfig {
        CONFIG.get(0).copied().unwrap_or_default()
    }

    #[inline(always)]
    fn has_port(&self, port: u16) -> bool {
        let (word, bit) = maps::port_bit(port);
        PORTS.get(word).is_some_and(|ports| ports & bit != 0)
    }

    #[inline(always)]
    fn has_address(&self, address: &AddressKey) -> bool {
        ADDRESSES.get_ptr(address).is_some()
    }

    #[inline(always)]
    fn has_channel(&self, channel: &ChannelKey) -> bool {
        CHANNELS.get_ptr(channel).is_some()
    }

    #[inline(always)]
    fn is_local_source(&self, address: [u8; 4]) -> bool {
        let (word, bit) = maps::local_filter_bit(address);
        LOCAL_FILTER.get(word).is_some_and(|filter| filter & bit != 0) && LOCAL_SOURCES.get_ptr(address).is_some()
    }

    #[inline(always)]
    fn own_mac(&self) -> u64 {
        OWN_MAC.get(0).copied().unwrap_or_default()
    }

    #[inline(always)]
    fn has_link(&self, link: &LinkKey) -> bool {
        LINKS.get_ptr(link).is_some()
    }

    #[inline(always)]
    fn has_rate(&self) -> bool {
        SOURCE_INTERVAL_NS.load() != 0
    }

    #[inline(always)]
    fn refusal(&self, lists: u32, port: u16, source: &AddressKey) -> Option<Verdict> {
        if !self.has_rate() {
            return refusal_by_lists(port, source);
        }
        let rate = SourceRate { interval_ns: SOURCE_INTERVAL_NS.load(), burst_ns: SOURCE_BURST_NS.load() };
        let admission = admission(lists, port);
        let Some(known) = SOURCES.get_ptr_mut(source) else {
            let refusal = if lists == 0 { None } else { refusal_by_lists(port, source) };
            if refusal.is_some() {
                return refusal;
            }
            // SAFETY: the helper takes nothing and always answers.
            let used_until_ns = unsafe { bpf_ktime_get_ns() } + rate.interval_ns;
            // Fails only when no entry is free at this moment: then the source is met anew with its next packet.
            let _ = SOURCES.insert(source, SourceState { used_until_ns, admission }, BPF_ANY.into());
            return None;
        };
        // SAFETY: a pointer from a map look-up; the map aligns its values, so that eight bytes are read or written by one instruction. An
        // entry that is evicted meanwhile stays memory of the map. This holds for all accesses below.
        let (used_until, admitted) = unsafe { (&raw mut (*known).used_until_ns, &raw mut (*known).admission) };
        // SAFETY: as above.
        if lists != 0 && unsafe { admitted.read_volatile() } != admission {
            if let Some(refusal) = refusal_by_lists(port, source) {
                return Some(refusal);
            }
            // SAFETY: as above.
            unsafe { admitted.write_volatile(admission) };
        }
        // SAFETY: the helper takes nothing and always answers.
        let now = unsafe { bpf_ktime_get_ns() };
        // SAFETY: as above.
        let before = unsafe { used_until.read_volatile() };
        if !rate.admits(before, now) {
            note_refused(maps::OVER_RATE, source);
            return Some(Verdict::SourceOverRate);
        }
        if before < now {
            // SAFETY: as above.
            unsafe { used_until.write_volatile(now + rate.interval_ns) };
        } else {
            // SAFETY: as above.
            unsafe { add_atomically(used_until, rate.interval_ns) };
        }
        None
    }
}

#[inline(always)]
fn refusal_by_lists(port: u16, source: &AddressKey) -> Option<Verdict> {
    if NETWORKS.get(&Key::new(KEY_BITS, network_key(port, source))).is_some_and(|admitted| *admitted != 0) {
        return None;
    }
    note_refused(maps::NOT_ADMITTED, source);
    Some(Verdict::SourceRefused)
}

/// Remembers a sender whose packet is dropped.
#[inline(always)]
fn note_refused(place: u32, source: &AddressKey) {
    if let Some(last) = REFUSED_SOURCES.get_ptr_mut(place) {
        // SAFETY: a pointer to this CPU's own value from a map look-up; the program is not re-entered on a CPU.
        unsafe { *last = *source };
    }
}

/// Adds one, and answers what that makes.
#[inline(always)]
fn count(counter: Option<*mut u64>) -> u64 {
    let Some(counter) = counter else { return 0 };
    // SAFETY: a pointer to this CPU's own value from a map look-up; the program is not re-entered on a CPU.
    unsafe { *counter += 1 };
    // SAFETY: as above.
    unsafe { *counter }
}

/// Lays a stamp before the packet, where the driver has room for it. Nothing may be read of the packet afterwards through
/// pointers from before.
#[inline(always)]
fn lay_stamp(context: &XdpContext) {
    // SAFETY: the helper takes nothing and always answers.
    let now = unsafe { bpf_ktime_get_ns() };
    // SAFETY: the context is the kernel's own, and the helper checks the room.
    if unsafe { bpf_xdp_adjust_meta(context.ctx, -(STAMP_BYTES as i32)) } != 0 {
        return;
    }
    if let Some(place) = metadata(context) {
        // SAFETY: `metadata` compared the place with the packet's start, and the verifier checks that it did.
        unsafe { *place = stamp(now) };
    }
}

#[xdp]
pub fn steer(context: XdpContext) -> u32 {
    let queue = context.rx_queue_index();
    let row = maps::row(queue);
    count(RUNS.get_ptr_mut(row));
    let mut verdict = decide(&XdpPacket::new(&context), &Maps);
    // The kernel says by its answer whether the queue has a socket; asking first would be a second look-up.
    if verdict == Verdict::Steered && SOCKETS.redirect(queue, xdp_action::XDP_PASS.into()).is_err() {
        verdict = Verdict::NoSocket;
    }
    let counted = count(VERDICTS.get_ptr_mut(maps::verdict_index(row, verdict)));
    match verdict {
        Verdict::Steered => {
            if STAMPS.load() != 0 && is_due(counted) {
                lay_stamp(&context);
            }
            xdp_action::XDP_REDIRECT
        }
        dropped if dropped.is_dropped() => xdp_action::XDP_DROP,
        _ => xdp_action::XDP_PASS,
    }
}
