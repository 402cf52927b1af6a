//! Maps the elements of a template to the positions that the decoder reads.

use eventstream_record::amount::COUNTERS;
use eventstream_record::schema::Kind;
use eventstream_record::value::Address;

use super::FlowFormat;
use super::drops::DROP_KINDS;
use super::long_flows::DurationTest;
use super::template::{Template, VARIABLE, content};
use super::totals::Repetition;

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[rustfmt::skip]
pub(super) enum Slot {
    Src4, Dst4, Src6, Dst6, NextHop4, NextHop6, SrcMask4, DstMask4, SrcMask6, DstMask6, Exporter,
    SrcPort, DstPort, Protocol, TcpFlags, Tos, Ipv6Start, IcmpTypeCode, IcmpType, IcmpCode,
    Bytes, Packets, ReverseBytes, ReversePackets, InIf, OutIf, SrcAs, DstAs, SrcMac, DstMac, Vlan, Direction,
    Start, End, DurationMs, DurationUs, BootTime, Sampler, Interval, PacketInterval, PacketSpace, SampleSize,
    Population, Probability, Frame, FrameBytes, IpPacket, IpBytes, Ipv6PayloadBytes, TimeInterval, TimeSpace, Algorithm,
    Selection, LineCard, LinePort, Meter, Process, Point, Vrf, IpVersion, FlowId, EndReason, UdpSrcPort, UdpDstPort,
    SrcPrefix, DstPrefix, Segment, Application, OutBytes, OutPackets,
    Icmp6TypeCode, Icmp6Type, Icmp6Code, Forwarding, Dscp, DiscardReason, FirewallEvent, NatEvent,
    NatSrc4, NatDst4, NatSrc6, NatDst6, NatSrcPort, NatDstPort, Configured,
}

impl Slot {
    /// Returns the slot for one of IANA's elements.
    pub(super) fn of(element: u16) -> Option<Self> {
        ELEMENTS.iter().find(|(_, ids)| ids.contains(&element)).map(|entry| entry.0)
    }
}

/// The slots of [`COUNTERS`].
pub(super) const COUNTER_SLOTS: [Slot; 4] = [Slot::Bytes, Slot::Packets, Slot::ReverseBytes, Slot::ReversePackets];

const SLOT_COUNT: usize = Slot::Configured as usize + ELEMENTS_MAX;

/// IANA's element numbers for each slot, in order of preference. Those above 40000 are from older Cisco ASAs.
#[rustfmt::skip]
const ELEMENTS: &[(Slot, &[u16])] = {
    use Slot::*;
    &[
        (Src4, &[8]), (Dst4, &[12]), (Src6, &[27]), (Dst6, &[28]), (NextHop4, &[15, 18]), (NextHop6, &[62, 63]),
        (SrcMask4, &[9]), (DstMask4, &[13]), (SrcMask6, &[29]), (DstMask6, &[30]), (Exporter, &[403, 404, 130, 131]),
        (SrcPort, &[7, 182, 180]), (DstPort, &[11, 183, 181]), (Protocol, &[4]), (TcpFlags, &[6]), (Tos, &[5]),
        (UdpSrcPort, &[180]), (UdpDstPort, &[181]), (IcmpTypeCode, &[32, 139]), (IcmpType, &[176, 178]),
        (IcmpCode, &[177, 179]), (Icmp6TypeCode, &[139]), (Icmp6Type, &[178]), (Icmp6Code, &[179]),
        (Bytes, &[1, 85, 231, 352, 23, 353, 171]), (Packets, &[2, 86, 298, 24, 172]),
        (ReverseBytes, &[232]), (ReversePackets, &[299]), (OutBytes, &[23]), (OutPackets, &[24]),
        (InIf, &[10, 252]), (OutIf, &[14, 253]), (SrcAs, &[16]), (DstAs, &[17]), (SrcMac, &[56, 81]),
        (DstMac, &[80, 57]), (Vlan, &[58, 243, 59]), (Direction, &[61]),
        (Start, &[152, 154, 156, 150, 158, 22, 323, 324, 325, 322]),
        (End, &[153, 155, 157, 151, 159, 21, 323, 324, 325, 322]), (BootTime, &[160]),
        (DurationMs, &[161]), (DurationUs, &[162]),
        (Sampler, &[48, 302]), (Interval, &[34, 50]), (PacketInterval, &[305]), (PacketSpace, &[306]),
        (SampleSize, &[309]), (Population, &[310]), (Probability, &[311]),
        (Frame, &[315]), (FrameBytes, &[312]), (IpPacket, &[313]), (IpBytes, &[224, 190]), (Ipv6PayloadBytes, &[191]),
        (TimeInterval, &[307]), (TimeSpace, &[308]), (Algorithm, &[304]), (Selection, &[301]), (LineCard, &[141]),
        (LinePort, &[142]), (Meter, &[143]), (Process, &[144]), (Point, &[138]), (Vrf, &[234]), (IpVersion, &[60]),
        (FlowId, &[148]), (EndReason, &[136]), (Dscp, &[195]), (Forwarding, &[89]), (FirewallEvent, &[233, 40005]),
        (NatEvent, &[230]), (NatSrc4, &[225, 40001]), (NatDst4, &[226, 40002]), (NatSrc6, &[281]), (NatDst6, &[282]),
        (NatSrcPort, &[227, 40003]), (NatDstPort, &[228, 40004]),
        (SrcPrefix, &[44, 170]), (DstPrefix, &[45, 169]), (Segment, &[351, 70]), (Application, &[95]),
    ]
};

