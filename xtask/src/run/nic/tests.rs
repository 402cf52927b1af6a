//! Compares the trials with a model of a sender, a NIC and an engine, whose counters lag as the real ones do.

use fastrand::Rng;
use serde_json::{Value, json};

use super::summary::results;
use super::trial::{Outcome, Trial};
use super::trials::Trials;

const TICKS_PER_S: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    Wire,
    /// The NIC drops the run's last packet, which leaves no sequence gap.
    NicAtEnd,
    Ring,
    Shedding,
    SlowEngine,
    SharedFlows,
    Restart,
    OtherTraffic,
    Short,
    Outage,
    Interrupt,
}

#[derive(Default)]
struct Model {
    trials: Trials,
    tick: u64,
    busy_ns: u64,
    accepted: u64,
    processed: u64,
    shed: u64,
    ring_full: u64,
    nic_missed: u64,
    missing_total: u64,
    histogram: Value,
    shown_nic_missed: u64,
    shown_run: Value,
}

impl Model {
    /// Sends `per_tick` packets per tick, and then pauses. Each packet's latency is `per_tick` µs.
    fn run(&mut self, per_tick: u64, fault: Fault, random: &mut Rng) {
        let length = if fault == Fault::Short { random.u64(15..85) } else { random.u64(100..110) };
        let (length, fault_tick) = if fault == Fault::Outage { (length + 60, 130) } else { (length, 70) };
        let (mut received, mut missing, mut last_packet) = (0, 0, 0);
        for tick in 0..length + if fault == Fault::Interrupt { 0 } else { 50 } {
            let once = |wanted| u64::from(fault == wanted && tick == fault_tick);
            let at_end = u64::from(fault == Fault::NicAtEnd && tick == length - 1);
            let gap = once(Fault::Wire) + once(Fault::Ring);
            let is_silent = match fault {
                Fault::Restart => (62..70).contains(&tick),
                Fault::Outage => (100..130).contains(&tick),
                _ => false,
            };
            let arrived = if tick < length && !is_silent { per_tick - gap - at_end } else { 0 };
            last_packet = if arrived > 0 { tick } else { last_packet };
            received = received * (1 - once(Fault::Restart)) + arrived;
            missing += gap + once(Fault::Outage) * 30 * per_tick;
            self.busy_ns += arrived.min(1) * 40_000_000;
            self.nic_missed += at_end;
            self.ring_full += once(Fault::Ring);
            self.shed += once(Fault::Shedding);
            self.accepted += arrived + once(Fault::OtherTraffic);
            let capacity = if fault == Fault::SlowEngine { per_tick * 97 / 100 } else { 2 * per_tick };
            self.processed = (self.processed + capacity).min(self.accepted - self.shed);
            let bucket = &mut self.histogram[(per_tick * 1000).to_string()];
            *bucket = (super::number(bucket) + arrived).into();
            self.report(random);
            let is_finished = tick >= last_packet + 3;
            let known = (is_finished && fault != Fault::SharedFlows).then_some(missing);
            self.shown_run = json!({
                "is_finished": is_finished, "received": received, "missing": known,
                "duration_ns": (last_packet + 1) * 1_000_000_000 / TICKS_PER_S,
                "missing_total": self.missing_total + known.unwrap_or(0),
            });
        }
        self.missing_total += missing;
    }

    fn report(&mut self, random: &mut Rng) {
        self.tick += 1;
        if self.tick.is_multiple_of(TICKS_PER_S) {
            self.shown_nic_missed = self.nic_missed;
        }
        if self.tick.is_multiple_of(4) || random.u8(..8) == 0 {
            let events = json!({
                "accepted": self.accepted, "processed": self.processed, "dead_lettered": self.shed,
                "in_flight": self.accepted - self.processed - self.shed,
            });
            self.trials.observe(json!({
                "seconds": self.tick as f64 / TICKS_PER_S as f64, "pktgen": self.shown_run,
                "nic_drops": [{"missed": self.shown_nic_missed}], "latency_histogram": self.histogram,
                "runners": [{"name": "a", "busy_ns": self.tick}, {"name": "b", "busy_ns": self.busy_ns}],
                "ledger": {"events": events, "datagrams": {"kernel": {"rx_ring_full": self.ring_full}}},
            }));
        }
    }
}

