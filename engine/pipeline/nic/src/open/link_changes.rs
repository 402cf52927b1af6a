//! Tells the changes of a device's link that the engine has caused from those that it must react to.
//!
//! - **Thread**: the thread that starts the engine, and then control.

use std::time::{Duration, Instant};

use crate::interface::Interface;

/// Time that a link may take to return after a reset. Negotiating a copper link takes several seconds.
const RETURN_TIME: Duration = Duration::from_secs(8);

/// The properties that change when a driver resets its NIC.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LinkState {
    is_up: bool,
    carrier_losses: u32,
    mtu: u32,
    ring_descriptors: u32,
}

impl LinkState {
    fn of(device: &Interface) -> Self {
        let Interface { is_up, carrier_losses, mtu, ring_descriptors, .. } = *device;
        Self { is_up, carrier_losses, mtu, ring_descriptors }
    }
}

pub(super) struct LinkChanges {
    known: LinkState,
    /// The time until which a missing carrier is the engine's doing.
    due_at: Option<Instant>,
    /// Whether the link, the MTU or the rings have changed since the engine last attached or detached its program.
    pub has_changed: bool,
}

impl LinkChanges {
    pub fn new(device: &Interface) -> Self {
        Self { known: LinkState::of(device), due_at: None, has_changed: false }
    }

    /// Records the state of a device that the engine has left alone, and returns whether it has changed.
    pub fn follow(&mut self, device: &Interface) -> bool {
        let has_changed = std::mem::replace(&mut self.known, LinkState::of(device)) != self.known;
        self.has_changed |= has_changed;
        has_changed
    }

    /// Records the state after the engine has attached or detached its program, and returns whether the link dropped.
    ///
    /// With `may_follow_reset`, a link that was already down is expected back too. An engine that has just stopped
    /// leaves it so.
    pub fn follow_own_change(&mut self, index: u32, may_follow_reset: bool) -> bool {
        self.has_changed = false;
        let Ok(device) = Interface::at(index) else { return false };
        let has_dropped = device.carrier_losses != self.known.carrier_losses;
        if (has_dropped || may_follow_reset) && device.is_up && !device.has_carrier && !device.is_virtual() {
            self.due_at = Some(Instant::now() + RETURN_TIME);
        }
        self.known = LinkState::of(&device);
        has_dropped
    }

    /// Records that the link is back.
    pub fn end_reset(&mut self) {
        self.due_at = None;
    }

    pub fn is_resetting(&self) -> bool {
        self.due_at.is_some_and(|due_at| Instant::now() < due_at)
    }
}
