//! Conditions of the inputs that have a decoder, and of flow exporters.

use eventstream_metrics::{EventData, Finding};

use super::{Alert, Condition, Evidence, Findings, PROBLEM, Severity, WARNING, at_least_one};
use crate::health::overview::ExporterLoss;

/// The drop and refusal reasons that are caused by a limit, each with its fix.
const LIMITS: [(&str, &str); 10] = [
    ("exporters", "Raise the input's max_exporters, or restrict its senders with `allow`."),
    ("templates", "Raise the input's max_templates. `eventstream templates` lists the known ones."),
    (
        "options",
        "One address reports more than 1,024 sampling rates or drop counters, or too many interfaces. For rates, \
         set override_sampling_rate.",
    ),
    ("flows", "Sums may count running totals more than once. Raise the input's max_flows."),
    ("held_limit", "Make the exporters send their templates more often, or raise the input's max_held_bytes."),
    ("series_limit", "Look for ids in metric names and tags, or raise the input's max_series."),
    ("gauges", "A forgotten gauge continues from 0. Look for ids in metric names, or raise the input's max_series."),
    ("value_limit", "Shorten the input's flush, or raise its max_values."),
    ("too_large", "Shorten the records, or raise limits.frame_bytes."),
    ("rows", "Set `top` on large summaries, and check that rows fit in limits.frame_bytes."),
];

pub(super) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "input_undecodable",
        is_loss: true,
        title: "Input {} cannot decode some messages",
        remedy: "Inspect the samples with `eventstream dlq list --topic undecodable/NAME`.",
        alert: Alert::Rules(&["UndecodableMessages"]),
        detect: undecodable,
        ..WARNING
    },
    Condition {
        name: "template_missing",
        title: "Input {} has flows without a template or sampling rate",
        remedy: "Make the exporter send its templates and options more often. `eventstream templates` lists them.",
        alert: Alert::Rules(&["RecordsDropped"]),
        detect: missing_templates,
        ..WARNING
    },
    Condition {
        name: "input_limit_reached",
        title: "An input has reached a limit",
        remedy: "Raise the limit that the finding names; see docs/decoders.md#full-tables.",
        detect: reached_limits,
        ..PROBLEM
    },
    Condition {
        name: "summary_keys_overflow",
        title: "A summary has more keys than max_keys: {}",
        remedy: "Raise its max_keys, or group by fewer fields. If only the largest keys matter, set `top`.",
        detect: |all, out| {
            for summary in &all.report.overflowing_summaries {
                let detail = "In its last window, some keys have no row of their own, and count only in `other`.";
                let (topics, input) = EventData::of_summary(summary);
                let redaction = out.add(summary, detail).reveals([topics]);
                redaction.rename(input, format!("A summary of input {input} has more keys than max_keys"));
            }
        },
        ..WARNING
    },
    Condition {
        name: "statsd_series_omitted",
        title: "Input {} leaves series out of /metrics/statsd",
        remedy: "The log names one. Rename or drop it in a mapping file, or raise the input's prometheus.max_series.",
        detect: omitted_series,
        ..WARNING
    },
    Condition {
        name: "flow_totals_repeated",
        title: "Input {} may count some traffic twice after a crash",
        remedy: "Treat the incomplete sums as upper bounds. This ends once each older flow has been reported.",
        detect: repeated_totals,
        ..WARNING
    },
    Condition {
        name: "external_unmatched",
        title: "The `external` filter of input {} matches no interface",
        remedy: "Compare the filter with the fields of the flows. If this input has only internal routers, set \
                 `external: none`.",
        detect: |all, out| {
            for input in all.step.decoding_inputs().filter(|input| input.now.is_external_unmatched) {
                out.add(input.name, "Totals and alerts leave out all of its traffic.");
            }
        },
        ..WARNING
    },
    Condition {
        name: "exporter_loss",
        is_loss: true,
        title: "Flows are being lost before they reach the decoder",
        remedy: "If the `received` stage shows no losses, check the network path and the exporter's own drop counters.",
        alert: Alert::Rules(&["ExporterLoss"]),
        detect: sequence_gaps,
        ..PROBLEM
    },
    Condition {
        name: "exporter_drops",
        is_loss: true,
        title: "Flow exporters report drops of their own",
        remedy: "Sample fewer packets, or raise the device's export limit. `eventstream templates` shows which one.",
        alert: Alert::Rules(&["ExporterDrops"]),
        detect: exporter_drops,
        ..WARNING
    },
    Condition {
        name: "lookup_table_outdated",
        title: "Lookup table {} cannot be read, so its previous version stays in use",
        remedy: "Correct the file. The engine reads it again when it changes, but a restart would lose the table.",
        detect: |all, out| unread_tables(all, out, true),
        ..WARNING
    },
    Condition {
        name: "lookup_table_missing",
        title: "Lookup table {} has not been loaded, so its lookups find nothing",
        remedy: "Install or correct the file, or remove the lookup. The engine reads it when it appears. With \
                 `from: snmp`, the gateway writes it, so check the gateway's log.",
        detect: |all, out| unread_tables(all, out, false),
        ..WARNING
    },
    Condition {
        name: "lookup_table_stale",
        title: "Lookup table {} is not being refreshed, so names may be old or missing",
        remedy: "Check that the gateway is running, and that each router responds to SNMP. It retries automatically.",
        detect: |all, out| {
            for table in &all.report.lookup_tables {
                table.stale.iter().for_each(|reason| _ = out.add(&table.file, reason).reveals([EventData::Any]));
            }
        },
        ..WARNING
    },
    Condition {
        name: "reverse_dns_failing",
        title: "Reverse DNS queries are failing, so new senders have no names",
        remedy: "Check the servers in /etc/resolv.conf with `getent hosts ADDRESS`. The engine retries automatically.",
        detect: |all, out| {
            all.report.reverse_dns_error.iter().for_each(|error| _ = out.add("", error).reveals([EventData::Any]));
        },
        ..WARNING
    },
    Condition {
        name: "templates_unsaved",
        title: "Flow templates cannot be saved",
        remedy: "See the log for the cause. The engine retries automatically.",
        alert: Alert::Rules(&["TemplatesUnsaved"]),
        detect: |all, out| {
            let detail = "After a restart, flows would wait until their exporters send the templates again.";
            out.add_some(all.report.has_unsaved_templates.then_some(detail));
        },
        ..WARNING
    },
];

