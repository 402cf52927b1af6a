//! Generates packets as a NIC would write them to memory.

use eventstream::frame::{FLAG_ID, LENGTH_BYTES};
use fastrand::Rng;

/// Combined size of the Ethernet, IPv4 and UDP headers, in bytes.
pub const HEADERS: usize = 42;
/// Seed for packet contents. The baseline and the candidate share it, so that they get the same packets.
pub const SEED: u64 = 12_345;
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
}

impl Traffic {
    pub const fn events_in_packet(&self) -> usize {
        PAYLOAD_BYTES / self.event_bytes
    }

    pub const fn packet_bytes(&self) -> usize {
        HEADERS + self.events_in_packet() * self.event_bytes
    }

    pub fn topic(number: usize) -> String {
        format!("sensor/{number:06}")
    }

    /// Writes a packet of random topics and priorities.
    pub fn write_packet(&self, packet: &mut [u8], random: &mut Rng) {
        let udp_bytes = (8 + self.events_in_packet() * self.event_bytes) as u16;
        let mut bytes = vec![0; 12];
        bytes.extend([0x08, 0x00, 0x45, 0]);
        bytes.extend((20 + udp_bytes).to_be_bytes());
        bytes.extend([0, 0, 0, 0, 64, 17, 0, 0, 198, 18, 0, 9, 198, 18, 0, 1]);
        bytes.extend([4000, 8082, udp_bytes, 0].map(u16::to_be_bytes).concat());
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

    /// Writes a new sequence number into each event of a packet, either as its id or in its payload. Both variants
    /// touch the same number of cache lines.
    pub fn renew_packet(&self, packet: &mut [u8], next: &mut u64) {
        let at = if self.has_ids { ID_AT } else { ID_AT + TOPIC_BYTES };
        for event in packet[HEADERS..self.packet_bytes()].chunks_exact_mut(self.event_bytes) {
            *next += 1;
            event[at..at + 8].copy_from_slice(&next.to_le_bytes());
        }
    }
}
