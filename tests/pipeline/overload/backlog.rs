//! The backlog, stepped manually: when datagram events wait, and which are shed.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use eventstream_core::frame::{Class, FrameHeader, Priority};
use eventstream_core::memory::Peer;
use eventstream_core::runtime::State;
use eventstream_tests::pipeline::{BACKLOG_SLOT_BYTES, FnHandler, Pipeline, PipelineSpec, datagram, topic};
use eventstream_worker::Outcome;

use super::{from, send, settle_without, spec, watched};

const MS: u64 = 1_000_000;
const BURST: u64 = 300;
/// Capacity of a ring. A slow worker completes this many events per step.
const RING: u64 = 16;
const FLOODER: u8 = 200;

fn with_backlog(backlog_slots: usize) -> PipelineSpec {
    PipelineSpec { backlog_slots, spsc_depth: RING as usize, ..spec() }
}

fn host(number: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, number], 1000 + u16::from(number)))
}

fn send_from(pipeline: &mut Pipeline, number: u8, priority: Priority, count: u64) {
    for _ in 0..count {
        pipeline.send(0, &datagram(&FrameHeader::new(priority), "t", &[0; 100]), 1, Some(host(number)));
    }
}

fn count_from(seen: &[u16], number: u8) -> u64 {
    seen.iter().filter(|port| **port == host(number).port()).count() as u64
}

fn shed(pipeline: &Pipeline) -> u64 {
    pipeline.ledger().events.dead_lettered.values().sum()
}

/// Advances the clock by 10 ms, in which the batch worker completes the events in its ring.
fn work_slowly(pipeline: &mut Pipeline) {
    pipeline.advance(10 * MS);
    pipeline.step_one("batch-0");
    settle_without(pipeline, &["batch-0"]);
}

#[test]
fn a_stall_loses_nothing_and_holds_up_neither_the_source_nor_other_classes() {
    // The ring is the limit in the first case, and the slots and spill pool are in the second.
    for spsc_depth in [8, 1024] {
        let (mut pipeline, seen) = watched(&PipelineSpec { spsc_depth, ..with_backlog(64) });
        for _ in 0..BURST {
            send(&mut pipeline, Priority::Batch, 1);
            pipeline.advance(100 * MS);
            settle_without(&mut pipeline, &["batch-0"]);
        }
        send(&mut pipeline, Priority::High, 1);
        settle_without(&mut pipeline, &["batch-0"]);
        let ledger = pipeline.ledger();
        assert_eq!((ledger.events.processed.realtime, pipeline.senders[0].waiting()), (1, 0));
        assert_eq!(ledger.imbalances, [format!("{BURST} events are still in flight")]);
        assert!(pipeline.backlog().age_ns.load(Ordering::Relaxed) > 20_000 * MS);
        pipeline.finish();
        let senders: Vec<_> = (0..BURST).map(|number| from(number).port()).collect();
        assert_eq!(seen.lock().unwrap()[Class::Batch as usize], senders);
    }
}

#[test]
fn a_trickle_keeps_its_arrival_times_and_wastes_no_memory() {
    let arrivals = Arc::new(Mutex::new(Vec::new()));
    let mut pipeline = Pipeline::new(&with_backlog(8), |_, _| {
        let arrivals = arrivals.clone();
        FnHandler::new(move |event, _| {
            arrivals.lock().unwrap().push(event.arrival_ns());
            Outcome::Done
        })
    });
    let mut sent = Vec::new();
    for _ in 0..100 {
        pipeline.advance(1_300 * MS);
        sent.push(pipeline.now());
        send(&mut pipeline, Priority::Batch, 1);
        settle_without(&mut pipeline, &["batch-0"]);
    }
    pipeline.finish();
    assert_eq!(*arrivals.lock().unwrap(), sent);
}

