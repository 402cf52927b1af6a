//! Strictly ordered topics: a retry holds back later events of the same topic, and no others.

use std::panic::resume_unwind;
use std::sync::{Arc, Mutex};

use eventstream_core::frame::{Class, FrameHeader, Priority};
use eventstream_dispatch::TopicEntry;
use eventstream_metrics::{Counter, Ledger};
use eventstream_tests::pipeline::{FnHandler, Pipeline, PipelineSpec, topic};
use eventstream_worker::{Outcome, RetryPolicy};

use super::{dead, ends, id, send, with_id};

const MS: u64 = 1_000_000;

/// The payload and attempt number of each handler call.
type Calls = Arc<Mutex<Vec<String>>>;

/// Returns a handler controlled by the first payload byte. `r` always retries and `o` retries once. `p` panics and `x`
/// is rejected on the second attempt. Other events succeed immediately.
fn scripted_handler(calls: &Calls) -> FnHandler {
    let calls = calls.clone();
    FnHandler::new(move |event, _| {
        let payload = String::from_utf8_lossy(event.payload()).into_owned();
        calls.lock().unwrap().push(format!("{payload}{}", event.attempt()));
        match (payload.as_bytes()[0], event.attempt()) {
            (b'r', _) | (b'o' | b'p' | b'x', 1) => Outcome::Retry,
            (b'p', _) => resume_unwind(Box::new("requested by the test")),
            (b'x', _) => Outcome::Reject("requested by the test"),
            _ => Outcome::Done,
        }
    })
}

/// Builds a pipeline in which the topics `strict` and `loose` share a class and a worker.
fn pipeline(class: Class, spec: PipelineSpec) -> (Pipeline, Calls) {
    let calls = Calls::default();
    let topics = vec![TopicEntry { strict: true, ..topic("strict", class) }, topic("loose", class)];
    (Pipeline::new(&PipelineSpec { topics, ..spec }, |_, _| scripted_handler(&calls)), calls)
}

fn send_all(pipeline: &mut Pipeline, events: &[(&str, &str)]) {
    for (topic, payload) in events {
        send(pipeline, &FrameHeader::new(Priority::Medium), topic, payload.as_bytes());
    }
}

fn called(calls: &Calls) -> String {
    std::mem::take(&mut *calls.lock().unwrap()).join(" ")
}

/// Advances the clock by each pause, in milliseconds, and runs the pipeline until it is idle.
fn wait(pipeline: &mut Pipeline, pauses: &[u64]) {
    for pause in pauses {
        pipeline.advance(pause * MS);
        pipeline.settle();
    }
}

#[test]
fn a_retry_holds_back_its_topic_and_no_other() {
    for class in [Class::Transactional, Class::Batch] {
        let (mut pipeline, calls) = pipeline(class, PipelineSpec::default());
        let burst =
            [("strict", "a"), ("strict", "o"), ("strict", "b"), ("loose", "o"), ("loose", "c"), ("strict", "d")];
        send_all(&mut pipeline, &burst);
        pipeline.settle();
        assert_eq!(called(&calls), "a1 o1 o1 c1");
        // A later burst is also held back by the pending retry.
        send_all(&mut pipeline, &[("strict", "e"), ("loose", "f")]);
        wait(&mut pipeline, &[9]);
        assert_eq!(called(&calls), "f1");
        assert_eq!((pipeline.ledger().events.in_flight, pipeline.sum(Counter::EVENTS_HELD_BACK)), (5, 3));
        wait(&mut pipeline, &[1]);
        assert_eq!(called(&calls), "o2 o2 b1 d1 e1");
        assert_eq!(pipeline.sum(Counter::COPIED_OUT), 5);
        // The topic is no longer blocked.
        send_all(&mut pipeline, &[("strict", "g")]);
        pipeline.settle();
        assert_eq!(called(&calls), "g1");
        assert_eq!(pipeline.finish().events.processed.total(), 9);
    }
}

