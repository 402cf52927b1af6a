//! Maps the elements of a template to the positions that the decoder reads.

use super::template::{Template, VARIABLE};
use super::{FlowFormat, be16};
use crate::schema::Kind;
use crate::value::Address;

/// Maximum number of configured elements.
pub(crate) const ELEMENTS_MAX: usize = 32;

/// The enterprise number of reverse elements, from RFC 5103.
const REVERSE: u32 = 29305;

/// An additional element to decode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Element {
    /// Name of the field.
    pub name: String,
    /// Private enterprise number. 0 for IANA's elements and for all of NetFlow v9.
    pub enterprise: u32,
    /// Element number.
    pub id: u16,
    /// Interpretation of the element's bytes.
    pub element_type: ElementType,
}

/// The type of a configured element.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementType {
    /// An unsigned integer of 1 to 8 bytes.
    Unsigned,
    /// A signed integer of 1 to 8 bytes.
    Signed,
    /// A floating-point number of 4 or 8 bytes.
    Float,
    /// An IPv4 or IPv6 address.
    Address,
    /// A MAC address.
    Mac,
    /// Text, up to the first NUL.
    String,
    /// Seconds since the Unix epoch.
    Seconds,
    /// Milliseconds since the Unix epoch.
    Milliseconds,
}

impl ElementType {
    pub(crate) fn kind(self) -> Kind {
        match self {
            Self::Unsigned | Self::Signed | Self::Float => Kind::Number,
            Self::Address => Kind::Address,
            Self::Mac => Kind::Mac,
            Self::String => Kind::Text,
            Self::Seconds | Self::Milliseconds => Kind::Time,
        }
    }
}

/// A value that a record may contain. The configured elements follow `Configured`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
pub(super) enum Slot {
    Src4, Dst4, Src6, Dst6, NextHop4, NextHop6, SrcMask4, DstMask4, SrcMask6, DstMask6, Exporter,
    SrcPort, DstPort, Protocol, TcpFlags, Tos, Ipv6Start, IcmpTypeCode, IcmpType, IcmpCode,
    Bytes, Packets, ReverseBytes, ReversePackets, InIf, OutIf, SrcAs, DstAs, SrcMac, DstMac, Vlan, Direction,
    Start, End, DurationMs, DurationUs, BootTime, Sampler, Interval, PacketInterval, PacketSpace, SampleSize,
    Population, Probability, Frame, FrameBytes, IpPacket, Configured,
}

const SLOT_COUNT: usize = Slot::Configured as usize + ELEMENTS_MAX;

/// IANA's element numbers for each slot, in order of preference.
#[rustfmt::skip]
const ELEMENTS: &[(Slot, &[u16])] = {
    use Slot::*;
    &[
        (Src4, &[8]), (Dst4, &[12]), (Src6, &[27]), (Dst6, &[28]), (NextHop4, &[15, 18]), (NextHop6, &[62, 63]),
        (SrcMask4, &[9]), (DstMask4, &[13]), (SrcMask6, &[29]), (DstMask6, &[30]), (Exporter, &[403, 404, 130, 131]),
        (SrcPort, &[7, 182, 180]), (DstPort, &[11, 183, 181]), (Protocol, &[4]), (TcpFlags, &[6]), (Tos, &[5]),
        (IcmpTypeCode, &[32, 139]), (IcmpType, &[176, 178]), (IcmpCode, &[177, 179]),
        (Bytes, &[1, 85, 231, 352, 23]), (Packets, &[2, 86, 298, 24]), (ReverseBytes, &[232]), (ReversePackets, &[299]),
        (InIf, &[10, 252]), (OutIf, &[14, 253]), (SrcAs, &[16]), (DstAs, &[17]), (SrcMac, &[56, 81]),
        (DstMac, &[80, 57]), (Vlan, &[58, 243, 59]), (Direction, &[61]),
        (Start, &[152, 154, 156, 150, 158, 22, 323, 324, 325, 322]),
        (End, &[153, 155, 157, 151, 159, 21, 323, 324, 325, 322]), (BootTime, &[160]),
        (DurationMs, &[161]), (DurationUs, &[162]),
        (Sampler, &[48, 302]), (Interval, &[34, 50]), (PacketInterval, &[305]), (PacketSpace, &[306]),
        (SampleSize, &[309]), (Population, &[310]), (Probability, &[311]),
        (Frame, &[315]), (FrameBytes, &[312]), (IpPacket, &[313]),
    ]
};

