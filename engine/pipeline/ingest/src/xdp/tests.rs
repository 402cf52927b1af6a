//! Tests of the AF_XDP backend with fake rings.

mod jumbo;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::frame::{Class, ClassOf, FrameHeader, Limits, Parser, Priority, Transport, encode};
use eventstream_core::memory::{Event, FramePool, Frames, PoolSpec, Region, Releaser};
use eventstream_core::queue::mpsc;
use eventstream_metrics::Histogram;
use eventstream_nic::fake::FakeRings;
use eventstream_nic::{Descriptor, Received, XskStatistics};
use eventstream_steer::stamp::stamp;

use super::*;
use crate::IntakeSpec;
use crate::inputs::{InputCell, InputReader};

const SLOT: usize = 2048;
const HEADROOM: usize = 256;

struct Bench {
    backend: XdpBackend<FakeRings>,
    rings: FakeRings,
    intake: Intake,
    events: mpsc::Consumer<Event>,
    frames: Frames,
    now: Nanos,
    /// The current time of the backend's manual clock.
    time: Arc<AtomicU64>,
}

fn bench(slots: usize, depth: usize) -> Bench {
    let spec = PoolSpec { slot_bytes: SLOT, reliable: false };
    let pool = FramePool::new(0, Region::map(slots * SLOT).unwrap(), &spec);
    let frames = Frames::new(&[&pool]);
    let rings = FakeRings::new(slots);
    let queue = XskQueue::new(rings.clone(), &pool);
    let (mut producers, events) = mpsc::queue(depth, 1);
    let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
    let parser = Parser::new(limits, Transport::Udp, Priority::Critical, 7);
    let intake = Intake::new(IntakeSpec { pool, queue: producers.remove(0), parser, waker: None });
    let time = Arc::new(AtomicU64::new(0));
    let backend = XdpBackend::new(queue, Clock::manual(time.clone()));
    Bench { backend, rings, intake, events, frames, now: 0, time }
}

fn packet(payload: &[u8]) -> Vec<u8> {
    let udp_bytes = (8 + payload.len()) as u16;
    let mut packet = vec![0; 12];
    packet.extend([0x08, 0x00, 0x45, 0]);
    packet.extend((20 + udp_bytes).to_be_bytes());
    packet.extend([0, 0, 0, 0, 64, 17, 0, 0, 198, 18, 0, 9, 198, 18, 0, 1]);
    packet.extend(4000_u16.to_be_bytes());
    packet.extend(8082_u16.to_be_bytes());
    packet.extend(udp_bytes.to_be_bytes());
    packet.extend([0, 0]);
    packet.extend(payload);
    packet
}

fn events(count: usize) -> Vec<u8> {
    let mut payload = Vec::new();
    for number in 0..count {
        encode(&mut payload, &FrameHeader::new(Priority::High), b"t", format!("{number:08}").as_bytes());
    }
    payload
}

impl Bench {
    fn step(&mut self) -> usize {
        let cycle = Cycle { now: self.now, busy: true, is_urgent: false };
        self.intake.push_pending();
        if self.intake.is_blocked() { 0 } else { self.backend.receive(&mut self.intake, State::Running, &cycle) }
    }

    /// Simulates the kernel: copies `packet` to the next frame of the fill ring, and adds its descriptor to the rx
    /// ring.
    fn deliver(&mut self, packet: &[u8]) {
        self.deliver_with_metadata(&[], packet);
    }

    /// Like `deliver`, but also writes `metadata` in front of the packet.
    fn deliver_with_metadata(&mut self, metadata: &[u8], packet: &[u8]) {
        let slot = self.rings.kernel.lock().unwrap().fill.pop_front().unwrap();
        let position = u64::from(slot) * SLOT as u64;
        // Write through the pool, because the test has no other access to the region.
        let mut token = self.intake.pool.from_kernel(position).unwrap();
        let bytes = self.intake.pool.bytes_mut(&mut token);
        bytes[HEADROOM - metadata.len()..HEADROOM].copy_from_slice(metadata);
        bytes[HEADROOM..HEADROOM + packet.len()].copy_from_slice(packet);
        assert_eq!(self.intake.pool.into_kernel(token), slot);
        let descriptor =
            Descriptor { address: position + HEADROOM as u64, length: packet.len() as u64, continues: false };
        self.rings.kernel.lock().unwrap().rx.push_back(descriptor);
    }

