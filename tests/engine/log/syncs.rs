//! A stream is synced as soon as somebody waits for it, and what they have seen survives a power cut.

use std::collections::HashSet;
use std::io::{self, Write as _};
use std::process::Command;
use std::time::Duration;

use eventstream_core::frame::Priority;
use eventstream_support::process::capture;
use eventstream_tests::acks::{Reader, Responses, frame_with_ack};
use eventstream_tests::binaries;
use eventstream_tests::client::{connect, event, try_connect};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::publisher::{DUPLICATE, DURABLE, payload_of};
use eventstream_tests::subscriber::Subscriber;
use serde_json::json;

use super::frame_without_ack;
use super::restart::statuses;
use crate::power_cut::power_cut;

/// A sync interval that is longer than the time limit of any wait in a test.
const RARELY: &str = "fsync_every_ms: 60000";
const PROCESSED: &str = "/events/processed/transactional";

fn start(dir: &mut DataDir, policy: &str) -> Engine {
    let fault_spec = dir.next_run();
    Setup::default().config(&dir.storage(policy)).environment("EVENTSTREAM_DISK_FAULT", &fault_spec).start()
}

/// Cuts the power of an engine that has been killed, and returns the ids in its log.
fn survivors(dir: &DataDir) -> HashSet<u64> {
    power_cut(dir, fastrand::u64(..));
    dir.read().0.iter().map(|record| record.id).collect()
}

#[test]
fn an_ack_waits_for_no_sync_interval() {
    let mut dir = DataDir::new();
    let engine = start(&mut dir, &format!("{RARELY}, streams: [{{name: logs, topics: [logs]}}]"));
    let mut client = connect(engine.tcp_port());
    let mut reader = Reader::new(&client);
    for id in 0..20 {
        // The worker reports its outcomes in order, so the ack also needs a sync of the other stream.
        client.write_all(&event(Priority::Medium, "logs", b".")).unwrap();
        client.write_all(&frame_with_ack(Priority::Medium, Some(id), "orders", &payload_of(id))).unwrap();
        assert_eq!(reader.read(1).acks[0].status, DURABLE);
    }
    engine.kill();
    assert_eq!(survivors(&dir), (0..20).collect());
}

#[test]
fn only_a_subscriber_that_is_no_bridge_shortens_the_interval() {
    let mut dir = DataDir::new();
    let engine = start(&mut dir, RARELY);
    let mut sender = connect(engine.tcp_port());
    let bridge = json!({"sub": 1, "filter": "#", "durable": "out", "start": "earliest", "runs": true, "bridge": {"name": "out"}});
    let mut bridge = Subscriber::subscribed(engine.tcp_port(), bridge);
    for id in [0, 2, 4] {
        sender.write_all(&frame_without_ack(id)).unwrap();
        engine.wait_until("the event", |status| count(status, "/events/accepted") == id + 1);
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(count(&engine.status(), PROCESSED), id, "nobody waits for event {id}");

        let subscription = json!({"sub": 1, "filter": "#", "start": "earliest"});
        let mut subscriber = Subscriber::subscribed(engine.tcp_port(), subscription);
        assert_eq!(subscriber.events(id as usize + 1)[id as usize].payload, payload_of(id));
        sender.write_all(&frame_without_ack(id + 1)).unwrap();
        assert_eq!(subscriber.event().payload, payload_of(id + 1));
        subscriber.unsubscribe(1);
        engine.wait_until("the outcomes", |status| count(status, PROCESSED) == id + 2);
    }
    assert_eq!(bridge.take(1, 6).len(), 6);
    engine.kill();
    assert_eq!(survivors(&dir), (0..6).collect());
}

#[test]
fn events_that_nobody_waits_for_are_synced_by_default() {
    let mut dir = DataDir::new();
    let engine = start(&mut dir, "");
    assert_eq!(statuses(&engine, Priority::Medium, "t", 0..1), [DURABLE]);
    connect(engine.tcp_port()).write_all(&(1..100).flat_map(frame_without_ack).collect::<Vec<_>>()).unwrap();
    engine.wait_until("the sync", |status| count(status, PROCESSED) == 100);
    engine.kill();
    assert_eq!(survivors(&dir), (0..100).collect());
}

/// Publishes one event on a new connection, and returns its id once it is durable.
fn visit_to_publish(port: u16, id: u64) -> io::Result<u64> {
    let mut stream = try_connect(port)?;
    stream.write_all(&frame_with_ack(Priority::Medium, Some(id), "t", &payload_of(id)))?;
    let mut responses = Responses::default();
    Reader::new(&stream).try_next(&mut responses)?;
    assert_eq!(responses.acks.first().ok_or(io::ErrorKind::UnexpectedEof)?.status, DURABLE);
    Ok(id)
}

/// Subscribes on a new connection, and returns the id of the next event.
fn visit_to_subscribe(port: u16) -> io::Result<u64> {
    let mut subscriber = Subscriber::try_connect(port)?;
    subscriber.try_ask("$esc/subscribe", json!({"sub": 1, "filter": "#", "start": "latest"}))?;
    Ok(u128::from_be_bytes(subscriber.next_event()?.id.expect("all events have ids")) as u64)
}

/// Repeats `step` with short pauses and with ids from `first_id`, until the engine is gone. Returns the results.
fn until_killed<T>(first_id: u64, mut step: impl FnMut(u64) -> io::Result<T>) -> Vec<T> {
    let pause = |_: &u64| std::thread::sleep(Duration::from_micros(fastrand::u64(..8000)));
    (first_id..).inspect(pause).map_while(|id| step(id).ok()).collect()
}

#[test]
fn what_a_client_has_seen_survives_while_clients_come_and_go() {
    let mut dir = DataDir::new();
    for round in 0..4 {
        let engine = start(&mut dir, RARELY);
        let (port, mut sender) = (engine.tcp_port(), connect(engine.tcp_port()));
        let seen = std::thread::scope(|scope| {
            scope.spawn(|| until_killed(round << 32, |id| sender.write_all(&frame_without_ack(id))));
            let acknowledged = scope.spawn(|| until_killed((round << 32) + (1 << 31), |id| visit_to_publish(port, id)));
            let received = scope.spawn(|| until_killed(0, |_| visit_to_subscribe(port)));
            engine.wait_until("some events", |status| count(status, PROCESSED) > 100);
            engine.kill();
            [acknowledged, received].map(|thread| thread.join().unwrap())
        });
        let survivors = survivors(&dir);
        for ids in seen {
            assert!(!ids.is_empty() && ids.iter().all(|id| survivors.contains(id)), "{ids:?}");
        }
    }
}

#[test]
fn searches_and_duplicates_wait_for_no_sync_interval() {
    let mut dir = DataDir::new();
    let engine = start(&mut dir, RARELY);
    let mut client = connect(engine.tcp_port());
    let mut send = |id| {
        client.write_all(&frame_without_ack(id)).unwrap();
        engine.wait_until("the write", |status| status["counters"]["log_records_appended"] == id + 1);
    };
    send(0);
    assert_eq!(statuses(&engine, Priority::Medium, "t", 0..1), [DUPLICATE | DURABLE]);
    send(1);
    // A busy disk can outlast one search's wait, but without any search, nothing syncs.
    let address = format!("127.0.0.1:{}", engine.tcp_port());
    engine.wait_until("the search", |_| {
        let mut search = Command::new(binaries::engine());
        capture(search.args(["search", "t", "--count", "--address", &address])).unwrap().trim_end().ends_with(" 2")
    });
    engine.drain().assert_balanced();
}
