//! Finds the faults of one device's program and sockets, and releases what does not work.
//!
//! - **Thread**: control. [`ServedDevice::restore`] then brings back what has been released.

use std::time::Instant;

use super::LOG_TARGET;
use super::binder::without_zero_copy;
use super::evidence::{Reading, Repair};
use super::served_device::ServedDevice;
use super::served_queue::ServedQueue;
use crate::addresses::NetWatch;
use crate::interface::{Hook, Interface};
use crate::options::XdpOptions;
use crate::program::SteerProgram;

const NOT_RUNNING: &str = "the driver does not run the steering program";

impl ServedDevice {
    /// Returns the reason why the sockets and the program do not work on the device as it is `now`, if there is one.
    pub fn fault(&self, program: &mut SteerProgram, now: &Interface) -> Option<&'static str> {
        let mut sockets = self.queues.iter().filter_map(|queue| queue.socket.as_ref());
        let id = program.id();
        let has_ours = || now.attached.iter().any(|attached| Some(attached.program_id) == id);
        if now.index != self.interface.index || sockets.any(|socket| !socket.hold.is_bound()) {
            Some("the interface disappeared briefly")
        } else if program.is_attached_to(self.position) && !has_ours() {
            Some("another process detached the steering program")
        } else if self.is_native(program)
            && self.link.has_changed
            && now.has_carrier
            && now.profile.drops_program_at_reset()
        {
            Some("the driver drops the steering program when the link, the MTU or a ring changes")
        } else {
            None
        }
    }

    fn is_native(&self, program: &SteerProgram) -> bool {
        self.hook == Some(Hook::Native) && program.is_attached_to(self.position)
    }

    /// Compares the device's packets at the last [update](Self::update_losses) with the program's `runs`. Only a native
    /// program depends on the driver, and a device that is stacked on others counts packets that generic XDP never gets.
    pub fn observe_runs(&mut self, program: &SteerProgram, runs: u64, now: Instant) {
        let mut sockets = self.queues.iter().filter_map(|queue| queue.socket.as_ref());
        let is_starved = sockets.any(|socket| socket.hold.is_fill_ring_empty());
        let can_run =
            self.is_native(program) && self.interface.has_carrier && !self.interface.profile.counts_filtered_packets;
        self.run_watch.observe(Reading { received: self.loss_watch.received(), runs, is_starved }, can_run, now);
    }

    /// Returns the reason to detach a program that does not run, if that is due. After the last attempt, the device
    /// gets a slower mode.
    pub fn take_repair(&mut self, options: &XdpOptions, now: Instant) -> Option<&'static str> {
        if self.run_watch.take_repair(now)? == Repair::GiveUp {
            self.give_up_hook(options, NOT_RUNNING);
        }
        Some(NOT_RUNNING)
    }

    fn give_up_hook(&mut self, options: &XdpOptions, reason: &str) {
        if !self.step_down(options, reason) {
            self.hook = None;
        }
        tracing::error!(
            target: LOG_TARGET, interface = %self.interface.name,
            "{reason}: falling back to {}", if self.hook.is_some() { "generic XDP" } else { "the kernel socket" }
        );
    }

    /// Binds the sockets again if a new MTU or ring size makes zero-copy mode unsafe, or safe again.
    pub fn review_zero_copy(&mut self, program: &mut SteerProgram, options: &XdpOptions) {
        let reason = without_zero_copy(options, &self.interface);
        if self.is_native(program) && reason.is_some() != self.avoids_zero_copy {
            self.avoids_zero_copy = reason.is_some();
            let reason = reason.unwrap_or_else(|| "zero-copy mode is possible again".to_owned());
            tracing::warn!(
                target: LOG_TARGET, interface = %self.interface.name, %reason,
                "the interface's settings have changed: binding its AF_XDP sockets again"
            );
            self.release_queues(program, &reason, |queue| queue.socket.is_some());
        }
    }

    /// Returns the reason why generic XDP must leave all packets to the kernel socket, if there is one.
    pub fn coalescing_fault(&self, watch: &NetWatch) -> Option<String> {
        let lower = (self.hook == Some(Hook::Generic)).then(|| watch.links.below(self.interface.index))?;
        lower.into_iter().find_map(Interface::chaining_obstacle).map(|obstacle| obstacle.to_string())
    }

    /// Returns the zero-copy queues of stuck agents to the kernel, because some drivers need the agent to wake them.
    /// Also withdraws the sockets that such agents have not taken.
    pub fn release_stuck_queues(&mut self, program: &mut SteerProgram) {
        let needs_agent = |queue: &ServedQueue| queue.is_zero_copy() || (queue.socket.is_some() && !queue.is_served);
        let is_stuck = |queue: &ServedQueue| needs_agent(queue) && queue.is_stuck();
        let numbers = self.release_queues(program, "the queue's data thread has stalled", is_stuck);
        if !numbers.is_empty() {
            tracing::error!(
                target: LOG_TARGET, interface = %self.interface.name, queues = ?numbers,
                "a data thread has stalled: the kernel receives on its queues until the thread resumes"
            );
        }
    }

    /// Falls back to a slower mode if steered packets stop arriving, and returns their number. The kernel silently drops
    /// redirected packets that came from another device's queue. This must be the program's only device.
    pub fn find_vanished(&mut self, program: &mut SteerProgram, options: &XdpOptions) -> u64 {
        if !self.queues.iter_mut().any(|queue| queue.is_losing_packets(program)) {
            return 0;
        }
        let reason = "steered packets do not reach their sockets";
        self.give_up_hook(options, reason);
        program.detach_from(self.position);
        let count = self.queues.iter().map(|queue| queue.vanished(program)).sum();
        self.release(program, reason);
        count
    }
}
