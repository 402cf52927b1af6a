//! A slow or stalled class does not affect other classes, and the ledger accounts for every event.

mod backlog;
mod slow_class;
mod stuck_handler;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use eventstream_config::Config;
use eventstream_core::frame::{Class, FrameHeader, Priority};
use eventstream_core::memory::BYTES_BEFORE_COPY;
use eventstream_metrics::Counter;
use eventstream_tests::local;
use eventstream_tests::pipeline::{FnHandler, Pipeline, PipelineSpec, datagram};
use eventstream_worker::Outcome;

/// Returns the configuration of a small engine in which the workers of `classes` have dedicated threads, because a
/// blocked handler stalls every agent on its thread.
fn apart(classes: &[&str], more: &str) -> Config {
    const SMALL: &str = "
udp: {slots: 128}
queues: {mpsc_depth: 4096, spsc_depth: 1024}
spill: {bytes_per_class: 262144}
layout:
  mode: explicit
  runners:
    - {name: rest, cpu: null, agents: ['*']}
";
    let runner = |class: &&str| format!("    - {{name: {class}, cpu: null, agents: [{class}-0]}}\n");
    let runners: String = classes.iter().map(runner).collect();
    local::config(&format!("{SMALL}{runners}{more}"))
}

/// Returns a spec with deep links and few frames, so that frames run out first.
fn spec() -> PipelineSpec {
    PipelineSpec {
        spsc_depth: 1024,
        source_slots: 64,
        spill_slots: 4,
        spill_slot_bytes: 1024,
        ..PipelineSpec::default()
    }
}

/// Maximum number of a source's frames that one class may pin.
const PIN_LIMIT: u64 = 64 / 4;
/// Number of copies that fit in the spill pool. Each frame has 3 + 1 + 100 bytes.
const COPIES: u64 = 4 * (1024 / (BYTES_BEFORE_COPY as u64 + 3 + 1 + 100));

fn from(number: u64) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 1], 1000 + number as u16))
}

/// Builds a pipeline whose handlers record the source port of each event, by class.
fn watched(spec: &PipelineSpec) -> (Pipeline, Arc<Mutex<[Vec<u16>; 3]>>) {
    let seen: Arc<Mutex<[Vec<u16>; 3]>> = Arc::default();
    let pipeline = Pipeline::new(spec, |class, _| {
        let seen = seen.clone();
        FnHandler::new(move |event, _| {
            seen.lock().unwrap()[class as usize].push(event.source().port());
            Outcome::Done
        })
    });
    (pipeline, seen)
}

/// Sends `count` events, each in its own frame and from a different source address.
fn send(pipeline: &mut Pipeline, priority: Priority, count: u64) {
    for _ in 0..count {
        let number = pipeline.sent_events();
        pipeline.send(0, &datagram(&FrameHeader::new(priority), "t", &[0; 100]), 1, Some(from(number)));
    }
}

/// Steps all agents except those in `asleep` until they are idle.
fn settle_without(pipeline: &mut Pipeline, asleep: &[&str]) {
    let awake: Vec<String> =
        pipeline.agents.iter().filter(|agent| !asleep.contains(&agent.as_str())).cloned().collect();
    while awake.iter().map(|agent| pipeline.step_one(agent)).sum::<usize>() > 0 {}
    for agent in &awake {
        pipeline.step_one(agent);
    }
}

fn in_flight(pipeline: &Pipeline, pool: &str) -> u64 {
    pipeline.frames_in_flight().into_iter().find(|(name, _)| *name == pool).expect("a pool of that name").1
}

