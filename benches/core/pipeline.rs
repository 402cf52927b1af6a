//! The engine's stages, assembled as at engine startup and driven the way a runner drives them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, LazyLock};

use eventstream_config::Config;
use eventstream_control::topology::Machine;
use eventstream_core::acks::{AckSender, AckStatus};
use eventstream_core::dead_letter::{ByteRing, DeadLetterAgent, DeadLetterSender, ShedBudget};
use eventstream_core::dedup::{Claimer, DedupConfig, DedupTable, Scope};
use eventstream_core::frame::{Class, Limits, Parser, Priority, Transport};
use eventstream_core::memory::{FramePool, Frames, PoolSpec, Region};
use eventstream_core::queue::{mpsc, spsc};
use eventstream_core::runtime::agent::{Agent, Cycle};
use eventstream_core::runtime::clock::{Clock, Nanos};
use eventstream_core::runtime::waker::Waker;
use eventstream_core::runtime::{State, StateCell, confine};
use eventstream_dispatch::{
    Dispatcher, DispatcherSpec, Link, LinkSpec, Sampler, SpillPool, TopicEntry, TopicTableCell, TrafficSample,
};
use eventstream_ingest::inputs::{InputCell, InputReader};
use eventstream_ingest::xdp::XdpBackend;
use eventstream_ingest::{IngestAgent, Intake, IntakeSpec};
use eventstream_metrics::{Counter, CounterBlock, Totals};
use eventstream_nic::XskQueue;
use eventstream_worker::{Output, Worker, WorkerSpec};
use fastrand::Rng;

use crate::lap::{Candidate, Cost, SLOTS, core_dispatch, core_ingest, core_work};
use crate::rings::{HEADROOM, Left, MemoryRings, SLOT_BYTES};
use crate::traffic::{FRAME_PORT, INPUT_PORT, SEED, Traffic};

/// Interval between housekeeping calls. Matches the engine's runner.
const HOUSEKEEPING_NS: Nanos = 1_000_000;
const WINDOW_NS: Nanos = 10_000_000;

const TURN_NS: Nanos = 30_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Threads {
    One,
    /// Workers run on a second thread.
    Stages,
    /// Two shards run on a thread each.
    Shards,
}

/// The parts of an engine that its shards have in common.
#[derive(Clone)]
struct Common {
    frames: Frames,
    state: StateCell,
    inputs: Arc<InputCell>,
    topics: Arc<TopicTableCell>,
    clock: Clock,
    /// Current time of the manual clock, if one is used.
    time: Option<Arc<AtomicU64>>,
}

pub struct Pipeline {
    shards: Vec<Shard>,
    /// The workers that run on their own thread.
    workers: Vec<Box<dyn Agent>>,
}

struct Shard {
    traffic: Traffic,
    left: Left,
    /// Base address of the memory region that holds the packets.
    region: usize,
    next_number: u64,
    clock: Clock,
    time: Option<Arc<AtomicU64>>,
    source: Box<dyn Agent>,
    dispatcher: Box<dyn Agent>,
    workers: Vec<Box<dyn Agent>>,
    blocks: Vec<Arc<CounterBlock>>,
    samples: spsc::Consumer<TrafficSample>,
    next_housekeeping: Nanos,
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
        let count = if threads == Threads::Shards { 2 } else { 1 };
        let sizes = [(traffic.slots, SLOT_BYTES), (64, 1 << 16), (64, 1 << 16), (64, 1 << 16)];
        let pools_of = |shard| std::array::from_fn(|index| pool((shard * sizes.len() + index) as u8, sizes[index]));
        let pools: Vec<[FramePool; 4]> = (0..count).map(pools_of).collect();
        let inputs = format!("inputs: [{{udp_port: {INPUT_PORT}, format: datagram, topic: 'syslog/{{source}}'}}]");
        let common = Common {
            frames: Frames::new(&Vec::from_iter(pools.as_flattened())),
            state: StateCell::new(State::Running),
            inputs: InputCell::new(&Config::parse(&inputs, "inputs").expect("a valid input").inputs),
            topics: TopicTableCell::new(&entries(&traffic), Default::default(), parser(Transport::Udp)),
            clock,
            time,
        };
        let claimer = traffic.has_ids.then(claimer);
        let shard = |pools| Shard::new(traffic, threads, common.clone(), pools, claimer.clone());
        let mut shards = Vec::from_iter(pools.into_iter().map(shard));
        let workers = if threads == Threads::Stages { std::mem::take(&mut shards[0].workers) } else { Vec::new() };
        Self { shards, workers }
    }
}