    /// Counts a packet as the backend does, but keeps it from the intake's loop.
    fn accept_as_unusual(&mut self, packet: &[u8]) {
        let intake = &mut self.intake;
        let mut slot = intake.pool.acquire().unwrap();
        intake.pool.bytes_mut(&mut slot)[HEADROOM..][..packet.len()].copy_from_slice(packet);
        intake.counters.add(Counter::DATAGRAMS_CONSUMED, 1);
        let packet = Received { slot, offset: HEADROOM, length: packet.len() };
        match datagram_in(&intake.pool, packet, InterfaceId::default(), 0, 0.into()) {
            Ok(datagram) => {
                intake.counters.add(Counter::BYTES_RECEIVED, datagram.payload.len() as u64);
                intake.accept_unusual(datagram);
            }
            Err(packet) => intake.pool.give_back(packet.slot),
        }
    }

    fn take(&mut self) -> Vec<Event> {
        let taken = std::iter::from_fn(|| self.events.take()).collect();
        self.events.release();
        taken
    }

    fn release(&self, events: Vec<Event>) {
        let mut releaser = Releaser::new(self.frames.clone());
        events.into_iter().for_each(|event| releaser.release(event));
    }

    fn count(&self, counter: Counter) -> u64 {
        self.intake.counters.get(counter)
    }
}

#[test]
fn a_packet_is_parsed_in_place() {
    let mut bench = bench(64, 1024);
    bench.step();
    let mut padded = packet(&events(2));
    padded.resize(padded.len() + 10, 0xff); // Ethernet padding is not payload
    bench.deliver(&padded);
    assert_eq!(bench.step(), 1);
    let taken = bench.take();
    assert_eq!(taken.len(), 2);
    assert!(bench.frames.bytes(&taken[1]).ends_with(b"00000001"));
    assert_eq!(bench.frames.peer(&taken[0]), "198.18.0.9:4000".parse().unwrap());
    bench.release(taken);
    assert_eq!(bench.intake.pool.reclaim(), 1);
    assert_eq!((bench.count(Counter::DATAGRAMS_CONSUMED), bench.count(Counter::DATAGRAMS_PARSED)), (1, 1));
}

#[test]
fn a_pktgen_datagram_becomes_an_event() {
    let mut bench = bench(64, 1024);
    bench.step();
    let payload = [0xbe9b_e955_u32, 1, 1_700_000_000, 5].map(u32::to_be_bytes).concat();
    bench.deliver(&packet(&payload));
    assert_eq!(bench.step(), 1);
    let taken = bench.take();
    assert_eq!(taken.len(), 1);
    let event = bench.frames.bytes(&taken[0]);
    assert!(event.ends_with(&[&b"pktgen"[..], &payload].concat()), "{event:?}");
    bench.release(taken);
    assert_eq!(bench.count(Counter::DATAGRAMS_PARSED), 1);
}

#[test]
fn a_timestamp_measures_the_wait_in_the_rx_ring() {
    let mut bench = bench(64, 1024);
    bench.time.store(5_000, Ordering::Relaxed);
    bench.step();
    bench.deliver(&packet(&events(2)));
    bench.deliver_with_metadata(stamp(4_300).as_flattened(), &packet(&events(3)));
    bench.deliver_with_metadata(stamp(4_400).as_flattened(), &packet(&events(1))); // ignored: too soon after the last
    assert_eq!(bench.step(), 3);
    let taken = bench.take();
    assert!(taken.iter().all(|event| bench.frames.arrival_ns(event) == 5_000));
    let waited: Vec<_> = taken.iter().map(|event| bench.frames.run_of_one(event).waited_ns).collect();
    assert_eq!(waited, [0, 0, 700, 700, 700, 0]);
    let mut runs = Vec::new();
    bench.frames.release_all(taken.into_iter(), |run| runs.push((run.arrived_ns, run.waited_ns, run.count)));
    assert_eq!(runs, [(5_000, 0, 2), (5_000, 700, 3), (5_000, 0, 1)]);
    assert_eq!(Histogram::summarize([&bench.backend.waits.histogram]).max, 700);
}

