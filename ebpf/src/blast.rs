//! Maps and template datagram of the XDP load generator.
//!
//! The program runs on the sender's side of a veth pair through `BPF_PROG_TEST_RUN` with live frames. The kernel passes
//! it copies of one template. It overwrites ("stamps") the fields that differ between datagrams and returns `XDP_TX`.
//! [`write_template`] writes the constant fields once, so a run costs only a few stores per event. The kernel recycles
//! frames without resetting them, so the program writes every variable byte on every run.
//!
//! An event with sequence `s` has priority [`priority_of`]`(s)` and topic [`topic_of`]`(s)`. A duplicate reuses a
//! sequence number, so it is byte-for-byte identical to the original. Malformed datagrams use a separate sequence and
//! producer number, so they leave no gaps among the valid events.

use core::mem::{offset_of, size_of};

/// Name of the program in the load generator's object file.
pub const BLAST_PROGRAM: &str = "blast";
/// Array with one [`BlastConfig`], written by userspace.
pub const BLAST_CONFIG: &str = "BLAST_CONFIG";
/// Per-CPU array with one [`BlastState`], written by the program. Userspace zeroes it to start over.
pub const BLAST_STATE: &str = "BLAST_STATE";

/// Maximum number of events per datagram: 23 events of 64 bytes fill a 1,472-byte payload.
pub const EVENTS_MAX: u32 = 23;
/// Maximum frame size in bytes, including the length field. This keeps 23 frames within the offset range that the
/// verifier tracks.
pub const FRAME_BYTES_MAX: u32 = 1_472;
/// Position of the first frame in a template, after the Ethernet, IPv4 (without options) and UDP headers.
pub const FIRST_FRAME: u32 = 14 + 20 + 8;
/// Size of the frame header: the length, the flags and the topic length.
pub const FRAME_HEADER_BYTES: u32 = 7;
pub const EVENT_ID_BYTES: u32 = 16;
/// Prefix of all generated topics. [`TOPIC_DIGITS`] decimal digits follow it, as in `load/000123`.
pub const TOPIC_PREFIX: [u8; 5] = *b"load/";
pub const TOPIC_DIGITS: u32 = 6;
pub const TOPIC_BYTES: u32 = TOPIC_PREFIX.len() as u32 + TOPIC_DIGITS;
/// Maximum number of distinct topics, limited by the six digits.
pub const TOPICS_MAX: u32 = 1_000_000;
/// Size of the sequence number at the start of each payload.
pub const SEQUENCE_BYTES: u32 = 8;

/// The value that represents 100 %. Fractions are given in ten-thousandths.
pub const SHARE_ONE: u32 = 10_000;
/// Value of [`BlastConfig::priority`] that distributes events evenly over priorities 0 to 4.
pub const PRIORITY_UNIFORM: u32 = 0xff;
pub const PRIORITY_COUNT: usize = 5;
/// Frame flag: an event id follows the header.
pub const FLAG_ID: u8 = 0x80;
/// Frame flag that makes a frame malformed; set on the last frame of a malformed datagram.
pub const FLAG_RESERVED: u8 = 0x10;
/// Set in the producer number of events in malformed datagrams.
pub const PRODUCER_MALFORMED: u64 = 1 << 63;
/// Number of recent events from which a duplicate is chosen.
pub const DUPLICATE_DISTANCE: u64 = 8;

/// Configuration of the load generator. Build it with [`BlastConfig::new`] and serialize it with
/// [`BlastConfig::to_bytes`].
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlastConfig {
    /// First half of each event id. The program adds its CPU number to this value.
    pub producer: u64,
    /// Number of events per datagram, from 1 to [`EVENTS_MAX`].
    pub events: u32,
    /// Size of each frame in bytes, including the length field.
    pub frame_bytes: u32,
    /// Position of the first frame in the packet.
    pub first_frame: u32,
    /// Position of the event id in a frame, or 0 if events have no id.
    pub id_at: u32,
    /// Position of the topic's digits in a frame. The payload's sequence number follows them directly.
    pub digits_at: u32,
    /// Number of distinct topics, from 1 to [`TOPICS_MAX`].
    pub topics: u32,
    /// Event priority: 0 to 4, or [`PRIORITY_UNIFORM`].
    pub priority: u32,
    /// Fraction of events that are duplicates, in ten-thousandths.
    pub duplicates: u32,
    /// Fraction of datagrams that are malformed, in ten-thousandths.
    pub malformed: u32,
    /// Padding to a multiple of eight bytes. Always zero.
    pub reserved: u32,
}