#[test]
fn critical_and_then_high_events_overtake_the_backlog_in_their_own_order() {
    let (mut pipeline, seen) = watched(&PipelineSpec { stores_priorities: true, ..with_backlog(64) });
    send(&mut pipeline, Priority::Medium, BURST);
    send(&mut pipeline, Priority::High, 20);
    send(&mut pipeline, Priority::Critical, 20);
    settle_without(&mut pipeline, &["transactional-0"]);
    pipeline.finish();
    let order = (0..RING).chain(BURST + 20..BURST + 40).chain(BURST..BURST + 20).chain(RING..BURST);
    assert_eq!(
        seen.lock().unwrap()[Class::Transactional as usize],
        order.map(|number| from(number).port()).collect::<Vec<_>>()
    );
}

#[test]
fn a_senders_events_on_one_topic_stay_in_order_whatever_their_priorities() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let mut pipeline = Pipeline::new(&PipelineSpec { stores_priorities: true, ..with_backlog(64) }, |_, _| {
        let seen = seen.clone();
        FnHandler::new(move |event, _| {
            seen.lock().unwrap().push(event.payload()[0]);
            Outcome::Done
        })
    });
    for number in 0..200 {
        let priority = [Priority::Critical, Priority::High, Priority::Medium][usize::from(number / 25 % 3)];
        pipeline.send(0, &datagram(&FrameHeader::new(priority), "t", &[number]), 1, Some(host(1)));
    }
    settle_without(&mut pipeline, &["transactional-0"]);
    pipeline.finish();
    assert!(seen.lock().unwrap().iter().copied().eq(0..200));
}

#[test]
fn a_full_backlog_keeps_its_reserve_for_quiet_senders_and_higher_priorities() {
    let (mut pipeline, seen) = watched(&with_backlog(512));
    for step in 0..200 {
        send_from(&mut pipeline, FLOODER, Priority::Batch, 200);
        send_from(&mut pipeline, step % 20, Priority::Batch, 1);
        send_from(&mut pipeline, 100, Priority::Medium, 1);
        pipeline.advance(10 * MS);
        settle_without(&mut pipeline, &["batch-0", "transactional-0"]);
    }
    let flooder = Some(Peer::from(host(FLOODER)).address);
    let notes = pipeline.take_shed_notes();
    assert!(!notes.is_empty() && notes.iter().all(|note| (note.address, note.priority) == (flooder, Priority::Batch)));
    let ledger = pipeline.finish();
    let seen = seen.lock().unwrap();
    let flooded = count_from(&seen[Class::Batch as usize], FLOODER);
    assert!(flooded * 150 > 512 * BACKLOG_SLOT_BYTES as u64 / 2, "{flooded}");
    assert_eq!((ledger.events.processed.batch - flooded, ledger.events.processed.transactional), (200, 200));
    assert_eq!(ledger.events.dead_lettered["shed_dropping"], 200 * 200 - flooded);
}

#[test]
fn a_backlog_that_one_worker_has_filled_does_not_make_another_lose_events() {
    let (mut pipeline, _) = watched(&with_backlog(64));
    for step in 0..2000 {
        send_from(&mut pipeline, step as u8, Priority::Batch, 10);
        pipeline.advance(100 * MS);
        settle_without(&mut pipeline, &["batch-0"]);
    }
    assert!(shed(&pipeline) > 0);
    // The burst is too large for the rest of the backlog.
    send_from(&mut pipeline, 1, Priority::High, 2000);
    settle_without(&mut pipeline, &["batch-0", "realtime-0"]);
    settle_without(&mut pipeline, &["batch-0"]);
    let before = pipeline.ledger().events.processed.realtime;
    for _ in 0..100 {
        send_from(&mut pipeline, 1, Priority::High, 10);
        pipeline.advance(100 * MS);
        settle_without(&mut pipeline, &["batch-0"]);
    }
    assert_eq!(pipeline.finish().events.processed.realtime - before, 1000);
}