#[test]
fn a_timestamp_applies_to_all_events_of_its_packet() {
    for count in [1, 2] {
        let mut bench = bench(64, 1024);
        bench.time.store(5_000, Ordering::Relaxed);
        bench.step();
        bench.deliver_with_metadata(stamp(4_300).as_flattened(), &packet(&events(count)));
        assert_eq!(bench.step(), 1);
        let taken = bench.take();
        let batches = taken.iter().map(|event| bench.frames.run_of_one(event));
        assert_eq!(Vec::from_iter(batches.map(|batch| (batch.arrived_ns, batch.waited_ns))), vec![(5_000, 700); count]);
        assert_eq!(Histogram::summarize([&bench.backend.waits.histogram]).count, 1);
        bench.release(taken);
    }
}

#[test]
fn unreadable_packets_are_counted_and_return_their_frames() {
    let mut bench = bench(64, 1024);
    bench.step();
    let whole = packet(&events(1));
    for length in 0..whole.len() {
        bench.deliver(&whole[..length]);
        bench.step();
    }
    let refused = bench.count(Counter::datagram_malformed(MalformedReason::PacketHeaders));
    assert_eq!(refused, whole.len() as u64);
    assert_eq!(bench.count(Counter::DATAGRAMS_CONSUMED), refused);
    bench.deliver(&packet(&[]));
    bench.step();
    assert_eq!(bench.count(Counter::datagram_malformed(MalformedReason::EmptyDatagram)), 1);
    bench.intake.pool.publish_gauges();
    assert_eq!(bench.intake.pool.free() + bench.intake.pool.kernel(), 64);
}

#[test]
fn fuzzed_packets_to_any_port_are_events_or_malformed() {
    let config = "inputs: [{udp_port: 514, format: datagram, topic: 's/{source}', id: {at: 4, bytes: 8, scope: topic}}, \
                  {udp_port: 515, format: lines, topic: l, id: payload}]";
    let cell = InputCell::new(&eventstream_config::Config::parse(config, "test").unwrap().inputs);
    let parser =
        || Parser::new(Limits { frame_bytes: 1 << 20, topic_bytes: 255 }, Transport::Udp, Priority::Critical, 7);
    let mut bench = bench(64, 4096);
    bench.intake = bench.intake.with_inputs(InputReader::new(cell.clone(), 8082, parser()));
    bench.backend.queue.keep_for_copies();
    bench.step();
    let to = |port: u16, payload: &[u8]| {
        let mut packet = packet(payload);
        packet[36..38].copy_from_slice(&port.to_be_bytes());
        packet
    };
    let generated = [0xbe9b_e955_u32, 1, 1_700_000_000, 5].map(u32::to_be_bytes).concat();
    let (lines, syslog) = (b"one\r\n\ntwo\nthree", b"<34>1 2026-01-01T00:00:00Z host app - - - text");
    let samples =
        [to(8082, &events(3)), to(8082, &generated), to(514, syslog), to(514, b"x"), to(515, lines), to(515, b"\n")];
    eventstream_support::fuzz::inputs(50_000, &samples, |packet, _| {
        bench.deliver(&packet[..packet.len().min(SLOT - HEADROOM)]);
        bench.step();
        let taken = bench.take();
        for event in &taken {
            let view = bench.frames.view(event);
            assert!(!view.topic_bytes().is_empty() && view.payload().len() < SLOT);
        }
        bench.release(taken);
        // Lines are copied to separate slots, so the rest may need another cycle.
        bench.step();
        let taken = bench.take();
        bench.release(taken);
        bench.intake.pool.reclaim();
    });
    let malformed: u64 =
        MalformedReason::ALL.iter().map(|reason| bench.count(Counter::datagram_malformed(*reason))).sum();
    let consumed = bench.count(Counter::DATAGRAMS_CONSUMED);
    assert_eq!(consumed, bench.count(Counter::DATAGRAMS_PARSED) + malformed);
    bench.intake.pool.publish_gauges();
    assert_eq!(bench.intake.pool.free() + bench.intake.pool.kernel(), 64);
}

