//! Formats the report as text: the periodic status line, and the tables printed by `status` and at shutdown.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::io::IsTerminal as _;
use std::sync::LazyLock;

use eventstream_control::health;
use eventstream_control::health::overview::short;
use eventstream_metrics::{
    ApplicationReport, BridgeReport, ByReason, Finding, InputFlow, Ledger, QueueReport, Report, RunnerReport, Rx,
};
use eventstream_text::escape::{escaped, escaped_json};

/// Number of events from which their average CPU time is shown. With fewer, it is mostly that of startup and timers.
const AVERAGED_EVENTS_MIN: u64 = 10_000;

/// Prepares JSON for standard output. On a terminal, also escapes the control characters that JSON allows in strings.
pub fn json_for_stdout(json: String) -> String {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| std::io::stdout().is_terminal());
    if *IS_TERMINAL { escaped_json(json) } else { json }
}

/// Formats the periodic status line from the difference between two reports.
#[derive(Debug, Default)]
pub struct StatusLine {
    before: Report,
}

/// Returns the utilization of the busiest runner between two reports, in percent.
fn busiest(now: &Report, before: &Report) -> u64 {
    let share = |(index, runner): (usize, &RunnerReport)| {
        let (busy_ns, elapsed_ns) = before.runners.get(index).map_or((0, 0), |old| (old.busy_ns, old.elapsed_ns));
        runner.busy_ns.saturating_sub(busy_ns) * 100 / runner.elapsed_ns.saturating_sub(elapsed_ns).max(1)
    };
    now.runners.iter().enumerate().map(share).max().unwrap_or(0).min(100)
}

fn completed(report: &Report) -> u64 {
    let events = &report.ledger.events;
    events.processed.total() + events.discarded + events.duplicate
}

fn drops(report: &Report) -> u64 {
    let Ledger { datagrams, events, .. } = &report.ledger;
    let kernel = &datagrams.kernel;
    kernel.rx_dropped + kernel.rx_ring_full + kernel.redirect_failed + datagrams.socket_dropped + total(&events.lost)
}

fn total(reasons: &ByReason) -> u64 {
    reasons.values().sum()
}

/// Formats a number with thousands separators, for example `1234567` as `1,234,567`.
fn grouped(count: u64) -> String {
    match count {
        ..1000 => count.to_string(),
        _ => format!("{},{:03}", grouped(count / 1000), count % 1000),
    }
}

fn micros(ns: u64) -> String {
    format!("{:.1}", ns as f64 / 1e3)
}

impl StatusLine {
    /// Returns the status line for `report`. Rates cover the time since the previous report.
    pub fn next(&mut self, report: &Report) -> String {
        let before = std::mem::replace(&mut self.before, report.clone());
        let seconds = (report.seconds - before.seconds).max(1e-3);
        let rate = |count: fn(&Report) -> u64| count(report).saturating_sub(count(&before)) as f64 / seconds;
        let queued: u64 = report.depths.values().sum::<u64>() + report.backlog.events;
        let pool = &report.frames;
        let (span, p50, p99) = report.latency_ns.headline();
        let mut line = format!(
            "{:>5.0}s {:<9} {:>7} dgram/s {:>7} events/s {:>6.2} Gbit/s  queued {:>6}  frames {:>3}% free  drops {:>7}/s  dead {:>6}  busy {:>3}%  {span} p50 {} p99 {} µs",
            report.seconds,
            report.state,
            short(rate(|report| report.ledger.datagrams.consumed + report.ledger.datagrams.socket_received)),
            short(rate(completed)),
            rate(|report| report.counters.get("bytes_received").copied().unwrap_or(0)) * 8.0 / 1e9,
            queued,
            (pool.free + pool.kernel) * 100 / pool.slots.max(1),
            short(rate(drops)),
            short(total(&report.ledger.events.dead_lettered) as f64),
            busiest(report, &before),
            micros(p50),
            micros(p99),
        );
        let malformed_per_s = rate(|report| total(&report.ledger.datagrams.malformed));
        if malformed_per_s > 0.0 {
            line += &format!("  malformed {}/s", short(malformed_per_s));
        }
        // Any user can read this line through systemd, so it shows no more than `/readyz` does.
        let is_shown = |finding: &&Finding| finding.unready_reason.is_some() && finding.condition != report.state;
        if let Some(finding) = health::findings(report).iter().find(is_shown) {
            line += format!("  {}: {}", label(finding), finding.subject).trim_end_matches(": ");
        }
        line
    }
}

/// Formats a condition's name, for example `disk_full` as `DISK FULL`.
fn label(finding: &Finding) -> String {
    finding.condition.to_uppercase().replace('_', " ")
}

