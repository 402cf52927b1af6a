//! The waits of a stop or a restart.
//!
//! Time that is spent waiting for the disk counts against no timeout, because giving up would lose events, and a process
//! with a blocked write cannot exit anyway. Only the operator ends that wait. The rest of the time also counts against
//! the handlers' allowance, after which the run is [overdue](eventstream_core::runtime::StateCell::is_overdue).
//!
//! - **Thread**: the one that drains. Any thread may cut the wait short. Relaxed accesses publish no other data.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::TryRecvError;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use eventstream_core::runtime::lock;
use eventstream_replication::NodeLink;

use super::{Control, ControlPlane};
use crate::engine::wait_until;

const LOG_TARGET: &str = "eventstream::engine::shared::drain";

/// Time without a response after which the disk counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that one poll counts for. A longer one means that the whole process was suspended.
const STEP_MAX: Duration = Duration::from_millis(50);
/// Time that remains for writing the dead letters and closing the log once the wait has been cut short.
const LAST_CHANCE: Duration = Duration::from_secs(3);
/// The part of the shed queue that a stop fills. The rest is for the dead letters that are still on their way.
const LETTERS_PERCENT_MAX: u64 = 50;

#[derive(Default)]
pub(crate) struct DrainWait {
    /// The time that the handlers have left. `None` before the shutdown.
    allowance: Mutex<Option<Duration>>,
    cut_short_at: OnceLock<Instant>,
    letters_before_percent: OnceLock<u64>,
    needs_more_time: AtomicBool,
}

impl Control {
    /// Returns whether the shutdown has waited for the disk or made progress since the last call. Does not block.
    pub fn needs_more_time(&self) -> bool {
        self.0.drain_wait.needs_more_time.swap(false, Ordering::Relaxed)
    }

    /// Makes a shutdown stop waiting for senders, handlers and the disk. Does not block.
    pub fn cut_drain_short(&self) {
        self.0.drain_wait.cut_short_at.get_or_init(Instant::now);
        self.0.run.state.set_overdue(true);
        self.0.services.cluster.iter().for_each(NodeLink::cut_drain_short);
    }
}

impl DrainWait {
    pub fn is_cut_short(&self) -> bool {
        self.cut_short_at.get().is_some()
    }

    fn has_given_up(&self) -> bool {
        self.cut_short_at.get().is_some_and(|at| at.elapsed() >= LAST_CHANCE)
    }

    fn extend(&self) {
        self.needs_more_time.store(true, Ordering::Relaxed);
    }

    /// Waits without a timeout until `is_done`, which only depends on the disk.
    pub fn for_disk(&self, mut is_done: impl FnMut() -> bool) {
        let mut is_over = || {
            self.extend();
            is_done() || self.has_given_up()
        };
        while !wait_until(STALL_TIMEOUT, &mut is_over) {
            tracing::warn!(
                target: LOG_TARGET,
                "the disk is stalled, so the shutdown waits for it; another signal ends the wait, and loses the waiting \
                 events"
            );
        }
    }
}

impl ControlPlane {
    /// Leaves the handlers at most `time` for the events that wait for them.
    pub(super) fn limit_handlers(&self, time: Duration) {
        let mut allowance = lock(&self.drain_wait.allowance);
        *allowance = Some(allowance.map_or(time, |left| left.min(time)));
        drop(allowance);
        self.charge_handlers(Duration::ZERO);
    }

    fn charge_handlers(&self, time: Duration) {
        if let Some(left) = &mut *lock(&self.drain_wait.allowance) {
            *left = left.saturating_sub(time);
            if left.is_zero() {
                self.run.state.set_overdue(self.drain_wait.is_cut_short() || !self.are_letters_crowded());
            }
        }
    }

    /// Returns whether a stop's further dead letters could evict its first ones. The handlers must then continue.
    fn are_letters_crowded(&self) -> bool {
        let Some(gauges) = &self.observers.dead_letters else { return false };
        let percent = gauges.shed_received_percent.load(Ordering::Relaxed);
        let own_percent = percent - self.drain_wait.letters_before_percent.get_or_init(|| percent);
        own_percent >= LETTERS_PERCENT_MAX
            && self.observers.spools.control.is_stopping()
            && self.observers.handlers.are_custom()
    }

    fn probe_disk(&self) -> impl Fn() -> bool {
        let response = self.observers.spools.probe_disk();
        move || response.try_recv() != Err(TryRecvError::Empty)
    }

    pub(super) fn is_disk_stalled(&self) -> bool {
        !wait_until(STALL_TIMEOUT, self.probe_disk())
    }

    /// Waits until the disk responds.
    pub(in crate::engine) fn wait_for_disk(&self) {
        self.drain_wait.for_disk(self.probe_disk());
    }

    /// Waits for a peer, which could otherwise keep the disk busy forever. Returns whether `is_done` in time.
    pub(super) fn wait_for_peers(&self, timeout: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let mut last = Instant::now();
        wait_until(timeout, || {
            self.pass_time(&mut last);
            is_done() || self.drain_wait.is_cut_short()
        }) && (!self.drain_wait.is_cut_short() || is_done())
    }

    /// Returns the time since `last`, or zero if a working disk is holding the workers up.
    fn pass_time(&self, last: &mut Instant) -> Duration {
        let elapsed = std::mem::replace(last, Instant::now()).elapsed().min(STEP_MAX);
        if self.observers.is_log_awaited() && self.observers.disk.list().is_empty() {
            self.drain_wait.extend();
            return Duration::ZERO;
        }
        self.charge_handlers(elapsed);
        elapsed
    }

    /// Waits until `is_done`, and returns `false` if `progress` stays the same for `timeout` although the disk responds.
    pub(super) fn wait_for_stage<P: PartialEq>(
        &self,
        timeout: Duration,
        mut progress: impl FnMut() -> P,
        mut is_done: impl FnMut() -> bool,
    ) -> bool {
        let mut last = Instant::now();
        let mut before = progress();
        let mut idle = Duration::ZERO;
        while !is_done() {
            if self.drain_wait.has_given_up() {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
            idle += self.pass_time(&mut last);
            let current = progress();
            if current != before {
                self.drain_wait.extend();
                before = current;
                idle = Duration::ZERO;
            } else if idle >= timeout {
                self.wait_for_disk();
                // The stages need a moment to publish what the disk has completed.
                if !wait_until(Duration::from_millis(250), || is_done() || progress() != before) {
                    return false;
                }
                last = Instant::now();
            }
        }
        true
    }
}
