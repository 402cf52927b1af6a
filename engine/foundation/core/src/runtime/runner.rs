//! A runner is a pinned thread that steps its agents in order until shutdown.
//!
//! Agents on the same runner run in pipeline order, in bursts small enough that one agent's output is still in L1 when
//! the next reads it. Agents never block. The runner blocks on a single epoll set, containing its agents' descriptors
//! and its wakeup eventfd, until the earliest deadline.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::affinity::raise_priority;
use super::agent::{Agent, AgentKind, Blocking, Cycle, Idling, Wakeups};
use super::epoll_set::EpollSet;
use super::idle::IdleStrategy;
use super::polling::{Polling, RING_CHECKS, Sockets};
use super::rest::Rest;
use super::socket_watch::SocketWatch;
use super::spin::Spin;
use super::threads::{self, ThreadWork};
use super::waker::Waker;
use crate::clock::{Clock, Nanos};

const LOG_TARGET: &str = "eventstream::runtime::runner";

/// How often counters and gauges are published while there is work.
const HOUSEKEEPING_NS: Nanos = 1_000_000;
/// Housekeeping interval for a lightly loaded runner, meaning one that does a single round of work per wakeup. Its
/// caches are cold after each wakeup, so housekeeping every time would cost as much as the work itself.
const LIGHT_HOUSEKEEPING_NS: Nanos = 20_000_000;
/// Time without work after which a runner counts as stalled, and sleeps for at least [`STALLED_SLEEP_NS`] at a time.
/// Agents that are waiting for capacity request shorter sleeps, but those only help during a brief stall.
const STALLED_AFTER_NS: Nanos = 20_000_000;
const STALLED_SLEEP_NS: Nanos = 2_000_000;

/// The configuration and agents of a runner.
pub struct RunnerSpec {
    pub name: String,
    /// The CPU to pin the thread to.
    pub cpu: Option<u32>,
    pub idle: IdleStrategy,
    pub agents: Vec<Box<dyn Agent>>,
    pub waker: Waker,
    pub clock: Clock,
    pub shutdown: Shutdown,
}

/// A shutdown signal for all runners that share it.
#[derive(Clone, Debug, Default)]
pub struct Shutdown(Arc<AtomicBool>);

impl Shutdown {
    pub fn request(&self) {
        self.0.store(true, Ordering::Release);
    }