/// The offset and length of each slot in a record. An absent slot has length 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spans {
    spans: [[u16; 2]; SLOT_COUNT],
    /// The size of the part of a record that has all slots. It is 0 unless records can be read as columns.
    pub(super) record_bytes: u8,
    /// The elements in the `Start` and `End` slots, which determine their units.
    pub(super) time_elements: [u16; 2],
    /// Whether the IPv6 addresses come before the IPv4 addresses, as in the outer header of a tunnel.
    pub(super) is_ipv6_first: bool,
    /// Whether the record describes one sampled packet.
    pub(super) is_packet: bool,
    /// Whether any slot from `Dscp` to `NatDstPort` can be set.
    pub(super) has_rare_fields: bool,
    pub(super) has_selector_parameters: bool,
    /// The direction of an sFlow sample, which is not among its bytes.
    pub(super) direction: Option<u8>,
}

impl Spans {
    pub(super) const EMPTY: Self = Self {
        spans: [[0; 2]; SLOT_COUNT],
        record_bytes: 0,
        time_elements: [0; 2],
        is_ipv6_first: false,
        is_packet: false,
        has_rare_fields: false,
        has_selector_parameters: false,
        direction: None,
    };

    #[inline(always)]
    pub(super) fn has(&self, slot: Slot) -> bool {
        self.spans[slot as usize][1] > 0
    }

    /// Returns the element in the `Start` or the `End` slot.
    #[inline(always)]
    pub(super) fn time_element(&self, slot: Slot) -> u16 {
        self.time_elements[usize::from(slot == Slot::End)]
    }

    #[inline(always)]
    pub(super) fn range(&self, index: usize) -> std::ops::Range<usize> {
        let [offset, length] = self.spans[index];
        usize::from(offset)..usize::from(offset) + usize::from(length)
    }