#[test]
fn a_burst_stays_in_its_umem_frames_but_stalled_workers_pin_under_an_eighth() {
    let (mut pipeline, _) = watched(&PipelineSpec { umems: 1, source_slots: 8192, source_slot_bytes: 256, ..spec() });
    let mut pinned_after = |priority, count| {
        for _ in 0..count {
            send(&mut pipeline, priority, 1);
            settle_without(&mut pipeline, &["realtime-0", "transactional-0", "batch-0"]);
        }
        in_flight(&pipeline, "source-0")
    };
    assert_eq!(pinned_after(Priority::Medium, 512), 512);
    let borrowed = pinned_after(Priority::Medium, 100);
    assert_eq!(pinned_after(Priority::Batch, 170), borrowed + 170, "another class keeps its own share");
    pinned_after(Priority::Batch, 100);
    assert!(pinned_after(Priority::Critical, 300) < 8192 / 8);
    settle_without(&mut pipeline, &[]);
}

#[test]
fn a_stalled_class_pins_its_share_then_is_copied_out_then_dead_lettered() {
    let (mut pipeline, seen) = watched(&spec());
    let batch = PIN_LIMIT + COPIES + 30;
    for _ in 0..batch {
        send(&mut pipeline, Priority::Batch, 1);
        send(&mut pipeline, Priority::Critical, 1);
        settle_without(&mut pipeline, &["batch-0"]);
        assert!(in_flight(&pipeline, "source-0") <= PIN_LIMIT);
    }
    assert_eq!(in_flight(&pipeline, "source-0"), PIN_LIMIT);
    assert_eq!(pipeline.sum(Counter::COPIED_OUT), COPIES);
    let ledger = pipeline.ledger();
    assert_eq!(ledger.events.dead_lettered["link_full"], 30);
    assert_eq!(ledger.events.in_flight, PIN_LIMIT + COPIES);
    assert_eq!(ledger.events.processed.realtime, batch, "other classes make progress");
    let ledger = pipeline.finish();
    assert_eq!(ledger.events.processed.batch, PIN_LIMIT + COPIES);
    let senders: Vec<_> = (0..PIN_LIMIT + COPIES).map(|number| from(2 * number).port()).collect();
    assert_eq!(seen.lock().unwrap()[Class::Batch as usize], senders, "in order, copies with their own senders");
}

#[test]
fn two_stalled_classes_leave_the_third_half_the_frames() {
    let (mut pipeline, _) = watched(&spec());
    for _ in 0..200 {
        send(&mut pipeline, Priority::Batch, 1);
        send(&mut pipeline, Priority::Medium, 1);
        send(&mut pipeline, Priority::High, 1);
        settle_without(&mut pipeline, &["batch-0", "transactional-0"]);
    }
    assert_eq!(in_flight(&pipeline, "source-0"), 2 * PIN_LIMIT);
    assert_eq!(pipeline.ledger().events.processed.realtime, 200);
    let ledger = pipeline.finish();
    assert_eq!(ledger.events.dead_lettered["link_full"], 2 * (200 - PIN_LIMIT - COPIES));
}

#[test]
fn a_completed_copy_frees_its_spill_slot() {
    let (mut pipeline, _) = watched(&spec());
    for round in 1..=20 {
        send(&mut pipeline, Priority::Batch, PIN_LIMIT + COPIES);
        settle_without(&mut pipeline, &["batch-0"]);
        assert_eq!(pipeline.sum(Counter::COPIED_OUT), round * COPIES);
        pipeline.settle();
        // The dispatcher reclaims released spill slots during housekeeping.
        pipeline.step_one("dispatcher");
        assert_eq!(in_flight(&pipeline, "spill batch"), 0);
    }
    assert!(pipeline.finish().events.dead_lettered.is_empty());
}

#[test]
fn events_beyond_a_full_link_are_dead_lettered_and_free_their_frames() {
    let (mut pipeline, _) = watched(&PipelineSpec { spsc_depth: 8, ..spec() });
    for _ in 0..100 {
        send(&mut pipeline, Priority::Batch, 1);
        send(&mut pipeline, Priority::High, 1);
        settle_without(&mut pipeline, &["batch-0"]);
    }
    assert_eq!(in_flight(&pipeline, "source-0"), 8);
    let ledger = pipeline.finish();
    assert_eq!((ledger.events.processed.realtime, ledger.events.processed.batch), (100, 8));
    assert_eq!(ledger.events.dead_lettered["link_full"], 92);
}

