//! The fields of a flow, and their JSON form.

use super::layout::{Element, ElementType, Slot, View};
use super::{ExporterKey, FlowFormat, Header};
use crate::scalars::HourCache;
use crate::schema::Kind;
use crate::value::{Address, FieldId, Record, Value, split_before};
use crate::writer::{Writer, key};

#[rustfmt::skip]
pub(crate) const PROTOCOLS: &[(&str, u64)] = &[
    ("icmp", 1), ("igmp", 2), ("tcp", 6), ("udp", 17), ("gre", 47), ("esp", 50), ("ah", 51), ("icmpv6", 58),
    ("ospf", 89), ("sctp", 132),
];

/// Seconds from 1900, where NTP time starts, to the Unix epoch.
const NTP_EPOCH_SECONDS: u32 = 2_208_988_800;

#[derive(Clone, Copy)]
pub(crate) struct Flow<'a> {
    pub(super) view: View<'a>,
    pub(super) header: &'a Header,
    pub(super) elements: &'a [Element],
    /// 0 if the rate is unknown.
    pub(super) sampling_rate: u64,
}

/// The JSON of the most recent flow's origin: the leading fields, which the flows of a datagram normally share.
#[derive(Debug)]
pub(crate) struct OriginCache {
    /// The flow's exporter, with the `exporter` field in place of the agent address.
    key: Option<ExporterKey>,
    /// Fits two IPv6 addresses and the largest domain.
    text: [u8; 192],
    length: usize,
}

impl Default for OriginCache {
    fn default() -> Self {
        Self { key: None, text: [0; _], length: 0 }
    }
}

/// The content of a field.
trait Member: Sized {
    fn value(self) -> Value<'static>;

    #[inline(always)]
    fn write(self, key: &[u8], out: &mut Writer<'_>, cache: &mut HourCache) {
        out.member(key, self.value(), cache);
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
    fn write(self, key: &[u8], out: &mut Writer<'_>, cache: &mut HourCache) {
        match <[u8; 4]>::try_from(self.0) {
            Ok(v4) => out.ipv4(key, b"\"", u32::from_be_bytes(v4)),
            Err(_) => self.value().write(key, out, cache),
        }
    }
}

/// Defines the schema, lookup by id and rendering from one list, so that they cannot disagree.
macro_rules! fields {
    ($flow:ident; origin { $($origin:tt)* } $($rest:tt)*) => {
        fields!(@schema $flow; $($origin)* $($rest)*);
        impl Flow<'_> {
            fields!(@render render_origin $flow; $($origin)*);
            fields!(@render render_rest $flow; $($rest)*);
        }
    };
    (@schema $flow:ident; $($name:ident: $kind:ident = $value:expr,)*) => {
        #[allow(non_camel_case_types)]
        enum Id { source, $($name,)* Configured }

        pub(crate) const FIELDS: [(&str, Kind); Id::Configured as usize] =
            [("source", Kind::Address), $((stringify!($name), Kind::$kind),)*];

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
    (@render $function:ident $flow:ident; $($name:ident: $kind:ident = $value:expr,)*) => {
        #[inline(always)]
        fn $function(&self, out: &mut Writer<'_>, cache: &mut HourCache) {
            let $flow = self;
            $($value.write(key!(stringify!($name)), out, cache);)*
        }
    };
}

fields! { flow;
    origin {
        format: Text = Value::Text(flow.header.key.format.name().as_bytes()),
        exporter: Address = Value::Address(flow.exporter()),
        domain: Number = Value::Unsigned(flow.header.key.domain.into()),
    }
    start: Time = flow.time(Slot::Start),
    end: Time = flow.time(Slot::End),
    src_addr: Address = flow.address(flow.by_family(Slot::Src4, Slot::Src6)),
    dst_addr: Address = flow.address(flow.by_family(Slot::Dst4, Slot::Dst6)),
    src_port: Number = flow.number(Slot::SrcPort),
    dst_port: Number = flow.number(Slot::DstPort),
    protocol: Number = flow.number(Slot::Protocol),
    bytes: Number = unsigned(flow.bytes()),
    packets: Number = unsigned(flow.packets()),
    sampling_rate: Number = unsigned(Some(flow.sampling_rate).filter(|rate| *rate > 0)),
    in_if: Number = flow.number(Slot::InIf),
    out_if: Number = flow.number(Slot::OutIf),
    tcp_flags: Number = flow.number(Slot::TcpFlags),
    tos: Number = unsigned(flow.view.number(Slot::Tos).or_else(|| Some(flow.view.number(Slot::Ipv6Start)? >> 4 & 255))),
    icmp_type: Number = unsigned(flow.icmp(Slot::IcmpType, 8)),
    icmp_code: Number = unsigned(flow.icmp(Slot::IcmpCode, 0)),
    src_as: Number = flow.number(Slot::SrcAs),
    dst_as: Number = flow.number(Slot::DstAs),
    src_mask: Number = flow.number(flow.by_family(Slot::SrcMask4, Slot::SrcMask6)),
    dst_mask: Number = flow.number(flow.by_family(Slot::DstMask4, Slot::DstMask6)),
    next_hop: Address = flow.address(flow.next_hop()),
    src_mac: Mac = flow.view.number(Slot::SrcMac).map_or(Value::Absent, Value::Mac),
    dst_mac: Mac = flow.view.number(Slot::DstMac).map_or(Value::Absent, Value::Mac),
    vlan: Number = unsigned(flow.view.number(Slot::Vlan).map(|tag| tag & 0xfff)),
    direction: Number = flow.number(Slot::Direction),
    reverse_bytes: Number = flow.number(Slot::ReverseBytes),
    reverse_packets: Number = flow.number(Slot::ReversePackets),
}

impl Record for Flow<'_> {
    #[inline(always)]
    fn get(&self, field: FieldId) -> Value<'_> {
        // The most common keys avoid the call, which returns its value through memory.
        match field {
            _ if field == Id::src_addr as usize => self.address(self.by_family(Slot::Src4, Slot::Src6)).value(),
            _ if field == Id::dst_addr as usize => self.address(self.by_family(Slot::Dst4, Slot::Dst6)).value(),
            _ => self.field(field),
        }
    }

    #[inline(always)]
    fn measure(&self, field: FieldId) -> Value<'_> {
        // With more cases, this would compile to a jump table, which is slower.
        match field {
            _ if field == Id::bytes as usize => self.estimate(self.bytes()),
            _ if field == Id::packets as usize => self.estimate(self.packets()),
            _ => self.other_measure(field),
        }
    }
}