    /// Sets a slot unless it is set already. Datagrams are shorter than 64 KiB, so the positions fit.
    #[inline(always)]
    pub(super) fn fill(&mut self, slot: Slot, offset: usize, length: usize) {
        if !self.has(slot) {
            self.spans[slot as usize] = [offset as u16, length as u16];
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
        let [offset, length] = self.spans.spans[index];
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

/// The reason why the decoding of a set stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    End,
    Truncated,
    Paused,
}

/// A template, compiled for one configuration.
#[derive(Debug)]
pub(super) struct Layout {
    /// The spans that are the same in all records.
    pub(super) spans: Spans,
    /// Length of the fields before the first variable-length one.
    fixed_bytes: usize,
    /// The fields from the first variable-length one on: their lengths, and one bit for each slot that they fill.
    tail: Vec<(u16, u128)>,
    pub(super) record_bytes_min: usize,
    pub(super) is_options: bool,
    pub(super) has_sampling_rate: bool,
    /// Whether an options record has anything that the decoder uses.
    pub(super) has_known_options: bool,
    pub(super) repetition: Option<Repetition>,
    pub(super) duration: DurationTest,
    /// Whether records have both `IN_BYTES` and `OUT_BYTES`, and the configuration does not say what they mean.
    pub(super) has_out_counters: bool,
    /// One bit for each slot that the template fills.
    slots: u128,
    /// Whether TCP and UDP each have their own port elements.
    has_ports_by_protocol: bool,
    /// Whether `spans` describes a record completely, although its length may vary.
    has_fixed_spans: bool,
}

impl Layout {
    pub(super) fn new(template: &Template, format: FlowFormat, configured: &[Element]) -> Self {
        let v9_scopes = if format == FlowFormat::Netflow9 { template.scope_count.unwrap_or(0).into() } else { 0 };
        // NetFlow v9 numbers its scopes separately.
        let element = |(index, field): (usize, &super::TemplateField)| match (index < v9_scopes, field.id) {
            _ if field.length == 0 => None,
            (true, _) => Some((0, 0, field.length)),
            (false, id) => Some((field.enterprise, id, field.length)),
        };
        let fields: Vec<_> = template.fields.iter().enumerate().filter_map(element).collect();
        let find = |enterprise, id| fields.iter().position(|field| (field.0, field.1) == (enterprise, id));
        let mut slots = vec![0_u128; fields.len()];
        let (mut spans, mut counters) = (Spans::EMPTY, [0; 4]);
        for &(slot, ids) in ELEMENTS {
            let reverse: &[u16] = match slot {
                Slot::ReverseBytes => &[1, 85],
                Slot::ReversePackets => &[2, 86],
                _ => &[],
            };
            let mut found = reverse.iter().map(|&id| find(REVERSE, id)).chain(ids.iter().map(|&id| find(0, id)));
            // Sums follow a configured element that replaces a counter or the rate.
            let counter = COUNTER_SLOTS.iter().position(|counter| *counter == slot);
            let name = counter.map(|at| COUNTERS[at]).or((slot == Slot::Interval).then_some("sampling_rate"));
            let own = configured.iter().find(|element| Some(&*element.name) == name);
            let found = own.map_or_else(|| found.find_map(|index| index), |own| find(own.enterprise, own.id));
            let Some(index) = found else { continue };
            if let (Some(at), (0 | REVERSE, id, _)) = (counter, fields[index]) {
                counters[at] = id;
            }
            slots[index] |= 1 << slot as usize;
            if matches!(slot, Slot::Start | Slot::End) {
                spans.time_elements[usize::from(slot == Slot::End)] = fields[index].1;
            }
        }
        for (slot, element) in (Slot::Configured as usize..SLOT_COUNT).zip(configured) {
            find(element.enterprise, element.id).into_iter().for_each(|index| slots[index] |= 1 << slot);
        }
        spans.is_ipv6_first = find(0, 27) < find(0, 8);
        let (all_slots, is_options) = (slots.iter().fold(0, |all, bits| all | bits), template.scope_count.is_some());
        let has = |wanted: &[Slot]| wanted.iter().any(|&slot| all_slots >> slot as usize & 1 == 1);
        spans.is_packet = has(&[Slot::Frame, Slot::IpPacket]) || has(&[Slot::Selection]) && !has(&COUNTER_SLOTS);
        spans.has_rare_fields = all_slots % (1 << Slot::Configured as usize) >= 1 << Slot::Dscp as usize;
        spans.has_selector_parameters =
            has(&[Slot::PacketInterval, Slot::TimeInterval, Slot::Population, Slot::Probability]);
        let has_sampling_rate = spans.has_selector_parameters || has(&[Slot::Interval]);
        let has_drops = DROP_KINDS[1..].iter().any(|kind| find(0, kind.1).is_some());
        let has_ports_by_protocol = [[7, 180, 182], [11, 181, 183]]
            .iter()
            .any(|ids| ids.map(|id| find(0, id).is_some()) == [false, true, true]);
        let repetition = match counters.map(|id| matches!(id, 85 | 86 | 171 | 172 | 353)) {
            _ if is_options => None,
            totals if totals.contains(&true) => Some(Repetition::Totals(totals)),
            _ => (counters[0] == 231 && has(&[Slot::FirewallEvent])).then_some(Repetition::Teardown),
        };
        let settles_counters = |element: &Element| {
            element.name == "bytes" || (&*element.name, element.enterprise, element.id) == ("reverse_bytes", 0, 23)
        };
        let mut fixed: Vec<_> = fields.iter().map(|field| field.2).zip(slots).collect();
        let tail = fixed.split_off(fixed.iter().position(|field| field.0 == VARIABLE).unwrap_or(fixed.len()));
        let fixed_bytes = walk(&fixed, &[], 0, &mut spans).unwrap_or(0);
        let has_fixed_spans = tail.iter().all(|(_, slots)| *slots == 0) && !spans.is_packet && !has_ports_by_protocol;
        spans.record_bytes = fixed_bytes.try_into().ok().filter(|_| has_fixed_spans).unwrap_or(0);
        Self {
            fixed_bytes,
            has_fixed_spans,
            duration: DurationTest::new(&spans, has(&[Slot::DurationMs, Slot::DurationUs])),
            has_out_counters: counters[0] == 1 && has(&[Slot::OutBytes]) && !configured.iter().any(settles_counters),
            spans,
            tail,
            record_bytes_min: template.record_bytes_min(),
            is_options,
            has_sampling_rate,
            has_known_options: has_sampling_rate
                || has_drops
                || has(&[Slot::Algorithm, Slot::Selection, Slot::BootTime]),
            repetition,
            slots: all_slots,
            has_ports_by_protocol,
        }
    }

    pub(super) fn has(&self, slot: Slot) -> bool {
        self.slots >> slot as usize & 1 == 1
    }

    /// Returns whether the records follow each other at a distance of [`Spans::record_bytes`].
    pub(super) fn has_stride(&self) -> bool {
        // Padding can look like a record of under four bytes.
        self.tail.is_empty() && self.spans.record_bytes >= 4
    }

    /// Removes the first record from `bytes`, and returns it. `spans` is scratch space.
    #[inline(always)]
    pub(super) fn next<'a, 'b: 'a>(&'a self, bytes: &mut &'b [u8], spans: &'a mut Spans) -> Result<View<'a>, Stop> {
        if bytes.len() < self.record_bytes_min || (bytes.len() < 4 && bytes.iter().all(|&byte| byte == 0)) {
            return Err(Stop::End);
        }
        let length = if self.has_fixed_spans {
            walk(&self.tail, bytes, self.fixed_bytes, spans)
        } else {
            self.locate(bytes, spans)
        };
        let rest = length.and_then(|length| bytes.get(length..)).ok_or(Stop::Truncated)?;
        Ok(View {
            bytes: std::mem::replace(bytes, rest),
            spans: if self.has_fixed_spans { &self.spans } else { spans },
        })
    }