#[test]
fn a_slow_class_leaves_a_reliable_sources_frames_to_other_classes() {
    let spec = PipelineSpec { reliable: true, spill_slots: 16, ..spec() };
    let (mut pipeline, seen) = watched(&spec);
    let copies = 16 / 4 * COPIES;
    let batch = PIN_LIMIT + copies;
    assert!(batch > spec.source_slots as u64, "without copying, these events would use up the source's slots");
    for round in 1..=batch {
        send(&mut pipeline, Priority::Batch, 1);
        send(&mut pipeline, Priority::High, 1);
        // The clock does not advance, so the worker counts as slow, not as stalled.
        settle_without(&mut pipeline, &["batch-0"]);
        assert!(in_flight(&pipeline, "source-0") <= PIN_LIMIT);
        assert_eq!(pipeline.ledger().events.processed.realtime, round);
    }
    assert_eq!((pipeline.sum(Counter::COPIED_OUT), pipeline.settled(0)), (copies, copies + batch));
    // The spill pool is full, so new events stay in their frames and keep their credits.
    send(&mut pipeline, Priority::Batch, 5);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!((in_flight(&pipeline, "source-0"), pipeline.settled(0)), (PIN_LIMIT + 5, copies + batch));
    let ledger = pipeline.finish();
    assert!(ledger.events.dead_lettered.is_empty());
    assert_eq!((ledger.events.processed.realtime, ledger.events.processed.batch), (batch, batch + 5));
    let in_turn = (0..batch).map(|number| 2 * number).chain(2 * batch..2 * batch + 5);
    let senders: Vec<_> = in_turn.map(|number| from(number).port()).collect();
    assert_eq!(seen.lock().unwrap()[Class::Batch as usize], senders, "in order, copied or not");
}

#[test]
fn copies_do_not_use_ring_entries_reserved_for_credits() {
    let spec = PipelineSpec { reliable: true, spsc_depth: 64, reserved: 32, spill_slots: 16, ..spec() };
    let (mut pipeline, _) = watched(&spec);
    send(&mut pipeline, Priority::Batch, 32 + 28);
    settle_without(&mut pipeline, &["batch-0"]);
    let copies = 32 - PIN_LIMIT;
    assert_eq!((pipeline.sum(Counter::COPIED_OUT), pipeline.settled(0)), (copies, copies));
    assert_eq!(in_flight(&pipeline, "source-0"), PIN_LIMIT + 28);
    assert!(pipeline.finish().events.dead_lettered.is_empty());
}

#[test]
fn credits_held_by_a_stalled_worker_come_back() {
    // Reserve the whole ring, leaving no capacity for copies.
    let spec = PipelineSpec { reliable: true, stall_ns: 1000, reserved: 1024, ..spec() };
    let (mut pipeline, _) = watched(&spec);
    send(&mut pipeline, Priority::Batch, PIN_LIMIT + 5);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!((in_flight(&pipeline, "source-0"), pipeline.settled(0)), (PIN_LIMIT + 5, 0));
    assert_eq!(pipeline.stalled_links(), 0);
    pipeline.advance(1001);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(pipeline.settled(0), PIN_LIMIT + 5, "its credits come back for other classes' events");
    assert_eq!(pipeline.stalled_links(), 1);
    send(&mut pipeline, Priority::Batch, 5);
    send(&mut pipeline, Priority::High, 5);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(pipeline.sum(Counter::COPIED_OUT), 5, "a ring whose credits were written off takes copies");
    assert_eq!(pipeline.settled(0), PIN_LIMIT + 15);
    let ledger = pipeline.finish();
    assert_eq!((ledger.events.processed.realtime, ledger.events.processed.batch), (5, PIN_LIMIT + 10));
    assert_eq!(pipeline.stalled_links(), 0);
}

