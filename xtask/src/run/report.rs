//! Reconciles the engine's report with the generators' counts.
//!
//! The engine only counts traffic that reached it, so the generator and link counters supply the rest. Every datagram
//! sent must have been dropped by the link, dropped by the kernel, or validated by the engine.

use eventstream_support::load::Sent;
use eventstream_support::totals::Totals;
use serde_json::{Value, json};

use super::latency::Latency;

/// The measurements of one phase.
#[derive(Clone, Debug)]
pub struct PhaseResult {
    pub name: String,
    pub sent: Sent,
    /// The change in the engine's ledger during this phase.
    pub engine: Totals,
    pub latency: Option<Latency>,
}

impl PhaseResult {
    /// Returns the number of events processed or deduplicated per second, across all loads.
    pub fn handled_per_s(&self) -> f64 {
        let ended = self.engine.processed + self.engine.duplicate;
        if self.sent.seconds > 0.0 { ended as f64 / self.sent.seconds } else { 0.0 }
    }

    /// Returns the number of sent datagrams that are not accounted for by any counter. The result is negative if the
    /// engine saw more than the generators reported.
    pub fn unattributed_datagrams(&self) -> i64 {
        let known = self.sent.link_dropped
            + self.engine.parsed
            + self.engine.malformed
            + self.engine.lost_datagrams().iter().map(|(_, count)| count).sum::<u64>();
        difference(self.sent.datagrams, known)
    }

    /// Returns the number of events sent but not accepted. Returns `None` if any datagram was lost or malformed,
    /// because the engine cannot count its events.
    pub fn unattributed_events(&self) -> Option<i64> {
        let lost = self.sent.link_dropped + self.engine.lost_datagrams().iter().map(|(_, count)| count).sum::<u64>();
        (lost == 0 && self.engine.malformed == 0).then(|| difference(self.sent.events, self.engine.accepted))
    }

    pub fn to_json(&self) -> Value {
        let per_second = |count: f64| {
            if self.sent.seconds > 0.0 { count / self.sent.seconds } else { 0.0 }
        };
        let engine = &self.engine;
        let mut loss = json!({
            "link_dropped": self.sent.link_dropped, "dead_lettered": engine.dead_lettered, "lost": engine.lost,
        });
        for (place, count) in engine.lost_datagrams() {
            loss[place] = count.into();
        }
        json!({
            "name": self.name,
            "seconds": self.sent.seconds,
            "rates": {
                "datagrams_per_s": per_second(engine.parsed as f64),
                "events_per_s": per_second(engine.processed as f64),
                "bits_per_s": per_second(engine.bits),
            },
            "busy_share": engine.busy_share(),
            "busy_ns_per_event": engine.busy_ns_per_event(),
            "latency_p99_ns": self.latency.map(|latency| latency.p99_ns),
            "loss": loss,
            "load": self.sent.to_json(),
            "events": {
                "accepted": engine.accepted, "processed": engine.processed, "duplicate": engine.duplicate,
                "malformed_datagrams": engine.malformed,
            },
            "unattributed": {"datagrams": self.unattributed_datagrams(), "events": self.unattributed_events()},
        })
    }
}

fn difference(larger: u64, smaller: u64) -> i64 {
    larger as i64 - smaller as i64
}

/// Adds the generator counts and the phase results to the engine's report. Without `load`, returns the report
/// unchanged.
pub fn merge(mut report: Value, load: Option<&Sent>, phases: &[PhaseResult]) -> Value {
    if let Some(load) = load {
        report["load"] = load.to_json();
        report["phases"] = phases.iter().map(PhaseResult::to_json).collect();
    }
    report
}

/// Formats one row per phase, with the number of datagrams sent, parsed and dropped.
pub fn summary(phases: &[PhaseResult]) -> String {
    let row = |cells: [&str; 6]| {
        let [name, rest @ ..] = cells;
        format!("{name:<12}{}\n", rest.map(|cell| format!("{cell:>15}")).concat())
    };
    let mut text = String::new();
    for phase in phases {
        if text.is_empty() {
            text = format!("\n{}", row(["phase", "events/s", "datagrams sent", "parsed", "dropped", "unaccounted"]));
        }
        let (sent, parsed, unaccounted) =
            (phase.sent.datagrams as i64, phase.engine.parsed as i64, phase.unattributed_datagrams());
        let [rate, sent, parsed, dropped, unaccounted] =
            [phase.handled_per_s() as i64, sent, parsed, sent - parsed - unaccounted, unaccounted].map(grouped);
        text += &row([&phase.name, &rate, &sent, &parsed, &dropped, &unaccounted]);
    }
    text
}

