//! Finds the fields in the headers of a sampled packet, which may be cut off anywhere.
//!
//! Each function takes the record up to the end of the packet, and the position of its header. It returns `None` where
//! it stops early, and leaves the fields that it found until then.

use super::be16;
use super::layout::{Slot, Spans, View};

/// Maximum number of VLAN tags, MPLS labels or IPv6 extension headers.
const HEADERS_MAX: usize = 16;
/// The limit on a packet whose frame length is unknown.
const JUMBO_BYTES: u64 = 9216;

pub(super) fn ethernet(bytes: &[u8], mut at: usize, spans: &mut Spans) -> Option<()> {
    bytes.get(at..at + 14)?;
    spans.fill(Slot::DstMac, at, 6);
    spans.fill(Slot::SrcMac, at + 6, 6);
    at += 12;
    for _ in 0..HEADERS_MAX {
        match be16(bytes, at)? {
            0x8100 | 0x88a8 | 0x9100 => {
                be16(bytes, at + 2)?;
                spans.fill(Slot::Vlan, at + 2, 2);
                at += 4;
            }
            // An 802.3 length, followed by LLC and SNAP.
            0..=1500 if be16(bytes, at + 2)? == 0xaaaa => at += 8,
            0x0800 | 0x86dd => return ip(bytes, at + 2, spans),
            0x8847 | 0x8848 => return mpls(bytes, at + 2, spans),
            // PPPoE with IPv4 or IPv6.
            0x8864 if matches!(be16(bytes, at + 8)?, 0x21 | 0x57) => return ip(bytes, at + 10, spans),
            _ => break,
        }
    }
    None
}

pub(super) fn mpls(bytes: &[u8], at: usize, spans: &mut Spans) -> Option<()> {
    let last = bytes.get(at..)?.as_chunks::<4>().0.iter().take(HEADERS_MAX).position(|label| label[2] & 1 == 1)?;
    let (at, view) = (at + 4 * (last + 1), View { bytes, spans });
    let length_max = view.number(Slot::FrameBytes).or(view.number(Slot::Bytes)).unwrap_or(JUMBO_BYTES);
    let checked = |at: usize| is_ip(bytes.get(at..)?, length_max).then_some(at);
    let in_frame = |at: usize| {
        let mut types = (at + 12..).step_by(4).take(HEADERS_MAX);
        let at = types.find(|&at| !matches!(be16(bytes, at), Some(0x8100 | 0x88a8 | 0x9100)))?;
        checked(at + 2)
            .filter(|&start| matches!((be16(bytes, at), bytes[start] >> 4), (Some(0x0800), 4) | (Some(0x86dd), 6)))
    };
    // Labels do not name their payload. It is IP, or an Ethernet frame with or without a control word (RFC 4448).
    let start = match bytes.get(at)? >> 4 {
        0 => in_frame(at + 4).or_else(|| in_frame(at)),
        _ => in_frame(at).or_else(|| checked(at)),
    };
    ip(bytes, start?, spans)
}

/// Returns whether bytes of an unknown type start with an IP header, as opposed to a MAC address that resembles one.
fn is_ip(bytes: &[u8], length_max: u64) -> bool {
    let word = |at| be16(bytes, at).map_or(0, u64::from);
    match *bytes {
        [first @ 0x45..=0x4f, ..] => {
            let sum: u64 = (0..usize::from(first & 15) * 4).step_by(2).map(word).sum();
            // With checksum offload, a host samples its own packets before they have one.
            let is_unchecked = first == 0x45 && word(10) == 0 && word(2) <= length_max;
            word(2) >= 20 && (sum.is_multiple_of(0xffff) || is_unchecked)
        }
        // The source is a global or local unicast address, and the protocol is an assigned one.
        [0x60..=0x6f, _, _, _, _, _, ..=145, _, 0x20..=0x3f | 0x5f | 0xfc..=0xfe, ..] => word(4) + 40 <= length_max,
        // The source has the NAT64 prefix.
        [0x60..=0x6f, _, _, _, _, _, _, _, 0, 0x64, 0xff, 0x9b, ..] => true,
        _ => false,
    }
}

pub(super) fn ip(bytes: &[u8], mut at: usize, spans: &mut Spans) -> Option<()> {
    let first = *bytes.get(at)?;
    let mut is_later_fragment = false;
    let mut protocol_at;
    match first >> 4 {
        4 if first & 15 >= 5 && bytes.len() >= at + 20 => {
            spans.fill(Slot::Tos, at + 1, 1);
            spans.fill(Slot::IpBytes, at + 2, 2);
            spans.fill(Slot::Src4, at + 12, 4);
            spans.fill(Slot::Dst4, at + 16, 4);
            is_later_fragment = be16(bytes, at + 6)? & 0x1fff != 0;
            protocol_at = at + 9;
            at += usize::from(first & 15) * 4;
        }
        6 if bytes.len() >= at + 40 => {
            spans.fill(Slot::Ipv6Start, at, 2);
            spans.fill(Slot::Ipv6PayloadBytes, at + 4, 2);
            spans.fill(Slot::Src6, at + 8, 16);
            spans.fill(Slot::Dst6, at + 24, 16);
            protocol_at = at + 6;
            at += 40;
            for _ in 0..HEADERS_MAX {
                let Some(&[_, length, high, low]) = bytes.get(at..at + 4).filter(|_| !is_later_fragment) else { break };
                let length = match bytes[protocol_at] {
                    0 | 43 | 60 => (usize::from(length) + 1) * 8,
                    51 => (usize::from(length) + 2) * 4,
                    44 => {
                        is_later_fragment = u16::from_be_bytes([high, low]) >> 3 != 0;
                        8
                    }
                    _ => break,
                };
                (protocol_at, at) = (at, at + length);
            }
        }
        _ => return None,
    }
    spans.fill(Slot::Protocol, protocol_at, 1);
    let transport = bytes.get(at..).filter(|_| !is_later_fragment)?;
    match (bytes[protocol_at], transport.len()) {
        (1 | 58, 2..) => spans.fill(Slot::IcmpTypeCode, at, 2),
        (protocol @ (6 | 17 | 33 | 132 | 136), length @ 4..) => {
            spans.fill(Slot::SrcPort, at, 2);
            spans.fill(Slot::DstPort, at + 2, 2);
            if protocol == 6 && length >= 14 {
                spans.fill(Slot::TcpFlags, at + 13, 1);
            }
        }
        _ => {}
    }
    Some(())
}