/// The offset and length of each slot in a record. An absent slot has length 0.
#[derive(Clone, Debug)]
pub(super) struct Spans {
    spans: [(u16, u16); SLOT_COUNT],
    /// The elements in the `Start` and `End` slots, which determine their units.
    pub(super) time_elements: [u16; 2],
    /// Whether the IPv6 addresses come before the IPv4 addresses, as in the outer header of a tunnel.
    pub(super) is_ipv6_first: bool,
    /// Whether the record describes one sampled packet.
    pub(super) is_packet: bool,
}

impl Spans {
    pub(super) const EMPTY: Self =
        Self { spans: [(0, 0); SLOT_COUNT], time_elements: [0; 2], is_ipv6_first: false, is_packet: false };

    #[inline(always)]
    pub(super) fn has(&self, slot: Slot) -> bool {
        self.spans[slot as usize].1 > 0
    }

    /// Returns the element in the `Start` or the `End` slot.
    #[inline(always)]
    pub(super) fn time_element(&self, slot: Slot) -> u16 {
        self.time_elements[usize::from(slot == Slot::End)]
    }

    #[inline(always)]
    pub(super) fn range(&self, index: usize) -> std::ops::Range<usize> {
        let (offset, length) = self.spans[index];
        usize::from(offset)..usize::from(offset) + usize::from(length)
    }

    /// Sets a slot unless it is set already. Datagrams are shorter than 64 KiB, so the positions fit.
    #[inline(always)]
    pub(super) fn fill(&mut self, slot: Slot, offset: usize, length: usize) {
        if !self.has(slot) {
            self.spans[slot as usize] = (offset as u16, length as u16);
        }
    }
}

/// A record and the positions of its values.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) spans: &'a Spans,
}

impl<'a> View<'a> {
    #[inline(always)]
    pub(super) fn at(self, index: usize) -> Option<&'a [u8]> {
        let range = self.spans.range(index);
        if range.is_empty() { None } else { self.bytes.get(range) }
    }

    #[inline(always)]
    pub(super) fn number(self, slot: Slot) -> Option<u64> {
        self.number_at(slot as usize)
    }

    #[inline(always)]
    pub(super) fn number_at(self, index: usize) -> Option<u64> {
        let (offset, length) = self.spans.spans[index];
        let (start, length) = (usize::from(offset), usize::from(length));
        if length == 0 || length > 8 {
            return None;
        }
        // One load and a shift serve every length, except at the very end of the datagram.
        match self.bytes.get(start..start + 8).and_then(<[u8]>::first_chunk) {
            Some(word) => Some(u64::from_be_bytes(*word) >> (64 - 8 * length)),
            None => short_number(self.bytes.get(start..start + length)),
        }
    }

    #[inline(always)]
    pub(super) fn address(self, slot: Slot) -> Option<Address> {
        Address::read(self.at(slot as usize)?)
    }

    /// Returns the sampling rate in a data or options record, or 0 if it has none.
    pub(super) fn sampling_rate(self) -> u64 {
        let ratio = |all: u64, sampled: u64| all.saturating_add(sampled / 2).checked_div(sampled);
        let systematic = || {
            let sampled = self.number(Slot::PacketInterval)?;
            ratio(sampled.saturating_add(self.number(Slot::PacketSpace)?), sampled)
        };
        let random = || ratio(self.number(Slot::Population)?, self.number(Slot::SampleSize)?);
        let probability = || self.float_at(Slot::Probability as usize).filter(|probability| *probability > 0.0);
        let rate = self.number(Slot::Interval).filter(|rate| *rate > 0).or_else(systematic).or_else(random);
        let rate = rate.or_else(|| Some(probability()?.recip().round() as u64));
        rate.or_else(|| self.number(Slot::PacketInterval)).unwrap_or(0)
    }

    pub(super) fn float_at(self, index: usize) -> Option<f64> {
        match (self.number_at(index)?, self.at(index)?.len()) {
            (bits, 4) => Some(f32::from_bits(bits as u32).into()),
            (bits, 8) => Some(f64::from_bits(bits)),
            _ => None,
        }
    }
}

#[cold]
fn short_number(bytes: Option<&[u8]>) -> Option<u64> {
    Some(bytes?.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)))
}

