//! XDP load generator: makes each copy of a template datagram unique and transmits it.
//!
//! Runs on the sender's side of a veth pair through `BPF_PROG_TEST_RUN` with live frames, on the calling CPU.
//! [`eventstream_steer::blast`] describes the fields that are stamped. Invariant: the state's counters count the
//! packets passed to `XDP_TX`. Packets that the link drops afterwards appear in the link's counters.
//!
//! Each event costs only register arithmetic and five stores. The state is read and written once per datagram.
#![no_std]
#![no_main]

use aya_ebpf::bindings::xdp_action;
use aya_ebpf::btf_maps::{Array, PerCpuArray};
use aya_ebpf::helpers::generated::bpf_get_smp_processor_id;
use aya_ebpf::macros::{btf_map, xdp};
use aya_ebpf::programs::XdpContext;
use eventstream_steer::blast::{
    self, BlastConfig, BlastState, DUPLICATE_DISTANCE, EVENTS_MAX, FLAG_ID, FLAG_RESERVED, PRIORITY_UNIFORM,
    PRODUCER_MALFORMED, SHARE_ONE,
};
use eventstream_xdp::XdpPacket;

#[btf_map]
static BLAST_CONFIG: Array<BlastConfig, 1> = Array::new();

#[btf_map]
static BLAST_STATE: PerCpuArray<BlastState, 1> = PerCpuArray::new();

/// The kernel requires a license string. This program uses no GPL-only helpers.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"MIT\0";

/// Converts a fraction in ten-thousandths to a threshold for the upper 32 bits of a random number.
#[inline(always)]
fn threshold(share: u32) -> u64 {
    // The 32-bit reciprocal of SHARE_ONE is rounded up, so that the threshold for 100 % exceeds every 32-bit value.
    u64::from(share) * ((1 << 32) / u64::from(SHARE_ONE) + 1)
}

/// Advances a 64-bit linear congruential generator. The upper 32 bits are random enough for sampling.
#[inline(always)]
fn advance(random: u64) -> u64 {
    random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407)
}

/// Position of the flags byte in a frame, after the length field.
const FLAGS_AT: usize = 4;

/// The fields written at the start of a frame that has an id. They share one bounds check, because a check costs as
/// much as a store.
#[repr(C)]
struct Head {
    flags: u8,
    _topic_bytes: [u8; 2],
    id: [[u8; 8]; 2],
}

/// The six topic digits, split into register-sized fields, and the sequence number that follows them.
#[repr(C)]
struct Tail {
    first_digits: [u8; 4],
    last_digits: [u8; 2],
    sequence: [u8; 8],
}

/// State carried from one event to the next while a datagram is stamped.
struct Stamping {
    producer: u64,
    next: u64,
    random: u64,
    duplicates: u64,
    /// Event counts by priority, one byte each. A datagram holds fewer than 256 events.
    priorities: u64,
}

impl Stamping {
    /// Returns the next sequence number, or occasionally repeats a recent one to create a duplicate.
    #[inline(always)]
    fn pick(&mut self, duplicate_threshold: u64) -> u64 {
        if duplicate_threshold != 0 {
            self.random = advance(self.random);
            if self.random >> 32 < duplicate_threshold && self.next >= DUPLICATE_DISTANCE {
                self.duplicates += 1;
                return self.next - 1 - (self.random >> 16) % DUPLICATE_DISTANCE;
            }
        }
        let sequence = self.next;
        self.next += 1;
        sequence
    }

