//! Redirects the engine's datagrams to the AF_XDP socket of their receive queue, and passes other traffic to the
//! kernel.
//!
//! Runs in the NIC's softirq, once per packet. The decision logic is in [`eventstream_steer::decide`] and its
//! [`Shortcut`]. This file adds the maps, the counters and the receive timestamps. Invariant: unless the program is
//! parked, every run increments its queue's `RUNS` counter on entry and one `VERDICTS` counter on exit. The two are
//! updated independently, so that userspace can cross-check them.
#![no_std]
#![no_main]

use aya_ebpf::bindings::{BPF_ANY, xdp_action};
use aya_ebpf::btf_maps::lpm_trie::{Key, LpmTrie};
use aya_ebpf::btf_maps::{Array, HashMap, LruHashMap, PerCpuArray, XskMap};
use aya_ebpf::helpers::generated::{bpf_ktime_get_ns, bpf_xdp_adjust_meta};
use aya_ebpf::macros::{btf_map, xdp};
use aya_ebpf::programs::XdpContext;
use aya_ebpf::Global;
use eventstream_steer::maps::{self, AddressKey, AddressWords, ChannelKey, LinkKey, Members, SteerConfig};
use eventstream_steer::senders::{KEY_BITS, NetworkKey, SourceRate, SourceState, admission, network_key};
use eventstream_steer::shortcut::Shortcut;
use eventstream_steer::stamp::{STAMP_BYTES, is_due, stamp};
use eventstream_steer::{Packet, Policy, Verdict, decide};
use eventstream_xdp::{MultiBufferPacket, SplitPacket, XdpPacket, add_atomically, metadata};

#[btf_map]
static CONFIG: Array<SteerConfig, 1> = Array::new();

#[btf_map]
static PORTS: Array<u64, { maps::PORT_WORD_COUNT }> = Array::new();

#[btf_map]
static ADDRESSES: HashMap<AddressKey, u32, { maps::ADDRESS_COUNT }> = HashMap::new();

#[btf_map]
static ADDRESS_CACHE: Array<AddressWords, { maps::ADDRESS_CACHE_COUNT }> = Array::new();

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
static SHORTCUT: Array<Shortcut, 1> = Array::new();

#[btf_map]
static SOURCES: LruHashMap<AddressKey, SourceState, 1> = LruHashMap::new();

#[btf_map]
static REFUSED_SOURCES: PerCpuArray<AddressKey, 2> = PerCpuArray::new();

#[btf_map]
static MEMBERS: Array<Members, 1> = Array::new();

#[btf_map]
static SOCKETS: XskMap<{ maps::SOCKET_COUNT }> = XskMap::new();

#[btf_map]
static VERDICTS: PerCpuArray<u64, { maps::VERDICT_ENTRY_COUNT }> = PerCpuArray::new();

#[btf_map]
static RUNS: PerCpuArray<u64, { maps::ROW_COUNT }> = PerCpuArray::new();

/// Whether packets are timestamped. The loader sets this global by the name [`maps::STAMPS`]. The verifier skips
/// branches that a constant disables, so the program still loads on kernels without the required helper. Off by
/// default, so that a loader that sets nothing works on any kernel.
#[unsafe(no_mangle)]
static STAMPS: Global<u32> = Global::new(0);

/// The per-source rate limit, set before loading like [`STAMPS`]. Without a limit, the rate-limiting code is
/// eliminated.
#[unsafe(no_mangle)]
static SOURCE_INTERVAL_NS: Global<u64> = Global::new(0);
#[unsafe(no_mangle)]
static SOURCE_BURST_NS: Global<u64> = Global::new(0);

/// Whether the program runs on the members of a bond, set before loading like [`STAMPS`].
#[unsafe(no_mangle)]
static IS_BOND: Global<u32> = Global::new(0);

/// Whether a socket would receive only a packet's first buffer, set before loading like [`STAMPS`].
#[unsafe(no_mangle)]
static HAS_SINGLE_BUFFER_SOCKETS: Global<u32> = Global::new(0);

