//! Runner tests that use scripted agents.

use super::*;
use crate::runtime::rest::{BLOCK_MAX_NS, REST_AFTER_NS, REST_NS};

struct Counting {
    steps: Arc<AtomicU64>,
    work: Arc<AtomicU64>,
}

impl Agent for Counting {
    fn name(&self) -> &str {
        "counting"
    }

    fn kind(&self) -> AgentKind {
        AgentKind::Source
    }

    fn duty_cycle(&mut self, _cycle: &Cycle) -> usize {
        self.steps.fetch_add(1, Ordering::Relaxed);
        self.work.swap(0, Ordering::Relaxed) as usize
    }

    fn housekeeping(&mut self, _now: Nanos) {}
}

/// Counts of a runner's activity during its first millisecond.
#[derive(Default)]
struct Tally {
    socket_steps: AtomicU64,
    /// Number of rounds in which the socket agent would have made a system call.
    polls: AtomicU64,
    /// Number of ring checks between rounds.
    ring_checks: AtomicU64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Part {
    Ring,
    Socket,
    Stage,
}

/// An agent that finds work in at most one round. The stage's duty cycle takes one microsecond.
struct Scripted {
    part: Part,
    works_at: Option<Nanos>,
    tally: Arc<Tally>,
    time: Arc<AtomicU64>,
    shutdown: Shutdown,
}

impl Agent for Scripted {
    fn name(&self) -> &str {
        "scripted"
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        if self.part == Part::Socket {
            self.tally.socket_steps.fetch_add(1, Ordering::Relaxed);
            self.tally.polls.fetch_add(u64::from(!cycle.busy), Ordering::Relaxed);
        } else if self.part == Part::Stage {
            self.time.fetch_add(1_000, Ordering::Relaxed);
        }
        usize::from(self.works_at == Some(cycle.now))
    }

    fn kind(&self) -> AgentKind {
        match self.part {
            Part::Ring => AgentKind::Ring,
            Part::Socket => AgentKind::Source,
            Part::Stage => AgentKind::Stage,
        }
    }

    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        Some(self)
    }

    fn housekeeping(&mut self, now: Nanos) {
        if now > 0 {
            self.shutdown.request();
        }
    }
}

impl Wakeups for Scripted {
    fn has_input(&self) -> bool {
        self.tally.ring_checks.fetch_add(1, Ordering::Relaxed);
        false
    }
}

/// Runs 1001 rounds, in which the agent selected by `works` finds work once: a socket in the first, and another in the
/// second. Returns the numbers of socket steps and polls, and of rounds after which the runner checked the rings.
fn polls_and_watches(idle: IdleStrategy, parts: &[Part], works: Option<Part>) -> (u64, u64, u64) {
    let (tally, time, shutdown) = (Arc::<Tally>::default(), Arc::<AtomicU64>::default(), Shutdown::default());
    let agents = parts.iter().map(|&part| -> Box<dyn Agent> {
        let works_at = (works == Some(part)).then_some(if part == Part::Socket { 0 } else { 1_000 });
        Box::new(Scripted { part, works_at, tally: tally.clone(), time: time.clone(), shutdown: shutdown.clone() })
    });
    let (agents, waker, clock) = (agents.collect(), Waker::new().unwrap(), Clock::manual(time.clone()));
    let spec = RunnerSpec { name: "test".into(), cpu: None, idle, agents, waker, clock, shutdown };
    assert!(spec.spawn().unwrap().join());
    assert_eq!(time.load(Ordering::Relaxed), 1_001 * 1_000);
    let [steps, polls, checks] =
        [&tally.socket_steps, &tally.polls, &tally.ring_checks].map(|it| it.load(Ordering::Relaxed));
    (steps, polls, checks / u64::from(RING_CHECKS))
}

const ALL: [Part; 3] = [Part::Stage, Part::Socket, Part::Ring];

#[test]
fn a_spinning_runner_watches_its_ring_while_nothing_else_has_work() {
    let spin = |works| polls_and_watches(IdleStrategy::BusySpin, &ALL, works);
    // Quiet sockets are stepped only before each housekeeping.
    assert_eq!(spin(None), (2, 0, 1_000));
    assert_eq!(spin(Some(Part::Ring)), (2, 0, 999));
    assert_eq!(spin(Some(Part::Stage)), (2, 0, 1));
    assert_eq!(spin(Some(Part::Socket)), (1_001, 333, 0));
}

#[test]
fn other_runners_poll_their_sockets_in_each_idle_round() {
    assert_eq!(polls_and_watches(IdleStrategy::BusySpin, &ALL[..2], None), (1_001, 1_001, 0));
    assert_eq!(polls_and_watches(IdleStrategy::Yield, &ALL, None), (1_001, 1_001, 0));
}

#[test]
fn ring_work_also_skips_the_socket_poll_in_the_same_round() {
    assert_eq!(polls_and_watches(IdleStrategy::Yield, &ALL, Some(Part::Socket)), (1_001, 1_000, 0));
    assert_eq!(polls_and_watches(IdleStrategy::Yield, &ALL, Some(Part::Ring)), (1_001, 999, 0));
}

/// A ring that always reports input, and records its cycles. Each takes a microsecond, and only an urgent one can find
/// work.
struct Recording {
    urgent_work: usize,
    cycles: std::sync::mpsc::Sender<&'static str>,
    time: Arc<AtomicU64>,
    shutdown: Shutdown,
}

