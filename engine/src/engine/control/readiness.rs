//! Whether the engine should get new events now.

use std::path::Path;
use std::sync::{MutexGuard, TryLockError};
use std::time::Duration;

use super::{Control, Guarded};
use crate::engine::build::sources::required;
use crate::runtime::State;

/// A reason why it should not.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub(crate) struct Obstacle {
    /// A released word for programs.
    pub reason: &'static str,
    /// The same for people, with what is known besides.
    pub message: String,
}

fn obstacle(reason: &'static str, message: impl Into<String>) -> Obstacle {
    Obstacle { reason, message: message.into() }
}

impl Control {
    /// Where the event log and dead letters are, if they are on disk.
    pub(crate) fn data_directory(&self) -> Option<&Path> {
        self.0.data_directory.as_deref()
    }

    /// What stands against new events. Does not wait for a drain to end.
    pub(crate) fn obstacles(&self) -> Vec<Obstacle> {
        let draining = || vec![obstacle("draining", "the engine finishes its events, and ends")];
        let Some(guarded) = self.lock_unless_draining() else { return draining() };
        let mut found = match self.state() {
            State::Draining => return draining(),
            State::Paused => vec![obstacle("paused", "an operator has paused the engine")],
            State::Running | State::Dropping | State::Emergency => Vec::new(),
        };
        found.extend(self.0.observers.disk.list().into_iter().map(|trouble| {
            let reason = if trouble.disk_full { "disk_full" } else { "disk_fails" };
            obstacle(reason, format!("{}: {}", trouble.what, trouble.error))
        }));
        if guarded.log_watch.is_stalled() {
            found.push(obstacle("log_stalled", "the event log takes nothing, and workers wait for it"));
        }
        let trouble = self.0.cluster.as_ref().and_then(|node| node.report().trouble);
        found.extend(trouble.map(|trouble| obstacle("cluster_unavailable", trouble.message)));
        found.extend(queues_below_require(&guarded));
        found
    }

    /// `None`: the drain has the lock until the engine has ended.
    pub(super) fn lock_unless_draining(&self) -> Option<MutexGuard<'_, Guarded>> {
        loop {
            match self.0.guarded.try_lock() {
                Ok(guarded) => return Some(guarded),
                Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
                Err(TryLockError::WouldBlock) if self.state() == State::Draining => return None,
                Err(TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(1)),
            }
        }
    }
}

fn queues_below_require(guarded: &Guarded) -> impl Iterator<Item = Obstacle> {
    let require = required(guarded.config.xdp.require);
    let modes = guarded.nic.iter().flat_map(|nic| &nic.modes);
    modes.filter(move |queue| !require.is_met_by(queue.mode)).map(move |queue| {
        let (interface, number, mode) = (&queue.interface, queue.queue, queue.mode.name());
        let (require, reason) = (require.name(), &queue.reason);
        let message = format!("queue {interface}:{number} has mode {mode}, but xdp.require is {require}: {reason}");
        obstacle("queue_below_require", message)
    })
}