    fn is_requested(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// The time that a runner spends in rounds that find work. The runner's thread writes it, and any thread can read it.
#[derive(Debug, Default)]
pub struct RunnerLoad {
    started_ns: Nanos,
    /// The thread's exit time, or zero while it is running.
    ended_ns: AtomicU64,
    busy_ns: AtomicU64,
    pub rest: Rest,
}

impl RunnerLoad {
    /// Returns the thread's elapsed time and busy time, in nanoseconds.
    ///
    /// Elapsed time runs until `now`, or until the thread exited. Busy time is published about once per millisecond and
    /// before a long sleep. Both use the engine's clock, so they include time when the thread was preempted.
    pub fn get(&self, now: Nanos) -> (Nanos, Nanos) {
        // Relaxed: these values are only used for reporting.
        let ended = self.ended_ns.load(Ordering::Relaxed);
        let elapsed = if ended == 0 { now } else { ended }.saturating_sub(self.started_ns);
        (elapsed, self.busy_ns.load(Ordering::Relaxed).min(elapsed))
    }
}

/// A handle to a running runner thread.
pub struct RunnerHandle {
    pub name: String,
    pub agent_names: Vec<String>,
    thread: JoinHandle<()>,
    pub waker: Waker,
    /// Number of completed housekeeping rounds. Once this has advanced by two, all earlier counter updates have been
    /// published.
    rounds: Arc<AtomicU64>,
    load: Arc<RunnerLoad>,
    pub pinned: Result<Option<u32>, String>,
}

impl RunnerHandle {
    pub fn wake(&self) {
        self.waker.wake();
    }

    pub fn housekeeping_rounds(&self) -> u64 {
        self.rounds.load(Ordering::Acquire)
    }

    /// Returns the shared counter behind [`housekeeping_rounds`](Self::housekeeping_rounds), for use without the
    /// handle.
    pub fn rounds(&self) -> Arc<AtomicU64> {
        self.rounds.clone()
    }

    pub fn load(&self) -> Arc<RunnerLoad> {
        self.load.clone()
    }

    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the thread to exit. Returns `false` if it panicked.
    pub fn join(self) -> bool {
        self.thread.join().is_ok()
    }
}

impl RunnerSpec {
    /// Spawns the runner's thread, and waits until pinning has succeeded or failed.
    pub fn spawn(mut self) -> io::Result<RunnerHandle> {
        // Put rings first, then other sources. The sort is stable, so each group stays in pipeline order.
        self.agents.sort_by_key(|agent| agent.kind().min(AgentKind::Stage));
        let rings = self.agents.partition_point(|agent| agent.kind() == AgentKind::Ring);
        let sources = self.agents.partition_point(|agent| agent.kind() <= AgentKind::Source);
        let prefers_rings = self.idle == IdleStrategy::BusySpin && rings > 0;
        let opens_files = self.agents.iter().any(|agent| agent.kind() == AgentKind::FileStage);
        let work = if opens_files { ThreadWork::Files } else { ThreadWork::Data };
        let (report, pinned) = std::sync::mpsc::channel();
        let rounds = Arc::new(AtomicU64::new(0));
        let (name, waker) = (self.name.clone(), self.waker.clone());
        let agent_names = self.agents.iter().map(|agent| agent.name().to_owned()).collect();
        let first_watched = if prefers_rings { rings } else { 0 };
        let poll = EpollSet::new(&self.waker, &mut self.agents[first_watched..])?;
        let polling = prefers_rings.then(|| SocketWatch::spawn(poll.clone()).map(Polling::new)).transpose()?;
        let load = Arc::new(RunnerLoad { started_ns: self.clock.now(), ..RunnerLoad::default() });
        let runner = Runner {
            spec: self,
            poll,
            rounds: rounds.clone(),
            load: load.clone(),
            busy_ns: 0,
            idle_at_busy_ns: 0,
            has_worked: false,
            has_urgent_input: false,
            worked_ns: 0,
            slept_ns: 0,
            housekept_ns: 0,
            next_housekeeping_ns: 0,
            spin: Spin::default(),
            sources,
            rings,
            polling,
            has_socket_chores: false,
        };
        // The kernel truncates thread names to 15 bytes.
        let thread = std::thread::Builder::new().name(name.chars().take(15).collect()).spawn(move || {
            let pinned = pin(runner.spec.cpu);
            raise_priority();
            let _resident_heap = (runner.spec.idle == IdleStrategy::BusySpin).then(crate::memory::prefault_thread);
            threads::begin(work);
            // Report only after dropping privileges, so that the engine is not ready while a thread is still
            // privileged.
            let _ = report.send(pinned);
            runner.run();
        })?;
        let pinned = pinned.recv().unwrap_or_else(|_| Err("the thread exited before it was pinned".into()));
        Ok(RunnerHandle { name, agent_names, thread, waker, rounds, load, pinned })
    }
}

fn pin(cpu: Option<u32>) -> Result<Option<u32>, String> {
    let Some(cpu) = cpu else { return Ok(None) };
    let mut set = rustix::thread::CpuSet::new();
    set.set(cpu as usize);
    rustix::thread::sched_setaffinity(None, &set)
        .map(|()| Some(cpu))
        .map_err(|error| format!("cannot pin the thread to CPU {cpu}: {error}"))
}

fn wakeups_of(agents: &mut [Box<dyn Agent>]) -> impl Iterator<Item = &mut dyn Wakeups> {
    agents.iter_mut().filter_map(|agent| agent.wakeups())
}

struct Runner {
    spec: RunnerSpec,
    poll: EpollSet,
    rounds: Arc<AtomicU64>,
    load: Arc<RunnerLoad>,
    /// Total duration of the rounds that found work, in nanoseconds.
    busy_ns: Nanos,
    /// The value of `busy_ns` at the start of the last idle period.
    idle_at_busy_ns: Nanos,
    /// Whether a round has found work since the start of the last idle period.
    has_worked: bool,
    /// Whether a ring's input has ended the last idle period.
    has_urgent_input: bool,
    /// Time at which the last idle period started.
    worked_ns: Nanos,
    /// Time at which the last sleep started.
    slept_ns: Nanos,
    spin: Spin,
    /// Time of the last housekeeping.
    housekept_ns: Nanos,
    next_housekeeping_ns: Nanos,
    /// Number of sources at the front of the agent list.
    sources: usize,
    /// Number of [rings](AgentKind::Ring) at the front of the agent list.
    rings: usize,
    /// Present if the runner spins on rings. `poll` then has only the other descriptors.
    polling: Option<Polling>,
    /// Whether a quiet socket's agent has work left that no descriptor signals.
    has_socket_chores: bool,
}

impl Runner {
    fn run(mut self) {
        self.spec.agents.iter_mut().for_each(|agent| agent.start());
        let (mut busy, mut before) = (false, 0);
        loop {
            let now = self.spec.clock.now();
            if busy {
                self.busy_ns += now.saturating_sub(before);
            }
            before = now;
            busy = self.round(now, busy) > 0;
            self.has_worked |= busy;
            if now >= self.next_housekeeping_ns {
                self.housekeeping(now);
                self.next_housekeeping_ns = now + HOUSEKEEPING_NS;
                if self.spec.shutdown.is_requested() {
                    break;
                }
            }
            if !busy {
                self.idle(now);
            }
        }
        self.spec.agents.iter_mut().for_each(|agent| agent.close());
        let now = self.spec.clock.now();
        self.housekeeping(now);
        self.load.ended_ns.store(now, Ordering::Relaxed);
        // Handlers save their state as they are dropped. A second panic during unwinding would abort the process.
        let results = self.spec.agents.drain(..).map(|agent| catch_unwind(AssertUnwindSafe(|| drop(agent))));
        results.fold(Ok(()), Result::and).unwrap_or_else(|panic| resume_unwind(panic));
    }

    /// Runs a round with the sources that are due. `busy` is whether the previous round found work.
    #[inline]
    fn round(&mut self, now: Nanos, busy: bool) -> usize {
        let tick = if now >= self.next_housekeeping_ns { Sockets::Tick } else { Sockets::Skip };
        let sockets = match &mut self.polling {
            Some(polling) => polling.sockets(now, busy, if self.has_socket_chores { Sockets::Step } else { tick }),
            None if busy => Sockets::Step,
            None => Sockets::Poll,
        };
        if std::mem::take(&mut self.has_urgent_input) && sockets == Sockets::Skip {
            let work = self.step_urgently(now);
            // Otherwise the input is blocked, and only the upkeep can make space for it.
            if work > 0 {
                return work;
            }
        }
        if sockets == Sockets::Tick {
            wakeups_of(&mut self.spec.agents[self.rings..self.sources]).for_each(|wakeups| wakeups.woken(now, 0));
        }
        let work = self.step(now, sockets);
        if sockets != Sockets::Skip && self.polling.as_ref().is_some_and(Polling::are_sockets_quiet) {
            let agents = &self.spec.agents[self.rings..self.sources];
            self.has_socket_chores = agents.iter().any(|agent| agent.blocking() == Blocking::Forbidden);
        }
        work
    }

    /// Runs one round, depth first. Downstream agents run after each source that produced events, so each burst is
    /// processed before the next arrives and queues stay short. Downstream agents run at least once per round.
    #[inline]
    fn step(&mut self, now: Nanos, sockets: Sockets) -> usize {
        let mut cycle = Cycle { now, busy: sockets != Sockets::Poll, is_urgent: false };
        let (sources, stages) = self.spec.agents.split_at_mut(self.sources);
        let sources = if sockets == Sockets::Skip { &mut sources[..self.rings] } else { sources };
        crate::memory::on_data_path(|| {
            let mut work = 0;
            for (index, source) in sources.iter_mut().enumerate() {
                let brought = source.duty_cycle(&cycle);
                if brought > 0 {
                    work += brought;
                    stages.iter_mut().for_each(|stage| work += stage.duty_cycle(&cycle));
                    if index < self.rings {
                        cycle.busy = true;
                    } else if let Some(polling) = &mut self.polling {
                        polling.socket_had_work(now);
                    }
                }
            }
            if work == 0 {
                stages.iter_mut().for_each(|stage| work += stage.duty_cycle(&cycle));
                if let Some(polling) = self.polling.as_mut().filter(|_| work > 0) {
                    polling.stage_had_work(now);
                }
            }
            work
        })
    }

    /// Passes on the rings' input without upkeep. The idle round before has just done that, and so does the next one.
    #[inline]
    fn step_urgently(&mut self, now: Nanos) -> usize {
        let cycle = Cycle { now, busy: true, is_urgent: true };
        let (sources, stages) = self.spec.agents.split_at_mut(self.sources);
        let agents = sources[..self.rings].iter_mut().chain(stages);
        crate::memory::on_data_path(|| agents.map(|agent| agent.duty_cycle(&cycle)).sum())
    }

    fn housekeeping(&mut self, now: Nanos) {
        let mut has_new_descriptors = false;
        for index in 0..self.spec.agents.len() {
            // A packet waits for one agent's housekeeping at most. After a shutdown, the agents may be closed.
            if self.polling.is_some() && self.has_ring_input() && !self.spec.shutdown.is_requested() {
                self.has_worked |= self.step(now, Sockets::Skip) > 0;
            }
            let agent = &mut self.spec.agents[index];
            agent.housekeeping(now);
            has_new_descriptors |= agent.wakeups().is_some_and(|wakeups| wakeups.has_new_descriptors());
        }
        if has_new_descriptors {
            // Even with the old set, the runner finds the work when its timeout expires.
            let first_watched = if self.polling.is_some() { self.rings } else { 0 };
            match EpollSet::new(&self.spec.waker, &mut self.spec.agents[first_watched..]) {
                Ok(set) => {
                    self.polling.iter().for_each(|polling| polling.watch.replace(set.clone()));
                    self.poll = set;
                }
                Err(error) => {
                    tracing::warn!(
                        target: LOG_TARGET, runner = %self.spec.name, %error,
                        "cannot poll new file descriptors; their I/O events may be handled up to 500 ms late"
                    )
                }
            }
        }
        self.housekept_ns = now;
        let worked_ns = if self.has_worked { now } else { self.worked_ns.max(self.load.started_ns) };
        self.load.rest.update(now.saturating_sub(worked_ns));
        self.load.busy_ns.store(self.busy_ns, Ordering::Relaxed);
        self.rounds.fetch_add(1, Ordering::Release);
    }

    fn idle(&mut self, now: Nanos) {
        match self.spec.idle {
            IdleStrategy::BusySpin if self.polling.as_ref().is_some_and(|polling| polling.are_others_quiet(now)) => {
                self.watch_rings()
            }
            IdleStrategy::BusySpin => std::hint::spin_loop(),
            IdleStrategy::Yield => std::thread::yield_now(),
            IdleStrategy::Backoff => self.back_off(now),
        }
    }

    fn back_off(&mut self, now: Nanos) {
        if std::mem::take(&mut self.has_worked) {
            self.worked_ns = now;
            self.spin.start(now, self.busy_ns - std::mem::replace(&mut self.idle_at_busy_ns, self.busy_ns));
        }
        match wakeups_of(&mut self.spec.agents).map(|wakeups| wakeups.idling(now)).max() {
            Some(Idling::Yield) => std::thread::yield_now(),
            _ if !self.spin.continues(now) => self.block(),
            Some(Idling::YieldThenBlock) => std::thread::yield_now(),
            _ => std::hint::spin_loop(),
        }
    }

    /// Spins until a ring has input, for at most [`RING_CHECKS`] iterations.
    fn watch_rings(&mut self) {
        for _ in 0..RING_CHECKS {
            if self.has_ring_input() {
                self.has_urgent_input = true;
                return;
            }
            std::hint::spin_loop();
        }
    }

    #[inline]
    fn has_ring_input(&mut self) -> bool {
        wakeups_of(&mut self.spec.agents[..self.rings]).any(|ring| ring.has_input())
    }

    /// Blocks until there is sustained work. After a wakeup that needs only one round of work, the runner blocks again
    /// without returning.
    #[cold]
    fn block(&mut self) {
        let mut now = self.spec.clock.now();
        let mut is_light = false;
        loop {
            self.spec.waker.park();
            // Pick up any work that was published before producers could see the parked flag. The descriptors need
            // not be polled, because the wait reports them.
            let has_work = self.step(now, Sockets::Step) > 0;
            let finished = self.spec.clock.now();
            if has_work || is_light {
                self.busy_ns += finished.saturating_sub(now);
            }
            if has_work {
                self.has_worked = true;
                return self.spec.waker.resume();
            }
            let until = self.housekeep_before_sleep(finished, is_light);
            let woken = self.wait(finished, until);
            self.spec.waker.resume();
            let Some(woken) = woken else { return };
            is_light = self.step(woken, Sockets::Step) > 0;
            if !is_light {
                return;
            }
            if self.spin.is_due() {
                self.has_worked = true;
                self.busy_ns += self.spec.clock.now().saturating_sub(woken);
                return;
            }
            self.spin.skip();
            (now, self.worked_ns, self.idle_at_busy_ns) = (woken, woken, self.busy_ns);
        }
    }

    /// Does the housekeeping, unless more work is likely to arrive before it is due. Returns the latest time to wake up.
    fn housekeep_before_sleep(&mut self, now: Nanos, is_light: bool) -> Nanos {
        let slept_ns = std::mem::replace(&mut self.slept_ns, now);
        // Under a steady load, work ends the wait before a doubled interval does, which saves a wakeup.
        if is_light && now < self.housekept_ns + LIGHT_HOUSEKEEPING_NS {
            self.housekept_ns + 2 * LIGHT_HOUSEKEEPING_NS
        } else if !is_light && slept_ns < self.worked_ns && now < slept_ns + HOUSEKEEPING_NS {
            // The sleeps are brief, and the rounds between them do the housekeeping.
            now + 2 * HOUSEKEEPING_NS
        } else {
            self.housekeeping(now);
            now + self.load.rest.block_max_ns()
        }
    }

    /// Waits for a descriptor or the earliest deadline. Returns the time of the wakeup, or `None` if the next round must
    /// poll everything.
    fn wait(&mut self, now: Nanos, mut until: Nanos) -> Option<Nanos> {
        for agent in &self.spec.agents {
            match agent.blocking() {
                Blocking::Allowed => {}
                Blocking::Until(deadline) => until = until.min(deadline),
                Blocking::Forbidden => until = now,
            }
        }
        if until <= now || self.spec.shutdown.is_requested() {
            std::thread::yield_now();
            return None;
        }
        let shortest_ns = if now > self.worked_ns + STALLED_AFTER_NS { STALLED_SLEEP_NS } else { 0 };
        let ready = self.poll.wait(Duration::from_nanos(shortest_ns.max(until - now)))?;
        let woken = self.spec.clock.now();
        self.spin.note_sleep(woken.saturating_sub(now), ready.is_empty());
        for (index, source) in self.spec.agents[..self.sources].iter_mut().enumerate() {
            source.wakeups().into_iter().for_each(|wakeups| wakeups.woken(woken, ready.of(index)));
        }
        Some(woken)
    }
}

#[cfg(test)]
mod tests;
