use std::net::Ipv4Addr;

use eventstream_decode::SenderSample;
use eventstream_metrics::{SenderReport, SenderState};

use super::*;

const STEP_S: f64 = 0.5;

/// One input in simulated time.
struct Simulation {
    senders: InputSenders,
    now_s: f64,
}

fn address(host: u32) -> [u8; 16] {
    Ipv4Addr::from_bits(host).to_ipv6_mapped().octets()
}

impl Simulation {
    fn new(max_senders: usize) -> Self {
        Self { senders: InputSenders::new(max_senders), now_s: 0.0 }
    }

    fn now_ns(&self) -> i64 {
        (self.now_s * 1e9) as i64
    }

    fn send(&self, host: u32, at_s: f64) {
        self.senders.table.count(&address(host), 1, 1, (at_s * 1e9) as i64);
    }

    fn step(&mut self, listening_s: f64) {
        self.now_s += STEP_S;
        let interval = Interval { unix_ns: self.now_ns(), listening_s: listening_s as f32, silent_after_s: Some(10.0) };
        self.senders.list().update(&self.senders.table, interval);
    }

    fn sender(&self, host: u32) -> Option<SenderReport> {
        let address = Ipv4Addr::from_bits(host).to_string();
        self.senders.list().reports(self.now_ns()).into_iter().find(|sender| sender.address == address)
    }

    /// Sends a message from host 1 after each pause. Returns how often it went silent meanwhile.
    fn play(&mut self, pauses_s: impl IntoIterator<Item = f64>) -> usize {
        let (mut at_s, mut findings) = (self.now_s, 0);
        for pause_s in pauses_s {
            at_s += pause_s;
            while self.now_s + STEP_S < at_s {
                let before = self.senders.list().counts().silent;
                self.step(STEP_S);
                findings += usize::from(self.senders.list().counts().silent > before);
            }
            self.send(1, at_s);
        }
        self.step(STEP_S);
        findings
    }

    /// Returns the time after which a sender is silent, if that happens within `limit_s`.
    fn silent_within(&mut self, limit_s: f64) -> Option<f64> {
        let mut steps = (1..=(limit_s / STEP_S) as u32).map(|count| f64::from(count) * STEP_S);
        steps.find(|_| {
            self.step(STEP_S);
            self.senders.list().counts().silent > 0
        })
    }
}

fn every(period_s: f64, count: usize) -> Vec<f64> {
    vec![period_s; count]
}

fn random(mean_s: f64, count: usize, seed: u64) -> Vec<f64> {
    let mut random = fastrand::Rng::with_seed(seed);
    (0..count).map(|_| -mean_s * (1.0 - random.f64()).ln()).collect()
}

#[test]
fn a_sender_that_stops_is_judged_by_its_own_rhythm() {
    let burst = |pause_s, length| [vec![pause_s], every(0.1, length)].concat();
    for (case, pauses_s, expected_s) in [
        ("a router", every(0.2, 310), Some(9.0..11.0)),
        ("one a second", every(1.0, 62), Some(9.0..11.0)),
        ("a probe, then a router", [vec![0.0, 6.0], every(0.2, 310)].concat(), Some(9.0..11.0)),
        ("an early flap", [every(0.2, 250), vec![6.0], every(0.2, 250)].concat(), Some(9.0..11.0)),
        ("every 5 s", every(5.0, 14), Some(16.0..19.0)),
        ("every minute", every(60.0, 6), Some(205.0..215.0)),
        ("a batch every minute", burst(57.0, 30).repeat(7), Some(195.0..215.0)),
        ("a busy host", random(2.0, 500, 1), Some(50.0..120.0)),
        ("one message", every(0.0, 1), None),
        ("a booting host", every(0.2, 290), None),
        ("one burst", every(0.01, 500), None),
        ("a few bursts", [burst(0.0, 30), burst(15.0, 50), burst(7.0, 20), burst(40.0, 60)].concat(), None),
        ("a few messages", vec![0.0, 3.0, 11.0, 2.0, 7.0, 19.0, 1.0, 5.0], None),
        ("a quiet host", random(300.0, 100, 2), None),
    ] {
        let mut input = Simulation::new(1);
        assert_eq!(input.play(pauses_s), 0, "{case}");
        let silent_s = input.silent_within(10_000.0);
        let is_expected = expected_s.map_or(silent_s.is_none(), |range| silent_s.is_some_and(|s| range.contains(&s)));
        assert!(is_expected, "{case}: {silent_s:?}");
    }
}

#[test]
fn random_traffic_raises_no_findings() {
    for (mean_s, count) in [(0.5, 200), (2.0, 100), (8.0, 50)] {
        let findings: usize = (0..100).map(|seed| Simulation::new(1).play(random(mean_s, count, seed))).sum();
        assert_eq!(findings, 0, "with a mean pause of {mean_s} s");
    }
}

