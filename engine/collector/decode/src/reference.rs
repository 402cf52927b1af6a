//! Generates docs/reference/fields.md from the declarations next to each decoder.
//!
//! The members that are only written into payloads are declared here. A test checks that none is missing.

use std::fmt::Write as _;
use std::path::Path;

use eventstream_record::schema::{Declaration, Kind};
use eventstream_record::summary;
use eventstream_record::vocabulary::{ADDRESS_MARKS, FLOW_MARKS, decoded_kind};

use crate::{doubts, flow, statsd, syslog, text};

const RAW: &[Declaration] = &[("raw", Kind::Text, "The message as it was received. Only with `raw: true`.")];

const CONTINUED: &[Declaration] = &[(
    "continued",
    Kind::Any,
    "`true` if the header comes from an earlier line, and not from `raw`. Only with `raw`.",
)];

const MESSAGE: &[Declaration] = &[
    ("sampling_rate", Kind::Number, "N, only with `keep: 1/N`. Not available to the input's filters."),
    (
        "truncated",
        Kind::Any,
        "`true` if the record did not fit into an event. Any `raw` is omitted, then the text is cut by a quarter at a \
         time. Not available to the input's filters.",
    ),
];

const WINDOW: &[Declaration] = &[
    ("start", Kind::Time, "Start of the window."),
    ("end", Kind::Time, "End of the window. To get a rate, divide by `end` − `start`."),
    ("partial", Kind::Any, "`true` if the window was cut short or extended, or may lack records."),
];

const OPTIONAL_STATISTICS: &[Declaration] = &[
    ("median, std, sum_squares", Kind::Number, "Timers, with `statistics: all`."),
    (
        "count_90, mean_90, sum_90, sum_squares_90",
        Kind::Number,
        "Timers, with `statistics: all`: statistics of the values up to each percentile.",
    ),
    (
        "whole.value, whole.count",
        Kind::Number,
        "After a reload or restart within the flush: each statistic, including the earlier rows.",
    ),
    ("interval", Kind::Number, "In a partial row, or with `statistics: all`: the flush interval in seconds."),
];

const SUMMARY: &[Declaration] = &[
    ("count", Kind::Number, "Number of records."),
    ("FIELD", Kind::Number, "The total of a field in `sum`. It is named `sum_FIELD` if the row already has that name."),
    ("min_FIELD, max_FIELD", Kind::Number, "The extremes of a field in `min` or `max`. For a time, they are times."),
    ("distinct_FIELD", Kind::Number, "The estimated number of different values of a field in `distinct`."),
    ("other", Kind::Any, "`true` in the row that adds up the keys beyond `top` or `max_keys`."),
    ("whole_start", Kind::Time, "If a reload or restart may have published a part of the window: its full start."),
    ("whole_end", Kind::Time, "If a reload or stop closed the window early: the time at which it was due."),
    (
        "lossless",
        Kind::Any,
        "`true` if the row is `partial` only because of a reload, a graceful restart or late flows.",
    ),
    ("incomplete", Kind::Any, "`true` if a flow in the window has this field. The row is then `partial` too."),
    ("continues", Kind::Any, "`true` if earlier rows may cover the same time, as for late flows. Add them up."),
    ("error_bound", Kind::Number, "If a table was full: the most that any key lacks of the value that ranks it."),
];

const RATES: &[Declaration] = &[
    ("count_per_s, FIELD_per_s", Kind::Number, "The count and each sum, per second."),
    ("bits_per_s", Kind::Number, "8 × `bytes_per_s`, if the summary adds up `bytes`."),
    ("may_count_twice", Kind::Any, "`true` if an input with `mark_copies` has several routers, but no `external`."),
];

fn section(title: &str, introduction: &str, lists: &[&[Declaration]]) -> String {
    let mut page = format!("## {title}\n\n{introduction}\n\n| field | type | meaning |\n|---|---|---|\n");
    for (name, kind, meaning) in lists.concat() {
        let kind = match kind {
            Kind::Number => "number",
            Kind::Text => "text",
            Kind::Address => "IP address",
            Kind::Mac => "MAC address",
            Kind::Time => "time",
            // The only built-in fields of this kind are flags.
            Kind::Any => "boolean",
        };
        assert!(meaning.ends_with('.'), "the meaning of `{name}` must be a sentence");
        let _ = writeln!(page, "| `{}` | {kind} | {} |", name.replace(", ", "`, `"), meaning.trim());
    }
    page
}

fn page() -> String {
    let statsd_text = "One [row](../statsd.md) per series and flush. The input's filters and summaries see each value \
                       as a record with the first five fields, and with fields such as `tags.env`.";
    let summary_text = "A [summary](../summaries.md) row has the fields in `by`, and these:";
    let alert_text = "An [alert](../alerts.md) event has the fields of the summary's row, and these:";
    let sections = [
        section("syslog", "One record per [message](../decoders.md).", &[&syslog::DECLARED, RAW, CONTINUED, MESSAGE]),
        section("text", "One record per [line](../decoders.md).", &[&text::DECLARED, MESSAGE]),
        section(
            "flow",
            "One record per [flow](../flows.md) or sampled packet.",
            &[&flow::DECLARED, &FLOW_MARKS, &ADDRESS_MARKS, &doubts::DECLARED],
        ),
        section("statsd", statsd_text, &[&statsd::DECLARED, &statsd::TIMER_DECLARED, OPTIONAL_STATISTICS, WINDOW]),
        section("Summary rows", summary_text, &[WINDOW, SUMMARY]),
        section("Alert events", alert_text, &[RATES, &summary::ALERT_DECLARED]),
    ];
    sections.join("\n")
}

#[test]
fn the_field_reference_is_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    eventstream_settings::keep_current(&root, &[("docs/reference/fields.md", page())]);
}

#[test]
fn every_written_member_is_described() {
    let page = page();
    for source in
        [include_str!("syslog/mod.rs"), include_str!("text.rs"), include_str!("../../../common/record/src/rows.rs")]
    {
        for (name, _) in source.split("key!(\"").skip(1).filter_map(|rest| rest.split_once('"')) {
            assert!(page.contains(&format!("| `{name}` |")), "`{name}` has no declaration");
        }
    }
}

#[test]
fn filters_on_stored_records_know_the_type_of_every_field() {
    for &(name, kind, _) in
        [&syslog::DECLARED[..], RAW, &text::DECLARED, &flow::DECLARED, &statsd::DECLARED].into_iter().flatten()
    {
        assert_eq!(decoded_kind(name).unwrap_or(Kind::Any), kind, "{name}");
    }
}
