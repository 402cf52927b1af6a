//! Reads the values of one flow, and builds its row, or appends it to a set.

use eventstream_record::amount::{COUNTERS, Rate, amount};
use eventstream_record::columns::{Key, RowBuilder, RowPrefix};
use eventstream_record::set::RecordSet;
use eventstream_record::value::{Address, Extensible, FieldId, Record, Value, split_before};
use eventstream_record::vocabulary::INCOMPLETE;

use super::fields::{AddressBytes, FIELDS, Id, Member, PLAIN_SLOTS};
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
    /// Set if earlier records have reported a part of the flow, or if its amounts may be wrong.
    pub(super) delta: Option<&'a Delta>,
    /// Whether the traffic is in `OUT_BYTES` and `OUT_PKTS`.
    pub(super) has_out_counters: bool,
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
                _ if field == Id::incomplete as usize => self.incomplete(),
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

impl<'a> Flow<'a> {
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
        if self.may_have_rare_fields() {
            self.push_rare(row, replaced);
            if replaced >> Id::incomplete as u32 & 1 == 0 {
                row.push_named(INCOMPLETE.as_bytes(), self.incomplete());
            }
        }
        for (index, key) in keys.iter().enumerate() {
            row.push_named(key, self.configured(index));
        }
    }

    /// Appends the flow to a set, without the fields that it takes from its message's header.
    #[inline(never)]
    pub(super) fn append_to(&self, set: &mut RecordSet) {
        set.assert_columns(FIELDS.len());
        let index = set.push_row();
        let row = &mut set.row_mut(index);
        if self.view.spans.has(Slot::Exporter) {
            row.set(Id::exporter as usize, Value::Address(self.exporter()));
        }
        self.push_common(row, 0);
        if self.may_have_rare_fields() {
            self.push_rare(row, 0);
            if let mark @ Value::Text(_) = self.incomplete() {
                row.set(Id::incomplete as usize, mark);
            }
        }
        for index in 0..self.elements.len() {
            row.set(FIELDS.len() + index, self.configured(index));
        }
    }

    #[inline(always)]
    fn may_have_rare_fields(&self) -> bool {
        self.view.spans.has_rare_fields
            || self.delta.is_some()
            || self.rate.ratio().is_some()
            || self.is_discarded_by_router()
    }

    /// Returns the new part of one of the [`COUNTERS`], if that is not all of it.
    #[inline(always)]
    pub(super) fn delta(&self, counter: usize) -> Option<u64> {
        self.delta?.counters[counter]
    }

    #[inline(always)]
    pub(super) fn incomplete(&self) -> Value<'static> {
        self.delta
            .and_then(|delta| delta.incomplete)
            .map_or(Value::Absent, |cause| Value::Text(cause.name().as_bytes()))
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
    pub(super) fn discard_reason(&self) -> Option<u64> {
        self.view.number(if self.is_discarded_by_router() { Slot::Forwarding } else { Slot::DiscardReason })
    }

    /// Returns whether the device dropped the traffic. Firewall event 3 is a denied flow.
    #[inline(always)]
    pub(super) fn is_discarded(&self) -> bool {
        self.discard_reason().is_some() || self.view.number(Slot::FirewallEvent) == Some(3)
    }

    #[inline(always)]
    pub(super) fn tos(&self) -> Option<u64> {
        self.view.number(Slot::Tos).or_else(|| Some(self.view.number(Slot::Ipv6Start)? >> 4 & 255))
    }

    #[inline(always)]
    pub(super) fn exporter(&self) -> Address {
        specified(self.view.address(Slot::Exporter)).unwrap_or(self.header.key.agent)
    }

    #[inline(always)]
    pub(super) fn number(&self, slot: Slot) -> Value<'static> {
        unsigned(self.view.number(slot))
    }

    #[inline(always)]
    pub(super) fn time(&self, sent_ns: Option<i64>) -> Value<'static> {
        sent_ns.map_or(Value::Absent, |ns| Value::Time(if self.header.shift_ns == 0 { ns } else { self.shifted(ns) }))
    }

    #[inline(always)]
    pub(super) fn address(&self, slot: Slot) -> AddressBytes<'_> {
        AddressBytes(self.view.bytes.get(self.view.spans.range(slot as usize)).unwrap_or_default())
    }

    #[inline(always)]
    pub(super) fn bytes(&self) -> Option<u64> {
        self.counter(Slot::Bytes, Slot::OutBytes).or_else(|| self.packet_bytes())
    }

    #[inline(always)]
    fn counter(&self, slot: Slot, out_slot: Slot) -> Option<u64> {
        if self.has_out_counters && self.view.spans.has(out_slot) {
            std::hint::cold_path();
            return self.view.number(out_slot);
        }
        self.view.number(slot)
    }

    #[inline(never)]
    fn packet_bytes(&self) -> Option<u64> {
        let in_header =
            || self.view.number(Slot::IpBytes).or_else(|| self.view.number(Slot::Ipv6PayloadBytes)?.checked_add(40));
        self.view.number(Slot::FrameBytes).or_else(|| in_header().filter(|_| self.view.spans.is_packet))
    }

    #[inline(always)]
    pub(super) fn packets(&self) -> Option<u64> {
        self.counter(Slot::Packets, Slot::OutPackets).or(self.view.spans.is_packet.then_some(1))
    }

    /// Chooses between the IPv4 and the IPv6 slot for a value.
    #[inline(always)]
    pub(super) fn by_family(&self, v4: Slot, v6: Slot) -> Slot {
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
    pub(super) fn in_use(&self, slot4: Slot, slot6: Slot) -> Slot {
        let (v4, v6) = (|| self.view.address(slot4), || self.view.address(slot6));
        let is_v6 = v6().is_some() && (v4().is_none() || specified(v4()).is_none() && specified(v6()).is_some());
        if is_v6 { slot6 } else { slot4 }
    }

    /// Returns the ICMP type and code.
    #[inline(always)]
    pub(super) fn icmp(&self) -> (Option<u64>, Option<u64>) {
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
    pub(super) fn configured(&self, index: usize) -> Value<'a> {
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
pub(super) fn unsigned(number: Option<u64>) -> Value<'static> {
    number.map_or(Value::Absent, Value::Unsigned)
}