#[test]
fn held_back_events_follow_whatever_the_first_ones_outcome() {
    let (mut pipeline, calls) = pipeline(Class::Transactional, PipelineSpec::default());
    send_all(&mut pipeline, &["x", "p", "r", "o", "b"].map(|payload| ("strict", payload)));
    pipeline.settle();
    assert_eq!(called(&calls), "x1");
    wait(&mut pipeline, &[10]);
    assert_eq!(called(&calls), "x2 p1");
    wait(&mut pipeline, &[10]);
    assert_eq!(called(&calls), "p2 r1");
    wait(&mut pipeline, &[10, 20]);
    assert_eq!(called(&calls), "r2 r3 o1");
    wait(&mut pipeline, &[10]);
    assert_eq!(called(&calls), "o2 b1");
    let ledger = pipeline.finish();
    let reasons = ["rejected", "handler_panic", "retries_exhausted"].map(|reason| dead(&ledger, reason));
    assert_eq!((reasons, ledger.events.processed.transactional), ([1, 1, 1], 2));
}

#[test]
fn events_that_overflow_the_retry_queue_are_dead_lettered() {
    let (mut pipeline, calls) =
        pipeline(Class::Transactional, PipelineSpec { retry_depth: 16, ..PipelineSpec::default() });
    send_all(&mut pipeline, &[("strict", "o")]);
    send_all(&mut pipeline, &[("strict", "b"); 20]);
    pipeline.settle();
    let ledger = pipeline.ledger();
    assert_eq!((dead(&ledger, "retry_overflow"), ledger.events.in_flight), (5, 16));
    wait(&mut pipeline, &[10]);
    assert_eq!(called(&calls), format!("o1 o2{}", " b1".repeat(15)));
    pipeline.finish();
}

/// An event cannot be retried if it has no attempts left or the retry queue is full. It then completes immediately and
/// does not hold back later events.
#[test]
fn an_event_that_is_not_retried_holds_nothing_back() {
    let once = RetryPolicy { max_attempts: 1, ..PipelineSpec::default().retry };
    let (mut pipeline, calls) = pipeline(Class::Transactional, PipelineSpec { retry: once, ..PipelineSpec::default() });
    send_all(&mut pipeline, &[("strict", "o"), ("strict", "b"), ("strict", "o"), ("strict", "c")]);
    pipeline.settle();
    // Each call is a payload and its attempt. `o` asks for a retry, and the other payloads succeed.
    assert_eq!(called(&calls), "o1 b1 o1 c1");
    assert_eq!(dead(&pipeline.finish(), "retries_exhausted"), 2, "neither `o` has a second attempt");

    let (mut pipeline, calls) = self::pipeline(Class::Transactional, PipelineSpec::default());
    // `r` always asks for a retry, so these fill the retry queue.
    send_all(&mut pipeline, &vec![("loose", "r"); PipelineSpec::default().retry_depth]);
    pipeline.settle();
    calls.lock().unwrap().clear();
    send_all(&mut pipeline, &[("strict", "o"), ("strict", "b"), ("strict", "c")]);
    pipeline.settle();
    assert_eq!(called(&calls), "o1 b1 c1");
    assert_eq!(dead(&pipeline.finish(), "retry_overflow"), 1, "the queue has no space for `o`");
}

#[test]
fn a_drain_gives_held_back_events_their_attempts_too() {
    let (mut pipeline, calls) = pipeline(Class::Batch, PipelineSpec::default());
    send_all(&mut pipeline, &["r", "o", "b"].map(|payload| ("strict", payload)));
    pipeline.settle();
    let ledger: Ledger = pipeline.finish();
    assert_eq!(called(&calls), "r1 r2 r3 o1 o2 b1");
    assert_eq!((ledger.events.processed.batch, dead(&ledger, "retries_exhausted")), (2, 1));
}

#[test]
fn ids_are_claimed_while_their_events_are_held_back() {
    let spec = PipelineSpec::default();
    let topics = vec![TopicEntry { strict: true, dedup: true, ..topic("strict", Class::Transactional) }];
    let calls = Calls::default();
    let mut pipeline = Pipeline::new(&PipelineSpec { topics, ..spec }, |_, _| scripted_handler(&calls));
    for (sequence, payload) in [(1, "o"), (2, "b"), (2, "b"), (1, "o")] {
        send(&mut pipeline, &with_id(Priority::Medium, id(1, sequence)), "strict", payload.as_bytes());
        pipeline.settle();
    }
    wait(&mut pipeline, &[10]);
    send(&mut pipeline, &with_id(Priority::Medium, id(1, 2)), "strict", b"b");
    pipeline.settle();
    assert_eq!(called(&calls), "o1 o2 b1");
    assert_eq!(ends(&pipeline.finish()), (3, 0));
}
