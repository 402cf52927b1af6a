//! The keys that decoders use, which a row stores as numbers.

use crate::columns::layout::PADDING_BYTES;

#[rustfmt::skip]
pub(super) const NAMES: [&str; 57] = [
    "source", "format", "exporter", "domain", "start", "end", "src_addr", "dst_addr", "src_port", "dst_port",
    "protocol", "bytes", "packets", "sampling_rate", "in_if", "out_if", "tcp_flags", "tos", "icmp_type", "icmp_code",
    "src_as", "dst_as", "src_mask", "dst_mask", "next_hop", "src_mac", "dst_mac", "vlan", "direction",
    "reverse_bytes", "reverse_packets", "delta_bytes", "delta_packets", "delta_reverse_bytes",
    "delta_reverse_packets", "delta_start", "sampling_ratio", "discarded", "discard_reason", "dscp", "firewall_event",
    "nat_event", "nat_src_addr", "nat_dst_addr", "nat_src_port", "nat_dst_port", "time", "facility", "severity",
    "hostname", "app", "procid", "msgid", "structured_data", "message", "truncated", "raw",
];

/// The text before the value of each key, and its length.
pub(super) static FRAGMENTS: [([u8; PADDING_BYTES], usize); NAMES.len()] = {
    let mut fragments = [([b'"'; PADDING_BYTES], 0); NAMES.len()];
    let mut index = 0;
    while index < NAMES.len() {
        let (name, (text, length)) = (NAMES[index].as_bytes(), &mut fragments[index]);
        text.split_at_mut(2).1.split_at_mut(name.len()).0.copy_from_slice(name);
        (text[0], text[name.len() + 3], *length) = (b',', b':', name.len() + 4);
        index += 1;
    }
    fragments
};

/// The key of a member: an index in the list of known names, or that list's length plus the length of another name.
#[derive(Clone, Copy, Debug)]
pub struct Key(pub(super) u16);

impl Key {
    /// Returns a known key. Call this in a constant, so that a name that is not listed does not compile.
    pub const fn of(name: &str) -> Self {
        let mut index = 0;
        while !NAMES[index].eq_ignore_ascii_case(name) {
            index += 1;
        }
        Self(index as u16)
    }
}