/// A template, compiled for one configuration.
#[derive(Debug)]
pub(super) struct Layout {
    /// The spans that are the same in all records.
    pub(super) spans: Spans,
    /// Length of the fields before the first variable-length one.
    pub(super) fixed_bytes: usize,
    /// The fields from the first variable-length one on: their lengths, and one bit for each slot that they fill.
    tail: Vec<(u16, u128)>,
    pub(super) record_bytes_min: usize,
    pub(super) is_options: bool,
    pub(super) has_sampling_rate: bool,
    /// Whether `spans` describes a record completely.
    pub(super) is_fixed: bool,
}

impl Layout {
    pub(super) fn new(template: &Template, format: FlowFormat, configured: &[Element]) -> Self {
        let v9_scopes = if format == FlowFormat::Netflow9 { template.scope_count.unwrap_or(0).into() } else { 0 };
        // NetFlow v9 numbers its scopes separately. Only the interface scope, 2, matters here.
        let element = |(index, field): (usize, &super::TemplateField)| match (index < v9_scopes, field.id) {
            _ if field.length == 0 => None,
            (true, id) => Some((0, if id == 2 { 10 } else { 0 }, field.length)),
            (false, id) => Some((field.enterprise, id, field.length)),
        };
        let fields: Vec<_> = template.fields.iter().enumerate().filter_map(element).collect();
        let find = |enterprise, id| fields.iter().position(|field| (field.0, field.1) == (enterprise, id));
        let mut slots = vec![0_u128; fields.len()];
        let mut spans = Spans::EMPTY;
        for &(slot, ids) in ELEMENTS {
            let reverse: &[u16] = match slot {
                Slot::ReverseBytes => &[1, 85],
                Slot::ReversePackets => &[2, 86],
                _ => &[],
            };
            let mut found = reverse.iter().map(|&id| find(REVERSE, id)).chain(ids.iter().map(|&id| find(0, id)));
            let Some(index) = found.find_map(|index| index) else { continue };
            slots[index] |= 1 << slot as usize;
            if matches!(slot, Slot::Start | Slot::End) {
                spans.time_elements[usize::from(slot == Slot::End)] = fields[index].1;
            }
        }
        for (slot, element) in (Slot::Configured as usize..SLOT_COUNT).zip(configured) {
            find(element.enterprise, element.id).into_iter().for_each(|index| slots[index] |= 1 << slot);
        }
        spans.is_ipv6_first = find(0, 27) < find(0, 8);
        let has = |wanted: &[Slot]| wanted.iter().any(|&slot| slots.iter().any(|bits| bits >> slot as usize & 1 == 1));
        spans.is_packet = has(&[Slot::Frame, Slot::IpPacket]);
        let has_sampling_rate = has(&[Slot::Interval, Slot::PacketInterval, Slot::Population, Slot::Probability]);
        let mut fixed: Vec<_> = fields.iter().map(|field| field.2).zip(slots).collect();
        let tail = fixed.split_off(fixed.iter().position(|field| field.0 == VARIABLE).unwrap_or(fixed.len()));
        Self {
            fixed_bytes: walk(&fixed, &[], 0, &mut spans).unwrap_or(0),
            is_fixed: tail.is_empty() && !spans.is_packet,
            spans,
            tail,
            record_bytes_min: template.record_bytes_min(),
            is_options: template.scope_count.is_some(),
            has_sampling_rate,
        }
    }

    /// Finds the spans of the record at the start of `bytes`. Returns its length, or `None` if it is truncated.
    pub(super) fn locate(&self, bytes: &[u8], spans: &mut Spans) -> Option<usize> {
        spans.clone_from(&self.spans);
        let length = walk(&self.tail, bytes, self.fixed_bytes, spans).filter(|length| *length <= bytes.len())?;
        if spans.is_packet {
            let (frame, packet) = (spans.range(Slot::Frame as usize), spans.range(Slot::IpPacket as usize));
            super::packet::ethernet(&bytes[..frame.end], frame.start, spans);
            super::packet::ip(&bytes[..packet.end], packet.start, spans);
        }
        Some(length)
    }
}

/// Records the spans of consecutive fields that start at `at`, and returns the position after them.
fn walk(fields: &[(u16, u128)], bytes: &[u8], mut at: usize, spans: &mut Spans) -> Option<usize> {
    for &(mut length, mut slots) in fields {
        if length == VARIABLE {
            (length, at) = match *bytes.get(at)? {
                255 => (be16(bytes, at + 1)?, at + 3),
                short => (short.into(), at + 1),
            };
        }
        while slots != 0 {
            spans.spans[slots.trailing_zeros() as usize] = (at as u16, length);
            slots &= slots - 1;
        }
        at += usize::from(length);
    }
    Some(at)
}