/// Formats the terminal output of `eventstream status`: the state and throughput, followed by the ledger and latencies.
pub fn status_page(report: &Report) -> String {
    let Report { run_id, seconds, state, state_transitions, rates, frames, queues, .. } = report;
    let free = (frames.free + frames.kernel) * 100 / frames.slots.max(1);
    let mut out = format!(
        "{state} for {seconds:.0} s, state changes: {state_transitions}, run {run_id}\n{} datagrams/s, {} \
         events/s, {:.2} Gbit/s on average; {free}% of frame slots free\n",
        short(rates.datagrams_per_s),
        short(rates.events_per_s),
        rates.bits_per_s / 1e9,
    );
    for finding in health::findings(report) {
        // Findings can contain names that clients chose.
        let [title, detail, remedy] =
            [&finding.title, &finding.detail, &finding.remedy].map(|text| escaped(text.as_bytes()));
        let _ = writeln!(out, "{}: {detail}\n  {title}. {remedy}", label(&finding));
    }
    if let Some(restart) = &report.restart {
        let _ = writeln!(out, "{restart}");
    }
    for BridgeReport { name, state, delivered, skipped, rejected, last_error, .. } in &report.bridges {
        let error = last_error.as_ref().map(|error| format!("; last error: {error}")).unwrap_or_default();
        let line =
            format!("bridge {name} {state}: {delivered} delivered, {skipped} skipped, {rejected} rejected{error}");
        let _ = writeln!(out, "{}", escaped(line.as_bytes()));
    }
    out += &application_lines(&report.application);
    out += &queue_lines(queues);
    let _ = write!(out, "\n{}", ledger_table(report));
    if !report.ledger.balanced {
        out +=
            "  The counters were read while the engine was running, so any differences are due to events in flight.\n";
    }
    let _ = write!(out, "\n{}", time_table(report));
    out
}

/// Returns the total of each of an application's counters, and the first values of each gauge.
fn application_lines(ApplicationReport { counters, gauges, .. }: &ApplicationReport) -> String {
    const VALUES_MAX: usize = 16;
    let mut out = String::new();
    for (name, counter) in counters {
        let total: u128 = counter.series.iter().map(|series| u128::from(series.value)).sum();
        let _ = writeln!(out, "application {name}: {total}");
    }
    for (name, gauge) in gauges {
        let all = &gauge.series;
        let values = all.iter().take(VALUES_MAX).map(|series| {
            let labels: String = series.labels.iter().map(|(label, value)| format!(" {label}={value}")).collect();
            format!("{} in {}{}", series.text(), series.worker, escaped(labels.as_bytes()))
        });
        let more = (all.len() > VALUES_MAX).then(|| "and more in /metrics".to_owned());
        let _ = writeln!(out, "application {name}: {}", Vec::from_iter(values.chain(more)).join(", "));
    }
    out
}

/// Formats one line per queue. A reason that applies to consecutive queues appears only for the first.
pub fn queue_lines(queues: &[QueueReport]) -> String {
    let (mut out, mut previous) = (String::new(), "");
    for QueueReport { iface, queue, mode, reason, .. } in queues {
        let is_new = std::mem::replace(&mut previous, reason) != reason && !reason.is_empty();
        let reason = if is_new { format!("  ({reason})") } else { String::new() };
        let _ = writeln!(out, "queue {iface}:{queue} {mode}{reason}");
    }
    out
}

