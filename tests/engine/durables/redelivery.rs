//! Delivering events again on request: a member's retry, an operator's move, and the replay of a group's dead letters.

use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use eventstream_core::counters::DeadLetterReason;
use eventstream_core::frame::{Class, Priority};
use eventstream_core::log_options::LogOptions;
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::{Kind, Record};
use eventstream_storage::log::EventLog;
use eventstream_support::wait;
use eventstream_tests::client::{WAIT_TIMEOUT, connect, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count};
use eventstream_tests::subscriber::{Delivered, Incoming, Subscriber};
use serde_json::{Value, json};

use super::{publish, start};

const DAY_MS: u32 = 86_400_000;

fn join(engine: &Engine, group: &str) -> Subscriber {
    let request = json!({"sub": 1, "filter": "#", "group": group, "start": "earliest", "max_deliveries": 3});
    Subscriber::subscribed(engine.tcp_port(), request)
}

fn with_two_streams(dir: &DataDir) -> Engine {
    Setup::default().config(&dir.storage("streams: [{name: second, topics: ['b/#']}]")).start()
}

fn payloads(events: Vec<Delivered>) -> Vec<String> {
    let mut all = Vec::from_iter(events.into_iter().map(|event| String::from_utf8(event.payload).unwrap()));
    all.sort();
    all
}

/// Waits until the engine has handled a member's earlier requests. Fails if an event arrives first.
pub fn settle(member: &mut Subscriber) {
    member.ask("$esc/count", r#"{"sub": 1}"#);
    assert!(matches!(member.receive(), Some(Incoming::Control(topic, _)) if topic == "$esc/ok"));
}

/// Returns the `moved_ns` of the notice that a member must receive next.
pub fn expect_move(member: &mut Subscriber) -> Value {
    match member.receive() {
        Some(Incoming::Control(topic, notice)) if topic == "$esc/moved" => notice["moved_ns"].clone(),
        other => panic!("expected the notice of a move, got {other:?}"),
    }
}

#[test]
fn a_retry_uses_up_an_attempt_and_its_delay_survives_a_restart() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    publish(&engine, "a", &[b"tomorrow", b"soon"]);
    let mut member = join(&engine, "g");
    member.events(2);
    let retry = |offset: u64, delay_ms: u32| json!({"sub": 1, "offset": offset, "delay_ms": delay_ms}).to_string();
    assert_eq!(member.refusal("$esc/retry", retry(0, DAY_MS + 1)), "bad_request");
    member.ask("$esc/retry", &retry(0, DAY_MS));
    for delivery in [2, 3] {
        member.ask("$esc/retry", &retry(1, 20));
        assert_eq!(member.events(1).pop().map(|event| (event.offset, event.delivery)), Some((1, delivery)));
    }
    member.ask("$esc/retry", &retry(1, DAY_MS));
    engine.wait_until("a dead letter", |status| count(status, "/dlq/held") == 1);
    engine.drain().assert_balanced();

    let engine = start(&dir, "");
    publish(&engine, "a", &[b"new"]);
    assert_eq!(payloads(join(&engine, "g").take(1, 1)), ["new"]);
    let listed: Value = serde_json::from_str(&engine.ask(&["subscriptions", "list", "--json"])).unwrap();
    assert_eq!(listed[0]["position"]["offset"], 0, "the delayed event is still unacknowledged");
    engine.drain().assert_balanced();
}

#[test]
fn a_stop_of_the_engine_uses_up_no_attempt() {
    let dir = DataDir::new();
    for round in 0..4 {
        let engine = start(&dir, "");
        if round == 0 {
            publish(&engine, "a", &[b"slow"]);
        }
        let mut member = join(&engine, "g");
        assert_eq!(payloads(member.events(1)), ["slow"]);
        engine.drain().assert_balanced();
    }
}

