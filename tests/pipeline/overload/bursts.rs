//! Backpressure on datagram sources, stepped manually: when events wait for capacity, and when they are dead-lettered
//! instead.

use eventstream::control::State;
use eventstream::dispatch::BurstLimits;
use eventstream::frame::{Class, FrameHeader, Priority};
use eventstream::queue::Backlog;
use eventstream_tests::pipeline::{Pipeline, PipelineSpec, datagram};

use super::{COPIES, PIN_LIMIT, from, send, settle_without, spec, watched};

const MS: u64 = 1_000_000;
const BURST: u64 = 300;

fn bursty() -> PipelineSpec {
    let limits = BurstLimits { blocking_ns: 2_000 * MS, drain_ns: 500 * MS };
    PipelineSpec { bursts: Some(limits), stall_ns: 1_000 * MS, ..spec() }
}

fn link_full(pipeline: &Pipeline) -> u64 {
    pipeline.ledger().events.dead_lettered.get("link_full").copied().unwrap_or(0)
}

/// Advances the clock by 100 ms per step. In each step, the batch worker completes the events in its ring.
fn work_slowly(pipeline: &mut Pipeline, steps: u64) {
    for _ in 0..steps {
        pipeline.advance(100 * MS);
        pipeline.step_one("batch-0");
        settle_without(pipeline, &["batch-0"]);
    }
}

#[test]
fn a_burst_waits_in_order_for_as_long_as_its_worker_makes_progress() {
    // The ring is the limit in the first case, and the slots and spill pool are in the second.
    for spsc_depth in [8, 1024] {
        let (mut pipeline, seen) = watched(&PipelineSpec { spsc_depth, ..bursty() });
        send(&mut pipeline, Priority::Batch, BURST);
        settle_without(&mut pipeline, &["batch-0"]);
        assert!(pipeline.senders[0].waiting() > 0, "the rest of the burst is unread");
        assert_eq!(pipeline.backpressure(0).backlog(), Backlog::Waiting);
        assert!(pipeline.backpressure(0).congested().has(Class::Batch));
        let ledger = pipeline.ledger();
        assert_eq!(ledger.imbalances, [format!("{} events are still in flight", ledger.events.accepted)]);
        work_slowly(&mut pipeline, 50);
        assert_eq!(pipeline.backpressure(0).backlog(), Backlog::Absorbed);
        assert!(pipeline.backpressure(0).congested().is_empty());
        pipeline.finish();
        let senders: Vec<_> = (0..BURST).map(|number| from(number).port()).collect();
        assert_eq!(seen.lock().unwrap()[Class::Batch as usize], senders);
    }
}

#[test]
fn a_waiting_source_does_not_block_another() {
    let (mut pipeline, _) = watched(&PipelineSpec { sources: 2, ..bursty() });
    send(&mut pipeline, Priority::Batch, BURST);
    settle_without(&mut pipeline, &["batch-0"]);
    pipeline.send(1, &datagram(&FrameHeader::new(Priority::High), "t", b"x"), 1, None);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(pipeline.ledger().events.processed.realtime, 1);
    assert!(pipeline.backpressure(1).congested().is_empty());
    assert_eq!(pipeline.finish().events.processed.batch, BURST);
}

#[test]
fn a_stalled_worker_is_dead_lettered_but_a_suspended_process_is_not() {
    let (mut pipeline, _) = watched(&bursty());
    send(&mut pipeline, Priority::Batch, BURST);
    send(&mut pipeline, Priority::High, 1);
    settle_without(&mut pipeline, &["batch-0"]);
    pipeline.advance(60_000 * MS);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(link_full(&pipeline), 0);
    for _ in 0..10 {
        pipeline.advance(100 * MS);
        settle_without(&mut pipeline, &["batch-0"]);
    }
    assert_eq!((link_full(&pipeline), pipeline.ledger().events.processed.realtime), (BURST - PIN_LIMIT - COPIES, 1));
    assert_eq!(pipeline.backpressure(0).backlog(), Backlog::Stalled);
    assert!(pipeline.backpressure(0).congested().is_empty());
    pipeline.finish();
}

#[test]
fn kernel_drops_end_the_wait_until_the_overload_is_over() {
    let (mut pipeline, _) = watched(&bursty());
    pipeline.backpressure(0).set_kernel_drops(1);
    pipeline.settle();
    send(&mut pipeline, Priority::Batch, BURST);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(link_full(&pipeline), 0, "earlier drops are not attributed to the burst");
    pipeline.backpressure(0).set_kernel_drops(2);
    pipeline.step_one("dispatcher");
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(link_full(&pipeline), BURST - PIN_LIMIT - COPIES);
    for _ in 0..20 {
        send(&mut pipeline, Priority::Batch, 2 * (PIN_LIMIT + COPIES));
        work_slowly(&mut pipeline, 1);
        assert_eq!(pipeline.backpressure(0).backlog(), Backlog::Overloaded);
    }
    work_slowly(&mut pipeline, 10);
    let before = link_full(&pipeline);
    send(&mut pipeline, Priority::Batch, BURST);
    settle_without(&mut pipeline, &["batch-0"]);
    assert_eq!(pipeline.finish().events.dead_lettered["link_full"], before, "the next burst waits again");
}

#[test]
fn a_burst_blocks_other_classes_of_its_source_for_a_limited_time() {
    let (mut pipeline, _) = watched(&PipelineSpec { spsc_depth: 8, ..bursty() });
    for _ in 0..BURST / 5 {
        send(&mut pipeline, Priority::Batch, 10);
        send(&mut pipeline, Priority::Critical, 1);
    }
    settle_without(&mut pipeline, &["batch-0"]);
    work_slowly(&mut pipeline, 15);
    assert_eq!(link_full(&pipeline), 0);
    work_slowly(&mut pipeline, 10);
    assert!(link_full(&pipeline) > 0);
    assert_eq!(pipeline.senders[0].waiting(), 0);
    pipeline.finish();
}

#[test]
fn a_graceful_shutdown_dead_letters_what_cannot_complete_in_time() {
    let (mut pipeline, _) = watched(&PipelineSpec { spsc_depth: 8, ..bursty() });
    send(&mut pipeline, Priority::Batch, BURST);
    pipeline.state.set(State::Draining);
    work_slowly(&mut pipeline, 4);
    assert_eq!(link_full(&pipeline), 0);
    work_slowly(&mut pipeline, 3);
    assert!(link_full(&pipeline) > 0 && pipeline.senders[0].waiting() == 0);
    pipeline.finish();
}
