//! The conformance suite: the failures that every target must survive. To test a new target, implement [`Target`] and call [`run`].
//!
//! PostgreSQL, PgBouncer, NATS and rsyslog are real servers. ClickHouse, Kafka and S3 (SeaweedFS) are real in a full
//! run, and OpenSearch if you provide one. Kafka also has a mock cluster. Elasticsearch, Loki, VictoriaLogs, InfluxDB
//! and Graphite are mocks based on their documentation and source.

use std::collections::{HashMap, HashSet};
use std::ops::Range;

use super::relay::{Relay, SLOW_PAUSE};
use super::{Gateway, dead_letters, group, publish_to, wait_until};
use crate::data_directory::DataDir;
use crate::engine_process::{Engine, Setup};

/// Topics of the suite's events: `orders/0` and so on.
pub const TOPICS: usize = 4;
/// The largest payload that the target must accept. It must reject a payload of [`POISON_BYTES`].
pub const PAYLOAD_BYTES_MAX: usize = 16 << 10;
pub const POISON_BYTES: usize = 70_000;
/// The request size limit to configure on targets that support one. In the oversized batch test, each lane has about
/// three times this much data to send.
pub const REQUEST_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The target cannot be reached.
    Down,
    /// The target is overloaded or full.
    Throttled,
    /// Every write fails because of a misconfiguration that an operator must fix.
    Misconfigured,
    /// The target limits the request size. This has no effect on targets whose limit is always on or that have no
    /// limit.
    SmallRequests,
}

/// How long the gateway's connections to a target last.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Connections {
    None,
    Kept,
    /// A connection lasts for one batch, which is long only while the target is throttled.
    PerBatch,
}

pub trait Target {
    /// Returns the bridge's `target` section, as YAML.
    fn config(&self) -> String;

    /// Returns the section with a timeout of a few seconds at most.
    fn impatient_config(&self) -> String {
        let config = self.config();
        if config.contains("timeout_ms") { config } else { config.replacen('{', "{timeout_ms: 1s, ", 1) }
    }

    fn connections(&self) -> Connections {
        Connections::Kept
    }

    fn set(&mut self, condition: Condition, is_on: bool);

    /// Returns the relay through which the gateway reaches the target, for the next two methods.
    fn relay(&self) -> Option<&Relay> {
        None
    }

    /// Makes the target take its time, without failing.
    fn set_slow(&mut self, is_slow: bool) {
        self.relay().inspect(|relay| relay.set_slow(is_slow));
    }

    /// Closes the target's connections, if it has any.
    fn disconnect(&mut self) {
        self.relay().inspect(|relay| relay.disconnect());
    }

    /// Breaks or repairs only the destination of `orders/0`. Returns `false` if all topics have the same destination.
    fn set_broken(&mut self, _is_broken: bool) -> bool {
        false
    }

    /// Returns the stored payloads, including duplicates, in arrival order within each topic.
    fn stored(&mut self) -> Vec<String>;

    /// Returns `false` if the target is unordered, or may reorder events that it has previously rejected.
    fn keeps_order(&self) -> bool {
        true
    }

    /// Returns the payload that makes the target store `text`, or one that it rejects if `text` has [`POISON_BYTES`].
    fn payload(&self, text: String) -> String {
        text
    }

    /// Returns `false` if no event can be invalid for the target.
    fn can_reject(&self) -> bool {
        true
    }
}

/// Returns a record with the field `text`. The poison event's field `n` does not fit in a byte.
pub fn record(text: &str) -> String {
    serde_json::json!({"text": text, "n": if text.len() == POISON_BYTES { 256 } else { 0 }}).to_string()
}

struct Suite<'a> {
    target: &'a mut dyn Target,
    engine: Engine,
    gateway: Gateway,
    /// Number of valid events so far. Each payload starts with the event's number.
    event_count: usize,
    /// Number of events that the current engine process has received.
    published_count: u64,
    /// Events that may be reordered, because the gateway tries later events while the target is rejecting earlier ones.
    unordered: Range<usize>,
    /// Events that may be stored twice and reordered, because their connections broke.
    interrupted: HashSet<usize>,
}

