//! Events with the same source, topic and class are handled in order under any schedule, including while topics change
//! class and while strictly ordered events are retried.
//!
//! A seed determines the events, the order in which agents run, and when the topic table changes. Set
//! `EVENTSTREAM_SEED` to reproduce a run.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use eventstream_core::frame::{Class, FrameHeader, Priority, encode};
use eventstream_core::runtime::State;
use eventstream_dispatch::TopicEntry;
use eventstream_metrics::{Counter, Ledger};
use eventstream_tests::pipeline::{FnHandler, Pipeline, PipelineSpec, topic};
use eventstream_worker::Outcome;
use fastrand::Rng;

const SOURCES: usize = 3;
const TOPICS: usize = 10;
const SEEDS: u64 = 150;
const STEPS: usize = 600;

/// A handled event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Handled {
    source: u16,
    topic: usize,
    sequence: u32,
    class: Class,
}

type Log = Arc<Mutex<Vec<Handled>>>;

fn name(topic: usize) -> String {
    format!("topic/{topic}")
}

/// Returns the priority of a topic's events, which sets the class of an unconfigured topic. It is constant, so only a
/// reload changes the class.
fn priority(topic: usize) -> Priority {
    Priority::ALL[topic % Priority::ALL.len()]
}

/// Returns a handler that records events. With a seed, it also retries and rejects events at random.
fn recorder(log: &Log, seed: Option<u64>) -> FnHandler {
    let (log, mut random) = (log.clone(), seed.map(Rng::with_seed));
    FnHandler::new(move |event, _| {
        if let Some(random) = &mut random {
            if random.usize(..4) == 0 {
                return Outcome::Retry;
            }
            if random.usize(..20) == 0 {
                return Outcome::Reject("random rejection");
            }
        }
        let topic = event.topic().strip_prefix("topic/").and_then(|number| number.parse().ok());
        log.lock().unwrap().push(Handled {
            source: event.source().port(),
            topic: topic.expect("a topic of this test"),
            sequence: u32::from_be_bytes(event.payload().try_into().expect("a sequence")),
            class: event.class(),
        });
        Outcome::Done
    })
}

/// Parameters of a run.
#[derive(Clone, Copy)]
struct Plan {
    /// Whether links and pools are large enough never to fill up.
    ample: bool,
    reloads: bool,
    /// Whether all topics are strictly ordered and handlers request retries.
    retries: bool,
}

/// Returns strictly ordered topics in the classes that support retries.
fn strict_topics() -> Vec<TopicEntry> {
    let class = |number: usize| if number.is_multiple_of(2) { Class::Transactional } else { Class::Batch };
    (0..TOPICS).map(|number| TopicEntry { strict: true, ..topic(&name(number), class(number)) }).collect()
}

fn spec(seed: u64, plan: Plan) -> PipelineSpec {
    let tight = PipelineSpec {
        sources: SOURCES,
        workers: [2, 2, 1],
        spsc_depth: 16,
        // With even seeds, events wait for capacity instead of being dead-lettered.
        backlog_slots: if seed.is_multiple_of(2) { 16 } else { 0 },
        dedup: [false; 3],
        topics: if plan.retries { strict_topics() } else { Vec::new() },
        ..PipelineSpec::default()
    };
    if plan.ample {
        let ample = PipelineSpec { spsc_depth: 1 << 14, spill_slots: 512, retry_depth: 4096, ..tight };
        PipelineSpec { source_slots: 256, mpsc_depth: 4096, ..ample }
    } else {
        tight
    }
}

/// The state of one seeded run.
struct Run {
    random: Rng,
    plan: Plan,
    pipeline: Pipeline,
    log: Log,
    next_sequence: HashMap<(usize, usize), u32>,
    table: Vec<TopicEntry>,
}

impl Run {
    fn new(seed: u64, plan: Plan) -> Self {
        let log = Log::default();
        let mut seeds = Rng::with_seed(seed ^ 1);
        let spec = spec(seed, plan);
        let pipeline = Pipeline::new(&spec, |_, _| recorder(&log, plan.retries.then(|| seeds.u64(..))));
        Self { random: Rng::with_seed(seed), plan, pipeline, log, next_sequence: HashMap::new(), table: spec.topics }
    }

