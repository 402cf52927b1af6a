//! Sums up the demonstration in plain words: the rate, the latency and the loss of its paced phase.

use serde_json::Value;

use super::report::{PhaseResult, grouped};

/// Returns the time within which 99 % of the events between two of the engine's reports reached their handler.
pub fn p99_ns(before: &Value, after: &Value) -> Option<u64> {
    percentile_ns(before, after, 990)
}

/// Like [`p99_ns`], for any share of the events.
pub fn percentile_ns(before: &Value, after: &Value, per_mille: u64) -> Option<u64> {
    let added = |(top_ns, count): (&String, &Value)| {
        let earlier = before["latency_histogram"][top_ns].as_u64().unwrap_or(0);
        Some((top_ns.parse().ok()?, count.as_u64()?.checked_sub(earlier).filter(|count| *count > 0)?))
    };
    let mut counts: Vec<(u64, u64)> = after["latency_histogram"].as_object()?.iter().filter_map(added).collect();
    counts.sort_unstable();
    let (total, mut seen) = (counts.iter().map(|(_, count)| count).sum::<u64>(), 0);
    counts.into_iter().find_map(|(top_ns, count)| {
        seen += count;
        (1000 * seen >= per_mille * total).then_some(top_ns)
    })
}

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
    let rate = match paced.handled_per_s() {
        rate @ 1e6.. => format!("{:.1} million", rate / 1e6),
        rate => grouped(rate as i64),
    };
    let path = if has_xdp { "AF_XDP" } else { "a UDP socket" };
    let latency = grouped(paced.p99_ns?.div_ceil(1000) as i64);
    let (word, loss) = match lost_events(paced) {
        0 => (if unaccounted == 0 { "Success" } else { "Result" }, "none".to_owned()),
        count => ("Result", format!("{} of {}", grouped(count as i64), grouped(paced.sent.events as i64))),
    };
    Some(format!(
        "{accounting}\n{word}: the engine handled {rate} events/s through {path} with a p99 latency of {latency} µs, \
         and lost {loss}."
    ))
}

fn lost_events(PhaseResult { sent, engine, .. }: &PhaseResult) -> u64 {
    sent.events.saturating_sub(engine.processed + engine.duplicate)
}

#[cfg(test)]
mod tests {
    use eventstream_support::load::Sent;
    use eventstream_support::totals::Totals;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_latency_leaves_out_earlier_phases() {
        let before = json!({"latency_histogram": {"1000000": 500}});
        let after = json!({"latency_histogram": {"900": 98, "10000": 1, "1000000": 501}});
        assert_eq!([p99_ns(&before, &after), p99_ns(&after, &after)], [Some(10_000), None]);
    }

    #[test]
    fn only_a_paced_phase_without_loss_is_a_success() {
        let phase = |name: &str, parsed, rx_dropped| PhaseResult {
            name: name.into(),
            sent: Sent { datagrams: 100, events: 1000, seconds: 2.0, ..Sent::default() },
            engine: Totals { parsed, rx_dropped, processed: 10 * parsed, ..Totals::default() },
            p99_ns: Some(7_100),
        };
        let of = |counted, parsed| {
            text(&[phase("ceiling", 60, counted), phase("paced", parsed, 100 - parsed)], true).unwrap()
        };
        let success =
            "\nSuccess: the engine handled 500 events/s through AF_XDP with a p99 latency of 8 µs, and lost none.";
        assert!(of(40, 100).contains("on purpose") && of(40, 100).ends_with(success));
        assert!(!of(40, 99).contains("Success") && of(40, 99).ends_with("lost 10 of 1,000."));
        assert!(!of(38, 100).contains("Success") && of(38, 100).contains("differ by 2 datagrams"));
        assert_eq!(text(&[phase("ceiling", 60, 40)], true), None);
    }
}