#[test]
fn a_name_moves_in_all_its_streams_while_its_member_stays_connected() {
    let dir = DataDir::new();
    let engine = with_two_streams(&dir);
    let mut member = join(&engine, "g");
    publish(&engine, "a/1", &[b"1"]);
    publish(&engine, "b/1", &[b"2"]);
    let later_ns = member.take(1, 2).iter().map(|event| event.received_ns).max().unwrap() + 1;
    // Stored times have a resolution of a millisecond.
    std::thread::sleep(Duration::from_millis(5));
    publish(&engine, "a/1", &[b"3"]);
    publish(&engine, "b/1", &[b"4"]);
    member.events(2);
    let mut moved_ns = Value::Null;
    for (to, expected) in
        [("earliest", &["1", "2", "3", "4"][..]), (&format!("@{later_ns}"), &["3", "4"]), ("end", &[])]
    {
        assert!(engine.ask(&["subscriptions", "move", "g", "--to", to]).starts_with("group g moved to "));
        moved_ns = expect_move(&mut member);
        assert_eq!(payloads(member.events(expected.len())), expected, "{to}");
    }
    for (name, to) in [("unknown", "end"), ("g", "7"), ("g", "2099-01-01"), ("g", "beginning")] {
        let refused = engine.command(&["subscriptions", "move", name, "--to", to]).output().unwrap();
        assert_eq!(refused.status.code(), Some(2), "{name} to {to}");
    }
    settle(&mut member);
    engine.kill();

    let engine = with_two_streams(&dir);
    let mut member = Subscriber::connect(engine.tcp_port());
    let joined = member.request("$esc/subscribe", json!({"sub": 1, "filter": "#", "group": "g"})).unwrap();
    assert_eq!(joined["moved_ns"], moved_ns);
    publish(&engine, "a/1", &[b"5"]);
    assert_eq!(payloads(member.take(1, 1)), ["5"]);
    settle(&mut member);
    engine.drain().assert_balanced();
}