#[test]
fn a_cached_header_does_not_lift_the_frame_limit() {
    let config = eventstream_config::Config::parse("inputs: [{udp_port: 514, format: datagram, topic: t}]", "test");
    let parser = Parser::new(Limits { frame_bytes: 64, topic_bytes: 8 }, Transport::Udp, Priority::Critical, 7);
    let mut bench = bench(64, 1024);
    bench.intake = bench.intake.with_inputs(InputReader::new(InputCell::new(&config.unwrap().inputs), 8082, parser));
    bench.step();
    // The header and the topic take four bytes of the frame.
    for length in [60, 61] {
        let mut packet = packet(&vec![0; length]);
        packet[36..38].copy_from_slice(&514_u16.to_be_bytes());
        bench.deliver(&packet);
    }
    assert_eq!(bench.step(), 2);
    let outcomes = [Counter::DATAGRAMS_PARSED, Counter::datagram_malformed(MalformedReason::LengthLimit)];
    assert_eq!(outcomes.map(|counter| bench.count(counter)), [1, 1]);
    let taken = bench.take();
    bench.release(taken);
}

#[test]
fn ingest_resumes_in_order_after_a_full_queue() {
    let mut bench = bench(64, 256);
    bench.step();
    (0..4).for_each(|_| bench.deliver(&packet(&events(100))));
    assert_eq!(bench.step(), 3, "the third datagram only partly fits, and waits in the intake");
    assert_eq!((bench.count(Counter::DATAGRAMS_CONSUMED), bench.count(Counter::DATAGRAMS_PARSED)), (4, 3));
    assert_eq!((bench.step(), bench.backend.blocking()), (0, Blocking::Forbidden));
    let mut all = bench.take();
    bench.step();
    all.extend(bench.take());
    assert_eq!(bench.count(Counter::DATAGRAMS_PARSED), 4);
    let numbers: Vec<_> = all.iter().map(|event| bench.frames.bytes(event).to_vec()).collect();
    let expected: Vec<_> = (0..400).map(|number| format!("{:08}", number % 100)).collect();
    assert!(numbers.iter().zip(&expected).all(|(bytes, end)| bytes.ends_with(end.as_bytes())));
    assert_eq!(numbers.len(), 400);
    bench.release(all);
}

#[test]
fn refill_precedes_receive_and_wakes_the_kernel_on_request() {
    let mut bench = bench(64, 1024);
    bench.rings.kernel.lock().unwrap().needs_wakeup = true;
    bench.step();
    let calls = std::mem::take(&mut bench.rings.kernel.lock().unwrap().calls);
    assert_eq!(calls, ["fill", "fill", "wake", "receive"]);
    assert_eq!(bench.count(Counter::NEED_WAKEUP_FILL), 1);
    bench.now = WAKE_INTERVAL_NS;
    for _ in 0..3 {
        bench.rings.kernel.lock().unwrap().needs_wakeup = true;
        bench.step();
    }
    assert_eq!(bench.count(Counter::NEED_WAKEUP_RX), 1, "at most one wakeup per interval");
    bench.backend.state_changed(&mut bench.intake, State::Running);
    assert!(!bench.rings.kernel.lock().unwrap().needs_wakeup, "resuming must wake the kernel");
}