#[test]
fn one_outage_is_not_learned_but_a_pattern_is() {
    let mut input = Simulation::new(1);
    input.play(every(0.2, 310));
    let rate = input.sender(1).unwrap().messages_per_s;
    assert!((4.9..5.1).contains(&rate), "{rate}");
    let findings = [0; 4].map(|_| input.play([vec![100.0], every(0.2, 100)].concat()));
    assert_eq!(findings, [1, 1, 0, 0]);
    assert!(input.silent_within(610.0).is_some(), "a sender that has flapped can still fail");
}

#[test]
fn time_without_listening_does_not_count_and_a_restored_list_continues() {
    let mut old = Simulation::new(1);
    old.play(every(0.2, 310));
    (0..1000).for_each(|_| old.step(0.0));
    assert_eq!(old.sender(1).unwrap().state, SenderState::Steady);
    let saved = serde_json::to_string(&old.senders.list().save()).unwrap();
    let mut new = Simulation { now_s: 100_000.0, ..Simulation::new(1) };
    new.senders.list().restore(serde_json::from_str(&saved).unwrap(), &new.senders.table, new.now_ns());
    new.senders.list().interrupt(60.0);
    assert_eq!(new.silent_within(100.0), Some(70.5));
    new.senders.list().interrupt(60.0);
    assert_eq!(new.silent_within(1.0), Some(0.5), "a silent sender stays so");
    new.play([0.1]);
    assert_eq!(new.sender(1).map(|sender| (sender.state, sender.messages)), Some((SenderState::Steady, 311)));
}

#[test]
fn a_flood_of_addresses_displaces_no_steady_sender_and_is_counted() {
    let (mut input, mut spoofed) = (Simulation::new(100), 1000..);
    input.play(every(60.0, 6));
    for _ in 0..150 {
        for _ in 0..50 {
            spoofed.by_ref().take(40).for_each(|host| input.send(host, input.now_s));
            input.send(2, input.now_s);
        }
        input.step(STEP_S);
        assert!(input.senders.list().counts().listed <= 100);
    }
    let states = [1, 2].map(|host| input.sender(host).map(|sender| sender.state));
    assert_eq!(states, [Some(SenderState::Steady); 2], "the slow sender stays, and the new one gets in");
    let list = input.senders.list();
    let listed: u64 = list.reports(0).iter().map(|sender| sender.messages).sum();
    assert_eq!((listed + list.counts().unlisted_messages, list.counts().is_full), (6 + 150 * 50 * 41, true));
}

#[test]
fn host_names_are_escaped_and_a_relay_is_recognized() {
    let mut input = Simulation::new(1);
    let mut label = |hostname: &[u8]| {
        let mut sample = SenderSample::default();
        sample.hostname = hostname;
        input.senders.table.count(&address(1), 1, 1, 0).unwrap().put_sample(sample);
        input.step(STEP_S);
        input.sender(1).unwrap().label()
    };
    assert_eq!(label(b"a\x1b[2J\xff"), r"a\u{1b}[2J\xff (0.0.0.1)");
    assert_eq!(label(&[b'x'; 999]), "x".repeat(112) + " (0.0.0.1)");
    assert_eq!([label(b"b"), label(b""), label(b"c")], ["b (0.0.0.1)", "b (0.0.0.1)", "0.0.0.1"]);
}

#[test]
fn an_uncorrected_offset_is_reported_once_it_has_been_steady() {
    let mut input = Simulation::new(1);
    for (case, at_s, seconds, expected) in [
        ("within the tolerance", 0.0, -10, None),
        ("still", 60.0, -10, None),
        ("a backlog", 61.0, -300, None),
        ("that drains", 91.0, -200, None),
        ("a slow clock", 100.0, -50, None),
        ("for 29 s", 129.0, -52, None),
        ("for 30 s", 130.0, -48, Some(-50)),
        ("it changes", 131.0, 3600, Some(3600)),
        ("it is corrected", 132.0, 0, None),
    ] {
        let mut sample = SenderSample::default();
        sample.clock_offset_ns = Some(0);
        sample.uncorrected_seconds = seconds;
        input.now_s = at_s;
        input.senders.table.count(&address(1), 1, 1, input.now_ns()).unwrap().put_sample(sample);
        input.step(STEP_S);
        assert_eq!(input.senders.list().counts().skewed.values().next().copied(), expected, "{case}");
    }
}

#[test]
fn private_counts_are_passed_on_exactly_once() {
    let (mut recent, mut counts) = (RecentSenders::default(), [0; 2]);
    for number in 0..9000 {
        let sender = u128::from_le_bytes(address(number / 2 % 1500));
        recent.count(number as usize % 2, sender, 1, 0, |run| counts[run.input as usize] += run.count);
    }
    recent.flush(1, |_| panic!("the flush is not due"));
    recent.flush(u64::MAX, |run| counts[run.input as usize] += run.count);
    assert_eq!(counts, [4500; 2]);
}

#[test]
fn an_earlier_message_does_not_bring_back_a_forgotten_sender() {
    let mut input = Simulation::new(1);
    input.play([0.0]);
    input.send(1, input.now_s);
    assert_eq!(input.senders.list().forget(&input.senders.table, |_, _| true, input.now_ns()), 1);
    input.step(STEP_S);
    assert!(input.sender(1).is_none());
}
