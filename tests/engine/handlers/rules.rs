//! A handler's rules hold on every path by which an event can reach it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use eventstream_client::{Message, Status};
use eventstream_control::engine::Control;
use eventstream_metrics::MalformedReason::{ReservedTopic, TopicEmpty, TopicWildcard};
use eventstream_storage::ReplayOrder;
use eventstream_storage::letters::LetterFilter;
use eventstream_subscribe::{Events, Item, Subscription};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::ports::free_ports;
use eventstream_worker::{EmitError, EventView, HandlerContext, Outcome, handler_fn};

use super::{cluster, eventually, numbers, publish, start, text};

const INPUTS: [&str; 6] = ["reject", "done", "panic", "exhaust", "limits", "retry"];

/// Emits the payload and the attempt, and then does what the payload says.
fn obey(event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
    context.emit("app/out", format!("{} {}", text(event.payload()), event.attempt())).unwrap();
    match event.payload() {
        b"reject" => return Outcome::Reject("as requested"),
        b"panic" => panic!("as requested"),
        b"exhaust" => return Outcome::Retry,
        b"retry" if event.attempt() < 3 => return Outcome::Retry,
        b"limits" => {
            assert_eq!(context.emit("app/out", [0; 64 << 10]), Err(EmitError::Full));
            context.emit("other", "").unwrap();
            for (topic, reason) in [("", TopicEmpty), ("app/#", TopicWildcard), ("$esc/hello", ReservedTopic)] {
                assert_eq!(context.emit(topic, ""), Err(EmitError::Malformed(reason)));
            }
        }
        _ => {}
    }
    Outcome::Done
}

pub(super) fn replay(control: &Control) {
    let letters = control.dead_letters().unwrap();
    letters.replay(ReplayOrder { queue: None, filter: LetterFilter::default(), per_s: None }).unwrap();
    eventually(|| !letters.replay_status().unwrap().running);
}

/// Returns the next payloads, without their padding.
pub(super) fn read(events: &mut Events, count: usize) -> Vec<String> {
    let next = |_| match events.next_within(WAIT_TIMEOUT).unwrap() {
        Item::Event(event) => text(&event.payload[..event.payload.len().min(16)]).trim_end().to_owned(),
        other => panic!("{other:?} instead of an event"),
    };
    (0..count).map(next).collect()
}

/// Asserts that the log has both lists in order, and each input after its share of the outputs.
#[track_caller]
fn assert_precede(log: &[String], outputs: &[impl AsRef<str>], inputs: &[impl AsRef<str>]) {
    let (mut emitted, mut handled) = (0, 0);
    for payload in log {
        if outputs.get(emitted).is_some_and(|next| next.as_ref() == payload) {
            emitted += 1;
        } else {
            assert_eq!(payload, inputs[handled].as_ref(), "{log:?}");
            handled += 1;
            assert!(emitted * inputs.len() >= handled * outputs.len(), "{payload} precedes its output");
        }
    }
}

pub(super) const TRANSACTIONAL: &str = "class: transactional";
pub(super) const WINDOWED: &str = "class: batch, dedup: true, window: {max_events: 4, max_ms: 5}";