#[test]
fn a_starving_fill_ring_forbids_blocking() {
    let mut bench = bench(64, 1024);
    bench.step();
    (0..64).for_each(|_| bench.deliver(&packet(&events(1))));
    for _ in 0..64 / eventstream_nic::BURST + 1 {
        bench.step();
    }
    assert_eq!(bench.backend.blocking(), Blocking::Forbidden);
    let taken = bench.take();
    bench.release(taken);
    bench.step();
    bench.now += DRAIN_PAUSE_NS;
    bench.step();
    assert_eq!(bench.backend.blocking(), Blocking::Allowed);
    assert_eq!(bench.rings.kernel.lock().unwrap().fill.len(), 64);
}

#[test]
fn drain_completes_after_the_rx_ring_stays_empty() {
    let mut bench = bench(64, 1024);
    bench.backend.state_changed(&mut bench.intake, State::Draining);
    bench.step();
    assert!(!bench.backend.drained());
    bench.now += DRAIN_PAUSE_NS - 1;
    bench.step();
    assert!(!bench.backend.drained());
    bench.deliver(&packet(&events(1)));
    bench.step();
    bench.now += DRAIN_PAUSE_NS;
    bench.step();
    assert!(!bench.backend.drained(), "a new packet restarts the drain timer");
    bench.now += DRAIN_PAUSE_NS;
    bench.step();
    assert!(bench.backend.drained());
    let taken = bench.take();
    bench.release(taken);
}

#[test]
fn a_realtime_event_stops_the_coalescing() {
    for (priority, topic, has_realtime_topics, is_delayed) in [
        (Priority::Low, "t", true, true),
        (Priority::Low, "urgent", true, false),
        (Priority::Critical, "t", false, false),
    ] {
        let class_of: ClassOf =
            Box::new(|_, shape, topic| if topic == b"urgent" { Class::Realtime } else { shape.priority().class() });
        let mut bench = bench(1024, 1024);
        bench.backend = bench.backend.coalescing();
        bench.backend.coalescer = Coalescer::for_ring(4096);
        let has_any = Arc::new(has_realtime_topics.into());
        bench.intake = bench.intake.with_coalescing(1_000_000, class_of, None).with_realtime_topics(has_any, false);
        bench.backend.housekeeping(&mut bench.intake, 0);
        bench.step();
        // Returns whether the next read is delayed, after 20 packets in one measurement window.
        let mut receive = |priority, topic: &str| {
            let mut frame = Vec::new();
            encode(&mut frame, &FrameHeader::new(priority), topic.as_bytes(), b"payload");
            (0..20).for_each(|_| bench.deliver(&packet(&frame)));
            bench.now += 4_000_000;
            assert_eq!(bench.step(), 20);
            let events = bench.take();
            bench.release(events);
            bench.backend.coalescer.deadline().is_some()
        };
        assert!(receive(Priority::Low, "t"));
        assert_eq!(receive(priority, topic), is_delayed, "{priority:?} on {topic}");
    }
}

#[test]
fn the_kernels_counters_are_totals() {
    let mut bench = bench(64, 1024);
    bench.rings.kernel.lock().unwrap().statistics =
        XskStatistics { rx_dropped: 5, rx_invalid: 0, rx_ring_full: 6, fill_ring_empty: 5 };
    bench.backend.housekeeping(&mut bench.intake, 0);
    bench.backend.housekeeping(&mut bench.intake, 1);
    let found = [Counter::KERNEL_RX_DROPPED, Counter::KERNEL_RX_RING_FULL, Counter::KERNEL_FILL_RING_EMPTY];
    assert_eq!(found.map(|counter| bench.count(counter)), [5, 6, 5]);
}

