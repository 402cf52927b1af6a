//! Defines the metrics of inputs that have a decoder.

use std::collections::BTreeMap;

use eventstream_decode::{Dropped, Undecodable};
use eventstream_exporter::Outcome;
use eventstream_metrics::{FLOW_LIMITS, InputRecords};

use super::table::{Metric, counter, gauge};
use super::{Readings, Samples};

pub(super) const METRICS: &[Metric] = &[
    counter("input_messages", "Datagrams or lines that an input's decoder has read.")
        .per_input(|input| Some(input.records.as_ref()?.messages)),
    counter("input_undecodable", "Messages that could not be decoded completely.").samples(
        &["input", "reason"],
        |all, out| {
            by_label(all, out, Undecodable::ALL.iter().map(|reason| reason.name()), |records| &records.undecodable)
        },
    ),
    counter("input_records_decoded", "Records that an input's decoder has found.")
        .per_input(|input| Some(input.records.as_ref()?.decoded)),
    counter("input_records", "Records by outcome: `kept`, `filtered`, `sampled_out` or `summarized_only`.").samples(
        &["input", "outcome"],
        |all, out| {
            for (input, records) in inputs(all) {
                out.add(&[input, "kept"], records.kept);
                out.add(&[input, "filtered"], records.filtered);
                out.add(&[input, "sampled_out"], records.sampled_out);
                out.add(&[input, "summarized_only"], records.summarized_only);
            }
        },
    ),
    counter("input_records_dropped", "Records that a decoder has dropped.")
        .samples(&["input", "reason"], |all, out| {
            by_label(all, out, Dropped::ALL.iter().map(|reason| reason.name()), |records| &records.dropped)
        }),
    counter("input_records_unmatched", "Records that no `extract` rule matched.")
        .per_input(|input| Some(input.records.as_ref()?.unmatched)),
    counter("input_records_limited", "Records that lack extracted fields because of a limit.")
        .per_input(|input| Some(input.records.as_ref()?.limited)),
    counter("input_records_shortened", "Records that were shortened to fit in an event.")
        .per_input(|input| Some(input.records.as_ref()?.shortened)),
    counter("input_values_mistyped", "Extracted values that did not fit their type.")
        .per_input(|input| Some(input.records.as_ref()?.mistyped)),
    gauge("input_records_waiting", "Sets of flow data that wait for a template or rate.")
        .per_input(|input| Some(input.records.as_ref()?.waiting_for_template)),
    counter(
        "input_flow_refusals",
        "Times that a flow input reached its limit on `exporters`, `templates`, `options` or `flows`. \
         `flows_before_crash` is no limit: it counts the running totals that a crash may have doubled.",
    )
    .samples(&["input", "limit"], |all, out| {
        by_label(all, out, FLOW_LIMITS.iter().map(|(limit, _)| *limit), |records| &records.refused)
    }),
    counter(
        "input_lookups",
        "Keys that were a `hit` or a `miss`. `lookup` is the position in the input's list, from 0.",
    )
    .samples(&["input", "lookup", "result"], |all, out| {
        for (input, records) in inputs(all) {
            for (index, counts) in records.lookups.iter().enumerate() {
                out.add(&[input, &index.to_string(), "hit"], counts.hits);
                out.add(&[input, &index.to_string(), "miss"], counts.misses);
            }
        }
    }),
    gauge("lookup_table_entries", "Keys or networks in use from a lookup's file.").samples(&["file"], |all, out| {
        all.report.lookup_tables.iter().for_each(|table| out.add(&[&table.file], table.entries.unwrap_or(0)))
    }),
    counter("input_rows_published", "Summary rows and statsd series that became events.")
        .per_input(|input| Some(input.records.as_ref()?.rows.published)),
    counter("input_rows_dropped", "Summary rows and statsd series that were dropped.")
        .per_input(|input| Some(input.records.as_ref()?.rows.dropped)),
    gauge("input_statsd_series", "Series that a statsd input has at `/metrics/statsd`.")
        .per_input(|input| Some(input.records.as_ref()?.prometheus.as_ref()?.series)),
    counter(
        "input_statsd_updates",
        "Rows for `/metrics/statsd`, by outcome: `exported`, `dropped` by the mapping, \
         `conflict`, `invalid` or `limit`.",
    )
    .samples(&["input", "outcome"], |all, out| {
        for (input, records) in inputs(all) {
            let Some(exported) = &records.prometheus else { continue };
            for outcome in Outcome::NAMES {
                out.add(&[input, outcome], exported.updates.get(outcome).unwrap_or(&0));
            }
        }
    }),
    gauge(
        "exporter_lost",
        "Records or datagrams missing from a flow exporter's sequence, for the 256 exporters with the most loss.",
    )
    .samples(&["input", "source", "agent", "format", "domain", "unit"], |all, out| {
        for one in &all.report.exporters {
            let domain = one.domain.to_string();
            out.add(&[&one.input, &one.source, &one.agent, &one.format, &domain, &one.lost_unit], one.lost);
        }
    }),
    counter(
        "exporter_dropped",
        "Drops that a flow exporter has reported about itself, for the 256 exporters with the most loss.",
    )
    .samples(&["input", "source", "agent", "format", "domain", "kind"], |all, out| {
        for one in &all.report.exporters {
            for (kind, count) in &one.dropped {
                out.add(&[&one.input, &one.source, &one.agent, &one.format, &one.domain.to_string(), kind], count);
            }
        }
    }),
    gauge("templates_unsaved", "1 if the last attempt to save the flow templates failed.")
        .value(|report| u64::from(report.has_unsaved_templates)),
];

fn inputs<'a>(all: &'a Readings<'_>) -> impl Iterator<Item = (&'a str, &'a InputRecords)> {
    all.report.ledger.inputs.iter().filter_map(|input| Some((input.name.as_str(), input.records.as_ref()?)))
}

fn by_label(
    all: &Readings<'_>,
    out: &mut Samples<'_>,
    labels: impl Iterator<Item = &'static str>,
    counts: fn(&InputRecords) -> &BTreeMap<String, u64>,
) {
    for label in labels {
        inputs(all).for_each(|(input, records)| out.add(&[input, label], counts(records).get(label).unwrap_or(&0)));
    }
}