    /// Stamps one frame. Returns `None` if the frame extends past the end of the packet.
    #[inline(always)]
    fn stamp(&mut self, packet: &XdpPacket, frame: usize, config: &BlastConfig, sequence: u64) -> Option<()> {
        let spread = blast::spread(sequence);
        let priority =
            if config.priority == PRIORITY_UNIFORM { blast::priority_of(spread) } else { config.priority as u8 & 0x07 };
        self.priorities += 1 << (priority * 8);
        let sequence_bytes = sequence.to_be_bytes();
        if config.id_at == 0 {
            let flags = packet.pointer::<u8>(frame + FLAGS_AT)?;
            // SAFETY: `pointer` checked that the address is within the packet.
            unsafe { *flags = priority };
        } else {
            let head = packet.pointer::<Head>(frame + FLAGS_AT)?;
            let id = [self.producer.to_be_bytes(), sequence_bytes];
            // SAFETY: `pointer` checked that the address is within the packet.
            unsafe { (*head).flags = FLAG_ID | priority };
            // SAFETY: as above.
            unsafe { (*head).id = id };
        }
        let digits = blast::topic_digits(blast::topic_of(spread, config.topics));
        let tail = packet.pointer::<Tail>(frame + config.digits_at as usize)?;
        let stamped = Tail {
            first_digits: (digits as u32).to_le_bytes(),
            last_digits: ((digits >> 32) as u16).to_le_bytes(),
            sequence: sequence_bytes,
        };
        // SAFETY: `pointer` checked that the address is within the packet.
        unsafe { *tail = stamped };
        Some(())
    }
}

/// Stamps all frames. Returns `None` if they do not fit in the packet.
#[inline(always)]
fn stamp_all(packet: &XdpPacket, config: &BlastConfig, stamping: &mut Stamping) -> Option<()> {
    let duplicate_threshold = threshold(config.duplicates);
    let mut frame = config.first_frame as usize;
    for event in 0..EVENTS_MAX {
        if event >= config.events {
            break;
        }
        let sequence = stamping.pick(duplicate_threshold);
        stamping.stamp(packet, frame, config, sequence)?;
        frame += config.frame_bytes as usize;
    }
    Some(())
}

#[inline(always)]
fn make_malformed(packet: &XdpPacket, config: &BlastConfig) -> Option<()> {
    let last = config.first_frame + config.frame_bytes * (config.events - 1);
    let flags = if config.id_at != 0 { FLAG_ID } else { 0 };
    let pointer = packet.pointer::<u8>(last as usize + FLAGS_AT)?;
    // SAFETY: `pointer` checked that the address is within the packet.
    unsafe { *pointer = flags | FLAG_RESERVED };
    Some(())
}

#[inline(always)]
fn run(packet: &XdpPacket, config: &BlastConfig, state: &mut BlastState) -> Option<()> {
    // SAFETY: the helper takes no arguments and cannot fail.
    let cpu = unsafe { bpf_get_smp_processor_id() };
    let random = advance(state.random);
    let is_malformed = random >> 32 < threshold(config.malformed);
    let mut stamping = Stamping {
        producer: config.producer + u64::from(cpu),
        next: state.sequence,
        random,
        duplicates: 0,
        priorities: 0,
    };
    if is_malformed {
        stamping.producer |= PRODUCER_MALFORMED;
        stamping.next = state.malformed_sequence;
    }
    stamp_all(packet, config, &mut stamping)?;
    state.random = stamping.random;
    state.datagrams += 1;
    if is_malformed {
        make_malformed(packet, config)?;
        state.malformed_sequence = stamping.next;
        state.malformed_datagrams += 1;
        return Some(());
    }
    state.sequence = stamping.next;
    state.events += u64::from(config.events);
    state.duplicates += stamping.duplicates;
    for (index, count) in state.priorities.iter_mut().enumerate() {
        *count += (stamping.priorities >> (index * 8)) & 0xff;
    }
    Some(())
}

#[xdp]
pub fn blast(context: XdpContext) -> u32 {
    let Some(config) = BLAST_CONFIG.get(0) else {
        return xdp_action::XDP_ABORTED;
    };
    let Some(state) = BLAST_STATE.get_ptr_mut(0) else {
        return xdp_action::XDP_ABORTED;
    };
    // SAFETY: the value is per-CPU, nothing else writes it during a run, and the program is not re-entered on a CPU.
    let state = unsafe { &mut *state };
    if run(&XdpPacket::new(&context), config, state).is_some() {
        xdp_action::XDP_TX
    } else {
        state.misfits += 1;
        xdp_action::XDP_DROP
    }
}
