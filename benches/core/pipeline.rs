//! The engine's stages, assembled as at engine startup and driven the way a runner drives them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use eventstream::acks::{AckSender, AckStatus};
use eventstream::config::Config;
use eventstream::control::{State, StateCell};
use eventstream::dedup::{Claimer, DedupConfig, DedupTable};
use eventstream::dispatch::{
    Dispatcher, DispatcherSpec, Link, LinkSpec, Sampler, SpillPool, TopicEntry, TopicTableCell, TrafficSample,
};
use eventstream::frame::{Class, Limits, Parser, Priority, Transport};
use eventstream::ingest::inputs::{InputCell, InputReader};
use eventstream::ingest::xdp::XdpBackend;
use eventstream::ingest::{IngestAgent, Intake, IntakeSpec};
use eventstream::memory::{FramePool, Frames, PoolSpec, Region};
use eventstream::metrics::{Counter, CounterBlock, Totals};
use eventstream::nic::XskQueue;
use eventstream::queue::{mpsc, spsc};
use eventstream::runtime::agent::{Agent, Cycle};
use eventstream::runtime::clock::{Clock, Nanos};
use eventstream::runtime::waker::Waker;
use eventstream::storage::{ByteRing, DeadLetterAgent, DeadLetterSender, ShedBudget};
use eventstream::worker::{CountingHandler, Worker, WorkerSpec};
use fastrand::Rng;

use crate::lap::{Candidate, Cost, PACKETS, SLOTS, core_dispatch, core_ingest, core_work};
use crate::rings::{HEADROOM, Left, MemoryRings, SLOT_BYTES};
use crate::traffic::{FRAME_PORT, INPUT_PORT, SEED, Traffic};

/// Interval between housekeeping calls. Matches the engine's runner.
const HOUSEKEEPING_NS: Nanos = 1_000_000;
/// Capacity of the deduplication table. The benchmark generates far fewer ids than this in one deduplication window.
const IDS: usize = 1 << 20;
const WINDOW_NS: Nanos = 10_000_000;

const TURN_NS: Nanos = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threads {
    One,
    /// Workers run on a second thread.
    Two,
}

pub struct Pipeline {
    traffic: Traffic,
    left: Left,
    /// Base address of the memory region that holds the packets.
    region: usize,
    next_number: u64,
    clock: Clock,
    /// Current time of the manual clock, if one is used.
    time: Option<Arc<AtomicU64>>,
    source: Box<dyn Agent>,
    dispatcher: Box<dyn Agent>,
    workers: Workers,
    blocks: Vec<Arc<CounterBlock>>,
    samples: spsc::Consumer<TrafficSample>,
    next_housekeeping: Nanos,
}

enum Workers {
    Here(Vec<Box<dyn Agent>>),
    There { is_over: Arc<AtomicBool>, thread: Option<JoinHandle<()>> },
}

impl Pipeline {
    pub fn new(traffic: Traffic, threads: Threads) -> Self {
        Self::with_clock(traffic, threads, Clock::calibrated(), None)
    }

    /// Creates a pipeline for use under callgrind, where the CPU clock cannot be calibrated. A manual clock advances by
    /// [`TURN_NS`] per iteration.
    pub fn counted(traffic: Traffic, threads: Threads) -> Self {
        let time = Arc::new(AtomicU64::new(1));
        Self::with_clock(traffic, threads, Clock::manual(time.clone()), Some(time))
    }

