//! Starts, replaces and stops the bridges, each on its own.
//!
//! A stopping bridge finishes what it has begun to send. If its successor has the same target, which would stall too, it
//! may take any time. A merged bridge keeps running until the engine has seen it reach its boundary.
//!
//! - **Thread**: the main thread, which never waits for a bridge in the engine's file.
//! - **Invariant**: a bridge starts only after the one that it replaces has sent its last acks.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_bridging::{BridgeState, CATCH_UP_TIMEOUT};

use super::nodes::Launcher;
use super::{UNACKNOWLEDGED, report, spawn};
use crate::SHUTDOWN_TIMEOUT;
use crate::config::{Bridge, Config, Engine, Target};
use crate::status::BridgeStatus;
use crate::sync::lock;
use crate::targets::CLOSE_TIMEOUT;

const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Time after which a bridge that is not connected is logged.
const CONNECT_GRACE: Duration = Duration::from_secs(2);
/// Time between steps while a bridge is starting or stopping, and at other times.
const BUSY_STEP_INTERVAL: Duration = Duration::from_millis(50);
const STEP_INTERVAL: Duration = Duration::from_millis(500);
/// Time without progress after which a merged bridge stops short of its boundary.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after its deadline in which a bridge sends its last acks.
const LAST_ACKS_TIMEOUT: Duration = Duration::from_secs(5);

struct Slot {
    launcher: Arc<Launcher>,
    started_at: Option<Instant>,
    /// For a merged bridge, its progress count, and the time at which that last changed.
    progress: Option<(u64, Instant)>,
}

#[derive(Default)]
pub struct Bridges {
    slots: Vec<Slot>,
    /// The bridges that are finishing their batches.
    stopping: Vec<Arc<Launcher>>,
    /// The status of each slot, for the status port.
    pub statuses: Arc<Mutex<Vec<Arc<BridgeStatus>>>>,
    is_shutting_down: bool,
    /// The error of a bridge in the gateway's own file, which makes the process exit.
    pub failure: Option<String>,
}

impl Slot {
    fn new(config: Bridge, engine: Engine, replaced: Option<&Launcher>) -> Self {
        let mut status = BridgeStatus::new(config.name.clone());
        status.repeated_after_stop = replaced.map(|old| old.status.repeated_after_stop.clone()).unwrap_or_default();
        let status = Arc::new(status);
        config.origin.error.iter().chain(&config.origin.plan.wait_reason).for_each(|reason| status.fail(reason));
        // The rest of a window must be added to the rows that have been sent.
        let output = |bridge: &Bridge| match &bridge.target {
            Target::Graphite(graphite) => format!("{:?}", (graphite.without_link(), &bridge.shape, bridge.lanes())),
            _ => String::new(),
        };
        let merger = replaced.filter(|old| output(&old.config) == output(&config)).map(|old| old.merger.clone());
        let launcher = Launcher { config, engine, status, merger: merger.unwrap_or_default(), stop: Arc::default() };
        Self { launcher: Arc::new(launcher), started_at: None, progress: None }
    }

    /// Lets a bridge that is no longer in the file run to its boundary.
    fn keep_running(&mut self) {
        self.launcher.status.is_removed.store(true, Ordering::Relaxed);
        self.progress.get_or_insert((0, Instant::now()));
    }

    /// Returns whether it is a merged bridge that has made no progress for too long.
    fn has_stalled(&mut self, now: Instant) -> bool {
        let Launcher { config, status, .. } = &*self.launcher;
        let Some((count, changed_at)) = &mut self.progress else { return false };
        let progress_count = status.progress_count();
        if std::mem::replace(count, progress_count) != progress_count {
            *changed_at = now;
        }
        let hold_time = if status.target_error().is_some() { Duration::ZERO } else { config.hold_time() };
        now >= *changed_at + FINISH_TIMEOUT + hold_time
    }

    fn start(&mut self) {
        let launcher = self.launcher.clone();
        self.started_at = Some(Instant::now());
        let start = move || launcher.start().unwrap_or_else(|error| launcher.status.fail(&error));
        if !self.launcher.config.is_in_engine_file {
            return start();
        }
        // Opening a target can block on a file.
        spawn("launcher", start).map_or_else(|error| self.launcher.status.fail(&error), drop);
    }
}

/// Returns whether the engine lets a bridge catch up before a shutdown or its removal.
fn is_awaited_by_engine(bridge: &Bridge) -> bool {
    bridge.hold_time() < CATCH_UP_TIMEOUT
}