    /// Finds the spans of the record at the start of `bytes`. Returns its length, or `None` if it is truncated.
    fn locate(&self, bytes: &[u8], spans: &mut Spans) -> Option<usize> {
        spans.clone_from(&self.spans);
        let length = walk(&self.tail, bytes, self.fixed_bytes, spans).filter(|length| *length <= bytes.len())?;
        if self.has_ports_by_protocol {
            for (slot, udp) in [(Slot::SrcPort, Slot::UdpSrcPort), (Slot::DstPort, Slot::UdpDstPort)] {
                let view = View { bytes, spans };
                if spans.has(udp) && view.number(Slot::Protocol).map_or(view.number(slot) == Some(0), |it| it == 17) {
                    spans.spans[slot as usize] = spans.spans[udp as usize];
                }
            }
        }
        if spans.is_packet {
            let (frame, packet) = (spans.range(Slot::Frame as usize), spans.range(Slot::IpPacket as usize));
            super::packet::ethernet(&bytes[..frame.end], frame.start, spans);
            super::packet::ip(&bytes[..packet.end], packet.start, spans);
        }
        Some(length)
    }
}

/// Records the spans of consecutive fields that start at `at`, and returns the position after them.
#[inline(always)]
fn walk(fields: &[(u16, u128)], bytes: &[u8], mut at: usize, spans: &mut Spans) -> Option<usize> {
    for &(mut length, mut slots) in fields {
        (length, at) = content(length, bytes, at)?;
        while slots != 0 {
            spans.spans[slots.trailing_zeros() as usize] = [at as u16, length];
            slots &= slots - 1;
        }
        at += usize::from(length);
    }
    Some(at)
}
