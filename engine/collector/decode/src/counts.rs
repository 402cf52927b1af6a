//! The ledger of one input, down to records.
//!
//! - datagrams = intact + undecodable by reason
//! - decoded = kept + filtered + sampled out + summarized only + waiting + dropped by reason
//!
//! The number of records in a flow set is unknown without its template, so a held set counts as one record. When the
//! template arrives, the set's first record takes its place.

use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum number of lookups on one input.
pub const LOOKUPS_MAX: usize = 16;

macro_rules! named {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$variant_doc])* $variant,)* }

        impl $name {
            /// All variants.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name for metrics and reports.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $text,)* }
            }
        }
    };
}

named! {
    /// A counter that is not broken down by reason.
    Counter {
        /// Datagrams or lines that were processed completely.
        Datagrams = "datagrams",
        /// Datagrams without an error.
        Intact = "intact",
        /// Records found.
        Decoded = "decoded",
        /// Records that became events.
        Kept = "kept",
        /// Records that did not match the input's filter.
        Filtered = "filtered",
        /// Records discarded by `keep: 1/N`.
        SampledOut = "sampled_out",
        /// Records that matched but are not events of their own: `keep: none`, and statsd values.
        SummarizedOnly = "summarized_only",
        /// Flow sets that started to wait for their template.
        Held = "held",
        /// Flow sets that stopped waiting, whatever the outcome.
        Released = "released",
        /// Kept messages that were shortened to fit into an event.
        Shortened = "shortened",
        /// Options records, and sFlow samples that are not flows. They are outside the ledger.
        Metadata = "metadata",
        /// Datagrams from exporters beyond the limit.
        ExportersRefused = "exporters_refused",
        /// Templates beyond a limit.
        TemplatesRefused = "templates_refused",
        /// Sampling rates, boot times, drop counters and interfaces beyond the limit.
        OptionsRefused = "options_refused",
        /// Running totals that counted in full, although the limit may have displaced an earlier report of their flow.
        FlowsRefused = "flows_refused",
        /// Running totals of which a run that crashed may have counted more than is known.
        FlowsBeforeCrash = "flows_before_crash",
        /// Records that no extraction rule matched. They continue without extracted fields.
        Unmatched = "unmatched",
        /// Extracted values that stayed text, because they did not fit their type.
        Mistyped = "mistyped",
        /// Records that lack some extracted fields because of a limit.
        Limited = "limited",
        /// Kept flows that traveled as the columns of a set.
        KeptInSets = "kept_in_sets",
    }
}

named! {
    /// The reason for dropping a record.
    Dropped {
        /// The event would exceed the maximum size.
        TooLarge = "too_large",
        /// The template did not arrive in time, or before shutdown.
        NoTemplate = "no_template",
        /// There was no capacity to hold a set until its template arrives.
        HeldLimit = "held_limit",
        /// A held set turned out to contain no flows, for example only options.
        NoFlows = "no_flows",
        /// The set's exporter is beyond the limit.
        ExporterLimit = "exporter_limit",
        /// The statsd series is beyond the limit.
        SeriesLimit = "series_limit",
        /// There was no capacity for a timer's value or a set's member.
        ValueLimit = "value_limit",
        /// A statsd line is invalid.
        Malformed = "malformed",
        /// A DogStatsD event or service check.
        Unsupported = "unsupported",
        /// The record was shed, because decoding could not keep up.
        Overload = "overload",
    }
}

named! {
    /// The reason why all or part of a datagram could not be decoded.
    Undecodable {
        /// The datagram has no content.
        Empty = "empty",
        /// The datagram is shorter than one of its length fields indicates.
        Truncated = "truncated",
        /// The datagram starts with an unknown version number.
        UnknownVersion = "unknown_version",
        /// A length is impossible.
        BadLength = "bad_length",
        /// A template is invalid.
        BadTemplate = "bad_template",
        /// The text is not valid JSON or statsd.
        Syntax = "syntax",
        /// The JSON is nested too deeply.
        TooDeep = "too_deep",
    }
}

const DROPPED: usize = Counter::ALL.len();
const UNDECODABLE: usize = DROPPED + Dropped::ALL.len();
/// Each lookup has its hits, then its misses. They are outside the ledger.
const LOOKUPS: usize = UNDECODABLE + Undecodable::ALL.len();
const COUNTERS: usize = LOOKUPS + 2 * LOOKUPS_MAX;