/// Per-CPU sequence numbers and counts of the packets passed to `XDP_TX`. Userspace zeroes this state, but never during
/// a run.
///
/// `events` excludes the events in malformed datagrams, because a receiver rejects the whole datagram.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlastState {
    /// Sequence number of the next event, which is also the number of distinct events sent.
    pub sequence: u64,
    pub malformed_sequence: u64,
    /// State of the generator that picks duplicates and malformed datagrams.
    pub random: u64,
    /// Number of datagrams sent, including malformed ones.
    pub datagrams: u64,
    pub malformed_datagrams: u64,
    /// Number of events in well-formed datagrams, including duplicates.
    pub events: u64,
    pub duplicates: u64,
    /// Breakdown of `events`, indexed by priority.
    pub priorities: [u64; PRIORITY_COUNT],
    /// Number of packets dropped because they were too short for the configuration. This indicates a bug in the caller.
    pub misfits: u64,
}

const _: () = {
    assert!(size_of::<BlastConfig>() == 48);
    assert!(offset_of!(BlastConfig, events) == 8);
    assert!(offset_of!(BlastConfig, malformed) == 40);
    assert!(size_of::<BlastState>() == 104);
    assert!(offset_of!(BlastState, datagrams) == 24);
    assert!(offset_of!(BlastState, priorities) == 56);
    // The verifier does not track packet offsets beyond 16 bits.
    assert!(FIRST_FRAME + (EVENTS_MAX + 1) * FRAME_BYTES_MAX < 0xffff);
};

/// Hashes a sequence number for choosing a priority and a topic. Uses 64-bit Fibonacci hashing.
#[inline(always)]
pub const fn spread(sequence: u64) -> u64 {
    sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Returns an event's topic number, derived from the upper half of its [`spread`] hash.
#[inline(always)]
pub const fn topic_of(spread: u64, topics: u32) -> u32 {
    (((spread >> 32) * topics as u64) >> 32) as u32
}

/// Returns an event's priority, derived from the lower half of its [`spread`] hash.
#[inline(always)]
pub const fn priority_of(spread: u64) -> u8 {
    (((spread & 0xffff_ffff) * PRIORITY_COUNT as u64) >> 32) as u8
}

/// Formats a topic number below [`TOPICS_MAX`] as six ASCII digits. The first digit is in the lowest byte, and the top
/// two bytes are zero.
///
/// The digits are computed in parallel by splitting the number in half three times, because in BPF one division costs
/// as much as stamping the rest of the event.
#[inline(always)]
pub const fn topic_digits(topic: u32) -> u64 {
    let topic = topic as u64;
    // These reciprocals are exact in the ranges used: topic < 10^6, then fields below 10^4, then fields below 100.
    let upper = (topic * 109_951_163) >> 40;
    let fours = upper | ((topic - upper * 10_000) << 32);
    let upper = ((fours * 10_486) >> 20) & 0x0000_007f_0000_007f;
    let pairs = upper | ((fours - upper * 100) << 16);
    let upper = ((pairs * 103) >> 10) & 0x000f_000f_000f_000f;
    let digits = upper | ((pairs - upper * 10) << 8);
    (digits | 0x3030_3030_3030_3030) >> 16
}

/// Source and destination addresses of the generated packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub source_mac: [u8; 6],
    pub destination_mac: [u8; 6],
    pub source: [u8; 4],
    pub destination: [u8; 4],
    pub source_port: u16,
    pub destination_port: u16,
}

