//! A minimal engine with only the AF_XDP ingest stage, which the test steps manually.

use std::time::{Duration, Instant};

use eventstream_core::frame::{Limits, Parser, Priority, Transport};
use eventstream_core::memory::{Event, Frames, Releaser};
use eventstream_core::queue::mpsc;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::{Clock, kernel_now};
use eventstream_core::runtime::{State, StateCell};
use eventstream_ingest::xdp::XdpBackend;
use eventstream_ingest::{IngestAgent, Intake, IntakeSpec};
use eventstream_metrics::{Counter, MalformedReason};
use eventstream_nic::{Interface, NetWatch, NicSetup, QueueMode, QueueVerdicts, SteerProgram, XdpOptions};
use eventstream_steer::Verdict;
use eventstream_support::wait;
use rustix::event::{PollFd, PollFlags};

pub struct Receiver {
    pub program: SteerProgram,
    pub watch: NetWatch,
    pub modes: Vec<QueueMode>,
    pub interface: Interface,
    pub state: StateCell,
    agents: Vec<(u32, IngestAgent<XdpBackend>)>,
    events: mpsc::Consumer<Event>,
    frames: Frames,
    releaser: Releaser,
    /// Payload of each event received, in order.
    pub received: Vec<Vec<u8>>,
    /// Time that each timestamped event waited in the rx ring, in nanoseconds.
    pub waited: Vec<u32>,
}

impl Receiver {
    pub fn new(setup: NicSetup) -> Self {
        let NicSetup { program, watch, queues, modes, interface, .. } = setup;
        let frames = Frames::new(&queues.iter().map(|ready| &ready.pool).collect::<Vec<_>>());
        let (mut producers, events) = mpsc::queue(1 << 16, queues.len());
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let parser = Parser::new(limits, Transport::Udp, Priority::Critical, 7);
        let state = StateCell::new(State::Running);
        let clock = Clock::calibrated();
        let agent = |ready: eventstream_nic::XskReady| {
            let spec = IntakeSpec { pool: ready.pool, queue: producers.remove(0), parser: parser.clone(), waker: None };
            let backend = XdpBackend::new(ready.rings, clock.clone());
            let agent = IngestAgent::new(format!("xdp-{}", ready.queue), backend, Intake::new(spec), state.clone());
            (ready.queue, agent)
        };
        let agents = queues.into_iter().map(agent).collect();
        let releaser = Releaser::new(frames.clone());
        let program = program.expect("a program");
        let received = Vec::new();
        Self { program, watch, modes, interface, state, agents, events, frames, releaser, received, waited: Vec::new() }
    }

    /// Runs one cycle of every agent, and immediately completes all resulting events.
    pub fn step(&mut self) {
        let cycle = Cycle { now: kernel_now(), busy: true, is_urgent: false };
        for (_, agent) in &mut self.agents {
            agent.duty_cycle(&cycle);
            agent.housekeeping(cycle.now);
        }
        while let Some(event) = self.events.take() {
            let run = self.frames.run_of_one(&event);
            self.waited.extend((run.waited_ns > 0).then_some(run.waited_ns));
            self.received.push(self.frames.view(&event).payload().to_vec());
            self.releaser.release(event);
        }
        self.events.release();
        self.releaser.flush();
    }

    /// Steps until `condition` holds. Panics after five seconds.
    pub fn step_until(&mut self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        let start = Instant::now();
        while !condition(self) {
            assert!(
                start.elapsed() < Duration::from_secs(5),
                "timed out after 5 s waiting for {what}: {:?}",
                self.verdicts()
            );
            self.step();
        }
    }

