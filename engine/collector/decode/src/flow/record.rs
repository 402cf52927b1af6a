//! The fields of a flow, and its row.

use eventstream_record::amount::{COUNTERS, Rate, amount};
use eventstream_record::columns::{Key, RowBuilder, RowPrefix};
use eventstream_record::schema::{Declaration, Kind, SOURCE_FIELD, names_and_kinds};
use eventstream_record::value::{Address, FieldId, Record, Value, split_before};

use super::layout::{Element, ElementType, Slot, View};
use super::times::scaled;
use super::totals::Delta;
use super::{ExporterKey, Header};

#[derive(Clone, Copy)]
pub(crate) struct Flow<'a> {
    pub(super) view: View<'a>,
    pub(super) header: &'a Header,
    pub(super) elements: &'a [Element],
    pub(super) rate: Rate,
    /// Set if earlier records have reported a part of the flow.
    pub(super) delta: Option<&'a Delta>,
}

/// The effect of the configured elements on a flow's row.
#[derive(Debug)]
pub(crate) struct ElementKeys {
    /// The name of each element.
    keys: Vec<Box<[u8]>>,
    /// One bit for each built-in field that an element or a lookup replaces.
    replaced: u64,
}

impl ElementKeys {
    pub(crate) fn new(elements: &[Element], replaced: u64) -> Self {
        let field = |element: &Element| FIELDS.iter().position(|(name, _)| *name == element.name);
        Self {
            keys: elements.iter().map(|element| element.name.as_bytes().into()).collect(),
            replaced: elements.iter().filter_map(field).fold(replaced, |bits, field| bits | 1 << field),
        }
    }
}

/// The most recent flow's origin: the leading fields, which the flows of a datagram normally share.
#[derive(Debug, Default)]
pub(crate) struct OriginCache {
    /// The flow's exporter, with the `exporter` field in place of the agent address.
    key: Option<ExporterKey>,
    prefix: RowPrefix,
}

/// The content of a field.
trait Member: Sized {
    fn value(self) -> Value<'static>;

    #[inline(always)]
    fn write(self, key: Key, row: &mut RowBuilder) {
        row.push(key, self.value());
    }
}

impl Member for Value<'static> {
    #[inline(always)]
    fn value(self) -> Self {
        self
    }
}

/// An address as it appears in a record. It is empty if the record has none.
#[derive(Clone, Copy)]
struct AddressBytes<'a>(&'a [u8]);

impl Member for AddressBytes<'_> {
    #[inline(always)]
    fn value(self) -> Value<'static> {
        Address::read(self.0).map_or(Value::Absent, Value::Address)
    }

    /// Separates IPv4 by its length, so that the compiler need not widen it to 128 bits and test for it again.
    #[inline(always)]
    fn write(self, key: Key, row: &mut RowBuilder) {
        match <[u8; 4]>::try_from(self.0) {
            Ok(v4) => row.push_ipv4(key, u32::from_be_bytes(v4)),
            Err(_) => self.value().write(key, row),
        }
    }
}

/// Defines the schema, lookup by id, the row and the reference from one list, so that they cannot disagree.
macro_rules! fields {
    ($flow:ident; origin { $($origin:tt)* } common { $($common:tt)* } rare { $($rare:tt)* }) => {
        fields!(@schema $flow; $($origin)* $($common)* $($rare)*);
        impl Flow<'_> {
            fields!(@push push_origin $flow; $($origin)*);
            fields!(@push push_common $flow; $($common)*);
            fields!(@push push_rare $flow; $($rare)*);
        }
    };
    (@schema $flow:ident; $(#[doc = $doc:literal] $name:ident: $kind:ident = $value:expr,)*) => {
        #[allow(non_camel_case_types)]
        enum Id { source, $($name,)* Configured }

        pub(crate) const DECLARED: [Declaration; Id::Configured as usize] =
            [SOURCE_FIELD, $((stringify!($name), Kind::$kind, $doc),)*];
        pub(crate) const FIELDS: [(&str, Kind); Id::Configured as usize] = names_and_kinds(&DECLARED);

        impl Flow<'_> {
            #[inline(never)]
            fn field(&self, field: FieldId) -> Value<'_> {
                let $flow = self;
                match field {
                    _ if field == Id::source as usize => Value::Address(self.header.key.source),
                    $(_ if field == Id::$name as usize => $value.value(),)*
                    _ => self.configured(field - Id::Configured as usize),
                }
            }
        }
    };
    (@push $function:ident $flow:ident; $(#[doc = $doc:literal] $name:ident: $kind:ident = $value:expr,)*) => {
        #[inline(always)]
        fn $function(&self, row: &mut RowBuilder, replaced: u64) {
            let $flow = self;
            $(if replaced >> Id::$name as u32 & 1 == 0 {
                $value.write(const { Key::of(stringify!($name)) }, row);
            })*
        }
    };
}