#[test]
fn an_event_that_crashes_its_member_is_the_only_dead_letter_in_any_stream() {
    let dir = DataDir::new();
    let engine = with_two_streams(&dir);
    publish(&engine, "a/1", &[b"good", b"bad", b"good"]);
    publish(&engine, "b/1", &[b"good", b"good"]);
    let mut member = join(&engine, "g");
    let mut done_count = 0;
    // The member works on all its events at once, so it finishes none of those that it gets together with the bad one.
    wait::until(WAIT_TIMEOUT, 0, || {
        let events = Vec::from_iter(member.read_until_idle(Duration::from_millis(30)).into_iter().map(Incoming::event));
        if events.iter().all(|event| event.payload == b"good") {
            done_count += events.len();
            events.iter().for_each(|event| member.ack(1, &[event.offset]).unwrap());
        } else {
            member.ask("$esc/unsubscribe", r#"{"sub": 1}"#);
            while let Some(Incoming::Event(_)) = member.receive() {}
            member = join(&engine, "g");
        }
        done_count == 4 && count(&engine.status(), "/dlq/held") > 0
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!((done_count, ended.count("/dlq/held")), (4, 1));
}

#[test]
fn an_event_that_is_passed_over_times_out_while_another_stream_is_busy() {
    let dir = DataDir::new();
    let engine = with_two_streams(&dir);
    let request = json!({"sub": 1, "filter": "#", "group": "g", "ack_wait_ms": 200, "max_deliveries": 0});
    let mut member = Subscriber::subscribed(engine.tcp_port(), request);
    publish(&engine, "b/1", &[b"skipped"]);
    member.event();
    assert!(wait::until(WAIT_TIMEOUT, 10, || {
        publish(&engine, "a/1", &[b"done"]);
        member.take(1, 1)[0].payload == b"skipped"
    }));
    engine.drain().assert_balanced();
}

#[test]
fn a_replay_fails_and_keeps_its_dead_letter_while_positions_cannot_be_saved() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let mut member = join(&engine, "billing");
    publish(&engine, "a", &[b"order"]);
    member.event();
    member.ask("$esc/reject", r#"{"sub": 1, "offset": 0}"#);
    let is_passed = || engine.ask(&["subscriptions", "list", "--json"]).contains("\"lag\": 0");
    engine.wait_until("the dead letter", |_| is_passed());
    member.unsubscribe(1);
    let positions = dir.path().join("subscriptions/positions");
    std::fs::remove_file(&positions).unwrap();
    std::fs::create_dir(&positions).unwrap();
    let replay = || engine.command(&["dlq", "replay"]).output().unwrap().status.code();
    assert_eq!((replay(), count(&engine.status(), "/dlq/held")), (Some(1), 1));

    std::fs::remove_dir(&positions).unwrap();
    engine.wait_until("a replay", |_| replay() == Some(0));
    let mut member = join(&engine, "billing");
    assert_eq!(member.take(1, 1)[0].payload, b"order");
    assert!(member.is_silent(Duration::from_millis(300)));
    engine.drain().assert_balanced();
}

#[test]
fn a_replay_fails_if_the_subscription_that_rejected_an_event_does_so_again() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let mut group = join(&engine, "billing");
    let mut durable = Subscriber::subscribed(engine.tcp_port(), json!({"sub": 1, "filter": "#", "durable": "billing"}));
    publish(&engine, "a", &[b"order"]);
    group.take(1, 1);
    let mut reject = || {
        durable.event();
        durable.ask("$esc/reject", r#"{"sub": 1, "offset": 0}"#);
    };
    reject();
    // The replay waits only briefly for the rejection, so a stall can make it miss one.
    assert!((1..=5).any(|count_so_far| {
        engine.wait_until("the dead letter", |status| count(status, "/dlq/received") == count_so_far);
        let mut replay = engine.command(&["dlq", "replay"]);
        std::thread::scope(|scope| {
            scope.spawn(&mut reject);
            replay.output().unwrap().status.code() == Some(1)
        })
    }));
    settle(&mut group);
    engine.drain().assert_balanced();
}

/// Appends dead letters as 0.5.0 wrote them, without the offsets of their records.
fn append_old_letters(dir: &DataDir, frame: &[u8], events: &[Delivered]) {
    let path = dir.path().join("dlq/failed");
    let mut log = EventLog::open(Arc::new(RealDisk), &path, LogOptions::new("failed")).unwrap().0;
    for event in events {
        let letter = Record {
            kind: Kind::DeadLetter,
            reason: DeadLetterReason::Consumer.code(),
            arrival_ns: Some(event.received_ns),
            consumer: Some("old"),
            ..Record::event(event.received_ns, Class::Transactional, frame)
        };
        log.append(&letter).unwrap();
    }
    log.close(0).unwrap();
}

#[test]
fn each_dead_letter_of_equal_events_returns_its_own_event() {
    const COUNT: usize = 40;
    let dir = DataDir::new();
    let engine = start(&dir, "");
    let frame = event(Priority::Medium, "a", b"port 7 is down");
    connect(engine.tcp_port()).write_all(&frame.repeat(COUNT)).unwrap();
    let mut old = join(&engine, "old");
    let events = old.take(1, COUNT);
    settle(&mut old);
    assert!(events.windows(2).any(|pair| pair[0].received_ns == pair[1].received_ns), "no events are equal");
    engine.drain().assert_balanced();
    append_old_letters(&dir, &frame, &events);

    let engine = start(&dir, "");
    let mut new = join(&engine, "new");
    for offset in new.events(COUNT).iter().map(|event| event.offset) {
        match offset % 2 {
            0 => new.ack(1, &[offset]).unwrap(),
            _ => new.ask("$esc/reject", &json!({"sub": 1, "offset": offset}).to_string()),
        }
    }
    engine.wait_until("the dead letters", |status| count(status, "/dlq/held") as usize == COUNT + COUNT / 2);
    let mut old = join(&engine, "old");
    // The members acknowledge each event before the next one returns.
    let mut replay = engine.command(&["dlq", "replay", "--rate", "200"]);
    std::thread::scope(|scope| {
        scope.spawn(|| assert!(replay.output().unwrap().status.success()));
        for (member, step) in [(&mut old, 1), (&mut new, 2)] {
            let mut offsets = Vec::from_iter((0..COUNT / step).map(|_| member.take(1, 1)[0].offset as usize));
            offsets.sort_unstable();
            assert_eq!(offsets, Vec::from_iter((step - 1..COUNT).step_by(step)));
        }
    });
    let ended = engine.drain();
    ended.assert_balanced();
    assert_eq!(ended.count("/dlq/held"), 0);
}

#[test]
fn a_bridge_is_notified_of_its_first_unacknowledged_event_after_a_save() {
    let dir = DataDir::new();
    let engine = start(&dir, "");
    publish(&engine, "a", &[b"before the group"]);
    let claim = json!({"name": "b", "has_journal": true});
    let request = json!({"sub": 1, "filter": "#", "group": "b", "start": "live", "runs": true, "bridge": claim});
    let mut member = Subscriber::subscribed(engine.tcp_port(), request);
    let mut notices = Vec::new();
    // Each ack leads to another save. The event at offset 1 gets none.
    wait::until(WAIT_TIMEOUT, 20, || {
        publish(&engine, "a", &[b"event"]);
        loop {
            match member.receive().expect("an event") {
                Incoming::Event(event) if event.offset == 1 => break,
                Incoming::Event(event) => break member.done(&[(1, vec![event.offset])].into()),
                Incoming::Control(topic, notice) if topic == "$esc/saved" => notices.push(notice["offsets"].clone()),
                _ => {}
            }
        }
        notices.len() == 2
    });
    assert_eq!(notices, [json!([]), json!([1])]);
    engine.drain().assert_balanced();
}

#[test]
fn a_bridges_group_keeps_its_time_of_creation_through_a_kill() {
    let dir = DataDir::new();
    let claim = json!({"name": "b", "has_journal": true});
    let request = json!({"sub": 1, "filter": "#", "group": "b", "start": "earliest", "runs": true, "bridge": claim});
    let times = [(); 2].map(|()| {
        let engine = start(&dir, "");
        let joined = Subscriber::connect(engine.tcp_port()).request("$esc/subscribe", request.clone()).unwrap();
        engine.kill();
        joined["moved_ns"].clone()
    });
    assert!(times[0].is_u64() && times[0] == times[1], "{times:?}");
}
