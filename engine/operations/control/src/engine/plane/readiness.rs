//! The readiness check, which determines whether the engine should receive new events.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{MutexGuard, TryLockError};
use std::time::{Duration, Instant};

use eventstream_core::runtime::State;
use eventstream_metrics::{Finding, Report};

use super::{Control, ControlState, reporting};
use crate::health;
use crate::topology::Nic;

impl Control {
    /// Returns the directory that holds the event log and dead letters, if they are stored on disk.
    pub fn data_directory(&self) -> Option<&Path> {
        self.0.run.directory_in_use()
    }

    /// Returns whether `storage.directory` no longer leads to the directory in use.
    pub fn is_data_directory_replaced(&self) -> bool {
        self.0.observers.maintenance.as_ref().is_some_and(|status| status.is_directory_replaced())
    }

    /// Returns the current findings. Does not block during a drain, which is then the only finding.
    pub fn findings(&self) -> Vec<Finding> {
        let Some(mut guarded) = self.lock_unless_draining().filter(|_| self.state() != State::Draining) else {
            return health::findings(&Report { state: State::Draining.name().into(), ..Report::default() });
        };
        guarded
            .watches
            .health
            .recent(self.state())
            .unwrap_or_else(|| health::findings(&reporting::check_health(&self.0, &mut guarded)))
    }

    /// Returns the findings about lost data of the last minutes, each with the time since it was last active.
    pub fn recent_losses(&self) -> Vec<(Duration, Finding)> {
        self.lock_unless_draining()
            .map(|guarded| guarded.watches.health.losses.list(Instant::now()))
            .unwrap_or_default()
    }

    /// Returns whether a link is expected back within seconds, after the engine has reset its NIC.
    pub fn is_link_resetting(&self) -> bool {
        self.0.lock().pipeline.interface.links.is_resetting
    }

    /// Locks the control plane state. Returns `None` instead of blocking during a drain, which holds the lock until the
    /// engine has stopped.
    pub(super) fn lock_unless_draining(&self) -> Option<MutexGuard<'_, ControlState>> {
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

pub(super) fn queues_below_require(guarded: &ControlState) -> BTreeMap<String, String> {
    let require = Nic::required(&guarded.config);
    let modes = guarded.pipeline.interface.nics.iter().flat_map(|nic| nic.present_modes());
    let below = modes.filter(move |queue| !require.is_met_by(queue.mode)).map(move |queue| {
        let (interface, number, mode) = (&queue.interface, queue.queue, queue.mode.name());
        let (require, reason) = (require.name(), &queue.reason);
        let message = format!("queue {interface}:{number} is in {mode} mode, but xdp.require is {require}: {reason}");
        (format!("{interface}:{number}"), message)
    });
    below.collect()
}
