//! Keeps a restart from discarding the events that wait for the disk.
//!
//! If the disk fails, the log writer spools them for the next run. If it hangs, the restart waits, because a process
//! with a blocked write can neither exit nor release its data directory.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use super::super::{Control, ControlPlane};
use super::LOG_TARGET;
use crate::engine::wait_until;

/// Time without a response after which the disk counts as stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time without progress after which a backlog is left to the drain, unless the disk is the cause.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// Set while a restart waits for the disk.
#[derive(Default)]
pub(crate) struct DiskWait(AtomicBool);

impl Control {
    /// Returns whether a restart is waiting for the disk, which has no time limit. Does not block.
    pub fn is_waiting_for_disk(&self) -> bool {
        self.0.disk_wait.0.load(Ordering::Relaxed)
    }
}

pub(super) fn is_disk_stalled(plane: &ControlPlane) -> bool {
    plane.observers.spools.probe_disk().recv_timeout(STALL_TIMEOUT) == Err(RecvTimeoutError::Timeout)
}

/// Waits until the disk responds. Runs on the caller's thread.
pub(in crate::engine) fn wait_for_disk(plane: &ControlPlane) {
    let was_waiting = plane.disk_wait.0.swap(true, Ordering::Relaxed);
    let response = plane.observers.spools.probe_disk();
    while response.recv_timeout(STALL_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
        tracing::warn!(
            target: LOG_TARGET,
            "the disk is stalled, so the restart waits for it; killing the engine would lose the waiting events"
        );
    }
    plane.disk_wait.0.store(was_waiting, Ordering::Relaxed);
}

/// Waits while the backlog and the inherited events are shrinking, because the drain would discard them at its
/// timeout. Call this once no more datagrams are read.
pub(super) fn flush_backlog(plane: &ControlPlane) {
    let waiting = || plane.observers.backlog().events + plane.observers.spools.held.load(Ordering::Relaxed);
    plane.disk_wait.0.store(true, Ordering::Relaxed);
    while let before @ 1.. = waiting() {
        let shrinks = || wait_until(PROGRESS_TIMEOUT, || waiting() < before);
        if !shrinks() {
            wait_for_disk(plane);
            if !shrinks() {
                break;
            }
        }
    }
    plane.disk_wait.0.store(false, Ordering::Relaxed);
}