impl Bridges {
    /// Stops the bridges that `config` does not have as they are. A later step starts the new ones.
    pub fn replace(&mut self, config: Config) {
        if self.is_shutting_down {
            return;
        }
        crate::certificates::watch_bridges(&config);
        let mut old = std::mem::take(&mut self.slots);
        for bridge in config.bridges {
            // The rules of a time zone change with the system's database.
            let is_same = |old: &Bridge| old.origin == bridge.origin && old.time_zone() == bridge.time_zone();
            let unchanged = old.iter().position(|slot| is_same(&slot.launcher.config));
            self.slots.push(unchanged.map(|index| old.remove(index)).unwrap_or_else(|| {
                let replaced = old.iter().map(|slot| &*slot.launcher).find(|it| it.config.group() == bridge.group());
                Slot::new(bridge, config.engine.clone(), replaced)
            }));
        }
        for mut slot in old {
            let bridge = &slot.launcher.config;
            let is_removed = self.successor(bridge).is_none();
            if config.finishing.iter().any(|group| group == bridge.group()) {
                slot.keep_running();
                self.slots.push(slot);
            } else {
                // Replicated events have no boundary, so the successor may not select them.
                let drains = (is_removed || bridge.origin.is_in_cluster) && !is_awaited_by_engine(bridge);
                self.retire(slot, drains);
            }
        }
    }

    fn successor(&self, old: &Bridge) -> Option<&Bridge> {
        self.slots.iter().map(|slot| &slot.launcher.config).find(|new| new.group() == old.group())
    }

    /// Stops a bridge. If it `drains`, it first gets some time to send the events that it has read.
    fn retire(&mut self, Slot { launcher, .. }: Slot, drains: bool) {
        launcher.stop.request(if drains { CATCH_UP_TIMEOUT } else { Duration::ZERO });
        self.stopping.push(launcher);
    }

    /// Stops all bridges. If the stop `is_unannounced`, the engine has not let any of them catch up.
    pub fn shut_down(&mut self, is_unannounced: bool) {
        self.is_shutting_down = true;
        for slot in std::mem::take(&mut self.slots) {
            let drains = is_unannounced || !is_awaited_by_engine(&slot.launcher.config);
            self.retire(slot, drains);
        }
    }

    pub fn has_shut_down(&self) -> bool {
        self.is_shutting_down && self.stopping.is_empty()
    }

    /// Returns a slot's status, or that of the failing predecessor for which it waits.
    fn status_of<'a>(&'a self, slot: &'a Slot) -> &'a Arc<BridgeStatus> {
        let is_awaited = |old: &&Arc<Launcher>| {
            old.config.group() == slot.launcher.config.group() && old.status.target_error().is_some()
        };
        &self.stopping.iter().find(is_awaited).filter(|_| slot.started_at.is_none()).unwrap_or(&slot.launcher).status
    }

    pub fn states(&self) -> Vec<BridgeState> {
        let state = |slot: &Slot| BridgeState {
            group: slot.launcher.config.group().to_owned(),
            report: report::of_bridge(&slot.launcher.config, self.status_of(slot), slot.started_at),
        };
        self.slots.iter().map(state).collect()
    }

    /// Returns the groups of the merged bridges that have not stopped yet.
    pub fn finishing(&self) -> Vec<String> {
        let all = self.slots.iter().map(|slot| &slot.launcher).chain(&self.stopping);
        let merged = all.filter(|it| it.status.is_removed.load(Ordering::Relaxed));
        merged.map(|it| it.config.group().to_owned()).collect()
    }

    pub fn step_interval(&self) -> Duration {
        let is_starting = |slot: &Slot| slot.started_at.is_some_and(|at| at.elapsed() < CONNECT_GRACE);
        if !self.stopping.is_empty() || self.slots.iter().any(is_starting) { BUSY_STEP_INTERVAL } else { STEP_INTERVAL }
    }

    pub fn step(&mut self) {
        for slot in Vec::from_iter(self.slots.extract_if(.., |slot| slot.has_stalled(Instant::now()))) {
            if slot.launcher.status.target_error().is_some() {
                slot.launcher.stop.limit(Duration::ZERO);
            }
            self.retire(slot, false);
        }
        self.step_stopping();
        (0..self.slots.len()).for_each(|index| self.step_slot(index));
        if self.failure.is_some() {
            self.shut_down(true);
        } else if !self.is_shutting_down {
            *lock(&self.statuses) = self.slots.iter().map(|slot| self.status_of(slot).clone()).collect();
        }
    }

