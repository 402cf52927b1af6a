//! Tests the Kafka bridge during broker outages.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use eventstream_tests::bridge::{Gateway, Load, TOPICS, engine, group, publish, publish_to, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::finding;
use rdkafka::message::{Headers as _, Message as _};

use super::brokers::{Brokers, Command};

const LANES: u64 = 2;

/// The records that the reader has received.
#[derive(Default)]
struct Received {
    /// The payload of each record, by key.
    payloads: HashMap<String, u64>,
    /// The payload of the latest new record, by topic.
    last: HashMap<String, u64>,
    repeated: u64,
}

impl Received {
    /// Records an event and checks its order. Events cycle through the topics, so each topic's next payload is known.
    fn add(&mut self, topic: String, key: String, payload: u64) {
        if let Some(first) = self.payloads.insert(key, payload) {
            assert_eq!(first, payload, "two events have one key");
            self.repeated += 1;
        } else {
            assert_eq!(self.last.insert(topic, payload), payload.checked_sub(TOPICS), "before {payload} in its topic");
        }
    }
}

/// Reads all topics continuously, because the mock cluster retains little data.
struct Reader {
    found: Arc<Mutex<Received>>,
    is_done: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Reader {
    fn start(brokers: &Brokers) -> Self {
        let consumer = brokers.consumer(TOPICS);
        let (found, is_done) = (Arc::<Mutex<Received>>::default(), Arc::<AtomicBool>::default());
        let (read, is_over) = (found.clone(), is_done.clone());
        let thread = std::thread::spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                // Ignore errors, which come from brokers that are down.
                let Some(Ok(message)) = consumer.poll(Duration::from_millis(50)) else { continue };
                let headers = message.headers().unwrap();
                let header =
                    |name: &str| headers.iter().find(|header| header.key == name).unwrap().value.unwrap().to_vec();
                let topic = String::from_utf8(header("eventstream-topic")).unwrap();
                assert_eq!(message.key(), Some(topic.as_bytes()));
                assert_eq!(message.topic(), topic.replace('/', "."));
                let payload = std::str::from_utf8(message.payload().unwrap()).unwrap().parse().unwrap();
                let key = String::from_utf8(header("eventstream-key")).unwrap();
                read.lock().unwrap().add(topic, key, payload);
            }
        });
        Self { found, is_done, thread: Some(thread) }
    }

    /// Returns the number of distinct events.
    fn count(&self) -> u64 {
        self.found.lock().unwrap().payloads.len() as u64
    }

    fn end(mut self) -> Received {
        self.is_done.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        std::mem::take(&mut *self.found.lock().unwrap())
    }
}

#[test]
fn kafka_has_every_event_in_order_whatever_fails() {
    let Load { events, kills } = Load::chosen();
    let mut brokers = Brokers::start(TOPICS);
    let reader = Reader::start(&brokers);
    let dir = DataDir::new();
    let engine = engine(&dir);
    let target = format!("kafka: {{brokers: '{}'}}", brokers.addresses);
    // The mock cluster delays small responses by up to 40 ms, so limit a run to 1250 full batches.
    let batch = (events / 1250).max(200);
    let start = || Gateway::start(&engine, &format!("batch: {{events: {batch}}}\n  lanes: {LANES}"), &target);
    let mut gateway = start();
    // Each part begins with the first topic.
    let before = |part: u64| if part > kills { events } else { part * events / (kills + 1) / TOPICS * TOPICS };
    let part = |number: u64| (before(number)..before(number + 1)).map(|number| number.to_string());
    for kill in 0..kills {
        // Let the reader catch up, because the mock cluster discards old records.
        wait_until("the reader", || reader.count() >= before(kill));
        if kill % 2 == 0 {
            publish(&engine, part(kill));
            wait_until("progress", || reader.count() > before(kill));
            gateway.kill();
            // Wait for the dead member to leave. Otherwise the new member would get later events before those that the
            // dead one holds.
            wait_until("an empty group", || group(&engine)["members"] == 0);
            gateway = start();
        } else {
            brokers.set_up(false);
            publish(&engine, part(kill));
            wait_until("a readiness error", || gateway.readiness().contains("the target is failing"));
            brokers.set_up(true);
        }
    }
    publish(&engine, part(kills));
    wait_until("the last event", || gateway.metric("held_events") == 0 && reader.count() >= events);
    assert_eq!(engine.ask(&["dlq", "list"]), "");
    assert!(gateway.stop().status.success());
    engine.drain().assert_balanced();

    let Received { payloads, repeated, .. } = reader.end();
    let mut there: Vec<u64> = payloads.into_values().collect();
    there.sort_unstable();
    assert_eq!(there, (0..events).collect::<Vec<_>>());
    println!("Kafka: {events} events, {repeated} duplicates after {kills} faults");
    assert!(repeated <= Load::chosen().repeated_max(LANES * batch), "{repeated} duplicates, more than were in flight");
}

#[test]
fn unconfirmed_records_are_reported_and_count_as_duplicates_after_a_stop() {
    let mut brokers = Brokers::start(1);
    let dir = DataDir::new();
    let engine = engine(&dir);
    let target = format!("kafka: {{brokers: '{}'}}", brokers.addresses);
    let start = || Gateway::start(&engine, "lanes: 1", &target);
    let publish = |count| publish_to(&engine, vec![("orders/0".to_owned(), b"1".to_vec()); count]);
    let gateway = start();
    publish(1);
    wait_until("the first record", || gateway.metric("events_delivered_total") == 1);
    assert_eq!(gateway.metric("possible_duplicates_total"), 0);

    // The brokers store the records, but do not confirm them.
    brokers.command(Command::Delay(3_600_000));
    publish(20);
    wait_until("the error", || gateway.readiness().contains("the records are unconfirmed"));
    let state = gateway.readiness();
    assert!(state.contains("min.insync.replicas") && state.contains("quota"), "{state}");
    // A consumer that is not covered by another finding counts as stalled after 8 s.
    let seconds = |report: &serde_json::Value| report["seconds"].as_f64().unwrap();
    let failed_s = seconds(&engine.wait_until("the finding", |report| finding(report, "bridge_failing").is_some()));
    let later = engine.wait_until("a longer failure", |report| seconds(report) > failed_s + 6.0);
    assert_eq!(finding(&later, "consumer_stalled"), None);
    assert!(gateway.stop().status.success());

    brokers.command(Command::Delay(0));
    let gateway = start();
    wait_until("the count", || gateway.metric("possible_duplicates_total") == 20 && group(&engine)["lag"] == 0);
    let consumer = brokers.consumer(1);
    let mut stored_count = 0;
    wait_until("a doubled record", || {
        stored_count += std::iter::from_fn(|| consumer.poll(Duration::from_millis(10))).flatten().count();
        stored_count > 21
    });
    assert!(stored_count <= 41, "{stored_count} records");
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.processed(), 21);
}
