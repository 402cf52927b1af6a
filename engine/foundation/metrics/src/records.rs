//! The ledger of a decoding input, down to records.

use std::collections::BTreeMap;

use eventstream_decode::{Counter, Counts, Dropped, Undecodable};
use serde::{Deserialize, Serialize};

use super::lookups::LookupCounts;

/// The limits of a flow input, each with the counter of its refusals.
pub const LIMITS: [(&str, Counter); 5] = [
    ("exporters", Counter::ExportersRefused),
    ("templates", Counter::TemplatesRefused),
    ("options", Counter::OptionsRefused),
    ("flows", Counter::FlowsRefused),
    ("flows_before_crash", Counter::FlowsBeforeCrash),
];

/// Outcomes of the messages and records of an input with a decoder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputRecords {
    /// Datagrams or lines that the decoder has read.
    pub messages: u64,
    /// Messages without an error.
    pub intact: u64,
    /// Messages that could not be decoded completely, by reason.
    pub undecodable: BTreeMap<String, u64>,
    /// Undecodable messages that were copied to the dead letter queue as samples.
    pub dead_lettered: u64,
    /// Records found in the messages.
    pub decoded: u64,
    /// Records that became events.
    pub kept: u64,
    /// Records that did not match the input's `where`.
    pub filtered: u64,
    /// Records discarded by `keep: 1/N`.
    pub sampled_out: u64,
    /// Records that count only in summaries or statsd series.
    pub summarized_only: u64,
    /// Sets of flow data that are waiting for their template. Each counts as one record.
    pub waiting_for_template: u64,
    /// Records dropped, by reason.
    pub dropped: BTreeMap<String, u64>,
    /// Kept records that were shortened to fit in an event.
    pub shortened: u64,
    /// Kept flows that traveled as the columns of a flow set, which costs less than single records.
    pub kept_in_sets: u64,
    /// Records that no `extract` rule matched. They continue without extracted fields.
    pub unmatched: u64,
    /// Extracted values that stayed text, because they did not fit their type.
    pub mistyped: u64,
    /// Records that lack some extracted fields because of a limit.
    pub limited: u64,
    /// Options records, and sFlow samples that are not flows. Not included in `decoded`.
    pub metadata: u64,
    /// Number of times that an input refused an exporter, template, option or flow, or forgot a gauge, by limit.
    pub refused: BTreeMap<String, u64>,
    /// Whether flows arrive, but the input's `external` matches none of them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_external_unmatched: bool,
    /// Summary rows and statsd series.
    pub rows: InputRows,
    /// The results of the input's lookups, in their order, up to the last one that has run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub lookups: Vec<LookupCounts>,
    /// The series of a statsd input at `/metrics/statsd`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prometheus: Option<ExportedSeries>,
}

/// The series of a statsd input at `/metrics/statsd`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ExportedSeries {
    /// Series that the input has on the page.
    pub series: u64,
    /// Rows with new values, by outcome: `exported`, `dropped` by the mapping, `conflict`, `invalid` or `limit`.
    pub updates: BTreeMap<String, u64>,
    /// Rows of the last flush that are missing from the page, by outcome.
    pub last_omitted: BTreeMap<String, u64>,
    /// Whether the page had been read before the last flush.
    pub is_scraped: bool,
}

/// Outcomes of an input's summary rows and statsd series.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InputRows {
    /// Rows of all closed windows.
    pub produced: u64,
    /// Rows that became events. They are included in the accepted events, but not in the input's `events`.
    pub published: u64,
    /// Rows that exceeded `limits.frame_bytes`, or the limit on waiting rows.
    pub dropped: u64,
    /// Rows that are waiting for capacity in the pipeline.
    pub waiting: u64,
}

impl From<&Counts> for InputRecords {
    fn from(counts: &Counts) -> Self {
        Self {
            messages: counts.get(Counter::Datagrams),
            intact: counts.get(Counter::Intact),
            undecodable: nonzero(Undecodable::ALL.iter().map(|reason| (reason.name(), counts.undecodable(*reason)))),
            decoded: counts.get(Counter::Decoded),
            kept: counts.get(Counter::Kept),
            filtered: counts.get(Counter::Filtered),
            sampled_out: counts.get(Counter::SampledOut),
            summarized_only: counts.get(Counter::SummarizedOnly),
            waiting_for_template: counts.waiting(),
            dropped: nonzero(Dropped::ALL.iter().map(|reason| (reason.name(), counts.dropped(*reason)))),
            shortened: counts.get(Counter::Shortened),
            kept_in_sets: counts.get(Counter::KeptInSets),
            unmatched: counts.get(Counter::Unmatched),
            mistyped: counts.get(Counter::Mistyped),
            limited: counts.get(Counter::Limited),
            metadata: counts.get(Counter::Metadata),
            refused: nonzero(LIMITS.iter().map(|(limit, counter)| (*limit, counts.get(*counter)))),
            lookups: counts.lookups().iter().map(|&[hits, misses]| LookupCounts { hits, misses }).collect(),
            ..Self::default()
        }
    }
}

fn nonzero(counts: impl Iterator<Item = (&'static str, u64)>) -> BTreeMap<String, u64> {
    counts.filter(|(_, count)| *count > 0).map(|(name, count)| (name.to_owned(), count)).collect()
}

impl InputRecords {
    /// Describes the equations that do not hold for the input `name`.
    pub(super) fn imbalances(&self, name: &str) -> Vec<String> {
        let (rows, sum) = (self.rows, |counts: &BTreeMap<String, u64>| counts.values().sum::<u64>());
        let outcomes = self.kept + self.filtered + self.sampled_out + self.summarized_only;
        let equations = [
            ("messages", "intact + undecodable", self.messages, self.intact + sum(&self.undecodable)),
            (
                "records",
                "kept + filtered + sampled out + summarized only + waiting for a template + dropped",
                self.decoded,
                outcomes + self.waiting_for_template + sum(&self.dropped),
            ),
            ("rows", "published + dropped + waiting", rows.produced, rows.published + rows.dropped + rows.waiting),
        ];
        let broken = equations.into_iter().filter(|(.., left, right)| left != right);
        broken
            .map(|(unit, terms, left, right)| format!("{unit} of input {name} = {terms}: {left} is not {right}"))
            .chain((rows.waiting > 0).then(|| format!("{} rows of input {name} are still waiting", rows.waiting)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_or_row_without_an_outcome_is_an_imbalance() {
        let balanced = InputRecords { decoded: 3, kept: 1, filtered: 2, ..InputRecords::default() };
        assert!(balanced.imbalances("a").is_empty());
        let rows = InputRows { produced: 1, ..InputRows::default() };
        let found = InputRecords { messages: 1, filtered: 1, rows, ..balanced }.imbalances("a");
        assert!(found.len() == 3 && found[1].ends_with("dropped: 3 is not 2"), "{found:?}");
    }
}
