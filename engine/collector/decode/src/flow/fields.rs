//! Defines each field of a flow once, for the schema, the reference, single flows and columns.

use eventstream_record::columns::{Key, RowBuilder};
use eventstream_record::schema::{Declaration, Kind, SOURCE_FIELD, names_and_kinds};
use eventstream_record::set::{RecordSet, Row};
use eventstream_record::value::{Address, Extensible, FieldId, SOURCE, Value};

use super::columns::Derived::{EarlierReport, Icmp, OwnRate};
use super::columns::{Flows, Variable};
use super::layout::Slot::{self, *};
use super::record::{Flow, unsigned};

/// Number of leading fields that the flows of a datagram normally share.
pub(crate) const ORIGIN_FIELDS: usize = Id::domain as usize + 1;

/// Receives the fields of one flow.
pub(super) trait Members {
    fn put(&mut self, field: FieldId, key: Key, value: Value<'static>);
}

impl Members for RowBuilder {
    #[inline(always)]
    fn put(&mut self, _: FieldId, key: Key, value: Value<'static>) {
        self.push(key, value);
    }
}

impl Members for Row<&mut RecordSet> {
    #[inline(always)]
    fn put(&mut self, field: FieldId, _: Key, value: Value<'static>) {
        if !value.is_absent() {
            self.set(field, value);
        }
    }
}

/// Gives the values to all rows that have none.
impl Members for RecordSet {
    #[inline(always)]
    fn put(&mut self, field: FieldId, _: Key, value: Value<'static>) {
        self.fill_gaps(field, value);
    }
}

/// The content of a field.
pub(super) trait Member: Sized {
    fn value(self) -> Value<'static>;

    #[inline(always)]
    fn write(self, field: FieldId, key: Key, members: &mut impl Members) {
        members.put(field, key, self.value());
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
pub(super) struct AddressBytes<'a>(pub(super) &'a [u8]);

impl Member for AddressBytes<'_> {
    #[inline(always)]
    fn value(self) -> Value<'static> {
        Address::read(self.0).map_or(Value::Absent, Value::Address)
    }

    /// Separates IPv4 by its length, so that the compiler need not widen it to 128 bits and test for it again.
    #[inline(always)]
    fn write(self, field: FieldId, key: Key, members: &mut impl Members) {
        match <[u8; 4]>::try_from(self.0) {
            Ok(v4) => members.put(field, key, Value::Address(Address::of_v4(u32::from_be_bytes(v4)))),
            Err(_) => members.put(field, key, self.value()),
        }
    }
}