impl Candidate for Pipeline {
    fn lap(&mut self) -> Cost {
        self.laps(1)
    }

    fn laps(&mut self, count: usize) -> Cost {
        let Self { shards, workers } = self;
        let count = (count * SLOTS).div_ceil(shards[0].traffic.slots);
        if let ([shard], []) = (&mut shards[..], &workers[..]) {
            return shard.laps(count);
        }
        let (start, is_over, clock) = (Barrier::new(2), AtomicBool::new(false), shards[0].clock.clone());
        let begin_on = |core| {
            pin(core);
            start.wait();
        };
        let costs: Vec<Cost> = std::thread::scope(|scope| {
            if !workers.is_empty() {
                scope.spawn(|| {
                    begin_on(1);
                    work(workers, &clock, &is_over);
                });
            }
            let threads = Vec::from_iter(shards.iter_mut().enumerate().map(|(core, shard)| {
                scope.spawn(move || {
                    begin_on(core);
                    shard.laps(count)
                })
            }));
            let costs = Vec::from_iter(threads.into_iter().map(|thread| thread.join()));
            is_over.store(true, Ordering::Relaxed);
            costs.into_iter().map(Result::unwrap).collect()
        });
        let total_ns = costs.iter().map(|cost| cost.total_ns).max().unwrap_or(0);
        Cost { total_ns, stages_ns: [0; 3], ..costs.into_iter().sum() }
    }
}