#[test]
fn the_rules_are_the_same_on_every_path() {
    for (path, topic, more, is_replayed) in [
        ("plain", TRANSACTIONAL, String::new(), false),
        ("strict", "class: transactional, order: strict", String::new(), false),
        ("sharded", TRANSACTIONAL, "layout: {shards: 2}\n".into(), false),
        ("windowed", WINDOWED, String::new(), false),
        ("replicated", TRANSACTIONAL, cluster(1, &free_ports::<1>()), false),
        ("replayed", TRANSACTIONAL, String::new(), true),
        ("replicated and replayed", TRANSACTIONAL, cluster(1, &free_ports::<1>()), true),
    ] {
        println!("{path}");
        let (dir, is_down) = (DataDir::new(), Arc::new(AtomicBool::new(is_replayed)));
        let storage = dir.storage("streams: [{name: other, topics: [other]}]");
        let yaml = format!("{storage}{more}dedup: {{scope: topic}}\ntopics: [{{name: app/in, {topic}}}]");
        let engine = start(&yaml, || {
            let is_down = is_down.clone();
            handler_fn(move |event, context| {
                if is_down.load(Relaxed) {
                    return Outcome::Reject("down");
                }
                assert_eq!(event.connection().is_none(), is_replayed);
                obey(event, context)
            })
        });
        let control = engine.control();
        publish(&control, "app/in", &INPUTS);
        if is_down.swap(false, Relaxed) {
            replay(&control);
        }
        let resent = publish(&control, "app/in", &INPUTS);
        let (dead, done) = ((Status::DeadLettered, true), (Status::Durable, true));
        assert_eq!(
            Vec::from_iter(resent.iter().map(|ack| (ack.status, ack.is_duplicate))),
            [dead, done, dead, dead, done, done]
        );
        let log = read(&mut control.events(Subscription::to("app/#").from_earliest()).unwrap(), 6);
        assert_precede(&log, &["done 1", "limits 1", "retry 3"], &["done", "limits", "retry"]);
        let ledger = engine.drain().ledger;
        assert!(ledger.balanced, "{ledger:#?}");
        let events = ledger.events;
        assert_eq!([events.accepted, events.emitted, events.processed.total(), ledger.dlq.held], [12, 4, 7, 3]);
    }
}

/// A burst emits 12 MB, which is more than the log's feed holds, and spans many raft entries.
#[test]
fn every_event_has_its_space_while_the_log_is_behind() {
    for (topic, more, count) in [
        (TRANSACTIONAL, String::new(), 200),
        (WINDOWED, String::new(), 200),
        (TRANSACTIONAL, cluster(1, &free_ports::<1>()), 200),
        ("class: realtime", String::new(), 4),
    ] {
        let dir = DataDir::new();
        let engine = start(&format!("{}{more}topics: [{{name: app/in, {topic}}}]", dir.storage("")), || {
            handler_fn(|event, context| {
                let part = |part: &[u8]| context.emit("app/out", [event.payload(), part, &[b' '; 30_000]].concat());
                [&b"a"[..], b"b"].into_iter().try_for_each(part).into()
            })
        });
        let (all, inputs) = (Subscription::to("app/#"), numbers(count));
        let mut events = engine.control().events(if count > 4 { all.from_earliest() } else { all }).unwrap();
        publish(&engine.control(), "app/in", &inputs);
        let outputs: Vec<_> = inputs.iter().flat_map(|input| [format!("{input}a"), format!("{input}b")]).collect();
        assert_precede(&read(&mut events, 3 * count), &outputs, &inputs);
        drop(events);
        let ledger = engine.drain().ledger;
        assert!(ledger.balanced && ledger.events.emitted == 2 * count as u64, "{ledger:#?}");
    }
}

#[test]
fn a_large_event_waits_behind_a_window_whose_output_fills_the_log() {
    let (dir, topic) = (DataDir::new(), "class: batch, order: strict, window: {max_events: 1000, max_ms: 1000}");
    let engine = start(&format!("{}topics: [{{name: in, {topic}}}]", dir.storage("")), || {
        handler_fn(|_, context| (0..100).try_for_each(|_| context.emit("out", [b' '; 100])).into())
    });
    let publisher = engine.control().publisher().unwrap();
    for length in [1; 499].into_iter().chain([70_000]) {
        let _receipt = publisher.publish(Message::new("in", &"x".repeat(length))).unwrap();
    }
    publisher.flush().unwrap();
    let ledger = engine.drain().ledger;
    assert!(ledger.balanced && (ledger.dlq.held, ledger.events.emitted) == (0, 50_000), "{ledger:#?}");
}
