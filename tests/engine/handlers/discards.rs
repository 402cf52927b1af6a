//! A discarded input reaches neither the log nor a subscriber, and dead letters can omit their payloads.

use eventstream_client::{Message, Publisher, Status};
use eventstream_core::runtime::State;
use eventstream_storage::letters::LetterFilter;
use eventstream_subscribe::Subscription;
use eventstream_tests::binaries;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, count};
use eventstream_tests::local::config;
use eventstream_tests::ports::{free_ports, reserved};
use eventstream_worker::{EventView, Handler, HandlerContext, Outcome, TestWorker, WindowView, handler_fn};

use super::rules::{TRANSACTIONAL, WINDOWED, read, replay};
use super::{eventually, publish, start, stored, text};
use crate::inputs::decoding::send;

/// Replaces its input, unless the payload requests something else.
fn replace(event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
    match (event.payload(), event.attempt()) {
        (b"keep later", 2) => return Outcome::Done,
        (b"drop", _) => return context.discard_input().into(),
        _ => context.discard_input().unwrap(),
    }
    context.emit("app/out", event.payload().to_ascii_uppercase()).unwrap();
    match (event.payload(), event.attempt()) {
        (b"retry" | b"keep later", 1) => Outcome::Retry,
        (b"reject", _) => Outcome::Reject("as requested"),
        (b"panic", _) => panic!("as requested"),
        _ => Outcome::Done,
    }
}

#[test]
fn only_the_output_of_a_discarded_input_is_stored_and_delivered() {
    let inputs = ["mask", "reject", "drop", "panic", "retry", "keep later"];
    let all = &["MASK", "RETRY", "keep later"][..];
    for (topic, more, success, delivered, discarded_count) in [
        (TRANSACTIONAL, "layout: {shards: 4}\n", Status::Durable, all, 3),
        ("class: batch, dedup: true, order: strict", "", Status::Durable, all, 3),
        (WINDOWED, "", Status::Durable, all, 3),
        ("class: realtime, dedup: true", "", Status::Processed, &all[..1], 2),
    ] {
        let dir = DataDir::new();
        let yaml = format!("{}{more}topics: [{{name: app/in, {topic}}}]", dir.storage(""));
        let engine = start(&yaml, || handler_fn(replace));
        let mut events = engine.control().events(Subscription::to("app/#")).unwrap();
        for is_duplicate in [false, true] {
            let acks = publish(&engine.control(), "app/in", &inputs);
            assert_eq!([0, 1, 2].map(|index| acks[index].status), [success, Status::DeadLettered, success], "{topic}");
            assert!(acks.iter().all(|ack| ack.is_duplicate == is_duplicate), "{topic}");
        }
        let mut payloads = read(&mut events, delivered.len());
        payloads.sort();
        assert_eq!(payloads, delivered, "{topic}");
        drop(events);
        let ledger = engine.drain().ledger;
        assert!(ledger.balanced && ledger.events.discarded == discarded_count, "{topic}: {ledger:#?}");
        assert_eq!([ledger.events.processed.total(), ledger.subscriptions.matched], [delivered.len() as u64; 2]);
    }
}

/// Replaces a window with its number of events.
struct Count;

impl Handler for Count {
    fn handle_window(&mut self, window: &WindowView<'_>) -> Outcome {
        window.events().for_each(|event| event.discard());
        window.events().last().unwrap().emit("count", window.len().to_string()).into()
    }
}

#[test]
fn a_window_can_be_replaced_as_a_whole() {
    let mut worker = TestWorker::new(Count);
    worker.handle_window("in", &["a", "b"]);
    assert_eq!(worker.take_discarded(), [("in".into(), "a".into()), ("in".into(), "b".into())]);

    let dir = DataDir::new();
    let topics = "topics: [{name: in, class: batch, window: {max_events: 2, max_ms: 30000}}]";
    let engine = start(&(dir.storage("") + topics), || Count);
    publish(&engine.control(), "in", &["a", "b"]);
    // This event is too large to be copied into a window.
    engine.control().publisher().unwrap().publish(Message::new("in", &"x".repeat(70_000))).unwrap().wait().unwrap();
    assert_eq!(engine.drain().ledger.events.discarded, 3);
    assert_eq!(stored(&dir, ""), ["2", "1"].map(|count| ("count".into(), count.into())));
}