/// Runs all scenarios, one after the other.
pub fn run(target: &mut dyn Target) {
    let dir = DataDir::new();
    let setup = Setup::default().same_tcp_port().config(&dir.storage("fsync: every"));
    let (engine, config) = (setup.start(), target.config());
    let start = |engine: &Engine| Gateway::start(engine, "lanes: 2", &config);
    let mut suite = Suite {
        gateway: start(&engine),
        target,
        engine,
        event_count: 0,
        published_count: 0,
        unordered: 0..0,
        interrupted: HashSet::new(),
    };
    // This comes first, because a client can cache the state of a destination.
    if suite.target.set_broken(true) {
        suite.publish_past_broken_destination();
        suite.target.set_broken(false);
        suite.settle("a broken destination");
    }

    suite.publish(40, 0, None);
    suite.settle("no failure");

    suite.fail(Condition::Throttled);
    suite.target.set(Condition::Throttled, false);
    suite.settle("throttling");

    suite.fail(Condition::Misconfigured);
    suite.unordered = suite.event_count - 40..suite.event_count;
    suite.target.set(Condition::Misconfigured, false);
    suite.settle("misconfiguration");

    suite.fail(Condition::Down);
    let ended = suite.engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), std::mem::take(&mut suite.published_count));
    suite.engine = setup.start();
    wait_until("the redelivery", || group(&suite.engine)["in_flight"] == 40);
    suite.target.set(Condition::Down, false);
    suite.settle("outage with an engine restart");

    suite.target.set(Condition::SmallRequests, true);
    suite.publish(200, 4000, None);
    suite.settle("oversized batch");
    suite.target.set(Condition::SmallRequests, false);

    suite.target.set_slow(true);
    suite.publish(40, 1000, None);
    wait_until("the first request", || suite.gateway.metric("events_read_total") == suite.event_count as u64);
    assert!(suite.gateway.stop().status.success());
    suite.gateway = start(&suite.engine);
    suite.settle("a stop during slow requests");

    suite.publish_between_disconnects();
    suite.target.set_slow(false);
    suite.settle("regular disconnects");

    suite.fail(Condition::Down);
    suite.gateway.kill();
    wait_until("an empty group", || group(&suite.engine)["members"] == 0);
    suite.target.set(Condition::Down, false);
    suite.gateway = start(&suite.engine);
    suite.settle("gateway restart");
    assert_eq!(suite.engine.ask(&["dlq", "list"]), "");

    if suite.target.can_reject() {
        suite.publish(40, 0, Some(20));
        suite.settle("poison event");
        assert_eq!(dead_letters(&suite.engine).lines().count(), 1);
        let count = |name| suite.gateway.metric(&format!("events_{name}_total"));
        assert_eq!(["read", "delivered", "rejected"].map(count), [81, 80, 1]);
    }

    if suite.target.connections() != Connections::None {
        assert!(suite.gateway.stop().status.success());
        suite.gateway = Gateway::start(&suite.engine, "lanes: 2", &suite.target.impatient_config());
        suite.publish_into_dead_connections();
        suite.settle("connections whose packets vanish");
    }

    assert!(suite.gateway.stop().status.success());
    let ended = suite.engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.processed(), suite.published_count);
}

impl Suite<'_> {
    fn publish(&mut self, count: usize, padding_bytes: usize, poison_index: Option<usize>) {
        let event = |topic: usize, text| (format!("orders/{topic}"), self.target.payload(text).into_bytes());
        let valid = |number| event(number % TOPICS, format!("{number} {}", "x".repeat(padding_bytes)));
        let mut events = Vec::from_iter((self.event_count..self.event_count + count).map(valid));
        if let Some(index) = poison_index {
            events.insert(index, event(0, "p".repeat(POISON_BYTES)));
        }
        self.event_count += count;
        self.published_count += events.len() as u64;
        publish_to(&self.engine, events);
    }

    /// Publishes while the target is failing. Checks that the events are held back and that the gateway reports the
    /// failure.
    fn fail(&mut self, condition: Condition) {
        self.target.set(condition, true);
        self.publish(40, 0, None);
        wait_until(&format!("the report of {condition:?}"), || {
            self.gateway.metric("held_events") == 40 && self.gateway.readiness().contains("the target is failing")
        });
        assert_eq!(self.gateway.metric("events_rejected_total"), 0, "{condition:?}");
    }

    /// Checks that only the events of `orders/0` are held.
    fn publish_past_broken_destination(&mut self) {
        self.publish(40, 0, None);
        wait_until("the other destinations", || {
            self.gateway.metric("held_events") == 10
                && self.gateway.readiness().contains("the target is failing")
                && self.stored_numbers().len() == self.event_count - 10
        });
    }

    /// Closes the connections three times, each when the target has stored a part of the new events.
    fn publish_between_disconnects(&mut self) {
        self.interrupted.extend(self.event_count..self.event_count + 3 * 20);
        for _ in 0..3 {
            self.publish(20, 1000, None);
            wait_until("progress between disconnects", || self.stored_numbers().len() > self.event_count - 20);
            self.target.disconnect();
        }
    }

    /// Makes the packets of the open connections vanish, and then publishes in several batches.
    fn publish_into_dead_connections(&mut self) {
        self.interrupted.extend(self.event_count..self.event_count + 40 + 5 * TOPICS);
        if self.target.connections() == Connections::PerBatch {
            self.fail(Condition::Throttled);
            self.gateway.lose_connections(&self.engine);
            self.target.set(Condition::Throttled, false);
        } else {
            self.publish(40, 0, None);
            self.settle("a restart with a short timeout");
            self.gateway.lose_connections(&self.engine);
        }
        for _ in 0..5 {
            self.publish(TOPICS, 0, None);
            std::thread::sleep(SLOW_PAUSE);
        }
    }

    /// Waits until the bridge is idle and ready. The target must then have every valid event exactly once.
    fn settle(&mut self, scenario: &str) {
        wait_until(&format!("the recovery from {scenario}"), || {
            self.stored_numbers().len() >= self.event_count
                && self.gateway.metric("held_events") == 0
                && self.gateway.readiness() == "ready\n"
                && group(&self.engine)["lag"] == 0
        });
        let mut numbers = self.stored_numbers();
        let mut last = HashMap::new();
        let mut ordered = numbers.iter().filter(|it| !self.unordered.contains(*it) && !self.interrupted.contains(*it));
        let is_ordered = ordered.all(|number| last.insert(number % TOPICS, *number) < Some(*number));
        assert!(is_ordered || !self.target.keeps_order(), "{scenario}: {numbers:?}");
        numbers.sort_unstable();
        assert_eq!(numbers, (0..self.event_count).collect::<Vec<_>>(), "{scenario}");
    }

    /// Returns the numbers of the stored events, without the duplicates that disconnects can cause.
    fn stored_numbers(&mut self) -> Vec<usize> {
        let number = |payload: &String| payload.split(' ').next().unwrap().parse().unwrap();
        let mut seen = HashSet::new();
        let stored = self.target.stored();
        stored.iter().map(number).filter(|it| !self.interrupted.contains(it) || seen.insert(*it)).collect()
    }
}
