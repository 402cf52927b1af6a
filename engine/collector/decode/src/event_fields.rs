//! The fields of the events that each decoder produces, for programs that store them in tables.

use eventstream_record::schema::Kind;

use crate::spec::Decoder;
use crate::{flow, statsd, syslog, text};

/// The type of a field in an event's payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldType {
    /// An integer that is not negative.
    Unsigned {
        /// The width that the field's protocol defines: 8, 16, 32 or 64.
        bits: u8,
    },
    /// Any number.
    Float,
    /// `true` or `false`.
    Bool,
    /// An RFC 3339 time.
    Time,
    /// An IPv4 or IPv6 address.
    Address,
    /// A MAC address.
    Mac,
    /// Any text.
    Text,
}

impl Decoder {
    /// Returns the fields that this decoder's events can have, apart from configured flow elements.
    pub fn event_fields(self) -> Vec<(&'static str, FieldType)> {
        let typed = |&(name, kind): &(&'static str, Kind)| match kind {
            Kind::Number => (name, number_type(name)),
            Kind::Time => (name, FieldType::Time),
            Kind::Address => (name, FieldType::Address),
            Kind::Mac => (name, FieldType::Mac),
            Kind::Any if name == "discarded" => (name, FieldType::Bool),
            Kind::Text | Kind::Any => (name, FieldType::Text),
        };
        let of_messages = vec![("sampling_rate", number_type("sampling_rate")), ("truncated", FieldType::Bool)];
        let (standard, added): (&[_], Vec<_>) = match self {
            Self::Syslog => (&syslog::FIELDS, of_messages),
            Self::Text => (&text::FIELDS, of_messages),
            Self::Flow => (&flow::FIELDS, Vec::new()),
            Self::Statsd => {
                let window = [("start", FieldType::Time), ("end", FieldType::Time), ("partial", FieldType::Bool)];
                (&statsd::FIELDS, [&statsd::TIMER_FIELDS.map(|name| (name, FieldType::Float))[..], &window].concat())
            }
            Self::Json => (&[], Vec::new()),
        };
        standard.iter().map(typed).chain(added).collect()
    }
}

fn number_type(name: &str) -> FieldType {
    let bits = match name {
        "value" | "sampling_ratio" => return FieldType::Float,
        "facility" | "severity" | "protocol" | "tos" | "icmp_type" | "icmp_code" | "src_mask" | "dst_mask"
        | "direction" | "dscp" | "firewall_event" | "nat_event" => 8,
        "src_port" | "dst_port" | "tcp_flags" | "vlan" | "nat_src_port" | "nat_dst_port" => 16,
        "domain" | "in_if" | "out_if" | "src_as" | "dst_as" | "discard_reason" => 32,
        _ => 64,
    };
    FieldType::Unsigned { bits }
}