fn undecodable(all: &Evidence<'_>, out: &mut Findings) {
    for input in all.step.decoding_inputs() {
        let mut invalid = input.growing(|records| &records.undecodable);
        // A malformed statsd line also makes its message undecodable.
        invalid.extend(input.growing(|records| &records.dropped).iter().filter(|(why, _)| *why == "unsupported"));
        let parts: Vec<String> = invalid.iter().map(|(why, rate)| format!("{}/s {why}", at_least_one(*rate))).collect();
        if !parts.is_empty() {
            let finding = out.add(input.name, parts.join(", ") + ".");
            finding.remedy = finding.remedy.replace("NAME", input.name);
        }
    }
}

fn unread_tables(all: &Evidence<'_>, out: &mut Findings, was_loaded: bool) {
    for table in all.report.lookup_tables.iter().filter(|table| table.entries.is_some() == was_loaded) {
        table.error.iter().for_each(|error| _ = out.add(&table.file, error).reveals([EventData::Any]));
    }
}

fn missing_templates(all: &Evidence<'_>, out: &mut Findings) {
    for input in all.step.decoding_inputs() {
        let detail =
            format!("{} sets of flow data are waiting for their template or rate.", input.now.waiting_for_template);
        let expired = input.rate(|records| records.dropped.get("no_template").copied().unwrap_or(0));
        if expired > 0.0 {
            let detail = format!("{detail} {}/s have timed out.", at_least_one(expired));
            out.add(input.name, detail).severity = Severity::Problem;
        } else if input.now.waiting_for_template > 0 {
            out.add(input.name, detail);
        }
    }
}

