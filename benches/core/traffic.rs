//! Generates packets as a NIC would write them to memory.

use eventstream_core::frame::{FLAG_ID, LENGTH_BYTES};
use fastrand::Rng;

/// Combined size of the Ethernet, IPv4 and UDP headers, in bytes.
pub const HEADERS: usize = 42;
/// Seed for packet contents. The baseline and the candidate share it, so that they get the same packets.
pub const SEED: u64 = 12_345;
/// Offset of the sender's IPv4 address in a packet.
pub const SOURCE_AT: usize = 26;
pub const FRAME_PORT: u16 = 8082;
pub const INPUT_PORT: u16 = 514;
/// Number of addresses that send to the input.
const SENDERS: u64 = 200;
/// Maximum UDP payload size with a standard MTU.
const PAYLOAD_BYTES: usize = 1472;
/// Offset of the id in a frame, after the length, flags and topic length fields.
const ID_AT: usize = LENGTH_BYTES + 3;
const ID_BYTES: usize = 16;
const TOPIC_BYTES: usize = "sensor/000000".len();

#[derive(Clone, Copy, Debug)]
pub struct Traffic {
    pub topics: usize,
    /// Frame size, including the length field.
    pub event_bytes: usize,
    pub has_ids: bool,
    pub packing: Packing,
    /// Number of frames that the packets cycle through.
    pub slots: usize,
}

/// How events are packed into datagrams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packing {
    /// As many frames as fit.
    Full,
    /// One frame.
    Single,
    /// One unframed payload per datagram, sent to an input. Each sender has its own topic.
    Input,
    /// One datagram of the kernel's packet generator, from one of four threads.
    Pktgen,
}

impl Traffic {
    pub const fn events_in_packet(&self) -> usize {
        match self.packing {
            Packing::Full => PAYLOAD_BYTES / self.event_bytes,
            Packing::Single | Packing::Input | Packing::Pktgen => 1,
        }
    }

    pub const fn packet_bytes(&self) -> usize {
        HEADERS + self.events_in_packet() * self.event_bytes
    }

    pub fn topic(number: usize) -> String {
        format!("sensor/{number:06}")
    }

    /// Returns the Ethernet, IPv4 and UDP headers of a packet from the given host.
    fn headers(&self, host: u8) -> [u8; HEADERS] {
        let udp_bytes = (self.packet_bytes() - HEADERS + 8) as u16;
        let port = if self.packing == Packing::Input { INPUT_PORT } else { FRAME_PORT };
        let mut headers = [0; HEADERS];
        headers[12..16].copy_from_slice(&[0x08, 0x00, 0x45, 0]);
        headers[16..18].copy_from_slice(&(20 + udp_bytes).to_be_bytes());
        headers[22..34].copy_from_slice(&[64, 17, 0, 0, 198, 18, 1, host, 198, 18, 0, 1]);
        headers[34..40].copy_from_slice([4000, port, udp_bytes].map(u16::to_be_bytes).as_flattened());
        headers
    }

    /// Writes a packet whose events have random topics and priorities.
    pub fn write_packet(&self, packet: &mut [u8], random: &mut Rng) {
        let mut bytes = self.headers(9).to_vec();
        for _ in 0..self.events_in_packet() {
            let end = bytes.len() + self.event_bytes;
            let topic = Self::topic(random.usize(..self.topics));
            let flags = if self.has_ids { FLAG_ID } else { 0 };
            bytes.extend(((self.event_bytes - LENGTH_BYTES) as u32).to_be_bytes());
            bytes.push(random.u8(..5) | flags);
            bytes.extend((topic.len() as u16).to_be_bytes());
            bytes.extend(&[0; ID_BYTES][..if self.has_ids { ID_BYTES } else { 0 }]);
            bytes.extend(topic.as_bytes());
            bytes.resize(end, b'x');
        }
        packet[..bytes.len()].copy_from_slice(&bytes);
    }

    /// Writes a new sequence number into each event of a packet. The number goes in the id field if events have ids,
    /// and in the payload otherwise. Both cases touch the same number of cache lines.
    pub fn renew_packet(&self, packet: &mut [u8], next: &mut u64) {
        if self.packing == Packing::Pktgen {
            // As in `cargo xtask run --iface`, each thread has a block of source ports.
            packet[..HEADERS].copy_from_slice(&self.headers(9));
            packet[34..36].copy_from_slice(&[0xf0 + (*next % 4) as u8, *next as u8]);
            let fields = [0xbe9b_e955, (*next / 4) as u32 + 1, 0, 0];
            packet[HEADERS..][..16].copy_from_slice(fields.map(u32::to_be_bytes).as_flattened());
            *next += 1;
            return;
        }
        if self.packing == Packing::Input {
            // The engine has overwritten the headers with those of a frame.
            packet[..HEADERS].copy_from_slice(&self.headers((*next % SENDERS) as u8));
        }
        let at = if self.has_ids { ID_AT } else { ID_AT + TOPIC_BYTES };
        for event in packet[HEADERS..self.packet_bytes()].chunks_exact_mut(self.event_bytes) {
            *next += 1;
            event[at..at + 8].copy_from_slice(&next.to_le_bytes());
        }
    }
}