#[test]
fn events_beyond_a_stalled_workers_share_leave_tcp_frames() {
    let (mut pipeline, _) = watched(&PipelineSpec { reliable: true, stall_ns: 1000, ..spec() });
    send(&mut pipeline, Priority::Batch, PIN_LIMIT + COPIES);
    settle_without(&mut pipeline, &["batch-0"]);
    assert!(pipeline.progress(0).full.has(Class::Batch));
    pipeline.advance(1001);
    send(&mut pipeline, Priority::Batch, 5);
    settle_without(&mut pipeline, &["batch-0"]);
    assert!(pipeline.progress(0).full.is_empty(), "a stalled class causes no backpressure");
    assert_eq!(in_flight(&pipeline, "source-0"), PIN_LIMIT);
    let ledger = pipeline.finish();
    assert_eq!(ledger.events.dead_lettered["link_full"], 5);
    assert_eq!(ledger.events.processed.batch, PIN_LIMIT + COPIES);
}

#[test]
fn feedback_names_the_classes_that_hold_their_share() {
    // Credits limit the share in the first case, and slots in the second.
    for (class_credits, share) in [(10, 10), (u64::MAX, PIN_LIMIT)] {
        let (mut pipeline, _) = watched(&PipelineSpec { reliable: true, class_credits, ..spec() });
        send(&mut pipeline, Priority::Batch, share - 1);
        send(&mut pipeline, Priority::High, 50);
        settle_without(&mut pipeline, &["batch-0"]);
        let progress = pipeline.progress(0);
        assert_eq!((progress.dispatched, progress.settled), (share + 49, 50));
        assert!(progress.full.is_empty());
        send(&mut pipeline, Priority::Batch, 1);
        settle_without(&mut pipeline, &["batch-0"]);
        let full = pipeline.progress(0).full;
        assert_eq!(Class::ALL.map(|class| full.has(class)), [false, false, true]);
        pipeline.settle();
        assert!(pipeline.progress(0).full.is_empty());
        pipeline.finish();
    }
}

#[test]
fn a_stalled_worker_does_not_use_other_workers_shares() {
    for reliable in [false, true] {
        let spec = PipelineSpec { reliable, workers: [1, 1, 2], ..spec() };
        let mut pipeline = Pipeline::new(&spec, |_, _| FnHandler::new(|_, _| Outcome::Done));
        let mut expected = 0;
        for number in 0..200 {
            let before = pipeline.ledger().stages.worker_queues.batch;
            pipeline.send(0, &datagram(&FrameHeader::new(Priority::Batch), &format!("t/{number}"), b"x"), 1, None);
            settle_without(&mut pipeline, &["batch-0"]);
            expected += u64::from(pipeline.ledger().stages.worker_queues.batch == before);
            let full = pipeline.progress(0).full;
            assert_eq!(full.has(Class::Batch), in_flight(&pipeline, "source-0") >= PIN_LIMIT / 2);
        }
        assert!(expected > 50, "topics of both workers");
        assert_eq!(in_flight(&pipeline, "source-0"), PIN_LIMIT / 2);
        assert_eq!(pipeline.ledger().events.processed.batch, expected);
        pipeline.finish();
    }
}

#[test]
fn a_full_ingest_queue_makes_sources_wait_and_loses_nothing() {
    let (mut pipeline, seen) = watched(&PipelineSpec { source_slots: 512, ..spec() });
    for number in 0..90 {
        let bytes = datagram(&FrameHeader::new(Priority::High), "t", b"x").repeat(10);
        pipeline.send(0, &bytes, 10, Some(from(number)));
    }
    while pipeline.step_one("source-0") > 0 {}
    let ledger = pipeline.ledger();
    // 512 cells hold 51 datagrams. The events of the next one wait at ingest, and later datagrams stay unread.
    assert_eq!((ledger.stages.ingest_queue, ledger.stages.waiting_at_ingest, ledger.events.accepted), (510, 10, 520));
    assert!(pipeline.sum(Counter::MPSC_BACKPRESSURED) > 0);
    pipeline.finish();
    let senders: Vec<_> = (0..900).map(|event| from(event / 10).port()).collect();
    assert_eq!(seen.lock().unwrap()[Class::Realtime as usize], senders);
}
