//! The field names and value names that the decoders use. A filter on stored JSON needs them, because JSON lacks types.
//!
//! A test in the `decode` crate compares them with the decoders' declarations.

use crate::schema::{Declaration, Kind};

/// The start of a field name that refers to one statsd tag.
pub const TAG_PREFIX: &str = "tags.";

/// The fields that `mark_copies` and `external` add to a flow. Each is `true` or absent.
pub const FLOW_MARKS: [Declaration; 5] = [
    ("in_copy", Kind::Any, "`true` in an egress record if the ingress records of `in_if` report its traffic."),
    ("out_copy", Kind::Any, "`true` in an ingress record if the egress records of `out_if` report its traffic."),
    ("in_external", Kind::Any, "`true` if `external` matches the input interface."),
    ("out_external", Kind::Any, "`true` if `external` matches the output interface."),
    (
        "uncounted",
        Kind::Any,
        "`true` if totals should omit the record: it is a copy, or `external` matches neither interface.",
    ),
];

/// The marks for sums by address, which differ from `uncounted` behind NAT.
#[rustfmt::skip]
pub const ADDRESS_MARKS: [Declaration; 5] = [
    ("src_uncounted", Kind::Any, "Like `uncounted`, for sums by sender, or by a field that is looked up by it."),
    ("dst_uncounted", Kind::Any, "The same for the recipient."),
    ("src_exception", Kind::Any, "`true` if a sum by `src_addr` itself must invert `src_uncounted`, as when one customer has both sides of a NAT."),
    ("dst_exception", Kind::Any, "The same for `dst_addr`."),
    ("counts_by_address", Kind::Any, "`true` in an `uncounted` record that counts for its sender or its recipient."),
];

/// The field of a flow whose amounts may be wrong. Its value is the name of an [`Incomplete`].
pub const INCOMPLETE: &str = "incomplete";

/// The reason why a flow makes its sums incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incomplete {
    /// It names a sampler whose rate is unknown, and counts as if it were not sampled.
    NoSamplingRate,
    /// It has a running total, a part of which may have been counted already.
    RepeatedTotal,
}

impl Incomplete {
    pub const fn name(self) -> &'static str {
        match self {
            Self::NoSamplingRate => "no_sampling_rate",
            Self::RepeatedTotal => "repeated_total",
        }
    }
}

pub(crate) fn is_flow_mark(name: &str) -> bool {
    FLOW_MARKS.iter().chain(&ADDRESS_MARKS).any(|mark| mark.0 == name)
}

#[rustfmt::skip]
pub(crate) const SEVERITIES: &[(&str, u64)] = &[
    ("emerg", 0), ("emergency", 0), ("alert", 1), ("crit", 2), ("critical", 2), ("err", 3), ("error", 3), ("warn", 4),
    ("warning", 4), ("notice", 5), ("info", 6), ("informational", 6), ("debug", 7),
];

#[rustfmt::skip]
pub const FACILITIES: &[(&str, u64)] = &[
    ("kern", 0), ("user", 1), ("mail", 2), ("daemon", 3), ("auth", 4), ("syslog", 5), ("lpr", 6), ("news", 7),
    ("uucp", 8), ("cron", 9), ("authpriv", 10), ("ftp", 11), ("ntp", 12), ("audit", 13), ("alert", 14), ("clock", 15),
    ("local0", 16), ("local1", 17), ("local2", 18), ("local3", 19), ("local4", 20), ("local5", 21), ("local6", 22),
    ("local7", 23),
];

#[rustfmt::skip]
pub(crate) const PROTOCOLS: &[(&str, u64)] = &[
    ("icmp", 1), ("igmp", 2), ("tcp", 6), ("udp", 17), ("gre", 47), ("esp", 50), ("ah", 51), ("icmpv6", 58),
    ("ospf", 89), ("sctp", 132),
];

/// The bits of `tcp_flags`, lowest first.
pub(crate) const TCP_FLAGS: [&str; 9] = ["fin", "syn", "rst", "psh", "ack", "urg", "ece", "cwr", "ae"];

/// Parses flags such as `syn+ack`.
pub(crate) fn tcp_flags(text: &str) -> Option<u64> {
    let bit = |name: &str| TCP_FLAGS.iter().position(|known| known.eq_ignore_ascii_case(name));
    text.split('+').try_fold(0, |bits, name| Some(bits | 1 << bit(name)?))
}

/// Returns the two fields that a name such as `*_addr` stands for.
pub(crate) fn sides(name: &str) -> Option<[String; 2]> {
    let rest = name.strip_prefix("*_")?;
    let prefixes = if rest == "if" || rest.starts_with("if_") { ["in", "out"] } else { ["src", "dst"] };
    Some(prefixes.map(|prefix| format!("{prefix}_{rest}")))
}

/// Returns the names that can stand for the numbers in a field.
pub(crate) fn value_names(field: &str) -> &'static [(&'static str, u64)] {
    match field {
        "severity" | "syslog.severity" => SEVERITIES,
        "facility" | "syslog.facility" => FACILITIES,
        "protocol" => PROTOCOLS,
        _ => &[],
    }
}

/// Returns whether a decoder's text field is often a number, so that comparing it with one is no mistake.
pub(crate) fn holds_numbers(name: &str) -> bool {
    matches!(name, "procid" | "msgid") || name.starts_with(TAG_PREFIX)
}

#[rustfmt::skip]
const NUMBER_FIELDS: &[&str] = &[
    // Flows.
    "domain", "src_port", "dst_port", "protocol", "bytes", "packets", "sampling_rate", "in_if", "out_if", "tcp_flags",
    "tos", "icmp_type", "icmp_code", "src_as", "dst_as", "src_mask", "dst_mask", "vlan", "direction", "reverse_bytes",
    "reverse_packets", "delta_bytes", "delta_packets", "delta_reverse_bytes", "delta_reverse_packets", "sampling_ratio",
    "discard_reason", "dscp", "firewall_event", "nat_event", "nat_src_port", "nat_dst_port",
    // Syslog and statsd.
    "facility", "severity", "value",
];

/// Returns the type that a decoder gives to the field of this name.
pub fn decoded_kind(name: &str) -> Option<Kind> {
    Some(match name {
        "source" | "exporter" | "src_addr" | "dst_addr" | "next_hop" | "nat_src_addr" | "nat_dst_addr" => Kind::Address,
        "src_mac" | "dst_mac" => Kind::Mac,
        "time" | "start" | "end" | "delta_start" => Kind::Time,
        "hostname" | "app" | "procid" | "msgid" | "structured_data" | "message" | "format" | "name" | "type"
        | "tags" | "raw" | INCOMPLETE => Kind::Text,
        _ if NUMBER_FIELDS.contains(&name) => Kind::Number,
        _ if name.starts_with(TAG_PREFIX) => Kind::Text,
        _ => return None,
    })
}
