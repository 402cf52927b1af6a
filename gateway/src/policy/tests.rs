//! Unit tests for the failure policy. The conformance suite in `tests` covers it with real processes and servers.

use std::sync::Mutex;

use super::*;
use crate::item::tests::item;

type Rule = fn(&[Item<'_>]) -> Option<Fault>;

struct Record {
    rule: Rule,
    requests: usize,
    /// The first offset and the length of each request.
    batches: Vec<(u64, usize)>,
    needs_identical_retries: bool,
    stored: Vec<u64>,
    rejected: Vec<u64>,
    /// Number of stored events at which the bridge stops.
    stops_after: usize,
}

/// A mock target that responds according to a rule, and records the outcomes.
#[derive(Clone)]
struct Script(Arc<Mutex<Record>>);

impl Target for Script {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let mut record = self.0.lock().unwrap();
        record.requests += 1;
        record.batches.extend(items.first().map(|first| (first.offset(), items.len())));
        (record.rule)(items).map_or(Response::Stored, |fault| Response::Failed(fault.because("scripted")))
    }

    fn needs_identical_retries(&self) -> bool {
        self.0.lock().unwrap().needs_identical_retries
    }
}

impl Outcomes for Script {
    fn stored(&self, items: &[Item<'_>]) {
        self.0.lock().unwrap().stored.extend(items.iter().map(|item| item.offset()));
    }

    fn rejected(&self, item: &Item<'_>, _: &str) {
        self.0.lock().unwrap().rejected.push(item.offset());
    }

    fn failed_attempt(&self) {}

    fn has_stopped(&self, _: usize) -> bool {
        let record = self.0.lock().unwrap();
        record.stored.len() >= record.stops_after
    }
}

impl Policy<Script> {
    fn scripted(rule: Rule, lane: usize, evidence: &Arc<Evidence>) -> Self {
        let (requests, batches, needs_identical_retries, stored, rejected) = Default::default();
        let record =
            Record { rule, requests, batches, needs_identical_retries, stored, rejected, stops_after: usize::MAX };
        let script = Script(Arc::new(Mutex::new(record)));
        let batch = Batch { events: 1000, bytes: 1 << 20, wait: Duration::ZERO };
        Self::new(Box::new(script.clone()), script, lane, batch, evidence.clone())
    }

    fn alone(rule: Rule) -> Self {
        Self::scripted(rule, 0, &Arc::new(Evidence::new(1, 90)))
    }

    fn record(&self) -> std::sync::MutexGuard<'_, Record> {
        self.outcomes.0.lock().unwrap()
    }

    fn offer(&mut self, topic: &str, offsets: impl IntoIterator<Item = u64>) {
        self.deliver(&offsets.into_iter().map(|offset| item(offset, topic, b"x")).collect::<Vec<_>>(), Instant::now());
    }

    /// Runs retries as if their delays and the grace period had passed.
    fn retry(&mut self, times: usize) {
        for _ in 0..times {
            self.rejecting_since = self.rejecting_since.map(|since| since - evidence::GRACE);
            self.deliver(&[], Instant::now() + BACKOFF[1]);
        }
    }
}

fn range(offsets: std::ops::Range<u64>) -> Vec<u64> {
    offsets.collect()
}

fn below_100_are_invalid(items: &[Item<'_>]) -> Option<Fault> {
    items.iter().any(|item| item.offset() < 100).then_some(Fault::Unclear)
}

#[test]
fn an_interrupted_request_is_repeated_without_newer_events() {
    let mut policy = Policy::alone(|_| Some(Fault::UNAVAILABLE));
    policy.record().needs_identical_retries = true;
    policy.offer("a", 5..10);
    policy.offer("a", [0, 10]);
    policy.retry(1);
    policy.record().rule = |_| None;
    policy.retry(1);
    assert!(policy.record().batches.ends_with(&[(5, 5), (5, 5), (5, 5), (0, 2)]));
    assert_eq!((policy.hold_reason(), policy.retry_at()), (None, None));
}

#[test]
fn a_stop_during_a_retry_leaves_the_other_held_events() {
    let mut policy = Policy::alone(|_| Some(Fault::UNAVAILABLE));
    policy.offer("a", 0..3000);
    policy.record().rule = |_| None;
    policy.record().stops_after = 1;
    policy.retry(1);
    assert!(!policy.finish(&Arc::default()));
    assert_eq!(policy.record().stored, range(0..1000), "one batch");
}

#[test]
fn only_invalid_events_become_dead_letters() {
    let mut policy =
        Policy::alone(|items| items.iter().any(|item| [0, 3, 9].contains(&item.offset())).then_some(Fault::Unclear));
    policy.offer("a", 0..10);
    assert_eq!(policy.record().stored, [1, 2, 4, 5, 6, 7, 8]);
    assert_eq!(policy.record().rejected, [0, 3, 9]);
    assert_eq!((policy.hold_reason(), policy.retry_at()), (None, None));
}

#[test]
fn a_target_that_starts_to_reject_everything_gets_the_events_in_order_later() {
    for rule in [
        (|_| Some(Fault::Unclear)) as Rule,
        |_| Some(Fault::Content),
        |_| Some(Fault::Size),
        |_| Some(Fault::Disconnected),
    ] {
        let mut policy = Policy::alone(|_| None);
        policy.offer("a", 0..500);
        policy.record().rule = rule;
        policy.offer("a", 500..1000);
        assert!(policy.is_refusing_topics() && policy.record().requests < 100);
        policy.retry(3);
        assert!(policy.hold_reason().is_some());
        policy.retry(7);
        policy.record().rule = |_| None;
        policy.record().requests = 0;
        policy.offer("a", 1000..1010);
        policy.retry(1);
        assert_eq!(policy.record().stored, range(0..1010));
        assert!(policy.record().requests <= 3, "the size limit should have been discarded");
        assert_eq!(policy.hold_reason(), None);
    }
}

#[test]
fn good_events_are_found_after_many_invalid_ones() {
    let mut policy = Policy::alone(below_100_are_invalid);
    policy.offer("a", 0..105);
    policy.retry(5);
    assert_eq!(policy.record().stored, range(100..105));
    assert!(
        policy.record().rejected.is_empty() && policy.hold_reason().is_some(),
        "events should be held when 95% are rejected"
    );
    policy.offer("a", 105..112);
    assert_eq!(policy.record().rejected, range(0..100));
    assert_eq!(policy.hold_reason(), None);
}

#[test]
fn a_run_of_invalid_events_anywhere_in_a_flush_is_not_an_outage() {
    for start in [0, 500, 30] {
        let mut policy =
            Policy::alone(|items| items.iter().any(|item| item.offset() % 1000 < 30).then_some(Fault::Content));
        for first in [start, start + 1000] {
            policy.offer("a", first..first + 1000);
            for _ in 0..4 {
                assert_eq!(policy.hold_reason(), None, "{first}");
                policy.retry(1);
            }
        }
        assert_eq!(policy.record().stored.len(), 2 * 970);
    }
}

#[test]
fn other_lanes_are_evidence_until_they_fail_too() {
    for (fails_too, dead_letters) in [(false, 100), (true, 0)] {
        let evidence = Arc::new(Evidence::new(2, 90));
        let [mut first, mut second] = [0, 1].map(|lane| Policy::scripted(below_100_are_invalid, lane, &evidence));
        second.offer("b", 100..200);
        first.offer("a", 0..100);
        if fails_too {
            second.offer("b", [0]);
        }
        first.retry(10);
        assert_eq!(first.record().rejected.len(), dead_letters);
    }
}

#[test]
fn a_quiet_bridge_dead_letters_only_a_few_events_and_only_if_the_target_works() {
    for (rule, dead_letters) in
        [(below_100_are_invalid as Rule, 10), (|_| Some(Fault::Content), 10), (|_| Some(Fault::Unclear), 0)]
    {
        let mut policy = Policy::alone(rule);
        for offset in 0..30 {
            policy.offer("a", [offset]);
            policy.retry(2);
        }
        assert_eq!(policy.record().rejected.len(), dead_letters);
    }
}

#[test]
fn a_limit_of_100_percent_drains_the_stream() {
    let mut policy = Policy::scripted(|_| Some(Fault::Content), 0, &Arc::new(Evidence::new(1, 100)));
    policy.offer("a", 0..100);
    policy.retry(5);
    assert_eq!(policy.record().rejected, range(0..100));
}

#[test]
fn an_invalid_event_does_not_hide_a_recovery() {
    let mut policy = Policy::alone(|_| Some(Fault::Unclear));
    policy.offer("a", 99..115);
    policy.record().rule = below_100_are_invalid;
    policy.retry(2);
    assert_eq!(policy.record().stored.len(), 15);
    assert_eq!(policy.record().rejected, [99]);
}

#[test]
fn a_missing_destination_holds_only_its_topic() {
    let mut policy =
        Policy::alone(|items| items.iter().any(|item| item.event.topic == "a").then_some(Fault::Destination));
    let items: Vec<_> = (0..8).map(|offset| item(offset, ["a", "b"][offset as usize % 2], b"x")).collect();
    policy.deliver(&items, Instant::now());
    policy.retry(3);
    policy.offer("b", [8]);
    assert!(policy.hold_reason().is_some());
    policy.record().rule = |_| None;
    policy.offer("a", [9]);
    policy.retry(1);
    assert_eq!(policy.record().stored, [1, 3, 5, 7, 8, 0, 2, 4, 6, 9]);
}

#[test]
fn a_smaller_size_is_remembered() {
    let mut policy = Policy::alone(|items| (items.len() > 30).then_some(Fault::Size));
    policy.offer("a", 0..100);
    policy.record().requests = 0;
    policy.offer("a", 100..200);
    assert_eq!(policy.record().stored, range(0..200));
    assert_eq!(policy.record().requests, 4);
}

#[test]
fn retry_after_stops_all_lanes() {
    let (evidence, start) = (Arc::new(Evidence::new(2, 90)), Instant::now());
    let throttled = |_: &[Item<'_>]| Some(Fault::Target { retry_after: Some(Duration::from_secs(3600)) });
    let [mut first, mut second] = [0, 1].map(|lane| Policy::scripted(throttled, lane, &evidence));
    first.offer("a", 0..10);
    second.offer("b", 10..20);
    assert_eq!((first.record().requests, second.record().requests), (1, 0));
    assert!(second.retry_at().unwrap() >= start + Duration::from_secs(3600));
}