#[test]
fn only_a_run_without_a_fault_gives_the_lossless_rate() {
    let cases: [(Fault, &[&str]); _] = [
        (Fault::None, &["no loss"]),
        (Fault::Wire, &["lost 1 in the sender, network or NIC"]),
        (Fault::NicAtEnd, &["lost 1 in the NIC"]),
        (Fault::Ring, &["lost 1 on receipt (rx_ring_full)"]),
        (Fault::Shedding, &["lost 1 in the pipeline"]),
        (Fault::SlowEngine, &["not sustained"]),
        (Fault::SharedFlows, &["inconclusive"]),
        (Fault::Restart, &["inconclusive: other traffic"]),
        (Fault::OtherTraffic, &["inconclusive: other traffic"]),
        (Fault::Short, &["inconclusive: the run was too short"]),
        (Fault::Outage, &["inconclusive: the run continued", "lost"]),
        (Fault::Interrupt, &["inconclusive: the run was still in progress"]),
    ];
    for seed in 0..60 {
        let (mut random, mut model) = (Rng::with_seed(seed), Model::default());
        let (mut expected, mut best) = (Vec::<&str>::new(), None);
        let mut offered = Vec::new();
        for _ in 0..random.u8(1..6) {
            let (fault, outcomes) = cases[if random.bool() { 0 } else { random.usize(..cases.len()) }];
            let per_tick = random.u64(100..1000);
            model.run(per_tick, fault, &mut random);
            expected.extend(outcomes);
            let is_steady = !matches!(fault, Fault::Restart | Fault::OtherTraffic | Fault::Outage | Fault::Interrupt);
            offered.resize(expected.len(), is_steady.then_some(per_tick * TICKS_PER_S));
            match fault {
                Fault::None => best = best.max(Some(per_tick)),
                Fault::Interrupt => break,
                _ => {}
            }
        }
        let trials = model.trials.finish();
        let text = String::from_iter(results(&trials).iter().map(|(label, text)| format!("{label} {text}\n")));
        let check = |holds: bool| assert!(holds, "seed {seed}: expected {best:?} and {expected:?}, but got\n{text}");
        check(trials.len() == expected.len());
        for ((trial, expected), offered) in trials.iter().zip(&expected).zip(offered) {
            check(offered.is_none() || trial.offered_per_s == offered);
            check(offered.is_none() || trial.limits == "busiest thread b at 40 %");
            check(trial.outcome.to_string().starts_with(expected));
            check(!matches!(&trial.outcome, Outcome::Lost(losses) if losses.len() > 1));
        }
        let first_loss = expected.iter().position(|outcome| outcome.starts_with("lost"));
        check(text.contains(&first_loss.map_or("loss none".into(), |index| format!("loss run {} ", index + 1))));
        let Some(best) = best else {
            check(text.contains("no lossless rate was seen"));
            continue;
        };
        check(text.replace(',', "").starts_with(&format!("lossless rate {} ", best * TICKS_PER_S)));
        check(text.contains(&format!("p50 {best}.0 µs, p99 {best}.0 µs, p99.9 {best}.0 µs")));
        check(text.contains("lower bound") == (first_loss.is_none() && !expected.contains(&"not sustained")));
    }
}

#[test]
fn a_counter_that_lags_by_a_run_is_not_charged_to_the_next() {
    for (counter, is_charged) in [("rx_missed_errors", true), ("rx_no_buffers_posted", false)] {
        let status = |missed: u64| json!({"nic_drops": [{"missed": missed, "counters": {counter: missed}}]});
        let trial = Trial::between(&status(0), &status(7), &[], true);
        assert_eq!(matches!(trial.outcome, Outcome::Lost(_)), is_charged, "{counter}");
    }
}

#[test]
fn the_ramp_rises_to_the_links_line_rate() {
    // The kernel shows -1 for an unknown speed, and fails the read if the driver reports none.
    for (speed, last_steps) in [
        ("1000\n", [1000, 1488]),
        ("10000\n", [12_000, 14_880]),
        ("25000\n", [30_000, 37_202]),
        ("-1\n", [120_000, 148_809]),
        ("", [120_000, 148_809]),
    ] {
        assert_eq!(super::ramp_kpps(speed).last_chunk(), Some(&last_steps), "{speed}");
    }
}