/// Formats the ledger as a table of datagram and event counts by outcome.
pub fn ledger_table(report: &Report) -> String {
    let mut table = Table::default();
    let ledger = &report.ledger;
    let (d, t, e) = (&ledger.datagrams, &ledger.tcp_frames, &ledger.events);
    let has_xdp = d.program_runs + d.consumed > 0 || report.queues.iter().any(|queue| queue.mode != "socket");
    if has_xdp {
        table.head("packets seen by the XDP program", d.program_runs);
    }
    table.row("steered into AF_XDP", d.steered);
    table.reasons("passed to the kernel: ", &d.passed_reasons);
    table.row("refused (draining)", d.refused);
    table.row("filtered (wrong checksum)", d.filtered);
    table.row("refused (source not allowed)", d.source_refused);
    table.row("refused (source over rate limit)", d.source_over_rate);
    if has_xdp {
        table.head("steered into AF_XDP", d.steered);
    }
    table.row("consumed", d.consumed);
    table.row("dropped by the kernel: rx_dropped", d.kernel.rx_dropped);
    table.row("dropped by the kernel: rx_ring_full", d.kernel.rx_ring_full);
    table.row("dropped by the kernel: redirect_failed", d.kernel.redirect_failed);
    table.note("of these, fill ring empty", d.kernel.fill_ring_empty);
    table.head("datagrams from the kernel socket", d.socket_received);
    table.note("dropped before that: socket_dropped", d.socket_dropped);
    table.note("of these, while draining", d.socket_refused);
    table.note("of these, between two runs", d.socket_restart_dropped);
    table.note("refused: source not allowed", d.socket_source_refused);
    table.note("refused: source over rate limit", d.socket_source_over_rate);
    table.note("truncated", d.truncated);
    table.head("datagrams received", d.consumed + d.socket_received);
    table.row("parsed", d.parsed);
    table.reasons("malformed: ", &d.malformed);
    table.head("TCP frames", t.found);
    table.row("accepted", t.accepted);
    table.row("control", t.control);
    table.row("refused (not authorized to publish)", t.refused);
    table.reasons("malformed: ", &t.malformed);
    table.head("events accepted", e.accepted);
    table.note("plus replayed dead letters", e.replayed);
    table.note("plus events from cluster nodes", e.from_nodes);
    table.note("plus events from the previous run", e.inherited);
    table.note("plus events emitted by handlers", e.emitted);
    table.row("processed realtime", e.processed.realtime);
    table.row("processed transactional", e.processed.transactional);
    table.row("processed batch", e.processed.batch);
    table.row("discarded by handlers", e.discarded);
    table.row("handed over to the next run", e.handed_over);
    table.row("forwarded to the cluster's leader", e.forwarded);
    table.row("returned to their senders", e.returned);
    table.row("duplicate", e.duplicate);
    table.note("deduplication ids evicted early", report.dedup.map_or(0, |dedup| dedup.evicted_early));
    table.reasons("dead-lettered: ", &e.dead_lettered);
    table.reasons("lost: ", &e.lost);
    table.row("in flight", e.in_flight);
    table.note("of these, in the backlog", ledger.stages.backlog);
    table.note("links to stalled workers", report.stalled_links);
    for InputFlow { name, datagrams, events, sequence, lines_refused, stream, records, copies, .. } in &ledger.inputs {
        table.head(&format!("events from input {name}"), *events);
        if let Some(datagrams) = datagrams {
            table.note("datagrams", datagrams.received);
            table.note("of these, malformed", datagrams.malformed);
        }
        if let Some(sequence) = sequence {
            table.note("missing sequence numbers", sequence.missing);
            table.note("sequence resets", sequence.resets);
            table.note("sequence not tracked", sequence.untracked);
        }
        table.note("messages refused: too long or truncated", *lines_refused);
        if let Some(stream) = stream {
            table.note("bytes refused", stream.refused_bytes);
            table.note("connections refused", stream.connections_refused);
            table.note("connections interrupted", stream.connections_interrupted);
        }
        if let Some(records) = records {
            table.reasons("undecodable: ", &records.undecodable);
            table.head(&format!("records decoded by input {name}"), records.decoded);
            table.row("kept", records.kept);
            table.row("filtered", records.filtered);
            table.row("sampled out", records.sampled_out);
            table.row("summarized only", records.summarized_only);
            table.note("waiting for a template", records.waiting_for_template);
            table.reasons("dropped: ", &records.dropped);
            table.note("summary rows published", records.rows.published);
            table.note("summary rows dropped", records.rows.dropped);
        }
        for copies in copies {
            table.head(&format!("copies of input {name} to {}", copies.name), copies.offered);
            table.row("sent", copies.sent);
            table.note("waiting", copies.waiting);
            table.reasons("dropped: ", &copies.dropped);
        }
    }
    let acks = &ledger.acks;
    if acks.asked > 0 {
        table.head("acknowledgements requested", acks.asked);
        table.row("sent", acks.sent);
        table.row("undeliverable", acks.undeliverable);
        table.row("outstanding", acks.outstanding);
    }
    let subscriptions = &ledger.subscriptions;
    if subscriptions.matched + subscriptions.filtered + subscriptions.overflowed > 0 {
        table.head("events for subscriptions", subscriptions.matched + subscriptions.redelivered);
        table.row("delivered", subscriptions.delivered);
        table.reasons("dropped: ", &subscriptions.dropped);
        table.row("waiting", subscriptions.waiting);
        table.note("filtered out by `where`", subscriptions.filtered);
        table.note("live events dropped for all subscribers", subscriptions.overflowed);
    }
    table.head("dead letters held", ledger.dlq.held);
    table.note("evicted to free space", ledger.dlq.evicted);
    let mut out = table.0;
    if let Some(pktgen) = &report.pktgen {
        let _ = writeln!(out, "{pktgen}");
    }
    let _ = writeln!(out, "balanced: {}", ledger.balanced);
    for imbalance in &ledger.imbalances {
        let _ = writeln!(out, "  {imbalance}");
    }
    for drops in report.nic_drops.iter().filter(|drops| drops.has_loss()) {
        let _ = writeln!(out, "not in the ledger: {drops}");
    }
    out
}