fields! { flow;
    origin {
        /// `netflow5`, `netflow9`, `ipfix` or `sflow5`.
        format: Text = Value::Text(flow.header.key.format.name().as_bytes()),
        /// The address in the record or the sFlow header, otherwise `source`.
        exporter: Address = Value::Address(flow.exporter()),
        /// The observation domain, source id, engine or sub-agent.
        domain: Number = Value::Unsigned(flow.header.key.domain.into()),
    }
    common {
        /// Start of the flow. For sFlow, the arrival time. Absent if IPFIX gives only uptimes and no boot time.
        start: Time = flow.time(flow.time_ns(Slot::Start)),
        /// End of the flow, with the same rules as `start`.
        end: Time = flow.time(flow.time_ns(Slot::End)),
        /// Source address. For a tunnel, that of the outer header. An IPv4-mapped address is shown as IPv4.
        src_addr: Address = flow.address(flow.by_family(Slot::Src4, Slot::Src6)),
        /// Destination address, with the same rules as `src_addr`.
        dst_addr: Address = flow.address(flow.by_family(Slot::Dst4, Slot::Dst6)),
        /// Source port, as it was sent, also for ICMP.
        src_port: Number = flow.number(Slot::SrcPort),
        /// Destination port, as it was sent, also for ICMP.
        dst_port: Number = flow.number(Slot::DstPort),
        /// IP protocol number.
        protocol: Number = flow.number(Slot::Protocol),
        /// Bytes, not scaled by the sampling rate. A delta if the record has one, otherwise the total.
        bytes: Number = unsigned(flow.bytes()),
        /// Packets, with the same rules as `bytes`.
        packets: Number = unsigned(flow.packets()),
        /// The rounded sampling rate, multiplied by N with `keep: 1/N`. Absent if it is unknown.
        sampling_rate: Number = unsigned(flow.rate.rounded()),
        /// Index of the input interface.
        in_if: Number = flow.number(Slot::InIf),
        /// Index of the output interface.
        out_if: Number = flow.number(Slot::OutIf),
        /// The TCP flags, as bits.
        tcp_flags: Number = flow.number(Slot::TcpFlags),
        /// The type of service byte.
        tos: Number = unsigned(flow.tos()),
        /// ICMP type. Only for ICMP and ICMPv6.
        icmp_type: Number = unsigned(flow.icmp().0),
        /// ICMP code. Only for ICMP and ICMPv6.
        icmp_code: Number = unsigned(flow.icmp().1),
        /// Autonomous system of the source.
        src_as: Number = flow.number(Slot::SrcAs),
        /// Autonomous system of the destination.
        dst_as: Number = flow.number(Slot::DstAs),
        /// Prefix length of the source's route.
        src_mask: Number = flow.number(flow.by_family(Slot::SrcMask4, Slot::SrcMask6)),
        /// Prefix length of the destination's route.
        dst_mask: Number = flow.number(flow.by_family(Slot::DstMask4, Slot::DstMask6)),
        /// Address of the next router.
        next_hop: Address = flow.address(flow.in_use(Slot::NextHop4, Slot::NextHop6)),
        /// Source MAC address.
        src_mac: Mac = flow.view.number(Slot::SrcMac).map_or(Value::Absent, Value::Mac),
        /// Destination MAC address.
        dst_mac: Mac = flow.view.number(Slot::DstMac).map_or(Value::Absent, Value::Mac),
        /// VLAN id.
        vlan: Number = unsigned(flow.view.number(Slot::Vlan).map(|tag| tag & 0xfff)),
        /// 0 for ingress, 1 for egress. For sFlow, it follows from the sample's data source.
        direction: Number = unsigned(flow.view.number(Slot::Direction).or(flow.view.spans.direction.map(u64::from))),
        /// Bytes in the reverse direction of a bidirectional flow, with the same rules as `bytes`.
        reverse_bytes: Number = flow.number(Slot::ReverseBytes),
        /// Packets in the reverse direction of a bidirectional flow.
        reverse_packets: Number = flow.number(Slot::ReversePackets),
    }
    rare {
        /// The new part of `bytes`, if earlier records reported the rest.
        delta_bytes: Number = unsigned(flow.delta(0)),
        /// The new part of `packets`.
        delta_packets: Number = unsigned(flow.delta(1)),
        /// The new part of `reverse_bytes`.
        delta_reverse_bytes: Number = unsigned(flow.delta(2)),
        /// The new part of `reverse_packets`.
        delta_reverse_packets: Number = unsigned(flow.delta(3)),
        /// The end of the flow's previous report, if the record repeats its counters or its `start`.
        delta_start: Time = flow.time(flow.delta.and_then(|delta| delta.start_ns)),
        /// The exact sampling rate, if it is not a whole number.
        sampling_ratio: Number = flow.rate.ratio().map_or(Value::Absent, Value::Float),
        /// `true` if the device dropped or denied the traffic, otherwise absent.
        discarded: Any = if flow.is_discarded() { Value::Bool(true) } else { Value::Absent },
        /// sFlow's reason code, or the forwarding status (element 89).
        discard_reason: Number = unsigned(flow.discard_reason()),
        /// Differentiated services code point (element 195).
        dscp: Number = flow.number(Slot::Dscp),
        /// 1 created, 2 deleted, 3 denied, 4 alert, 5 updated.
        firewall_event: Number = flow.number(Slot::FirewallEvent),
        /// Type of the NAT event (element 230).
        nat_event: Number = flow.number(Slot::NatEvent),
        /// Source address after translation.
        nat_src_addr: Address = flow.address(flow.in_use(Slot::NatSrc4, Slot::NatSrc6)),
        /// Destination address after translation.
        nat_dst_addr: Address = flow.address(flow.in_use(Slot::NatDst4, Slot::NatDst6)),
        /// Source port after translation.
        nat_src_port: Number = flow.number(Slot::NatSrcPort),
        /// Destination port after translation.
        nat_dst_port: Number = flow.number(Slot::NatDstPort),
    }
}