    fn with_clock(traffic: Traffic, threads: Threads, clock: Clock, time: Option<Arc<AtomicU64>>) -> Self {
        let state = StateCell::new(State::Running);
        let source = pool(0, SLOTS, SLOT_BYTES);
        let spill = [1, 2, 3].map(|index| pool(index, 64, 1 << 16));
        let frames = Frames::new(&[&source, &spill[0], &spill[1], &spill[2]]);
        let (region, left) = (source.region_address(), Left::default());
        write_packets(&traffic, source.region_address());
        let (mut producers, events) = mpsc::queue(1 << 16, 1);
        let xsk = XskQueue::new(MemoryRings::new(&traffic, left.clone()), &source);
        let parser = |transport| {
            let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
            Parser::new(limits, transport, Priority::Critical, 42)
        };
        let intake = Intake::new(IntakeSpec {
            pool: source,
            queue: producers.remove(0),
            parser: parser(Transport::Udp),
            waker: None,
        });
        let inputs = format!("inputs: [{{udp_port: {INPUT_PORT}, format: datagram, topic: 'syslog/{{source}}'}}]");
        let inputs = InputCell::new(&Config::parse(&inputs, "inputs").expect("a valid input").inputs);
        let intake = intake.with_inputs(InputReader::new(inputs, FRAME_PORT, parser(Transport::Udp)));
        let mut blocks = vec![intake.counters.block()];
        let source = IngestAgent::new("xdp-0".into(), XdpBackend::new(xsk, clock.clone()), intake, state.clone());

        let (mut letters, mut links, mut workers) = (Vec::new(), Vec::new(), Vec::<Box<dyn Agent>>::new());
        let mut dead_letters = || {
            let (producer, consumer) = spsc::ring(4096);
            letters.push(consumer);
            DeadLetterSender::new(producer, ShedBudget::new(1 << 30), None)
        };
        let mut claimers = claimers(&traffic);
        for class in Class::ALL {
            let (producer, ring) = spsc::ring(1 << 15);
            let spec = LinkSpec {
                producer,
                class,
                reserved: 8192,
                reserved_critical: 1024,
                stall_ns: 1_000_000_000,
                // As in the engine, a waker also indicates that the worker runs on another thread.
                waker: matches!(threads, Threads::Two).then(|| Waker::new().expect("failed to create an eventfd")),
                waits: None,
            };
            links.push(Link::new(spec, &frames));
            let worker = Worker::new(WorkerSpec {
                name: class.to_string(),
                class,
                handler: CountingHandler::default(),
                rings: vec![ring],
                frames: frames.clone(),
                dead_letters: dead_letters(),
                acks: AckSender::none(),
                claimer: claimers.pop(),
                retries: None,
                windows: None,
                log: None,
                done: AckStatus::PROCESSED,
                clock: clock.clone(),
                state: state.clone(),
            });
            blocks.push(worker.counters().block());
            workers.push(Box::new(worker));
        }
        let (sampler, samples) = Sampler::new(frames.clone());
        let dispatcher = Dispatcher::new(DispatcherSpec {
            name: "dispatcher-0".into(),
            queue: events,
            links,
            spill: spill.map(SpillPool::new),
            frames: frames.clone(),
            topics: TopicTableCell::new(&entries(&traffic), parser(Transport::Udp)),
            state,
            dead_letters: dead_letters(),
            acks: AckSender::none(),
            dedup: [traffic.has_ids; 3],
            gaps: None,
            accounts: Vec::new(),
            clock: clock.clone(),
        });
        let dispatcher = dispatcher.with_sampler(sampler);
        blocks.push(dispatcher.counters().block());
        let bytes = || ByteRing::new(1 << 20, 1 << 14);
        workers.push(Box::new(DeadLetterAgent::new("dead-letters".into(), letters, bytes(), bytes(), frames)));
        let (mut source, mut dispatcher) = (Box::new(source), Box::new(dispatcher));
        source.start();
        dispatcher.start();
        let workers = match threads {
            Threads::One => Workers::Here(workers),
            Threads::Two => Workers::there(workers, clock.clone()),
        };
        Self {
            traffic,
            left,
            region,
            next_number: 0,
            clock,
            time,
            source,
            dispatcher,
            workers,
            blocks,
            samples,
            next_housekeeping: 0,
        }
    }

    fn handled(&self) -> u64 {
        Class::ALL.iter().map(|class| Totals(&self.blocks).sum(Counter::processed(*class))).sum()
    }

    fn write_lap(&mut self) {
        for slot in 0..SLOTS {
            // SAFETY: No event is in flight between laps, and the simulated rings never write to the slots.
            let packet = unsafe { packet_at(self.region, slot) };
            self.traffic.renew_packet(packet, &mut self.next_number);
        }
        self.left.store(PACKETS, Ordering::Relaxed);
        // Drain the samples, as the control thread would.
        let count = self.samples.available(usize::MAX);
        self.samples.take_each(count, drop);
        self.samples.release();
    }
}