/// Values of all counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts([u64; COUNTERS]);

impl Default for Counts {
    fn default() -> Self {
        Self([0; COUNTERS])
    }
}

impl Counts {
    /// Returns the value of a counter.
    pub fn get(&self, counter: Counter) -> u64 {
        self.0[counter as usize]
    }

    /// Returns the number of records dropped for `reason`.
    pub fn dropped(&self, reason: Dropped) -> u64 {
        self.0[DROPPED + reason as usize]
    }

    /// Returns the number of datagrams that were undecodable for `reason`.
    pub fn undecodable(&self, reason: Undecodable) -> u64 {
        self.0[UNDECODABLE + reason as usize]
    }

    /// Returns the hits and misses of each lookup, up to the last one that has run.
    pub fn lookups(&self) -> &[[u64; 2]] {
        let all = self.0[LOOKUPS..].as_chunks().0;
        &all[..all.iter().rposition(|pair| *pair != [0; 2]).map_or(0, |last| last + 1)]
    }

    /// Returns the number of flow sets that are waiting for a template. Meaningful only in the sum over all agents.
    pub fn waiting(&self) -> u64 {
        self.get(Counter::Held).saturating_sub(self.get(Counter::Released))
    }

    /// Returns whether both equations hold. They do in the sum over all agents, between datagrams.
    pub fn is_balanced(&self) -> bool {
        let outcomes = [Counter::Kept, Counter::Filtered, Counter::SampledOut, Counter::SummarizedOnly];
        let outcomes: u64 = outcomes.iter().map(|&counter| self.get(counter)).sum();
        let dropped: u64 = self.0[DROPPED..UNDECODABLE].iter().sum();
        let undecodable: u64 = self.0[UNDECODABLE..LOOKUPS].iter().sum();
        self.get(Counter::Decoded) == outcomes + self.waiting() + dropped
            && self.get(Counter::Datagrams) == self.get(Counter::Intact) + undecodable
    }

    #[inline(always)]
    pub(crate) fn count(&mut self, counter: Counter) {
        self.0[counter as usize] += 1;
    }

    #[inline(always)]
    pub(crate) fn add(&mut self, counter: Counter, count: usize) {
        self.0[counter as usize] += count as u64;
    }

    #[inline]
    pub(crate) fn count_dropped(&mut self, reason: Dropped) {
        self.0[DROPPED + reason as usize] += 1;
    }

    #[inline(always)]
    pub(crate) fn count_lookups(&mut self, index: usize, is_hit: bool, count: u32) {
        self.0[LOOKUPS + 2 * index + usize::from(!is_hit)] += u64::from(count);
    }

    #[inline]
    pub(crate) fn count_datagram(&mut self, error: Option<Undecodable>) {
        self.count(Counter::Datagrams);
        self.0[error.map_or(Counter::Intact as usize, |reason| UNDECODABLE + reason as usize)] += 1;
    }
}

/// The counts of all agents.
#[derive(Debug)]
pub struct Totals([AtomicU64; COUNTERS]);

impl Default for Totals {
    fn default() -> Self {
        Self([const { AtomicU64::new(0) }; COUNTERS])
    }
}

impl Totals {
    /// Returns the counters in the order of their updates: lookups, inflows, outcomes. A reader goes the other way, so
    /// it sees the inflow of every outcome, and the lookups of every record.
    fn update_order() -> impl DoubleEndedIterator<Item = usize> {
        (LOOKUPS..COUNTERS).chain(0..LOOKUPS)
    }

    /// Adds one agent's counts.
    pub fn add(&self, counts: &Counts) {
        // Release: pairs with the Acquire in `read`.
        for index in Self::update_order().filter(|&index| counts.0[index] > 0) {
            self.0[index].fetch_add(counts.0[index], Ordering::Release);
        }
    }

    /// Returns the current totals.
    pub fn read(&self) -> Counts {
        let mut counts = Counts::default();
        // Acquire: pairs with the Release in `add`.
        for index in Self::update_order().rev() {
            counts.0[index] = self.0[index].load(Ordering::Acquire);
        }
        counts
    }
}