impl Shard {
    fn new(
        traffic: Traffic,
        threads: Threads,
        common: Common,
        pools: [FramePool; 4],
        mut claimer: Option<Claimer>,
    ) -> Self {
        let (Common { frames, state, inputs, topics, clock, time }, [source, spill @ ..]) = (common, pools);
        // Each shard has its own range of ids.
        let next_number = u64::from(source.index()) << 48;
        let (region, left) = (source.region_address(), Left::default());
        write_packets(&traffic, source.region_address());
        let (mut producers, events) = mpsc::queue(1 << 16, 1);
        let xsk = XskQueue::new(MemoryRings::new(&traffic, left.clone()), &source);
        let intake = Intake::new(IntakeSpec {
            pool: source,
            queue: producers.remove(0),
            parser: parser(Transport::Udp),
            waker: None,
        });
        let mut intake = intake.with_inputs(InputReader::new(inputs, FRAME_PORT, parser(Transport::Udp)));
        intake.pktgen.push(eventstream_ingest::pktgen::Runs::default().recorder());
        let mut blocks = vec![intake.counters.block()];
        let source = IngestAgent::new("xdp-0".into(), XdpBackend::new(xsk, clock.clone()), intake, state.clone());

        let (mut letters, mut links, mut workers) = (Vec::new(), Vec::new(), Vec::<Box<dyn Agent>>::new());
        let mut dead_letters = || {
            let (producer, consumer) = spsc::ring(4096);
            letters.push(consumer);
            DeadLetterSender::new(producer, ShedBudget::new(1 << 30), None)
        };
        for class in Class::ALL {
            let (producer, ring) = spsc::ring(1 << 15);
            let spec = LinkSpec {
                producer,
                class,
                reserved: 8192,
                reserved_critical: 1024,
                stall_ns: 1_000_000_000,
                // As in the engine, a waker also indicates that the worker runs on another thread.
                waker: matches!(threads, Threads::Stages).then(|| Waker::new().expect("failed to create an eventfd")),
                waits: None,
            };
            links.push(Link::new(spec, &frames));
            let worker = Worker::new(WorkerSpec {
                name: class.to_string(),
                class,
                rings: vec![ring],
                frames: frames.clone(),
                dead_letters: dead_letters(),
                acks: AckSender::none(),
                claimer: claimer.take(),
                retries: None,
                windows: None,
                output: Output::live(None),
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
            topics,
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
        Self {
            traffic,
            left,
            region,
            next_number,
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
        for slot in 0..self.traffic.slots {
            // SAFETY: No event is in flight between laps, and the simulated rings never write to the slots.
            let packet = unsafe { packet_at(self.region, slot) };
            self.traffic.renew_packet(packet, &mut self.next_number);
        }
        self.left.store(self.traffic.slots / 2, Ordering::Relaxed);
        // Drain the samples, as the control thread would.
        let count = self.samples.available(usize::MAX);
        self.samples.take_each(count, drop);
        self.samples.release();
    }
}

impl Candidate for Shard {
    fn lap(&mut self) -> Cost {
        self.write_lap();
        let events = (self.traffic.slots / 2 * self.traffic.events_in_packet()) as u64;
        let until = self.handled() + events;
        let started = self.clock.now();
        let mut stages_ns = [0; 3];
        let mut now = started;
        while self.left.load(Ordering::Relaxed) > 0 || self.handled() < until {
            if let Some(time) = &self.time {
                time.fetch_add(TURN_NS, Ordering::Relaxed);
            }
            let cycle = Cycle { now, busy: true, is_urgent: false };
            core_ingest(|| self.source.duty_cycle(&cycle));
            let ingested = self.clock.now();
            core_dispatch(|| self.dispatcher.duty_cycle(&cycle));
            let dispatched = self.clock.now();
            core_work(|| self.workers.iter_mut().map(|worker| worker.duty_cycle(&cycle)).sum::<usize>());
            if now >= self.next_housekeeping {
                self.next_housekeeping = now + HOUSEKEEPING_NS;
                self.source.housekeeping(now);
                self.dispatcher.housekeeping(now);
                self.workers.iter_mut().for_each(|worker| worker.housekeeping(now));
            }
            let before = std::mem::replace(&mut now, self.clock.now());
            for (stage, ns) in [ingested - before, dispatched - ingested, now - dispatched].into_iter().enumerate() {
                stages_ns[stage] += ns;
            }
            assert!(now - started < 60_000_000_000, "{} of {events} events have not arrived", until - self.handled());
        }
        Cost { events, total_ns: now - started, stages_ns }
    }
}

/// Steps workers until `is_over` is set.
fn work(workers: &mut [Box<dyn Agent>], clock: &Clock, is_over: &AtomicBool) {
    let mut next_housekeeping = 0;
    while !is_over.load(Ordering::Relaxed) {
        let cycle = Cycle { now: clock.now(), busy: true, is_urgent: false };
        if workers.iter_mut().map(|worker| worker.duty_cycle(&cycle)).sum::<usize>() == 0 {
            std::hint::spin_loop();
        }
        if cycle.now >= next_housekeeping {
            next_housekeeping = cycle.now + HOUSEKEEPING_NS;
            workers.iter_mut().for_each(|worker| worker.housekeeping(cycle.now));
        }
    }
}

/// Pins the calling thread to the core with this index, if the process has that many.
fn pin(core: usize) {
    static MACHINE: LazyLock<Machine> = LazyLock::new(Machine::discover);
    if let Some(cpu) = MACHINE.cpus.iter().filter(|cpu| cpu.is_usable && cpu.thread == 0).nth(core) {
        confine(&[cpu.number]).expect("failed to pin a thread");
    }
}

fn parser(transport: Transport) -> Parser {
    Parser::new(Limits { frame_bytes: 1 << 20, topic_bytes: 255 }, transport, Priority::Critical, 42)
}

fn pool(index: u8, (slots, slot_bytes): (usize, usize)) -> FramePool {
    let region = Region::map(slots * slot_bytes).expect("failed to map memory for a pool");
    let pool = FramePool::new(index, region, &PoolSpec { slot_bytes, reliable: false });
    // On exit, the rings and the dispatcher (for copies) still hold slots.
    pool.gauges().defer_leak_check();
    pool
}

fn write_packets(traffic: &Traffic, region: usize) {
    let mut random = Rng::with_seed(SEED);
    for slot in 0..traffic.slots {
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

/// Returns the table that the shards share. As by default, only one class deduplicates.
fn claimer() -> Claimer {
    Claimer { table: DedupTable::new(DedupConfig::unlimited(WINDOW_NS)), scope: Scope::Global }
}