impl Candidate for Pipeline {
    fn lap(&mut self) -> Cost {
        self.write_lap();
        let events = (PACKETS * self.traffic.events_in_packet()) as u64;
        let until = self.handled() + events;
        let started = self.clock.now();
        let mut stages_ns = [0; 3];
        let mut now = started;
        while self.left.load(Ordering::Relaxed) > 0 || self.handled() < until {
            if let Some(time) = &self.time {
                time.fetch_add(TURN_NS, Ordering::Relaxed);
            }
            let cycle = Cycle { now, busy: true };
            core_ingest(|| self.source.duty_cycle(&cycle));
            let ingested = self.clock.now();
            core_dispatch(|| self.dispatcher.duty_cycle(&cycle));
            let dispatched = self.clock.now();
            if let Workers::Here(workers) = &mut self.workers {
                core_work(|| workers.iter_mut().map(|worker| worker.duty_cycle(&cycle)).sum::<usize>());
            }
            if now >= self.next_housekeeping {
                self.next_housekeeping = now + HOUSEKEEPING_NS;
                self.source.housekeeping(now);
                self.dispatcher.housekeeping(now);
                if let Workers::Here(workers) = &mut self.workers {
                    workers.iter_mut().for_each(|worker| worker.housekeeping(now));
                }
            }
            let before = std::mem::replace(&mut now, self.clock.now());
            for (stage, ns) in [ingested - before, dispatched - ingested, now - dispatched].into_iter().enumerate() {
                stages_ns[stage] += ns;
            }
            assert!(now - started < 60_000_000_000, "{} of {events} events have not arrived", until - self.handled());
        }
        if let Workers::There { .. } = self.workers {
            stages_ns = [0; 3];
        }
        Cost { events, total_ns: now - started, stages_ns }
    }
}

impl Workers {
    fn there(mut workers: Vec<Box<dyn Agent>>, clock: Clock) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let seen = is_over.clone();
        let thread = std::thread::spawn(move || {
            let mut next_housekeeping = 0;
            while !seen.load(Ordering::Relaxed) {
                let now = clock.now();
                let cycle = Cycle { now, busy: true };
                if workers.iter_mut().map(|worker| worker.duty_cycle(&cycle)).sum::<usize>() == 0 {
                    std::thread::yield_now();
                }
                if now >= next_housekeeping {
                    next_housekeeping = now + HOUSEKEEPING_NS;
                    workers.iter_mut().for_each(|worker| worker.housekeeping(now));
                }
            }
        });
        Self::There { is_over, thread: Some(thread) }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        if let Self::There { is_over, thread } = self {
            is_over.store(true, Ordering::Relaxed);
            thread.take().map(JoinHandle::join);
        }
    }
}

fn pool(index: u8, slots: usize, slot_bytes: usize) -> FramePool {
    let region = Region::map(slots * slot_bytes).expect("failed to map memory for a pool");
    let pool = FramePool::new(index, region, &PoolSpec { slot_bytes, reliable: false });
    // On exit, the rings and the dispatcher (for copies) still hold slots.
    pool.gauges().defer_leak_check();
    pool
}

fn write_packets(traffic: &Traffic, region: usize) {
    let mut random = Rng::with_seed(SEED);
    for slot in 0..SLOTS {
        // SAFETY: no slot of the new pool is in use.
        let packet = unsafe { packet_at(region, slot) };
        traffic.write_packet(packet, &mut random);
    }
}

/// Returns the packet area of a slot.
///
/// # Safety
///
/// The slot must be inside the region, and the caller must have exclusive access to it.
unsafe fn packet_at<'a>(region: usize, slot: usize) -> &'a mut [u8] {
    let start = (region + slot * SLOT_BYTES + HEADROOM) as *mut u8;
    // SAFETY: The caller guarantees that the slot is inside the region and is not aliased.
    unsafe { std::slice::from_raw_parts_mut(start, SLOT_BYTES - HEADROOM) }
}

fn entries(traffic: &Traffic) -> Vec<TopicEntry> {
    let entry = |number: usize| TopicEntry {
        name: Traffic::topic(number),
        class: Class::ALL[number % Class::ALL.len()],
        dedup: traffic.has_ids,
        strict: false,
        window: None,
    };
    (0..traffic.topics).map(entry).collect()
}

/// Returns each worker's handle to the deduplication table. Returns no handles if the events have no ids.
fn claimers(traffic: &Traffic) -> Vec<Claimer> {
    if !traffic.has_ids {
        return Vec::new();
    }
    let config = DedupConfig { capacity: IDS, window_ns: WINDOW_NS, claimers: Class::ALL.len() };
    DedupTable::new(config).expect("failed to allocate the deduplication table").1
}
