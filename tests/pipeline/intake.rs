//! The intake's order and its use of slots.

use std::net::SocketAddr;

use eventstream_core::frame::{FrameHeader, Limits, Parser, Priority, Transport, encode};
use eventstream_core::memory::{Event, FramePool, Frames, PoolSpec, Region, Releaser};
use eventstream_core::queue::mpsc;
use eventstream_core::runtime::agent::{Agent, Cycle};
use eventstream_core::runtime::{State, StateCell};
use eventstream_ingest::{Backend as _, IngestAgent, Intake, IntakeSpec};
use eventstream_metrics::Counter;
use eventstream_tests::memory_backend::MemoryBackend;

/// Returns an intake with four slots, and the consumer of its queue.
fn intake() -> (Intake, mpsc::Consumer<Event>, Frames) {
    let pool = FramePool::new(0, Region::map(4 * 256).unwrap(), &PoolSpec { slot_bytes: 256, reliable: false });
    let frames = Frames::new(&[&pool]);
    let (mut producers, events) = mpsc::queue(1024, 1);
    let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
    let parser = Parser::new(limits, Transport::Udp, Priority::Critical, 7);
    (Intake::new(IntakeSpec { pool, queue: producers.remove(0), parser, waker: None }), events, frames)
}

#[test]
fn a_released_slot_is_reused_first() {
    let ((intake, mut events, frames), (sender, backend)) = (intake(), MemoryBackend::new());
    let mut agent = IngestAgent::new("memory".into(), backend, intake, StateCell::new(State::Running));
    let mut datagram = Vec::new();
    encode(&mut datagram, &FrameHeader::new(Priority::Low), b"t", b"");
    let slots = [(); 3].map(|()| {
        sender.send(&datagram, None);
        agent.duty_cycle(&Cycle { now: 1, busy: true, is_urgent: false });
        let event = events.take().unwrap();
        let slot = frames.slot(&event).key();
        Releaser::new(frames.clone()).release(event);
        slot
    });
    assert_eq!(slots, [slots[0]; 3]);
}

#[test]
fn datagrams_come_out_in_order() {
    let (mut intake, mut events, frames) = intake();
    let (sender, mut backend) = MemoryBackend::new();
    let from: SocketAddr = "[2001:db8::1]:7".parse().unwrap();
    for number in 0..10_u8 {
        let mut datagram = Vec::new();
        encode(&mut datagram, &FrameHeader::new(Priority::Low), b"t", &[number]);
        sender.send(&datagram, Some(from));
    }
    sender.send(&[0; 257], None);
    sender.send(&[], None);
    let cycle = Cycle { now: 1, busy: false, is_urgent: false };
    let mut releaser = Releaser::new(frames.clone());
    let mut numbers = Vec::new();
    while backend.receive(&mut intake, State::Draining, &cycle) > 0 {
        while let Some(event) = events.take() {
            numbers.push(*frames.bytes(&event).last().unwrap());
            assert_eq!(frames.peer(&event), from);
            releaser.release(event);
        }
        events.release();
        releaser.flush();
    }
    assert_eq!(numbers, (0..10).collect::<Vec<u8>>(), "all datagrams must arrive although there are only four slots");
    assert!(backend.drained());
    let counters = [Counter::DATAGRAMS_SOCKET_RECEIVED, Counter::DATAGRAMS_PARSED, Counter::DATAGRAMS_TRUNCATED];
    assert_eq!(counters.map(|counter| intake.counters.get(counter)), [11, 10, 1]);
    intake.pool.reclaim();
    assert_eq!(intake.pool.free(), 4);
}