/// An invalid load generator configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlastError {
    /// The number of events is not between 1 and [`EVENTS_MAX`].
    Events,
    /// The frame is too short for the header, id, topic and sequence number, or longer than [`FRAME_BYTES_MAX`].
    FrameBytes,
    /// The number of topics is not between 1 and [`TOPICS_MAX`].
    Topics,
    /// The priority is neither 0 to 4 nor [`PRIORITY_UNIFORM`].
    Priority,
    /// A fraction exceeds [`SHARE_ONE`], or duplicates were requested for events without ids.
    Share,
    /// The buffer is shorter than [`BlastConfig::packet_bytes`].
    Buffer,
}

impl core::fmt::Display for BlastError {
    fn fmt(&self, formatter: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        formatter.write_str(match self {
            Self::Events => "events per datagram must be 1 to 23",
            Self::FrameBytes => "frame must hold header, id, topic and 8 bytes, and be at most 1472 bytes",
            Self::Topics => "topics must be 1 to 1000000",
            Self::Priority => "priority must be 0 to 4, or uniform",
            Self::Share => "fractions must be at most 10000 ten-thousandths, and duplicates require event ids",
            Self::Buffer => "the buffer is shorter than the packet",
        })
    }
}

impl core::error::Error for BlastError {}

impl BlastConfig {
    /// Creates a configuration for the layout that [`write_template`] writes, and validates every bound that the
    /// program relies on.
    pub fn new(events: u32, frame_bytes: u32, with_ids: bool) -> Result<Self, BlastError> {
        if events == 0 || events > EVENTS_MAX {
            return Err(BlastError::Events);
        }
        let id_bytes = if with_ids { EVENT_ID_BYTES } else { 0 };
        let topic_at = FRAME_HEADER_BYTES + id_bytes;
        let sequence_at = topic_at + TOPIC_BYTES;
        if frame_bytes < sequence_at + SEQUENCE_BYTES || frame_bytes > FRAME_BYTES_MAX {
            return Err(BlastError::FrameBytes);
        }
        Ok(Self {
            producer: 1,
            events,
            frame_bytes,
            first_frame: FIRST_FRAME,
            id_at: if with_ids { FRAME_HEADER_BYTES } else { 0 },
            digits_at: topic_at + TOPIC_PREFIX.len() as u32,
            topics: 1,
            priority: PRIORITY_UNIFORM,
            duplicates: 0,
            malformed: 0,
            reserved: 0,
        })
    }

    /// Validates and sets the topic count, the priority, and the fractions of duplicates and malformed datagrams.
    pub fn with_mix(self, topics: u32, priority: u32, duplicates: u32, malformed: u32) -> Result<Self, BlastError> {
        if topics == 0 || topics > TOPICS_MAX {
            return Err(BlastError::Topics);
        }
        if priority >= PRIORITY_COUNT as u32 && priority != PRIORITY_UNIFORM {
            return Err(BlastError::Priority);
        }
        if duplicates > SHARE_ONE || malformed > SHARE_ONE || (duplicates > 0 && self.id_at == 0) {
            return Err(BlastError::Share);
        }
        Ok(Self { topics, priority, duplicates, malformed, ..self })
    }

    /// Returns the size of the whole packet, in bytes.
    pub const fn packet_bytes(&self) -> usize {
        (self.first_frame + self.events * self.frame_bytes) as usize
    }

    /// Serializes the configuration as a map value.
    pub fn to_bytes(&self) -> [u8; size_of::<Self>()] {
        let mut bytes = [0; size_of::<Self>()];
        bytes[..8].copy_from_slice(&self.producer.to_ne_bytes());
        let fields = [
            self.events,
            self.frame_bytes,
            self.first_frame,
            self.id_at,
            self.digits_at,
            self.topics,
            self.priority,
            self.duplicates,
            self.malformed,
            self.reserved,
        ];
        for (chunk, field) in bytes[8..].as_chunks_mut::<4>().0.iter_mut().zip(fields) {
            chunk.copy_from_slice(&field.to_ne_bytes());
        }
        bytes
    }
}