/// Ingests `packets` in bursts, or else each as an unusual datagram. Returns the events and their senders, the
/// counters, and the per-input totals.
fn outcome(packets: &[Vec<u8>], is_in_bursts: bool) -> impl PartialEq + std::fmt::Debug + use<> {
    // The longest header that fits over the packet's headers, the next longer one, and one that is too long to cache.
    let [short, longer, long] = [33, 34, 80].map(|length| "t".repeat(length));
    // The longest header that fits in one cache entry, and the next longer one.
    let [whole, split] = [25, 26].map(|length| "u".repeat(length));
    let inputs = format!(
        "inputs:
          - {{udp_port: 1, format: datagram, topic: 'a/{{source}}'}}
          - {{udp_port: 2, format: datagram, topic: {short}, priority: high}}
          - {{udp_port: 7, format: datagram, topic: {longer}}}
          - {{udp_port: 8, format: datagram, topic: {whole}}}
          - {{udp_port: 9, format: datagram, topic: {split}}}
          - {{udp_port: 3, format: datagram, topic: {long}}}
          - {{udp_port: 4, format: datagram, topic: d, id: payload}}
          - {{udp_port: 5, format: lines, topic: e}}"
    );
    let cell = InputCell::new(&eventstream_config::Config::parse(&inputs, "test").unwrap().inputs);
    let mut bench = bench(128, 1024);
    let parser = bench.intake.parser.clone();
    bench.intake = bench.intake.with_inputs(InputReader::new(cell.clone(), 8082, parser));
    let mut runs = crate::pktgen::Runs::default();
    bench.intake.pktgen.push(runs.recorder());
    let mut events = Vec::new();
    for burst in packets.chunks(BURST) {
        if is_in_bursts {
            bench.step();
            burst.iter().for_each(|packet| bench.deliver(packet));
            assert_eq!(bench.step(), burst.len());
        } else {
            burst.iter().for_each(|packet| bench.accept_as_unusual(packet));
        }
        let (taken, frames) = (bench.take(), &bench.frames);
        let describe = |event| (frames.bytes(event).to_vec(), frames.ordinal(event), frames.peer(event));
        events.extend(taken.iter().map(|event| (describe(event), event.shape(), event.topic())));
        bench.release(taken);
    }
    bench.intake.flush_counters();
    let counters =
        [Counter::BYTES_RECEIVED, Counter::DATAGRAMS_CONSUMED, Counter::DATAGRAMS_PARSED, Counter::EVENTS_ACCEPTED];
    let flows: Vec<_> = cell.known().iter().map(|input| format!("{:?}", input.flow())).collect();
    bench.intake.pktgen.remove(0).close();
    (
        events,
        counters.map(|counter| bench.count(counter)),
        bench.count(Counter::ACK_FLAG_IGNORED),
        flows,
        runs.collect(),
    )
}

#[test]
fn a_burst_agrees_with_the_handling_of_unusual_datagrams() {
    let mut random = fastrand::Rng::with_seed(1);
    let make = |number: u32| {
        let mut payload = events([0, 1, 1, 1, 1, 1, 2][random.usize(..7)]);
        let is_pktgen = number > 2_000 && random.u8(..8) > 0;
        if is_pktgen {
            let time = number / 50 % 2 * number;
            payload = [0xbe9b_e955, number, time, time].map(u32::to_be_bytes).concat();
            payload.resize(15 + number as usize / 30 % 4, 7);
        }
        if !payload.is_empty() && random.usize(..8) == 0 {
            let at = random.usize(..8);
            payload[at] = random.u8(..);
        }
        let mut packet = packet(&payload);
        packet[28..30].copy_from_slice(&random.u16(..2_000).to_be_bytes());
        let port = [8082, 8082, 8082, 1, 1, 1, 2, 3, 4, 5, 6, 7, 8, 9][random.usize(..if is_pktgen { 4 } else { 14 })];
        packet[36..38].copy_from_slice(&u16::to_be_bytes(port));
        if random.usize(..8) == 0 {
            let at = random.usize(12..42);
            packet[at] = random.u8(..);
        }
        if random.usize(..4) == 0 {
            let [high, low] = (packet.len() as u16 - 34).to_be_bytes();
            let (source, group) = ([random.u8(..); 16], [[0xfd, 0xff][random.usize(..2)]; 16]);
            packet.splice(12..34, [&[0x86, 0xdd, 0x60, 0, 0, 0, high, low, 17, 64][..], &source, &group].concat());
        }
        packet
    };
    let packets: Vec<_> = (0..3_000).map(make).collect();
    assert_eq!(outcome(&packets, true), outcome(&packets, false));
}