/// Formats a table of latency percentiles and the CPU time that each runner spends per event.
pub fn time_table(report: &Report) -> String {
    let latency = &report.latency_ns;
    let mut out = format!("{:<44}{:>10}{:>10}{:>10}{:>10}\n", "time in µs", "p50", "p99", "p99.9", "max");
    for (name, span) in latency.named() {
        let is_from_dequeue = name == "rx_to_handler" && latency.rx_is == Rx::Consumed;
        let mut name = name.replace("_to_", " to ");
        if is_from_dequeue {
            name += " (without kernel queue)";
        }
        let [p50, p99, p999, max] = [span.p50, span.p99, span.p999, span.max].map(micros);
        let _ = writeln!(out, "  {name:<42}{p50:>10}{p99:>10}{p999:>10}{max:>10}");
    }
    for RunnerReport { name, busy_share, busy_ns_per_event, .. } in &report.runners {
        let what = format!("runner {name} busy");
        let has_average = report.ledger.events.accepted >= AVERAGED_EVENTS_MIN;
        let cost = if has_average { format!(" {busy_ns_per_event:>9.1} ns per event") } else { String::new() };
        let _ = writeln!(out, "{what:<44}{:>9.1}%{cost}", busy_share * 100.0);
    }
    out
}

/// A two-column text table. Headings are always shown; rows and notes are omitted when their count is zero.
#[derive(Default)]
struct Table(String);

impl Table {
    fn head(&mut self, what: &str, count: u64) {
        let _ = writeln!(self.0, "{what:<44}{:>18}", grouped(count));
    }

    fn row(&mut self, what: &str, count: u64) {
        if count > 0 {
            let _ = writeln!(self.0, "  {what:<42}{:>18}", grouped(count));
        }
    }

    fn reasons(&mut self, prefix: &str, reasons: &BTreeMap<impl Display, u64>) {
        reasons.iter().for_each(|(reason, count)| self.row(&format!("{prefix}{reason}"), *count));
    }

    /// Adds an informational row that is not part of any total.
    fn note(&mut self, what: &str, count: u64) {
        self.row(&format!("({what})"), count);
    }
}

#[cfg(test)]
mod tests {
    use eventstream_metrics::DiskTrouble;

    use super::*;

    #[test]
    fn the_status_shows_a_condition_that_only_a_newer_engine_knows() {
        let report = r#"{"findings": [{"condition": "new_one", "severity": "notice", "title": "New\u001b"}]}"#;
        let page = status_page(&serde_json::from_str(report).unwrap());
        assert!(page.contains("NEW ONE") && !page.contains('\x1b'), "{page}");
    }

    #[test]
    fn the_ledger_has_xdp_rows_only_if_a_queue_uses_xdp() {
        for (mode, has_rows) in [("socket", false), ("xdp-generic-copy", true)] {
            let queue = QueueReport {
                iface: "eth0".into(),
                queue: 0,
                agent: String::new(),
                mode: mode.into(),
                reason: String::new(),
            };
            let table = ledger_table(&Report { queues: vec![queue], ..Report::default() });
            assert_eq!(table.contains("XDP"), has_rows, "{mode}");
        }
    }

    #[test]
    fn the_time_per_event_needs_enough_events() {
        let mut report = Report { runners: vec![RunnerReport::default()], ..Report::default() };
        for (accepted, is_shown) in [(AVERAGED_EVENTS_MIN - 1, false), (AVERAGED_EVENTS_MIN, true)] {
            report.ledger.events.accepted = accepted;
            assert_eq!(time_table(&report).contains("ns per event"), is_shown, "{accepted} events");
        }
    }

    #[test]
    fn long_numbers_are_grouped() {
        let grouped: Vec<String> = [0, 999, 1000, 1_234_567].into_iter().map(grouped).collect();
        assert_eq!(grouped, ["0", "999", "1,000", "1,234,567"]);
    }

    #[test]
    fn a_full_disk_is_in_the_status_line_and_on_the_page() {
        let mut report = Report::default();
        assert!(!StatusLine::default().next(&report).contains("DISK"));
        let (what, error) = ("event log default".to_owned(), "no space".to_owned());
        report.disk_troubles.push(DiskTrouble { what, disk_full: true, error });
        assert!(StatusLine::default().next(&report).ends_with("DISK FULL: event log default"));
        assert!(status_page(&report).contains("DISK FULL: event log default: no space\n"));
    }

    #[test]
    fn a_stalled_log_is_in_the_status_line_and_on_the_page() {
        for is_log_stalled in [false, true] {
            let report = Report { is_log_stalled, ..Report::default() };
            let texts = [StatusLine::default().next(&report), status_page(&report)];
            assert_eq!(texts.map(|text| text.contains("LOG STALLED")), [is_log_stalled; 2]);
        }
    }
}