#[test]
fn a_lasting_overload_sheds_only_the_excess_and_only_while_it_lasts() {
    let (mut pipeline, seen) = watched(&with_backlog(2048));
    let run = |pipeline: &mut Pipeline, seconds: u64, flood: u64| {
        for step in 0..seconds * 100 {
            send_from(pipeline, FLOODER, Priority::Batch, flood);
            send_from(pipeline, (step % 50) as u8, Priority::Batch, 2);
            work_slowly(pipeline);
        }
    };
    run(&mut pipeline, 4, 2 * RING);
    assert_eq!(shed(&pipeline), 0, "a burst is not shed");
    run(&mut pipeline, 16, 2 * RING);
    assert!(pipeline.backlog().age_ns.load(Ordering::Relaxed) < 250 * MS, "the queue does not stand");
    assert_eq!(pipeline.ledger().events.processed.batch, 1999 * RING, "the worker always has work");
    run(&mut pipeline, 1, RING - 4);
    let before = shed(&pipeline);
    run(&mut pipeline, 3, RING - 4);
    assert_eq!(shed(&pipeline), before);
    let processed = pipeline.finish().events.processed.batch;
    assert_eq!(processed - count_from(&seen.lock().unwrap()[Class::Batch as usize], FLOODER), 2 * 2400);
}

#[test]
fn lower_priorities_are_shed_only_for_a_bottleneck_that_they_share() {
    for shares_thread in [false, true] {
        let topics = vec![topic("t", Class::Batch)];
        let (mut pipeline, _) = watched(&PipelineSpec { shares_thread, topics, ..with_backlog(2048) });
        for _ in 0..1000 {
            send_from(&mut pipeline, FLOODER, Priority::High, 2 * RING);
            pipeline.send(0, &datagram(&FrameHeader::new(Priority::Medium), "other", b"x"), 1, Some(host(1)));
            work_slowly(&mut pipeline);
        }
        let events = pipeline.finish().events;
        assert!(events.dead_lettered["shed_emergency"] > 0);
        assert_eq!(events.processed.transactional < 1000, shares_thread, "{events:?}");
    }
}

#[test]
fn a_topic_changes_class_in_order_while_its_old_worker_stays_overloaded() {
    let (mut pipeline, seen) = watched(&with_backlog(2048));
    let flood = |pipeline: &mut Pipeline| {
        for _ in 0..2 * RING {
            pipeline.send(0, &datagram(&FrameHeader::new(Priority::Batch), "flood", b"x"), 1, None);
        }
        work_slowly(pipeline);
    };
    for step in 0..100 {
        if step == 20 {
            pipeline.topics.publish(&[topic("t", Class::Realtime)]);
        }
        send_from(&mut pipeline, step, Priority::Batch, 1);
        flood(&mut pipeline);
        let [realtime, _, batch] = &*seen.lock().unwrap();
        assert!(realtime.is_empty() || count_from(batch, 19) == 1, "an event overtook at step {step}");
    }
    let moved: Vec<_> = (20..100).map(|number| host(number).port()).collect();
    assert_eq!(seen.lock().unwrap()[Class::Realtime as usize], moved);
    assert!(pipeline.ledger().stages.backlog > 0);
    pipeline.finish();
}

#[test]
fn events_never_wait_if_the_burst_time_is_zero() {
    let (mut pipeline, _) = watched(&PipelineSpec { burst_ns: 0, ..with_backlog(64) });
    send(&mut pipeline, Priority::Batch, BURST);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(pipeline.finish().events.dead_lettered["link_full"], BURST - RING);
}

#[test]
fn a_graceful_shutdown_dead_letters_the_backlog_of_a_stalled_worker_once_it_is_overdue() {
    let (mut pipeline, _) = watched(&with_backlog(64));
    send(&mut pipeline, Priority::Batch, BURST);
    pipeline.state.set(State::Draining);
    settle_without(&mut pipeline, &["batch-0"]);
    pipeline.advance(60_000_000_000);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(shed(&pipeline), 0);
    pipeline.state.set_overdue(true);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(pipeline.finish().events.dead_lettered["link_full"], BURST - RING);
}