impl BlastState {
    /// Parses one CPU's map value. Returns `None` if `bytes` is not the size of a [`BlastState`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != size_of::<Self>() {
            return None;
        }
        let word = |index: usize| -> Option<u64> { Some(u64::from_ne_bytes(*bytes.get(index * 8..)?.first_chunk()?)) };
        Some(Self {
            sequence: word(0)?,
            malformed_sequence: word(1)?,
            random: word(2)?,
            datagrams: word(3)?,
            malformed_datagrams: word(4)?,
            events: word(5)?,
            duplicates: word(6)?,
            priorities: [word(7)?, word(8)?, word(9)?, word(10)?, word(11)?],
            misfits: word(12)?,
        })
    }
}

/// Writes the template packet and returns its length.
///
/// The packet has Ethernet, IPv4 and UDP headers, followed by the configured number of frames. The UDP checksum is
/// zero, which IPv4 allows, so the program does not have to update it.
pub fn write_template(packet: &mut [u8], endpoints: &Endpoints, config: &BlastConfig) -> Result<usize, BlastError> {
    let byte_count = config.packet_bytes();
    let packet = packet.get_mut(..byte_count).ok_or(BlastError::Buffer)?;
    let (headers, frames) = packet.split_at_mut(FIRST_FRAME as usize);
    write_headers(headers, endpoints, frames.len() as u16);
    for frame in frames.chunks_exact_mut(config.frame_bytes as usize) {
        write_frame(frame, config);
    }
    Ok(byte_count)
}

fn write_headers(headers: &mut [u8], endpoints: &Endpoints, payload_bytes: u16) {
    headers[..6].copy_from_slice(&endpoints.destination_mac);
    headers[6..12].copy_from_slice(&endpoints.source_mac);
    headers[12..14].copy_from_slice(&0x0800_u16.to_be_bytes());
    let ip = &mut headers[14..34];
    // Fields: version and header length, TOS 0, total length, id 0, don't fragment, TTL 64, UDP, checksum (set below).
    ip[..2].copy_from_slice(&[0x45, 0]);
    ip[2..4].copy_from_slice(&(payload_bytes + 28).to_be_bytes());
    ip[4..12].copy_from_slice(&[0, 0, 0x40, 0, 64, 17, 0, 0]);
    ip[12..16].copy_from_slice(&endpoints.source);
    ip[16..20].copy_from_slice(&endpoints.destination);
    let sum: u32 = ip.as_chunks::<2>().0.iter().map(|word| u32::from(word[0]) << 8 | u32::from(word[1])).sum();
    let sum = (sum >> 16) + (sum & 0xffff);
    let checksum = !((sum >> 16) + sum) as u16;
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    let udp = &mut headers[34..42];
    udp[..2].copy_from_slice(&endpoints.source_port.to_be_bytes());
    udp[2..4].copy_from_slice(&endpoints.destination_port.to_be_bytes());
    udp[4..6].copy_from_slice(&(payload_bytes + 8).to_be_bytes());
    udp[6..8].copy_from_slice(&[0, 0]);
}

fn write_frame(frame: &mut [u8], config: &BlastConfig) {
    frame.fill(b'.');
    let following = config.frame_bytes - 4;
    frame[..4].copy_from_slice(&following.to_be_bytes());
    frame[4] = if config.id_at == 0 { 0 } else { FLAG_ID };
    frame[5..7].copy_from_slice(&(TOPIC_BYTES as u16).to_be_bytes());
    let digits_at = config.digits_at as usize;
    frame[digits_at - TOPIC_PREFIX.len()..digits_at].copy_from_slice(&TOPIC_PREFIX);
    frame[digits_at..digits_at + TOPIC_DIGITS as usize].fill(b'0');
}