    /// Sends a datagram of 1 to 12 events on random topics. Each carries the next sequence number for its source and
    /// topic.
    fn send(&mut self) {
        let source = self.random.usize(..SOURCES);
        let count = 1 + self.random.usize(..12);
        let mut bytes = Vec::new();
        for _ in 0..count {
            let topic = self.random.usize(..TOPICS);
            let sequence = self.next_sequence.entry((source, topic)).or_default();
            encode(&mut bytes, &FrameHeader::new(priority(topic)), name(topic).as_bytes(), &sequence.to_be_bytes());
            *sequence += 1;
        }
        let from = SocketAddr::from(([127, 0, 0, 1], source as u16 + 1));
        self.pipeline.send(source, &bytes, count as u64, Some(from));
    }

    /// Publishes a random topic table, which moves some topics to other classes.
    fn reload(&mut self) {
        self.table.clear();
        for number in 0..TOPICS {
            if self.random.usize(..3) != 0 {
                let class = *self.random.choice(&Class::ALL).unwrap();
                self.table.push(topic(&name(number), class));
            }
        }
        self.pipeline.topics.publish(&self.table);
    }

    fn step(&mut self, asleep: &str) {
        if self.random.usize(..4) == 0 {
            self.send();
        }
        if self.plan.reloads && self.random.usize(..25) == 0 {
            self.reload();
        }
        if !self.plan.ample && self.random.usize(..40) == 0 {
            let states = [State::Running, State::Running, State::Dropping, State::Emergency];
            self.pipeline.state.set(*self.random.choice(&states).unwrap());
        }
        if self.plan.retries {
            self.pipeline.advance(self.random.u64(..2_000_000));
        }
        if self.random.usize(..50) == 0 {
            self.pipeline.topics.retire();
        }
        let agent = self.random.choice(&self.pipeline.agents).unwrap().clone();
        if agent != asleep {
            self.pipeline.step_one(&agent);
        }
    }
}

/// Runs one seed to completion. Returns the ledger and the events in the order in which they were handled.
fn run(seed: u64, plan: Plan) -> (Ledger, Vec<Handled>) {
    let mut run = Run::new(seed, plan);
    let mut asleep = String::new();
    for step in 0..STEPS {
        if step % 60 == 0 {
            // Starve one agent for a while, so that its input queue fills up.
            asleep = run.random.choice(&run.pipeline.agents).unwrap().clone();
        }
        run.step(&asleep);
    }
    run.pipeline.state.set(State::Running);
    run.pipeline.settle();
    check_last_table(&mut run);
    let ledger = run.pipeline.finish();
    assert!(
        !(plan.retries && plan.ample) || run.pipeline.sum(Counter::EVENTS_HELD_BACK) > 100,
        "seed {seed}: too few events were held back by retries"
    );
    assert_eq!(run.pipeline.topics.retire(), 1, "a replaced table is still held");
    let handled = run.log.lock().unwrap().clone();
    (ledger, handled)
}

/// Checks that, once all events have completed, topics have the classes in the latest table.
fn check_last_table(run: &mut Run) {
    // Finish the current table change, then pick up the latest table and finish that change.
    for _ in 0..4 {
        run.pipeline.invoker.step(run.pipeline.now());
    }
    let before = run.log.lock().unwrap().len();
    for _ in 0..10 {
        run.send();
        run.pipeline.settle();
    }
    for handled in &run.log.lock().unwrap()[before..] {
        let entry = run.table.iter().find(|entry| entry.name == name(handled.topic));
        let wanted = entry.map_or(priority(handled.topic).class(), |entry| entry.class);
        assert_eq!(handled.class, wanted, "class of {} after the last reload", name(handled.topic));
    }
}