fn omitted_series(all: &Evidence<'_>, out: &mut Findings) {
    for input in all.step.decoding_inputs() {
        let mut omitted =
            input.now.prometheus.iter().filter(|page| page.is_scraped).flat_map(|page| &page.last_omitted);
        let parts: Vec<String> = omitted.clone().map(|(reason, count)| format!("{count} {reason}")).collect();
        if !parts.is_empty() {
            let finding = out.add(input.name, format!("In the last flush: {}.", parts.join(", ")));
            if omitted.any(|(reason, _)| reason == "limit") {
                name_largest_sender(all, finding, input.name, "limit");
            }
        }
    }
}

fn repeated_totals(all: &Evidence<'_>, out: &mut Findings) {
    for input in all.step.decoding_inputs() {
        let rate = input.rate(|records| records.refused.get("flows_before_crash").copied().unwrap_or(0));
        if rate > 0.0 {
            out.add(
                input.name,
                format!("{} running totals/s of older flows are marked as incomplete.", at_least_one(rate)),
            );
        }
    }
}

fn exporter_drops(all: &Evidence<'_>, out: &mut Findings) {
    let rate = all.step.rate(|report| {
        let drops = report.exporters.iter().flat_map(|exporter| &exporter.dropped);
        // Some probes count all traffic that is not IP as ignored.
        drops.filter(|(kind, _)| *kind != "ignored_packets").map(|(_, count)| *count).fold(0, u64::saturating_add)
    });
    let detail = || format!("{} samples, packets or flows/s are missing from sums.", at_least_one(rate));
    out.add_some((rate > 0.0).then(detail));
}

fn reached_limits(all: &Evidence<'_>, out: &mut Findings) {
    for input in all.step.decoding_inputs() {
        let rows = vec![("rows", input.rate(|records| records.rows.dropped))];
        let rates = [input.growing(|counts| &counts.refused), input.growing(|counts| &counts.dropped), rows].concat();
        for (limit, remedy) in LIMITS {
            if let Some((_, rate)) = rates.iter().find(|(reason, rate)| *reason == limit && *rate > 0.0) {
                let detail = format!("{}/s are being refused or dropped.", at_least_one(*rate));
                let finding = out.add(&format!("{}: {limit}", input.name), detail);
                finding.title = format!("Input {} has reached a limit: {limit}", input.name);
                finding.remedy = remedy.into();
                name_largest_sender(all, finding, input.name, limit);
            }
        }
    }
}

fn name_largest_sender(all: &Evidence<'_>, finding: &mut Finding, input: &str, limit: &str) {
    let counts = all.report.senders.iter().find(|counts| counts.input == input);
    let Some(address) = counts.and_then(|counts| counts.largest.get(limit)) else { return };
    finding.reveals([EventData::input_sender(input, address)]).detail = finding.detail.clone();
    finding.detail += &format!(" The sender with the most entries is {address}.");
}

fn sequence_gaps(all: &Evidence<'_>, out: &mut Findings) {
    let losing = || all.overview.exporter_losses.iter().filter(|exporter| exporter.lost_per_s > 0.0);
    let worst = losing().max_by(|one, other| one.lost_per_s.total_cmp(&other.lost_per_s));
    let Some(ExporterLoss { name, input, source, lost_per_s, unit, .. }) = worst else { return };
    let (rate, count) = (at_least_one(*lost_per_s), losing().count());
    let detail =
        |name: &str| format!("{rate} {unit}/s are missing from the sequence of {name}. Exporters with gaps: {count}.");
    let redaction = out.add("", detail(name)).reveals([EventData::input_sender(input, source)]);
    redaction.detail = detail(&format!("an exporter on input {input}"));
}