pub(super) const BYTES: FieldId = Id::bytes as usize;

/// The slots of the numbers that summaries and lookups read most, and that need no conversion.
static PLAIN_SLOTS: [Option<Slot>; FIELDS.len()] = {
    let mut slots = [None; FIELDS.len()];
    slots[Id::protocol as usize] = Some(Slot::Protocol);
    slots[Id::in_if as usize] = Some(Slot::InIf);
    slots[Id::out_if as usize] = Some(Slot::OutIf);
    slots[Id::src_as as usize] = Some(Slot::SrcAs);
    slots[Id::dst_as as usize] = Some(Slot::DstAs);
    slots[Id::reverse_bytes as usize] = Some(Slot::ReverseBytes);
    slots[Id::reverse_packets as usize] = Some(Slot::ReversePackets);
    slots
};

impl Record for Flow<'_> {
    #[inline(always)]
    fn origin(&self) -> (u32, u16) {
        (self.header.key.domain, self.header.port)
    }

    #[inline(always)]
    fn lost_share(&self) -> f32 {
        self.header.lost_share
    }

    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        // The most common keys avoid the call, which returns its value through memory.
        match field {
            _ if field == Id::src_addr as usize => self.address(self.by_family(Slot::Src4, Slot::Src6)).value(),
            _ if field == Id::dst_addr as usize => self.address(self.by_family(Slot::Dst4, Slot::Dst6)).value(),
            _ if field == Id::exporter as usize => Value::Address(self.exporter()),
            _ => match PLAIN_SLOTS.get(field) {
                Some(&Some(slot)) => self.number(slot),
                _ => self.field(field),
            },
        }
    }

    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        // With more cases, this would compile to a jump table, which is slower.
        match field {
            _ if field == Id::bytes as usize => amount(self.bytes(), self.delta(0), self.rate),
            _ if field == Id::packets as usize => amount(self.packets(), self.delta(1), self.rate),
            _ => self.other_measure(field),
        }
    }
}