#[test]
fn dead_letters_of_any_cause_omit_their_payloads_and_are_not_replayed() {
    let dir = DataDir::new();
    let [secret, public] = free_ports();
    let yaml = format!(
        "{}inputs: [{{name: a, udp_port: {secret}, decode: json, invalid: drop, topic: 'app/{{kind}}'}},\n  \
         {{name: ab, udp_port: {public}, decode: json, invalid: drop, topic: 'public/{{kind}}'}}]\n",
        dir.storage("")
    );
    let engine = start(&yaml, || handler_fn(replace));
    let control = engine.control();
    assert!(control.reload(config(&(yaml + "dlq: {omit_payloads: [app/in]}"))).unwrap().is_empty());
    publish(&control, "app/in", &["reject", "panic"]);
    [secret, public].into_iter().for_each(|port| send(port, b"{broken"));
    eventually(|| control.ledger().dlq.held == 4);
    control.set_state(State::Emergency).unwrap();
    send(secret, br#"{"kind":"in"}"#);
    eventually(|| control.ledger().dlq.held == 5);
    control.set_state(State::Running).unwrap();

    let letters = control.dead_letters().unwrap();
    let mut held = Vec::new();
    let visited = letters.visit(None, &LetterFilter::default(), |_, letter| {
        held.push((text(letter.event().payload()), letter.rejection.map(str::to_owned)));
        true
    });
    visited.unwrap();
    assert_eq!(held[0].1.as_deref(), Some("[payload omitted] as requested"));
    assert_eq!(String::from_iter(held.into_iter().map(|(payload, _)| payload)), "{broken");
    replay(&control);
    let status = letters.replay_status().unwrap();
    assert_eq!([status.processed, status.kept, status.without_payload], [1, 4, 4]);
    let ledger = engine.drain().ledger;
    assert!(ledger.balanced && ledger.dlq.held == 4, "{ledger:#?}");
}

#[test]
fn a_discarded_input_is_acknowledged_only_once_its_output_is_stored() {
    let mut dir = DataDir::new();
    let port = reserved();
    let setup = Setup::default().binary(&binaries::example("redactor")).tcp_port(port);
    let setup = setup.environment("EVENTSTREAM_DISK_FAULT", &dir.next_run());
    let setup = setup.config(&(dir.storage("") + "drain: {timeout_ms: 1500}\n"));
    let publisher = Publisher::new(&format!("127.0.0.1:{port}")).unwrap();
    let send = |line: &str| publisher.publish(Message::new("raw/a", line)).unwrap();

    let engine = setup.start();
    dir.fault("write=ENOSPC");
    let receipt = send("1 password=secret");
    let report = engine.wait_until("a full disk", |report| report["disk_troubles"].is_array());
    assert_eq!([count(&report, "/acks/sent"), count(&report, "/events/discarded")], [0, 0]);
    engine.kill();
    dir.fault("");
    let engine = setup.start();
    assert_eq!(receipt.wait().unwrap().status, Status::Durable);

    dir.fault("write=ENOSPC");
    let _receipt = send("2 password=secret");
    engine.wait_until("a full disk", |report| report["disk_troubles"].is_array());
    let exited = engine.drain();
    // The second input goes back to its publisher, and the disk cannot save its output.
    assert_eq!(["discarded", "returned", "lost/log_disk"].map(|it| exited.count(&format!("/events/{it}"))), [1; 3]);
    assert_eq!(stored(&dir, ""), [("masked/a".into(), "1 password=***".into())]);
}