impl Recording {
    fn record(&self, kind: &'static str) {
        self.cycles.send(kind).unwrap();
        self.time.fetch_add(1_000, Ordering::Relaxed);
    }
}

impl Wakeups for Recording {}

impl Agent for Recording {
    fn name(&self) -> &str {
        "recording"
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        if !cycle.is_urgent {
            self.record("upkeep");
            return 0;
        }
        self.record("urgent");
        // After the first housekeeping, so that the runner continues until the second.
        self.shutdown.request();
        self.urgent_work
    }

    fn kind(&self) -> AgentKind {
        AgentKind::Ring
    }

    fn wakeups(&mut self) -> Option<&mut dyn Wakeups> {
        Some(self)
    }

    fn housekeeping(&mut self, _now: Nanos) {}
}

#[test]
fn input_that_ends_a_spin_goes_before_the_upkeep_but_never_starves_it() {
    for (case, urgent_work) in [("the input is passed on", 1), ("the input is blocked", 0)] {
        let time = Arc::<AtomicU64>::default();
        let shutdown = Shutdown::default();
        let (cycles, recorded) = std::sync::mpsc::channel();
        let spec = RunnerSpec {
            name: "test".into(),
            cpu: None,
            idle: IdleStrategy::BusySpin,
            agents: vec![Box::new(Recording { urgent_work, cycles, time: time.clone(), shutdown: shutdown.clone() })],
            waker: Waker::new().unwrap(),
            clock: Clock::manual(time),
            shutdown,
        };
        assert!(spec.spawn().unwrap().join());
        let cycles = Vec::from_iter(recorded.iter().skip_while(|kind| *kind == "upkeep").take(6));
        assert_eq!(cycles, ["urgent", "upkeep"].repeat(3), "{case}");
    }
}

/// An agent with slow idle cycles, which requests shutdown when its runner is about to block.
struct Slow(Arc<AtomicU64>, Shutdown);

impl Agent for Slow {
    fn name(&self) -> &str {
        "slow"
    }

    fn duty_cycle(&mut self, _cycle: &Cycle) -> usize {
        self.0.fetch_add(HOUSEKEEPING_NS, Ordering::Relaxed);
        0
    }

    fn housekeeping(&mut self, _now: Nanos) {}

    fn blocking(&self) -> Blocking {
        self.1.request();
        Blocking::Allowed
    }
}

#[test]
fn a_runner_that_has_had_no_work_blocks_without_spinning() {
    let (time, shutdown) = (Arc::new(AtomicU64::new(0)), Shutdown::default());
    let agents: Vec<Box<dyn Agent>> = vec![Box::new(Slow(time.clone(), shutdown.clone()))];
    let (idle, waker, clock) = (IdleStrategy::Backoff, Waker::new().unwrap(), Clock::manual(time.clone()));
    let spec = RunnerSpec { name: "test".into(), cpu: None, idle, agents, waker, clock, shutdown };
    assert!(spec.spawn().unwrap().join());
    // One idle round, the check before blocking, and the final round.
    assert_eq!(time.load(Ordering::Relaxed) / HOUSEKEEPING_NS, 3);
}

#[test]
fn an_idle_runner_blocks_and_a_wake_up_steps_it() {
    let (steps, work) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let agent = Counting { steps: steps.clone(), work: work.clone() };
    let (waker, shutdown) = (Waker::new().unwrap(), Shutdown::default());
    let spec = RunnerSpec {
        name: "test".into(),
        cpu: None,
        idle: IdleStrategy::Backoff,
        agents: vec![Box::new(agent)],
        waker: waker.clone(),
        clock: Clock::calibrated(),
        shutdown: shutdown.clone(),
    };
    let handle = spec.spawn().unwrap();
    for _ in 0..100 {
        work.store(1, Ordering::Release);
        waker.wake();
        while work.load(Ordering::Acquire) != 0 {
            std::thread::yield_now();
        }
    }
    shutdown.request();
    handle.wake();
    let load = handle.load();
    assert!(handle.join());
    let (elapsed, busy) = load.get(0);
    assert!(busy > 0 && busy < elapsed, "{busy} of {elapsed}");
    assert_eq!(load.get(Nanos::MAX), (elapsed, busy), "elapsed time stops when the thread exits");
}

#[test]
fn work_ends_a_rest_and_unparks_its_watcher() {
    let work = Arc::new(AtomicU64::new(0));
    let time = Arc::new(AtomicU64::new(0));
    let shutdown = Shutdown::default();
    let spec = RunnerSpec {
        name: "test".into(),
        cpu: None,
        idle: IdleStrategy::Yield,
        agents: vec![Box::new(Counting { steps: Arc::default(), work: work.clone() })],
        waker: Waker::new().unwrap(),
        clock: Clock::manual(time.clone()),
        shutdown: shutdown.clone(),
    };
    let handle = spec.spawn().unwrap();
    let rest = &handle.load().rest;
    assert!(!rest.watch());
    time.store(REST_AFTER_NS, Ordering::Relaxed);
    while !rest.watch() {
        std::thread::yield_now();
    }
    assert_eq!(rest.block_max_ns(), REST_NS);

    work.store(1, Ordering::Release);
    while work.load(Ordering::Acquire) != 0 {
        std::thread::yield_now();
    }
    shutdown.request();
    time.fetch_add(HOUSEKEEPING_NS, Ordering::Relaxed);
    while rest.watch() {
        std::thread::park();
    }
    assert_eq!(rest.block_max_ns(), BLOCK_MAX_NS);
    assert!(handle.join());
}
