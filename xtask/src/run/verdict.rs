//! Sums up the demonstration in plain words: the rate, the latency and the loss of its paced phase.

use super::latency::Start;
use super::report::{PhaseResult, grouped};

/// Describes a run whose ledger balances. Returns `None` if it did not reach its paced phase.
pub fn text(phases: &[PhaseResult], has_xdp: bool) -> Option<String> {
    let (paced, floods) = phases.split_last().filter(|(last, _)| last.name == "paced")?;
    let unaccounted: u64 = phases.iter().map(|phase| phase.unattributed_datagrams().unsigned_abs()).sum();
    let accounting = match unaccounted {
        0 if floods.iter().all(|phase| lost_events(phase) == 0) => "Every datagram is accounted for.".to_owned(),
        0 => {
            "The drops before the paced phase were provoked on purpose, and every datagram is accounted for.".to_owned()
        }
        count => format!("The senders' and the engine's counts differ by {} datagrams.", grouped(count as i64)),
    };
    let events = rate(paced.handled_per_s());
    let datagrams = rate(if paced.sent.seconds > 0.0 { paced.engine.parsed as f64 / paced.sent.seconds } else { 0.0 });
    let path = if has_xdp { "AF_XDP" } else { "a UDP socket" };
    let latency = grouped(paced.latency?.p99_ns.div_ceil(1000) as i64);
    let omitted = match paced.latency?.start {
        Start::Read => {
            "\nXDP has no timestamps here, so that leaves out the wait in the rx ring, including wakeup coalescing."
        }
        Start::Xdp | Start::Socket => "",
    };
    let (word, loss) = match lost_events(paced) {
        0 => (if unaccounted == 0 { "Success" } else { "Result" }, "none".to_owned()),
        count => ("Result", format!("{} of {}", grouped(count as i64), grouped(paced.sent.events as i64))),
    };
    Some(format!(
        "{accounting}\n{word}: the engine handled {events} events/s in {datagrams} datagrams/s through {path} \
         with a p99 latency of {latency} µs, and lost {loss}.{omitted}"
    ))
}

fn rate(per_s: f64) -> String {
    if per_s >= 1e6 { format!("{:.1} million", per_s / 1e6) } else { grouped(per_s as i64) }
}

fn lost_events(PhaseResult { sent, engine, .. }: &PhaseResult) -> u64 {
    sent.events.saturating_sub(engine.processed + engine.duplicate)
}

#[cfg(test)]
mod tests {
    use eventstream_support::load::Sent;
    use eventstream_support::totals::Totals;

    use super::*;
    use crate::run::latency::Latency;

    #[test]
    fn only_a_paced_phase_without_loss_is_a_success() {
        let phase = |name: &str, parsed, rx_dropped| PhaseResult {
            name: name.into(),
            sent: Sent { datagrams: 100, events: 1000, seconds: 2.0, ..Sent::default() },
            engine: Totals { parsed, rx_dropped, processed: 10 * parsed, ..Totals::default() },
            latency: Some(Latency { start: Start::Xdp, p50_ns: 900, p99_ns: 7_100, p999_ns: 9_000 }),
        };
        let of = |counted, parsed| {
            text(&[phase("ceiling", 60, counted), phase("paced", parsed, 100 - parsed)], true).unwrap()
        };
        let success = "\nSuccess: the engine handled 500 events/s in 50 datagrams/s through AF_XDP \
                       with a p99 latency of 8 µs, and lost none.";
        assert!(of(40, 100).contains("on purpose") && of(40, 100).ends_with(success));
        assert!(!of(40, 99).contains("Success") && of(40, 99).ends_with("lost 10 of 1,000."));
        assert!(!of(38, 100).contains("Success") && of(38, 100).contains("differ by 2 datagrams"));
        assert_eq!(text(&[phase("ceiling", 60, 40)], true), None);
    }
}
