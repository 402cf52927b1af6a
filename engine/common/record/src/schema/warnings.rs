//! Records the values that a filter or an aggregate could not use, so that a wrong result is not silent.
//!
//! - **Threads**: any thread sets flags, without allocating or locking. A thread off the data path formats them. The
//!   flags publish no other data, so all accesses are relaxed.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use super::{FIELDS_MAX, Schema, shown};
use crate::value::{FieldId, Flag};

/// The flags that together cause a warning, and its text after the name of the field.
const MESSAGES: &[(u32, &str)] = &[
    (Flag::NotRanked.bit(), "is not a number in some records, and sorting omits them"),
    (
        Flag::OneSided.bit(),
        "has no value for the reverse direction of some flows, such as a firewall's downloads; look up both ends, and \
         start the fields' names with src_ and dst_, or with in_ and out_",
    ),
    (
        Flag::SeveralRouters.bit(),
        "names several routers, so totals and alerts count traffic twice if it passes two of them; select the \
         interfaces at the edge of your network with the input's `external`",
    ),
    (
        Flag::OutCountersDiffer.bit(),
        "omits OUT_BYTES (element 23), which differs from IN_BYTES in some flows; if the device counts replies there, \
         add `reverse_bytes` with id 23 and `reverse_packets` with id 24 to the input's `elements`, and otherwise \
         `bytes` with id 1",
    ),
    (
        Flag::AddressesUntracked.bit(),
        "follows `uncounted` for some addresses, because the table that tracks them is full, so their traffic may be \
         missing behind NAT; list only your own networks in a lookup, or divide the routers among several inputs",
    ),
    (
        Flag::RateAwaited.bit(),
        "is unknown for some flows that name a sampler; they wait up to 15 minutes for it, and then make their sums \
         incomplete; let the exporter send its sampler options more often, or set `default_sampling_rate`",
    ),
    (
        Flag::ComparedText.bit(),
        "is text in some records, but the filter compares it with another type, and that text cannot be converted; use \
         `matches`, or `==` with the value in quotes",
    ),
    (
        Flag::ComparedNumber.bit(),
        "is a number in some records, but the filter compares it with another type, which it never equals; compare it \
         with a number without quotes",
    ),
    (
        Flag::ComparedBool.bit(),
        "is a boolean in some records, but the filter compares it with another type, which it never equals; write \
         true or false without quotes",
    ),
    (
        Flag::ComparedSender.bit(),
        "is always the sender's address on an input, but the filter compares it with another type; to select by the \
         payload's field, filter a subscription or a search",
    ),
    (Flag::ComparedField.bit(), "is compared with a value of another type in some records, which it never equals"),
    (Flag::QuotedValue.bit(), "is compared as text, because the value has quotes; remove them to compare addresses"),
    (Flag::NotSummable.bit(), "is not a number in some records, and the sum omits them"),
    (
        Flag::NotOrdered.bit(),
        "is neither a number nor an RFC 3339 time in some records, and the minimum or maximum omits them",
    ),
    (
        Flag::NumberExtreme.bit() | Flag::TimeExtreme.bit(),
        "has both numbers and times; the minimum or maximum of a row with both omits the times",
    ),
    (
        Flag::BeyondSpread.bit(),
        "of some flows is further from their arrival than `spread`, so they count in other windows than their own; \
         raise `spread`, or check the exporter's active timeout and clock",
    ),
    (
        Flag::CombinedLater.bit(),
        "is each value as it was sent in the input's filter, but the result of a whole flush in a series; to select \
         by that result, filter a subscription or a search",
    ),
    (
        Flag::ScaledLater.bit(),
        "is the exporter's rate in the input's filter, but `keep: 1/N` then multiplies it; in a subscription or a \
         search, compare it with N times the value",
    ),
];

/// The flags of a schema's fields.
#[derive(Debug)]
pub struct Warnings {
    flags: [AtomicU32; FIELDS_MAX],
    reported: [AtomicU32; FIELDS_MAX],
    has_changed: AtomicBool,
}

impl Default for Warnings {
    fn default() -> Self {
        let zeros = || [const { AtomicU32::new(0) }; FIELDS_MAX];
        Self { flags: zeros(), reported: zeros(), has_changed: AtomicBool::new(false) }
    }
}

impl Warnings {
    /// Sets a flag. Only the first call writes, so agents do not contend for the cache line.
    #[inline]
    pub fn set(&self, field: FieldId, flag: Flag) {
        if let Some(flags) = self.flags.get(field).filter(|flags| flags.load(Relaxed) & flag.bit() == 0) {
            flags.fetch_or(flag.bit(), Relaxed);
            self.has_changed.store(true, Relaxed);
        }
    }

    pub(crate) fn has(&self, field: FieldId, flag: Flag) -> bool {
        self.flags[field].load(Relaxed) & flag.bit() != 0
    }

    /// Returns whether this thread has set a flag since the warnings were last taken.
    #[inline]
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed.load(Relaxed)
    }
}

impl Schema {
    /// Returns the warnings that no earlier call has returned.
    pub fn take_warnings(&self) -> Vec<String> {
        let Warnings { flags, reported, has_changed } = &*self.warnings;
        has_changed.store(false, Relaxed);
        let mut warnings = Vec::new();
        for ((name, flags), reported) in self.names().zip(flags).zip(reported) {
            let flags = flags.load(Relaxed);
            let reported = reported.swap(flags, Relaxed);
            let new = MESSAGES.iter().filter(|(bits, _)| flags & bits == *bits && reported & bits != *bits);
            warnings.extend(new.map(|(_, text)| format!("the field `{}` {text}", shown(name))));
        }
        warnings
    }
}