/// A field is `name: Kind [variables] = value`. In a set with none of its [variables](Variable), all flows have the same
/// value. Parentheses mark a field that can be copied from the wire if the template has only one of its slots.
/// A field without a value is the number in its slot. The `named` fields have no [`Key`], because stored rows fix the
/// list of those, so a row gets them by name.
macro_rules! fields {
    ($flow:ident; origin { $($origin:tt)* } common { $($common:tt)* } rare { $($rare:tt)* } named { $($named:tt)* }) => {
        fields!(@schema $flow; $($origin)* $($common)* $($rare)* $($named)*);
        impl Flow<'_> {
            fields!(@push push_origin $flow; $($origin)*);
            fields!(@push push_common $flow; $($common)*);
            fields!(@push push_rare $flow; $($rare)*);
        }
    };
    (@schema $flow:ident; $(#[doc = $doc:literal] $name:ident: $kind:ident $variables:tt $(= $value:expr)?,)*) => {
        #[allow(non_camel_case_types)]
        pub(super) enum Id { source, $($name,)* Configured }

        pub(crate) const DECLARED: [Declaration; Id::Configured as usize] =
            [SOURCE_FIELD, $((stringify!($name), Kind::$kind, $doc),)*];
        pub(crate) const FIELDS: [(&str, Kind); Id::Configured as usize] = names_and_kinds(&DECLARED);

        /// The slots of the numbers that need no conversion.
        pub(super) static PLAIN_SLOTS: [Option<Slot>; FIELDS.len()] = [None, $(fields!(@slot $variables $($value)?),)*];

        impl Flow<'_> {
            #[inline(never)]
            pub(super) fn field(&self, field: FieldId) -> Value<'_> {
                let $flow = self;
                match field {
                    _ if field == Id::source as usize => Value::Address(self.header.key.source),
                    $(_ if field == Id::$name as usize => fields!(@value $flow $variables $($value)?).value(),)*
                    _ => self.configured(field - Id::Configured as usize),
                }
            }
        }

        impl Flows<'_> {
            pub(super) fn read_built_in(&self, set: &mut RecordSet) {
                let $flow = &self.at(0);
                set.fill_constant(SOURCE, Value::Address($flow.header.key.source));
                $(fields!(@column self set $flow $name $variables $($value)?);)*
            }
        }
    };
    (@push $function:ident $flow:ident; $(#$doc:tt $name:ident: $kind:ident $variables:tt $(= $value:expr)?,)*) => {
        #[inline(always)]
        pub(super) fn $function(&self, members: &mut impl Members, replaced: u64) {
            let $flow = self;
            $(if replaced >> Id::$name as u32 & 1 == 0 {
                fields!(@value $flow $variables $($value)?)
                    .write(Id::$name as usize, const { Key::of(stringify!($name)) }, members);
            })*
        }
    };
    (@column $flows:ident $set:ident $flow:ident $name:ident ($($slot:ident)*) $($value:expr)?) => {
        if !$flows.copy_only_slot([$($slot),*], Id::$name as usize, $set) {
            fields!(@column $flows $set $flow $name [$($slot)*] fields!(@value $flow ($($slot)*) $($value)?));
        }
    };
    (@column $flows:ident $set:ident $flow:ident $name:ident [$($variable:ident)*] $value:expr) => {
        if [$($variable.varies_in($flows, $set)),*].into_iter().any(|varies: bool| varies) {
            $flows.read_each(Id::$name as usize, $set, #[inline(always)] |$flow| $value.value());
        } else {
            $set.fill_constant(Id::$name as usize, $value.value());
        }
    };
    (@value $flow:ident ($slot:ident)) => { $flow.number($slot) };
    (@value $flow:ident $variables:tt $value:expr) => { $value };
    (@slot ($slot:ident)) => { Some($slot) };
    (@slot $variables:tt $value:expr) => { None };
}

fields! { flow;
    origin {
        /// `netflow5`, `netflow9`, `ipfix` or `sflow5`.
        format: Text [] = Value::Text(flow.header.key.format.name().as_bytes()),
        /// The address in the record or the sFlow header, otherwise `source`.
        exporter: Address [Exporter] = Value::Address(flow.exporter()),
        /// The observation domain, source id, engine or sub-agent.
        domain: Number [] = Value::Unsigned(flow.header.key.domain.into()),
    }
    common {
        /// Start of the flow. For sFlow, the arrival time. If IPFIX gives uptimes but no boot time, that is estimated.
        start: Time (Start BootTime DurationMs DurationUs) = flow.time(flow.time_ns(Start)),
        /// End of the flow, with the same rules as `start`.
        end: Time (End BootTime DurationMs DurationUs) = flow.time(flow.time_ns(End)),
        /// Source address. For a tunnel, that of the outer header. An IPv4-mapped address is shown as IPv4.
        src_addr: Address (Src4 Src6) = flow.address(flow.by_family(Src4, Src6)),
        /// Destination address, with the same rules as `src_addr`.
        dst_addr: Address (Dst4 Dst6) = flow.address(flow.by_family(Dst4, Dst6)),
        /// Source port, as it was sent, also for ICMP.
        src_port: Number (SrcPort),
        /// Destination port, as it was sent, also for ICMP.
        dst_port: Number (DstPort),
        /// IP protocol number.
        protocol: Number (Protocol),
        /// Bytes, not scaled by the sampling rate. A delta if the record has one, otherwise the total.
        bytes: Number (Bytes OutBytes FrameBytes) = unsigned(flow.bytes()),
        /// Packets, with the same rules as `bytes`.
        packets: Number (Packets OutPackets) = unsigned(flow.packets()),
        /// The rounded sampling rate, multiplied by N with `keep: 1/N`. Absent if it is unknown.
        sampling_rate: Number [OwnRate] = unsigned(flow.rate.rounded()),
        /// Index of the input interface.
        in_if: Number (InIf),
        /// Index of the output interface.
        out_if: Number (OutIf),
        /// The TCP flags, as bits.
        tcp_flags: Number (TcpFlags),
        /// The type of service byte.
        tos: Number (Tos) = unsigned(flow.tos()),
        /// ICMP type. Only for ICMP and ICMPv6.
        icmp_type: Number [Icmp] = unsigned(flow.icmp().0),
        /// ICMP code. Only for ICMP and ICMPv6.
        icmp_code: Number [Icmp] = unsigned(flow.icmp().1),
        /// Autonomous system of the source.
        src_as: Number (SrcAs),
        /// Autonomous system of the destination.
        dst_as: Number (DstAs),
        /// Prefix length of the source's route.
        src_mask: Number (SrcMask4 SrcMask6) = flow.number(flow.by_family(SrcMask4, SrcMask6)),
        /// Prefix length of the destination's route.
        dst_mask: Number (DstMask4 DstMask6) = flow.number(flow.by_family(DstMask4, DstMask6)),
        /// Address of the next router.
        next_hop: Address (NextHop4 NextHop6) = flow.address(flow.in_use(NextHop4, NextHop6)),
        /// Source MAC address.
        src_mac: Mac [SrcMac] = flow.view.number(SrcMac).map_or(Value::Absent, Value::Mac),
        /// Destination MAC address.
        dst_mac: Mac [DstMac] = flow.view.number(DstMac).map_or(Value::Absent, Value::Mac),
        /// VLAN id.
        vlan: Number [Vlan] = unsigned(flow.view.number(Vlan).map(|tag| tag & 0xfff)),
        /// 0 for ingress, 1 for egress. For sFlow, it follows from the sample's data source.
        direction: Number (Direction) = unsigned(flow.view.number(Direction).or(flow.view.spans.direction.map(u64::from))),
        /// Bytes in the reverse direction of a bidirectional flow, with the same rules as `bytes`.
        reverse_bytes: Number (ReverseBytes),
        /// Packets in the reverse direction of a bidirectional flow.
        reverse_packets: Number (ReversePackets),
    }
    rare {
        /// The new part of `bytes`, if earlier records reported the rest.
        delta_bytes: Number [EarlierReport] = unsigned(flow.delta(0)),
        /// The new part of `packets`.
        delta_packets: Number [EarlierReport] = unsigned(flow.delta(1)),
        /// The new part of `reverse_bytes`.
        delta_reverse_bytes: Number [EarlierReport] = unsigned(flow.delta(2)),
        /// The new part of `reverse_packets`.
        delta_reverse_packets: Number [EarlierReport] = unsigned(flow.delta(3)),
        /// The end of the flow's previous report, if the record repeats its counters or its `start`.
        delta_start: Time [EarlierReport] = flow.time(flow.delta.and_then(|delta| delta.start_ns)),
        /// The exact sampling rate, if it is not a whole number.
        sampling_ratio: Number [OwnRate] = flow.rate.ratio().map_or(Value::Absent, Value::Float),
        /// `true` if the device dropped or denied the traffic, otherwise absent.
        discarded: Any [Forwarding FirewallEvent] = if flow.is_discarded() { Value::Bool(true) } else { Value::Absent },
        /// sFlow's reason code, or the forwarding status (element 89).
        discard_reason: Number [Forwarding] = unsigned(flow.discard_reason()),
        /// Differentiated services code point (element 195).
        dscp: Number (Dscp),
        /// 1 created, 2 deleted, 3 denied, 4 alert, 5 updated.
        firewall_event: Number (FirewallEvent),
        /// Type of the NAT event (element 230).
        nat_event: Number (NatEvent),
        /// Source address after translation.
        nat_src_addr: Address (NatSrc4 NatSrc6) = flow.address(flow.in_use(NatSrc4, NatSrc6)),
        /// Destination address after translation.
        nat_dst_addr: Address (NatDst4 NatDst6) = flow.address(flow.in_use(NatDst4, NatDst6)),
        /// Source port after translation.
        nat_src_port: Number (NatSrcPort),
        /// Destination port after translation.
        nat_dst_port: Number (NatDstPort),
    }
    named {
        /// `no_sampling_rate` if its sampler's rate is unknown, or `repeated_total` if a part may count twice.
        incomplete: Text [EarlierReport] = flow.incomplete(),
    }
}