impl Flow<'_> {
    /// Returns the flow with a sampling rate that accounts for keeping only one of `one_in` flows.
    #[inline(always)]
    pub(crate) fn sampled(&self, one_in: u64) -> Self {
        Self { rate: self.rate.times(Rate::whole(one_in)), ..*self }
    }

    /// Builds the row of the flow.
    #[inline(never)]
    pub(crate) fn build(
        &self,
        row: &mut RowBuilder,
        origin: &mut OriginCache,
        &ElementKeys { ref keys, replaced }: &ElementKeys,
    ) {
        let key = Some(ExporterKey { agent: self.exporter(), ..self.header.key });
        if origin.key != key {
            row.start(RowPrefix::default());
            row.push(const { Key::of("source") }, Value::Address(self.header.key.source));
            self.push_origin(row, replaced);
            *origin = OriginCache { key, prefix: row.prefix() };
        }
        row.start(origin.prefix);
        // The constant removes the test from each field.
        if replaced.trailing_zeros() >= Id::delta_bytes as u32 {
            self.push_common(row, 0);
        } else {
            std::hint::cold_path();
            self.push_common(row, replaced);
        }
        if self.view.spans.has_rare_fields
            || self.delta.is_some()
            || self.rate.ratio().is_some()
            || self.is_discarded_by_router()
        {
            self.push_rare(row, replaced);
        }
        for (index, key) in keys.iter().enumerate() {
            row.push_named(key, self.configured(index));
        }
    }

    /// Returns the new part of one of the [`COUNTERS`], if that is not all of it.
    #[inline(always)]
    fn delta(&self, counter: usize) -> Option<u64> {
        self.delta?.counters[counter]
    }

    #[inline(never)]
    fn other_measure(&self, field: FieldId) -> Value<'_> {
        let counter = match field.checked_sub(Id::Configured as usize) {
            Some(index) => COUNTERS.iter().position(|name| *name == self.elements[index].name),
            None if field == Id::reverse_bytes as usize => Some(2),
            None => (field == Id::reverse_packets as usize).then_some(3),
        };
        match (self.get(field), counter) {
            (Value::Unsigned(sent), Some(counter)) => amount(Some(sent), self.delta(counter), self.rate),
            (value, _) => value,
        }
    }

    /// Reads the two status bits of `forwardingStatus` (RFC 7270).
    #[inline(always)]
    fn is_discarded_by_router(&self) -> bool {
        self.view.number(Slot::Forwarding).is_some_and(|status| status >> 6 == 2)
    }

    #[inline(always)]
    fn discard_reason(&self) -> Option<u64> {
        self.view.number(if self.is_discarded_by_router() { Slot::Forwarding } else { Slot::DiscardReason })
    }

    /// Returns whether the device dropped the traffic. Firewall event 3 is a denied flow.
    #[inline(always)]
    fn is_discarded(&self) -> bool {
        self.discard_reason().is_some() || self.view.number(Slot::FirewallEvent) == Some(3)
    }

    #[inline(always)]
    fn tos(&self) -> Option<u64> {
        self.view.number(Slot::Tos).or_else(|| Some(self.view.number(Slot::Ipv6Start)? >> 4 & 255))
    }

    #[inline(always)]
    fn exporter(&self) -> Address {
        specified(self.view.address(Slot::Exporter)).unwrap_or(self.header.key.agent)
    }

    #[inline(always)]
    fn number(&self, slot: Slot) -> Value<'static> {
        unsigned(self.view.number(slot))
    }

    #[inline(always)]
    fn time(&self, sent_ns: Option<i64>) -> Value<'static> {
        sent_ns.map_or(Value::Absent, |ns| Value::Time(if self.header.shift_ns == 0 { ns } else { self.shifted(ns) }))
    }

    #[inline(always)]
    fn address(&self, slot: Slot) -> AddressBytes<'_> {
        AddressBytes(self.view.bytes.get(self.view.spans.range(slot as usize)).unwrap_or_default())
    }

    #[inline(always)]
    fn bytes(&self) -> Option<u64> {
        self.view.number(Slot::Bytes).or_else(|| self.packet_bytes())
    }

    #[inline(never)]
    fn packet_bytes(&self) -> Option<u64> {
        let in_header =
            || self.view.number(Slot::IpBytes).or_else(|| self.view.number(Slot::Ipv6PayloadBytes)?.checked_add(40));
        self.view.number(Slot::FrameBytes).or_else(|| in_header().filter(|_| self.view.spans.is_packet))
    }

    #[inline(always)]
    fn packets(&self) -> Option<u64> {
        self.view.number(Slot::Packets).or(self.view.spans.is_packet.then_some(1))
    }

    /// Chooses between the IPv4 and the IPv6 slot for a value.
    #[inline(always)]
    fn by_family(&self, v4: Slot, v6: Slot) -> Slot {
        if self.view.spans.has(v6) && (!self.view.spans.has(v4) || self.is_ipv6()) { v6 } else { v4 }
    }

    /// Decides the family of a record that has both: the one that is not all zeros, or else the first.
    #[inline(never)]
    fn is_ipv6(&self) -> bool {
        let is_used = |slots: [Slot; 2]| slots.iter().any(|&slot| specified(self.view.address(slot)).is_some());
        is_used([Slot::Src6, Slot::Dst6]) && (self.view.spans.is_ipv6_first || !is_used([Slot::Src4, Slot::Dst4]))
    }

    /// Chooses an address whose family can differ from the flow's: the first that is not all zeros, or else the first.
    #[inline(always)]
    fn in_use(&self, slot4: Slot, slot6: Slot) -> Slot {
        let (v4, v6) = (|| self.view.address(slot4), || self.view.address(slot6));
        let is_v6 = v6().is_some() && (v4().is_none() || specified(v4()).is_none() && specified(v6()).is_some());
        if is_v6 { slot6 } else { slot4 }
    }

    /// Returns the ICMP type and code.
    #[inline(always)]
    fn icmp(&self) -> (Option<u64>, Option<u64>) {
        match self.view.number(Slot::Protocol) {
            Some(protocol @ (1 | 58)) => self.read_icmp(protocol == 58),
            _ => (None, None),
        }
    }

    /// Takes the first elements that are not zero. Exporters without any use the destination port.
    #[inline(never)]
    fn read_icmp(&self, is_v6: bool) -> (Option<u64>, Option<u64>) {
        let separate = |kind, code| Some((self.view.number(kind)?, self.view.number(code)));
        let joined = |slot| match self.view.number(slot)? {
            // Cisco routers send the bare type. Type 0 has no codes in ICMP, and does not exist in ICMPv6.
            kind @ 1..256 if (is_v6 || slot == Slot::DstPort) && !self.view.spans.is_packet => Some((kind, None)),
            both => Some((both >> 8 & 255, Some(both & 255))),
        };
        let all = [
            separate(Slot::Icmp6Type, Slot::Icmp6Code).filter(|_| is_v6),
            joined(Slot::Icmp6TypeCode).filter(|_| is_v6),
            separate(Slot::IcmpType, Slot::IcmpCode),
            joined(Slot::IcmpTypeCode),
            joined(Slot::DstPort).filter(|_| is_v6 || !self.view.spans.has(Slot::IcmpType)),
        ];
        let mut present = all.into_iter().flatten();
        let found = present.clone().find(|found| found.0 > 0).or(present.next().filter(|_| !is_v6));
        found.map_or((None, None), |(kind, code)| (Some(kind), code))
    }

    #[inline(never)]
    fn configured(&self, index: usize) -> Value<'_> {
        let slot = Slot::Configured as usize + index;
        let read = || {
            let (bytes, number) = (self.view.at(slot)?, self.view.number_at(slot));
            Some(match self.elements[index].element_type {
                ElementType::Unsigned => Value::Unsigned(number?),
                ElementType::Signed => {
                    let (number, unused) = (number?, 64 - 8 * bytes.len());
                    let signed = (number << unused) as i64 >> unused;
                    Value::integer(signed)
                }
                ElementType::Float => Value::number(self.view.float_at(slot)?),
                ElementType::Address => Value::Address(Address::read(bytes)?),
                ElementType::Mac => Value::Mac(number.filter(|_| bytes.len() == 6)?),
                ElementType::String => Value::Text(split_before(bytes, |byte| byte == 0).0),
                ElementType::Seconds => Value::Time(scaled(number?, 1_000_000_000)?),
                ElementType::Milliseconds => Value::Time(scaled(number?, 1_000_000)?),
            })
        };
        read().unwrap_or(Value::Absent)
    }
}

#[inline(always)]
pub(super) fn specified(address: Option<Address>) -> Option<Address> {
    address.filter(|address| address.0 != 0 && address.v4() != Some(0))
}

#[inline(always)]
fn unsigned(number: Option<u64>) -> Value<'static> {
    number.map_or(Value::Absent, Value::Unsigned)
}