/// The kernel requires a license string. This program uses no GPL-only helpers.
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
    fn has_cached_address(&self, address: AddressWords) -> bool {
        let cached = ADDRESS_CACHE.get(maps::cache_index(address));
        address[1] != 0 && cached.is_some_and(|cached| cached[1] == address[1] && cached[0] == address[0])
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
    fn is_open(&self, port: [u8; 2]) -> bool {
        SHORTCUT.get(0).is_some_and(|shortcut| shortcut.is_open(port))
    }

    #[inline(always)]
    fn has_rate(&self) -> bool {
        SOURCE_INTERVAL_NS.load() != 0
    }

    #[inline(always)]
    fn refusal(&self, lists: u32, port: u16, source: &AddressKey) -> Option<Verdict> {
        if !self.has_rate() {
            return check_network_lists(port, source);
        }
        let rate = SourceRate { interval_ns: SOURCE_INTERVAL_NS.load(), burst_ns: SOURCE_BURST_NS.load() };
        let admission = admission(lists, port);
        let Some(entry) = SOURCES.get_ptr_mut(source) else {
            let refusal = if lists == 0 { None } else { check_network_lists(port, source) };
            if refusal.is_some() {
                return refusal;
            }
            // SAFETY: the helper takes no arguments and cannot fail.
            let used_until_ns = unsafe { bpf_ktime_get_ns() } + rate.interval_ns;
            // This fails only if no entry is free right now. The source's next packet then retries the insert.
            let _ = SOURCES.insert(source, SourceState { used_until_ns, admission }, BPF_ANY.into());
            return None;
        };
        // SAFETY: the pointer comes from a map lookup. Map values are aligned, so each 8-byte access is a single
        // instruction. If the entry is evicted concurrently, its memory still belongs to the map. The same applies to
        // all accesses below.
        let (used_until, admitted) = unsafe { (&raw mut (*entry).used_until_ns, &raw mut (*entry).admission) };
        // SAFETY: as above.
        if lists != 0 && unsafe { admitted.read_volatile() } != admission {
            if let Some(refusal) = check_network_lists(port, source) {
                return Some(refusal);
            }
            // SAFETY: as above.
            unsafe { admitted.write_volatile(admission) };
        }
        // SAFETY: the helper takes no arguments and cannot fail.
        let now = unsafe { bpf_ktime_get_ns() };
        // SAFETY: as above.
        let before = unsafe { used_until.read_volatile() };
        if !rate.admits(before, now) {
            record_refused(maps::OVER_RATE, source);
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
fn check_network_lists(port: u16, source: &AddressKey) -> Option<Verdict> {
    if NETWORKS.get(&Key::new(KEY_BITS, network_key(port, source))).is_some_and(|admitted| *admitted != 0) {
        return None;
    }
    record_refused(maps::NOT_ADMITTED, source);
    Some(Verdict::SourceRefused)
}

/// Records the source address of a dropped packet.
#[inline(always)]
fn record_refused(target: u32, source: &AddressKey) {
    if let Some(last) = REFUSED_SOURCES.get_ptr_mut(target) {
        // SAFETY: the map lookup returned this CPU's value, and the program is not re-entered on a CPU.
        unsafe { *last = *source };
    }
}

/// Increments a counter and returns the new value.
#[inline(always)]
fn count(counter: Option<*mut u64>) -> u64 {
    let Some(counter) = counter else { return 0 };
    // SAFETY: the map lookup returned this CPU's value, and the program is not re-entered on a CPU.
    unsafe { *counter += 1 };
    // SAFETY: as above.
    unsafe { *counter }
}

/// Writes a timestamp in front of the packet, if the driver supports metadata. This invalidates all existing packet
/// pointers.
#[inline(always)]
fn write_timestamp(context: &XdpContext) {
    // SAFETY: the helper takes no arguments and cannot fail.
    let now = unsafe { bpf_ktime_get_ns() };
    // SAFETY: the context comes from the kernel, and the helper checks that there is enough headroom.
    if unsafe { bpf_xdp_adjust_meta(context.ctx, -(STAMP_BYTES as i32)) } != 0 {
        return;
    }
    if let Some(target) = metadata(context) {
        // SAFETY: `metadata` checked the range against the start of the packet, and the verifier enforces that check.
        unsafe { *target = stamp(now) };
    }
}

/// Returns the position of the packet's device among the bond's members, or `None` if the bond ignores that device.
#[inline(always)]
fn device_position(context: &XdpContext) -> Option<u32> {
    if IS_BOND.load() == 0 {
        return Some(0);
    }
    let device = context.ingress_ifindex() as u32;
    MEMBERS.get(0)?.iter().position(|member| *member == device).map(|position| position as u32)
}

#[xdp]
pub fn steer(context: XdpContext) -> u32 {
    run(&context, || XdpPacket::new(&context))
}

/// The variant for jumbo frames. Drivers pass multi-buffer packets only to a program that is marked for them.
#[xdp(frags)]
pub fn steer_frags(context: XdpContext) -> u32 {
    if MultiBufferPacket::has_split_headers(&context) && HAS_SINGLE_BUFFER_SOCKETS.load() == 0 {
        return run(&context, || SplitPacket(MultiBufferPacket::new(&context)));
    }
    run(&context, || MultiBufferPacket::new(&context))
}

#[inline(always)]
fn run<P: Packet>(context: &XdpContext, packet: impl Fn() -> P) -> u32 {
    let Some(shortcut) = SHORTCUT.get(0).filter(|shortcut| !shortcut.is_parked()) else { return xdp_action::XDP_PASS };
    let queue = context.rx_queue_index();
    let row = maps::row(queue);
    count(RUNS.get_ptr_mut(row));
    let verdict = match device_position(context).map(|position| maps::socket_index(position, queue)) {
        None => Verdict::StandbyMember,
        Some(socket) => {
            match shortcut.decide(&packet(), &Maps).unwrap_or_else(|| decide(&packet(), &Maps)) {
                // The result of the redirect shows whether the queue has a socket, which saves a second lookup.
                Verdict::Steered if SOCKETS.redirect(socket, xdp_action::XDP_PASS.into()).is_ok() => {
                    return steered(context, row);
                }
                Verdict::Steered => Verdict::NoSocket,
                verdict => verdict,
            }
        }
    };
    count(VERDICTS.get_ptr_mut(maps::verdict_index(row, verdict)));
    if verdict.is_dropped() { xdp_action::XDP_DROP } else { xdp_action::XDP_PASS }
}

/// Counts a packet that has been redirected, and stamps it if that is due.
#[inline(always)]
fn steered(context: &XdpContext, row: u32) -> u32 {
    let counted = count(VERDICTS.get_ptr_mut(maps::verdict_index(row, Verdict::Steered)));
    if is_due(counted) && STAMPS.load() != 0 {
        write_timestamp(context);
    }
    xdp_action::XDP_REDIRECT
}