fn check(seed: u64, plan: Plan) {
    let (ledger, handled) = run(seed, plan);
    let mut last: BTreeMap<(u16, usize), Handled> = BTreeMap::new();
    for event in &handled {
        if let Some(before) = last.insert((event.source, event.topic), *event) {
            assert!(before.sequence < event.sequence, "seed {seed}: {event:?} after {before:?}");
        }
    }
    assert_eq!(ledger.events.processed.total(), handled.len() as u64, "seed {seed}");
    if plan.ample && plan.retries {
        let failed = ["rejected", "retries_exhausted"].map(|reason| ledger.events.dead_lettered[reason]);
        assert_eq!(
            ledger.events.accepted,
            handled.len() as u64 + failed.iter().sum::<u64>(),
            "seed {seed}: {ledger:?}"
        );
    } else if plan.ample {
        assert_eq!(ledger.events.accepted, handled.len() as u64, "seed {seed}: {:?}", ledger.events);
    }
}

fn check_seeds(plan: Plan) {
    match std::env::var("EVENTSTREAM_SEED").ok().and_then(|seed| seed.parse().ok()) {
        Some(seed) => check(seed, plan),
        None => (0..SEEDS).for_each(|seed| check(seed, plan)),
    }
}

#[test]
fn each_topic_of_a_source_is_handled_in_order_and_nothing_is_missing() {
    check_seeds(Plan { ample: true, reloads: false, retries: false });
}

#[test]
fn order_is_kept_while_links_overflow_and_states_change() {
    check_seeds(Plan { ample: false, reloads: false, retries: false });
}

#[test]
fn order_is_kept_without_loss_across_reloads_that_move_topics() {
    check_seeds(Plan { ample: true, reloads: true, retries: false });
}

#[test]
fn order_is_kept_across_reloads_while_links_overflow_and_states_change() {
    check_seeds(Plan { ample: false, reloads: true, retries: false });
}

#[test]
fn strict_order_is_kept_without_loss_during_retries() {
    check_seeds(Plan { ample: true, reloads: false, retries: true });
}

#[test]
fn strict_order_is_kept_during_retries_overflows_and_state_changes() {
    check_seeds(Plan { ample: false, reloads: false, retries: true });
}

/// Control test: the same runs do reorder events when topics are not strictly ordered.
#[test]
fn without_strict_order_a_retry_is_overtaken() {
    let overtaken = |seed| {
        let plan = Plan { ample: true, reloads: false, retries: true };
        let mut run = Run::new(seed, plan);
        let relaxed = strict_topics().into_iter().map(|topic| TopicEntry { strict: false, ..topic });
        run.pipeline.topics.publish(&relaxed.collect::<Vec<_>>());
        (0..200).for_each(|_| run.step(""));
        run.pipeline.finish();
        let mut last: HashMap<(u16, usize), u32> = HashMap::new();
        let handled = run.log.lock().unwrap();
        handled.iter().filter(|e| last.insert((e.source, e.topic), e.sequence).is_some_and(|l| l > e.sequence)).count()
    };
    assert!((0..10).all(|seed| overtaken(seed) > 0));
}

#[test]
fn a_seed_repeats_its_run() {
    let plan = Plan { ample: false, reloads: true, retries: false };
    assert_eq!(run(7, plan), run(7, plan));
    assert_ne!(run(7, plan).1, run(8, plan).1);
}

/// Control test: reloads must actually move topics under load, or the tests above would prove little.
#[test]
fn the_runs_move_topics_with_events_in_flight() {
    let moved = |handled: &[Handled]| {
        let mut classes: HashMap<(u16, usize), Class> = HashMap::new();
        handled.iter().filter(|e| classes.insert((e.source, e.topic), e.class).is_some_and(|c| c != e.class)).count()
    };
    let moves: usize =
        (0..20).map(|seed| moved(&run(seed, Plan { ample: true, reloads: true, retries: false }).1)).sum();
    assert!(moves > 200, "{moves} moves");
    let run = run(3, Plan { ample: false, reloads: true, retries: false }).0;
    assert!(run.events.dead_lettered.contains_key("link_full"), "{:?}", run.events);
}