/// Formats a detailed breakdown of each phase, with one line per outcome or drop location.
pub fn table(phases: &[PhaseResult]) -> String {
    let mut text = String::new();
    for phase in phases {
        let (sent, engine) = (&phase.sent, &phase.engine);
        let rate = if sent.seconds > 0.0 { engine.processed as f64 / sent.seconds / 1e6 } else { 0.0 };
        text.push_str(&format!(
            "\n{}: {:.1} s, {rate:.2} million events/s handled, busy {:.0}%, {:.1} ns per event\n",
            phase.name,
            sent.seconds,
            engine.busy_share() * 100.0,
            engine.busy_ns_per_event(),
        ));
        let mut line = |what: &str, count: i64, always: bool| {
            if always || count != 0 {
                text.push_str(&format!("  {what:<44} {:>16}\n", grouped(count)));
            }
        };
        line("datagrams sent", sent.datagrams as i64, true);
        line("  dropped by the link before the engine", sent.link_dropped as i64, false);
        for (place, count) in engine.lost_datagrams() {
            line(&format!("  {place}"), count as i64, false);
        }
        line("  malformed", engine.malformed as i64, false);
        line("  parsed", engine.parsed as i64, true);
        line("  not attributed", phase.unattributed_datagrams(), true);
        line("events sent, including TCP", sent.events as i64, true);
        line("  accepted", engine.accepted as i64, true);
        line("    handled", engine.processed as i64, true);
        line("    duplicate", engine.duplicate as i64, false);
        line("    dead-lettered", engine.dead_lettered as i64, false);
        line("    lost", engine.lost as i64, false);
        line("    still in flight", engine.in_flight as i64, false);
        match phase.unattributed_events() {
            Some(count) => line("  not attributed", count, true),
            None => text.push_str(
                "  the rest were in datagrams that were dropped before the engine could count their events\n",
            ),
        }
    }
    text
}

/// Formats a number with thousands separators, such as 1,234,567.
pub fn grouped(number: i64) -> String {
    let digits = number.unsigned_abs().to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    if number < 0 { format!("-{text}") } else { text }
}

#[cfg(test)]
mod tests {
    use eventstream_support::totals::is_balanced;

    use super::*;

    fn phase(sent: Sent, engine: Totals) -> PhaseResult {
        PhaseResult { name: "paced".into(), sent, engine, latency: None }
    }

    #[test]
    fn every_datagram_is_attributed_or_reported_missing() {
        let sent = Sent { datagrams: 100, link_dropped: 5, events: 230, seconds: 2.0, ..Sent::default() };
        let engine = Totals { parsed: 80, malformed: 5, rx_dropped: 9, processed: 46, ..Totals::default() };
        let result = phase(sent, engine);
        assert_eq!(result.unattributed_datagrams(), 1);
        assert_eq!(result.unattributed_events(), None);
        let json = result.to_json();
        assert_eq!(json["loss"]["link_dropped"], 5);
        assert_eq!(json["loss"]["rx_dropped"], 9);
        assert_eq!(json["rates"]["events_per_s"], 23.0);
        assert!(table(&[result]).contains("not attributed"));
    }

    #[test]
    fn a_phase_without_loss_accounts_for_its_events() {
        let sent = Sent { datagrams: 10, events: 230, seconds: 1.0, ..Sent::default() };
        let engine = Totals { parsed: 10, accepted: 230, processed: 228, duplicate: 2, ..Totals::default() };
        assert_eq!(phase(sent, engine).unattributed_events(), Some(0));
    }

    #[test]
    fn the_engines_report_is_kept_and_added_to() {
        let engine = json!({"seconds": 1.0, "ledger": {"balanced": true, "datagrams": {"parsed": 1}}});
        let sent = Sent { datagrams: 3, events: 4, link_dropped: 2, ..Sent::default() };
        let merged = merge(engine.clone(), Some(&sent), &[phase(sent, Totals::default())]);
        assert_eq!(merged["ledger"], engine["ledger"]);
        assert_eq!(merged["load"]["sent_datagrams"], 3);
        assert_eq!(merged["load"]["link_dropped"], 2);
        assert_eq!(merged["phases"][0]["name"], "paced");
        assert!(is_balanced(&merged));
        assert_eq!(merge(engine.clone(), None, &[]), engine);
        assert!(!is_balanced(&Value::Null));
    }

    #[test]
    fn the_summary_accounts_for_every_datagram() {
        let sent = Sent { datagrams: 1000, link_dropped: 6, seconds: 2.0, ..Sent::default() };
        let engine = Totals { parsed: 980, rx_dropped: 9, processed: 46, ..Totals::default() };
        let text = summary(&[phase(sent, engine)]);
        let cells: Vec<&str> = text.lines().last().unwrap().split_whitespace().skip(1).collect();
        assert_eq!(cells, ["23", "1,000", "980", "15", "5"]);
        assert_eq!(summary(&[]), "");
    }

    #[test]
    fn numbers_are_grouped() {
        assert_eq!(grouped(0), "0");
        assert_eq!(grouped(999), "999");
        assert_eq!(grouped(-1234567), "-1,234,567");
    }
}