    /// Steps until every agent may sleep, then waits on their descriptors as a runner does.
    pub fn sleep(&mut self, limit: Duration) -> bool {
        self.step_until("an idle agent", |r| r.agents.iter().all(|(_, agent)| agent.blocking() == Blocking::Allowed));
        let wakeups = self.agents.iter_mut().filter_map(|(_, agent)| agent.wakeups());
        let descriptors: Vec<_> = wakeups.flat_map(|wakeups| Wakeups::descriptors(wakeups)).collect();
        let mut waiting: Vec<_> = descriptors.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
        let limit = limit.try_into().expect("the timeout fits in a timespec");
        rustix::event::poll(&mut waiting, Some(&limit)).expect("poll") > 0
    }

    pub fn is_drained(&self) -> bool {
        self.agents.iter().all(|(_, agent)| agent.drain_status().is_drained())
    }

    pub fn count(&self, queue: u32, counter: Counter) -> u64 {
        let agent = self.agents.iter().find(|(served, _)| *served == queue);
        agent.map_or(0, |(_, agent)| agent.intake().counters.get(counter))
    }

    pub fn total(&self, counter: Counter) -> u64 {
        self.agents.iter().map(|(queue, _)| self.count(*queue, counter)).sum()
    }

    pub fn verdicts(&self) -> Vec<(u32, QueueVerdicts)> {
        let verdicts = |queue: &u32| (*queue, self.program.verdicts(*queue).expect("counters can be read"));
        self.agents.iter().map(|(queue, _)| verdicts(queue)).collect()
    }

    pub fn steered(&self) -> u64 {
        self.verdicts().iter().map(|(_, verdicts)| verdicts.steered()).sum()
    }

    /// Waits until the program has steered `count` packets and they are in the rx rings. Does not read the rings.
    pub fn wait_until_steered(&mut self, count: u64) {
        let is_done = wait::until(Duration::from_secs(5), 1, || self.steered() >= count);
        assert!(is_done, "timed out after 5 s: {:?}", self.verdicts());
        self.program.wait_for_runs();
    }

    /// Checks all of the ledger's datagram equations for each queue.
    pub fn check_balance(&mut self) {
        self.program.wait_for_runs();
        loop {
            let before = self.total(Counter::DATAGRAMS_CONSUMED);
            self.step();
            if self.total(Counter::DATAGRAMS_CONSUMED) == before {
                break;
            }
        }
        for (queue, verdicts) in self.verdicts() {
            let ended = verdicts.steered()
                + verdicts.passed()
                + Verdict::DROPPED.iter().map(|verdict| verdicts.count(*verdict)).sum::<u64>();
            assert_eq!(verdicts.runs, ended, "queue {queue}: runs");
            let consumed = self.count(queue, Counter::DATAGRAMS_CONSUMED);
            let lost = [Counter::KERNEL_RX_DROPPED, Counter::KERNEL_RX_RING_FULL].map(|lost| self.count(queue, lost));
            assert_eq!(verdicts.steered(), consumed + lost[0] + lost[1], "queue {queue}: steered, lost {lost:?}");
            let malformed: u64 =
                MalformedReason::ALL.iter().map(|reason| self.count(queue, Counter::datagram_malformed(*reason))).sum();
            let parsed = self.count(queue, Counter::DATAGRAMS_PARSED);
            assert_eq!(consumed, parsed + malformed, "queue {queue}: consumed");
            assert_eq!(self.count(queue, Counter::RX_DESCRIPTOR_INVALID), 0);
        }
        assert_eq!(self.total(Counter::EVENTS_ACCEPTED), self.received.len() as u64);
        for (queue, agent) in &self.agents {
            let pool = &agent.intake().pool;
            assert_eq!(pool.free() + pool.kernel(), pool.slots(), "queue {queue}: frames");
        }
    }
}

/// Opens the interface. If AF_XDP is unavailable, reports the test as skipped and returns `None`.
pub fn receiver(test: &str, options: &XdpOptions) -> Option<Receiver> {
    let setup = eventstream_nic::open(options).expect("the interface exists");
    if setup.program.is_none() {
        eventstream_tests::skipped(test, &setup.modes[0].reason);
        return None;
    }
    Some(Receiver::new(setup))
}