    fn step_stopping(&mut self) {
        // A reader that never subscribed holds no events. But while the process runs, it could still subscribe.
        let is_busy =
            |old: &Arc<Launcher>| old.status.running().iter().any(|it| !self.is_shutting_down || it.has_subscribed());
        self.stopping.retain(is_busy);
        for Launcher { config: old, stop, .. } in self.stopping.iter().map(|it| &**it) {
            let is_same = |new: &Bridge| new.origin.target_fingerprint == old.origin.target_fingerprint;
            // A write to a file has no timeout.
            if self.is_shutting_down || old.target.is_file() {
                stop.limit(SHUTDOWN_TIMEOUT);
            } else if !self.successor(old).is_some_and(is_same) {
                // Messages need their time to settle and to be read, but a Parquet file is stored at once.
                let settle_time =
                    Some(old.target.delivery().hold_time).filter(|time| !time.is_zero() && !old.is_exclusive());
                stop.limit(SHUTDOWN_TIMEOUT + settle_time.map_or(Duration::ZERO, |time| time + CLOSE_TIMEOUT));
            }
        }
        let margin = if self.is_shutting_down { Duration::ZERO } else { LAST_ACKS_TIMEOUT };
        if let Some(index) = self.stopping.iter().position(|old| old.stop.is_overdue(margin)) {
            let old = self.stopping.remove(index);
            tracing::warn!(bridge = old.config.name, "{UNACKNOWLEDGED}");
            // Only an exit stops its threads.
            self.shut_down(false);
        }
    }

    fn step_slot(&mut self, index: usize) {
        let slot = &mut self.slots[index];
        let launcher @ Launcher { config, engine, status, .. } = &*slot.launcher.clone();
        let is_blocked = self.stopping.iter().any(|old| old.config.group() == config.group());
        if slot.started_at.is_none() && !is_blocked && config.origin.may_start() {
            slot.start();
        }
        let Some(age) = slot.started_at.map(|at| at.elapsed()) else { return };
        match status.failure() {
            Some(error) if !config.is_in_engine_file => {
                _ = self.failure.get_or_insert(format!("bridge {}: {error}", config.name))
            }
            Some(error) if age >= RETRY_DELAY => {
                let next =
                    Slot { progress: slot.progress, ..Slot::new(config.clone(), engine.clone(), Some(launcher)) };
                let failed = std::mem::replace(slot, next);
                *lock(&slot.launcher.status.failure) = Some(error);
                if slot.progress.is_some() {
                    slot.keep_running();
                }
                self.retire(failed, false);
            }
            None if age >= CONNECT_GRACE => status.log_disconnected(),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launcher(keys: &str, replaced: Option<&Launcher>) -> Arc<Launcher> {
        let bridge = format!("{{name: a, filter: a, target: {{graphite: {{address: '127.0.0.1:1', {keys}}}}}}}");
        let mut config = Config::parse(&format!("engine: {{address: '127.0.0.1:1'}}\nbridges: [{bridge}]")).unwrap();
        config.bridges[0].origin.holder = Some(1);
        Slot::new(config.bridges.remove(0), config.engine, replaced).launcher
    }

    #[test]
    fn a_merged_bridge_stalls_only_without_progress() {
        let mut slot = Slot { launcher: launcher("settle_ms: 0", None), started_at: None, progress: None };
        let reader = slot.launcher.status.add_reader(None, None, Vec::new());
        slot.keep_running();
        let start = slot.progress.unwrap().1;
        for (seconds, delivered_count, has_stalled) in [(29, 0, false), (31, 1, false), (60, 1, false), (62, 1, true)] {
            reader.delivered.store(delivered_count, Ordering::Relaxed);
            assert_eq!(slot.has_stalled(start + Duration::from_secs(seconds)), has_stalled, "after {seconds} s");
        }
        reader.begun.store(1, Ordering::Relaxed);
        assert!(!slot.has_stalled(start + Duration::from_secs(63)), "the receiver accepts more");
    }

    #[test]
    fn graphite_totals_outlast_an_edit_that_keeps_the_paths() {
        let old = launcher("name: a", None);
        let connection = lock(&old.merger).add_connection();
        assert!(!Arc::ptr_eq(&old.merger, &launcher("name: b", Some(&*old)).merger));
        let new = launcher("name: a, timeout_ms: 6000", Some(&*old));
        assert!(Arc::ptr_eq(&old.merger, &new.merger));
        new.stop.request(Duration::ZERO);
        new.start().unwrap();
        assert_eq!(lock(&new.merger).add_connection(), connection + 1, "the new writer has the old one's number");
    }
}