impl Flow<'_> {
    /// Returns the flow with a sampling rate that accounts for keeping only one of `one_in` flows.
    #[inline(always)]
    pub(crate) fn sampled(&self, one_in: u64) -> Self {
        Self { sampling_rate: self.sampling_rate.max(1).saturating_mul(one_in), ..*self }
    }

    /// Renders the flow. `keys` holds the rendered keys of the configured elements.
    #[inline(never)]
    pub(crate) fn render(
        &self,
        buffer: &mut [u8],
        cache: &mut HourCache,
        origin: &mut OriginCache,
        keys: &[Box<[u8]>],
    ) -> Option<usize> {
        let key = Some(ExporterKey { agent: self.exporter(), ..self.header.key });
        if origin.key != key {
            (origin.key, origin.length) = (key, self.write_origin(&mut origin.text, cache));
        }
        let mut out = Writer::new(buffer);
        out.raw(&origin.text[..origin.length]);
        self.render_rest(&mut out, cache);
        for (index, key) in keys.iter().enumerate() {
            out.member(key, self.configured(index), cache);
        }
        out.raw(b"}");
        out.finish()
    }

    #[inline(never)]
    fn write_origin(&self, buffer: &mut [u8], cache: &mut HourCache) -> usize {
        let mut out = Writer::new(buffer);
        out.member(b"{\"source\":", Value::Address(self.header.key.source), cache);
        self.render_origin(&mut out, cache);
        out.finish().expect("the buffer fits the longest origin")
    }

    /// Scales a counter by the sampling rate.
    #[inline(always)]
    fn estimate(&self, counter: Option<u64>) -> Value<'static> {
        unsigned(counter.map(|counter| counter.saturating_mul(self.sampling_rate.max(1))))
    }

    #[inline(never)]
    fn other_measure(&self, field: FieldId) -> Value<'_> {
        match field {
            _ if field == Id::reverse_bytes as usize => self.estimate(self.view.number(Slot::ReverseBytes)),
            _ if field == Id::reverse_packets as usize => self.estimate(self.view.number(Slot::ReversePackets)),
            _ => self.field(field),
        }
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
    fn address(&self, slot: Slot) -> AddressBytes<'_> {
        AddressBytes(self.view.bytes.get(self.view.spans.range(slot as usize)).unwrap_or_default())
    }

    #[inline(always)]
    fn bytes(&self) -> Option<u64> {
        self.view.number(Slot::Bytes).or_else(|| self.view.number(Slot::FrameBytes))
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

    /// Chooses the next hop: the first that is not all zeros, or else the first.
    #[inline(always)]
    fn next_hop(&self) -> Slot {
        let (v4, v6) = (|| self.view.address(Slot::NextHop4), || self.view.address(Slot::NextHop6));
        let is_v6 = v6().is_some() && (v4().is_none() || specified(v4()).is_none() && specified(v6()).is_some());
        if is_v6 { Slot::NextHop6 } else { Slot::NextHop4 }
    }

    /// Reads the ICMP type or code. Exporters without elements for them use the destination port.
    #[inline(always)]
    fn icmp(&self, slot: Slot, shift: u32) -> Option<u64> {
        self.view.number(Slot::Protocol).filter(|protocol| matches!(protocol, 1 | 58))?;
        let element = self.view.number(Slot::IcmpTypeCode);
        let both = element.filter(|both| *both > 0).or(self.view.number(Slot::DstPort)).or(element);
        self.view.number(slot).or(both.map(|both| both >> shift & 255))
    }

    #[inline(always)]
    fn time(&self, slot: Slot) -> Value<'static> {
        self.common_time_ns(slot).or_else(|| self.other_time_ns(slot)).map_or(Value::Absent, Value::Time)
    }

    /// Reads a time in seconds or milliseconds. sFlow samples have no time of their own.
    #[inline(always)]
    fn common_time_ns(&self, slot: Slot) -> Option<i64> {
        let (export_ms, element) = (self.header.export_ms, self.view.spans.time_element(slot));
        if let 21 | 22 = element {
            let since_boot = |boot_ms: u64| (export_ms as u64).wrapping_sub(boot_ms) as u32;
            let uptime_ms = self.view.number(Slot::BootTime).map(since_boot).or(self.header.uptime_ms)?;
            // The signed difference survives a wrap of the uptime, and flows that end after the header's time.
            let age_ms = uptime_ms.wrapping_sub(self.view.number(slot)? as u32) as i32;
            (export_ms - i64::from(age_ms)).checked_mul(1_000_000)
        } else if let 152 | 153 | 323 = element {
            scaled(self.view.number(slot)?, 1_000_000)
        } else if let 150 | 151 | 322 = element {
            scaled(self.view.number(slot)?, 1_000_000_000)
        } else {
            export_ms.checked_mul(1_000_000).filter(|_| self.header.key.format == FlowFormat::Sflow5)
        }
    }

    /// Reads a time in a rare unit, or else derives the start from the end, or the end from the start.
    #[inline(never)]
    fn other_time_ns(&self, slot: Slot) -> Option<i64> {
        self.rare_time_ns(slot).or_else(|| {
            let duration = |slot, unit_ns| scaled(self.view.number(slot)?, unit_ns);
            let duration_ns = duration(Slot::DurationUs, 1000).or_else(|| duration(Slot::DurationMs, 1_000_000))?;
            let (other, sign) = if slot == Slot::Start { (Slot::End, -1) } else { (Slot::Start, 1) };
            self.common_time_ns(other).or_else(|| self.rare_time_ns(other))?.checked_add(sign * duration_ns)
        })
    }

    fn rare_time_ns(&self, slot: Slot) -> Option<i64> {
        let number = self.view.number(slot)?;
        match self.view.spans.time_element(slot) {
            158 | 159 => self.header.export_ms.checked_mul(1_000_000)?.checked_sub(scaled(number, 1000)?),
            element @ (154..=157 | 324 | 325) => {
                let seconds = ((number >> 32) as u32).wrapping_sub(NTP_EPOCH_SECONDS);
                let fraction_ns = ((number & 0xffff_ffff) * 1_000_000_000 + (1 << 31)) >> 32;
                let is_micros = matches!(element, 154 | 155 | 324);
                let fraction_ns = if is_micros { (fraction_ns + 500) / 1000 * 1000 } else { fraction_ns };
                Some(i64::from(seconds) * 1_000_000_000 + fraction_ns as i64)
            }
            _ => None,
        }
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
                    u64::try_from(signed).map_or(Value::Float(signed as f64), Value::Unsigned)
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
fn scaled(number: u64, factor: i64) -> Option<i64> {
    i64::try_from(number).ok()?.checked_mul(factor)
}

#[inline(always)]
fn specified(address: Option<Address>) -> Option<Address> {
    address.filter(|address| address.0 != 0 && address.v4() != Some(0))
}

#[inline(always)]
fn unsigned(number: Option<u64>) -> Value<'static> {
    number.map_or(Value::Absent, Value::Unsigned)
}
