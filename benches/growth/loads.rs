//! One load per scaling dimension. Events are spread round-robin over the topics, connections or subscriptions, and
//! each is delivered at most once.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use eventstream_core::frame::Priority;
use eventstream_harness::compression_time;
use eventstream_tests::client::{connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, sum};
use eventstream_tests::subscriber::{Incoming, Subscriber};

/// Number of events that a connection writes before the next connection takes its turn.
const WRITE_EVENTS: usize = 200;
/// Number of events published before the subscriber reads. Small enough to fit in its backlog.
const WINDOW_EVENTS: usize = 2000;
/// Number of consecutive events published to each durable subscription. The engine makes one write for each
/// subscription that has pending events. Grouping the events keeps the number of writes independent of the number of
/// subscriptions.
const RUN_EVENTS: usize = 20;
/// Maximum number of pipelined subscribe requests.
const REQUESTS: usize = 100;

pub struct Cost {
    /// CPU time per event, summed over all engine threads.
    pub event_ns: f64,
    pub resident_bytes: u64,
    /// CPU time used before the first event.
    pub set_up: Duration,
}

impl Cost {
    /// Runs a load of `events` events, then shuts down the engine.
    fn of(engine: Engine, events: usize, load: impl FnOnce()) -> Self {
        let set_up = engine.cpu_time();
        load();
        engine.wait_until("all events", |status| sum(status, "/events/processed") == events as u64);
        let event_ns = (engine.cpu_time() - set_up).as_nanos() as f64 / events as f64;
        let resident_bytes = engine.resident_bytes();
        engine.drain().assert_balanced();
        Self { event_ns, resident_bytes, set_up }
    }

    /// Adds the time to compress the `events` that the stopped engine of `setup` has left in its log.
    fn with_compression(self, setup: &Setup, events: usize) -> Self {
        Self { event_ns: self.event_ns + compress(setup).as_nanos() as f64 / events as f64, ..self }
    }
}

/// Runs an engine until it has compressed its log, and returns the CPU time for that.
fn compress(setup: &Setup) -> Duration {
    let engine = setup.start();
    engine.wait_until("compression", |status| status["storage"]["compression_backlog_segments"] == 0);
    let time = compression_time(engine.pid().as_raw_pid()).unwrap();
    engine.drain().assert_balanced();
    time
}

fn topic(number: usize) -> String {
    format!("sensor/{number:06}")
}

/// Encodes one 64-byte frame per number.
fn frames(numbers: impl Iterator<Item = usize>, topics: usize) -> Vec<u8> {
    numbers.map(|number| event(Priority::Medium, &topic(number % topics), &[0; 44])).collect::<Vec<_>>().concat()
}

pub fn topics(count: usize, events: usize) -> Cost {
    let entries: String =
        (0..count).map(|number| format!("- {{name: {}, class: realtime}}\n", topic(number))).collect();
    let engine = Setup::default().config("topics:\n").config(&entries).start();
    let (mut publisher, lap) = (connect(engine.tcp_port()), frames(0..count, count));
    Cost::of(engine, events, || (0..events / count).for_each(|_| publisher.write_all(&lap).unwrap()))
}

pub fn connections(count: usize, events: usize) -> Cost {
    let engine = Setup::default().start();
    let publishers: Vec<TcpStream> = (0..count).map(|_| connect(engine.tcp_port())).collect();
    Cost::of(engine, events, || publish_in_turns(&publishers, events))
}

fn publish_in_turns(publishers: &[TcpStream], events: usize) {
    let bytes = frames(0..WRITE_EVENTS, 1);
    publishers.iter().cycle().take(events / WRITE_EVENTS).for_each(|mut one| one.write_all(&bytes).unwrap());
}

pub fn subscriptions(count: usize, events: usize) -> Cost {
    let engine = Setup::default().config("subscriptions: {per_connection: 100000}\n").start();
    deliver(engine, count, events, false)
}

pub fn durable_names(count: usize, events: usize) -> Cost {
    let directory = DataDir::new();
    let setup = Setup::default().config("subscriptions: {per_connection: 10000, names: 10000}\n");
    let setup = setup.config(&directory.storage(""));
    deliver(setup.start(), count, events, true).with_compression(&setup, events)
}

/// Measures an engine that starts with `records` records in its log and appends events for a durable subscriber.
pub fn log_size(records: usize, events: usize) -> Cost {
    let directory = DataDir::new();
    let setup = Setup::default().config(&directory.storage(""));
    let first = setup.start();
    let publishers = [connect(first.tcp_port())];
    Cost::of(first, records, || publish_in_turns(&publishers, records));
    compress(&setup);
    deliver(setup.start(), 1, events, true).with_compression(&setup, events)
}

/// Publishes to `count` topics, each of which has a subscription.
fn deliver(engine: Engine, count: usize, events: usize, is_durable: bool) -> Cost {
    let (mut publisher, mut subscriber) = (connect(engine.tcp_port()), subscribe(&engine, count, is_durable));
    let run = if is_durable { RUN_EVENTS } else { 1 };
    let starts = (0..events).step_by(WINDOW_EVENTS);
    let windows: Vec<_> =
        starts.map(|start| frames((start..start + WINDOW_EVENTS).map(|number| number / run), count)).collect();
    Cost::of(engine, events, || {
        for window in &windows {
            publisher.write_all(window).unwrap();
            let mut offsets = BTreeMap::<u32, Vec<u64>>::new();
            for event in subscriber.events(WINDOW_EVENTS).into_iter().filter(|_| is_durable) {
                offsets.entry(event.sub).or_default().push(event.offset);
            }
            subscriber.done(&offsets);
        }
    })
}

fn subscribe(engine: &Engine, count: usize, is_durable: bool) -> Subscriber {
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    for numbers in (0..count).collect::<Vec<_>>().chunks(REQUESTS) {
        for number in numbers {
            let mut request = serde_json::json!({"sub": number + 1, "filter": topic(*number)});
            if is_durable {
                (request["durable"], request["max_in_flight"]) =
                    (format!("name-{number}").into(), WINDOW_EVENTS.into());
            }
            subscriber.ask("$esc/subscribe", &request.to_string());
        }
        for answer in numbers.iter().map(|_| subscriber.receive()) {
            assert!(matches!(&answer, Some(Incoming::Control(topic, _)) if topic == "$esc/ok"), "{answer:?}");
        }
    }
    subscriber
}
