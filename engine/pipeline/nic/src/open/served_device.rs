//! Attaches the program to one device, and restores it and the sockets after a disruption.
//!
//! - **Thread**: the thread that starts the engine, and then control.
//! - **Overload**: none of this is on the data path. Until a queue is restored, the kernel UDP socket receives its
//!   packets.
//! - **Invariant**: a queue's socket is closed only when no packet can still be in flight to it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use eventstream_steer::maps::SHARED_ROW;

use super::QueueMode;
use super::binder::{Binder, explain};
use super::losses::LossWatch;
use super::served_queue::{ServedQueue, close_all};
use crate::addresses::NetWatch;
use crate::attach::Link;
use crate::busy_poll::BusyPolling;
use crate::interface::{Hook, Interface};
use crate::options::{Attach, ChecksumPolicy, Mode, Require, XdpOptions};
use crate::program::SteerProgram;
use crate::stale::detach_stale_programs;

const LOG_TARGET: &str = "eventstream::nic::keeper";

/// Interval between attempts to attach the program after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time that one check may spend on binding sockets. The control thread has other work too.
const BIND_TIME: Duration = Duration::from_millis(100);

pub(super) struct ServedDevice {
    pub interface: Interface,
    /// The device's position in the program's maps.
    pub position: usize,
    /// The hook to attach the program to, or `None` if AF_XDP is not usable.
    pub hook: Option<Hook>,
    /// The reasons why no better hook is used.
    pub reasons: Vec<String>,
    pub queues: Vec<ServedQueue>,
    pub has_left_bond: bool,
    /// The mode of each selected queue, and the reason for it.
    modes: BTreeMap<u32, (Mode, String)>,
    next_attempt: Instant,
    pub busy_polling: BusyPolling,
    pub loss_watch: LossWatch,
}

/// Returns the hooks to try, in order, and the reason if native XDP is skipped.
pub(super) fn hooks(options: &XdpOptions, interface: &Interface) -> (&'static [Hook], Option<&'static str>) {
    match options.attach {
        Attach::Generic => (&[Hook::Generic], Some("generic XDP is configured")),
        Attach::Native => (&[Hook::Native], None),
        Attach::Auto if options.require != Require::Any => (&[Hook::Native], None),
        Attach::Auto if interface.receives_through_others() => {
            (&[Hook::Generic], Some("native XDP would receive packets on another device's queues"))
        }
        Attach::Auto => (&[Hook::Native, Hook::Generic], None),
    }
}

impl ServedDevice {
    pub fn new(position: usize, interface: Interface) -> Self {
        let mut loss_watch = LossWatch::default();
        loss_watch.update(&interface, 0);
        Self {
            interface,
            position,
            hook: None,
            reasons: Vec::new(),
            queues: Vec::new(),
            has_left_bond: false,
            modes: BTreeMap::new(),
            next_attempt: Instant::now(),
            busy_polling: BusyPolling::Off,
            loss_watch,
        }
    }

    /// Gives the queues of a bond's former member to a new one.
    pub fn reassign(&mut self, member: &Interface, options: &XdpOptions) {
        let (hooks, skip_reason) = hooks(options, member);
        *self = Self {
            hook: Some(hooks[0]),
            reasons: skip_reason.into_iter().map(str::to_owned).collect(),
            queues: std::mem::take(&mut self.queues),
            ..Self::new(self.position, member.clone())
        };
        self.modes.extend(self.queues.iter().map(|queue| (queue.number, (Mode::Socket, String::new()))));
    }

    pub fn modes(&self) -> impl Iterator<Item = QueueMode> {
        self.modes.iter().map(|(queue, (mode, reason))| QueueMode {
            interface: self.interface.name.clone(),
            queue: *queue,
            mode: *mode,
            reason: reason.clone(),
        })
    }

    pub fn set_mode(&mut self, queue: u32, mode: Mode, reason: impl Into<String>) {
        self.modes.insert(queue, (mode, reason.into()));
    }

    /// Attaches the program at startup, to the best hook that works. Returns the ids of the stale programs removed.
    pub fn attach(
        &mut self,
        program: &mut SteerProgram,
        options: &XdpOptions,
        watch: &NetWatch,
        mut link: Option<Link>,
    ) -> Vec<u32> {
        let stale = if link.is_some() { Ok(Vec::new()) } else { detach_stale_programs(&self.interface) };
        let Ok(removed) = stale.map_err(|reason| self.reasons.push(reason)) else { return Vec::new() };
        let (hooks, skip_reason) = hooks(options, &self.interface);
        self.reasons.extend(skip_reason.map(str::to_owned));
        for hook in hooks {
            match self.attach_to(*hook, program, options, watch, link.take()) {
                Ok(()) => {
                    self.hook = Some(*hook);
                    break;
                }
                Err(reason) => self.reasons.push(reason),
            }
        }
        removed
    }

    fn attach_to(
        &self,
        hook: Hook,
        program: &mut SteerProgram,
        options: &XdpOptions,
        watch: &NetWatch,
        link: Option<Link>,
    ) -> Result<(), String> {
        program.set_device(self.position, self.interface.index)?;
        program.follow(watch)?;
        if self.interface.may_receive_coalesced(hook) {
            if options.udp_address.is_loopback() && !self.interface.is_loopback {
                tracing::warn!(
                    target: LOG_TARGET, interface = %self.interface.name,
                    "datagrams coalesced by GSO or GRO will be read as one, because only the kernel socket can split \
                     them, and it listens on a loopback address; set listen.udp_address to `::`"
                );
            } else {
                // Only a wrong checksum reveals `rx-gro-list` on a device that cannot be inspected.
                let is_hidden = self.interface.may_hide_lower_device();
                let policy = if is_hidden { ChecksumPolicy::Auto } else { options.verify_udp_checksum };
                program.pass_coalesced_packets(policy)?;
            }
        }
        program.attach(self.position, hook, link).map_err(|refusal| match hook {
            Hook::Native => explain(refusal, Mode::NativeCopy, &self.interface, options),
            _ => refusal,
        })
    }

    /// Completes the setup once the queues are bound. Leaves the device as it was found if no queue can be served.
    pub fn complete_start(&mut self, program: &mut SteerProgram, options: &XdpOptions, watch: &NetWatch) {
        if self.queues.is_empty() {
            self.hook = None;
            program.detach_from(self.position);
        } else if let Some(fault) = self.coalescing_fault(options, watch) {
            self.release(program, &fault);
        }
        self.keep_busy_polling(program, options);
    }

    /// Adds the sockets that were bound at startup to the program's map.
    pub fn start_steering(&mut self, program: &mut SteerProgram) {
        for queue in &mut self.queues {
            let Some(socket) = queue.served_socket() else { continue };
            if let Err(reason) = program.set_socket(self.position, queue.number, socket.hold.descriptor()) {
                queue.close();
                self.modes.insert(queue.number, (Mode::Socket, reason));
            }
        }
    }

    pub fn is_serving(&self) -> bool {
        self.queues.iter().any(|queue| queue.socket.is_some())
    }

    /// Returns the reason why the sockets and the program do not work on the device as it is `now`, if there is one.
    pub fn fault(&self, program: &mut SteerProgram, now: &Interface) -> Option<&'static str> {
        let mut sockets = self.queues.iter().filter_map(|queue| queue.socket.as_ref());
        let id = program.id();
        let has_ours = || now.attached.iter().any(|attached| Some(attached.program_id) == id);
        if now.index != self.interface.index || sockets.any(|socket| !socket.hold.is_bound()) {
            Some("the interface disappeared briefly")
        } else if program.is_attached_to(self.position) && !has_ours() {
            Some("another process detached the steering program")
        } else {
            None
        }
    }

    /// Returns the reason why generic XDP must leave all packets to the kernel socket, if there is one. That would lose
    /// them if the socket has a loopback address.
    pub fn coalescing_fault(&self, options: &XdpOptions, watch: &NetWatch) -> Option<String> {
        let applies = self.hook == Some(Hook::Generic) && !options.udp_address.is_loopback();
        let lower = applies.then(|| watch.below(self.interface.index))?;
        lower.into_iter().find_map(Interface::chaining_obstacle).map(|obstacle| obstacle.to_string())
    }

    /// Detaches the program and closes all sockets.
    pub fn release(&mut self, program: &mut SteerProgram, reason: &str) {
        self.busy_polling = BusyPolling::Off;
        program.detach_from(self.position);
        close_all(&mut self.queues);
        self.modes.extend(self.queues.iter().map(|queue| (queue.number, (Mode::Socket, reason.to_owned()))));
    }

    pub fn update_losses(&mut self) {
        let fill_ring_empty = self.queues.iter_mut().map(ServedQueue::take_fill_ring_empty).sum();
        self.loss_watch.update(&self.interface, fill_ring_empty);
    }

    /// Enables busy polling, if it is configured, for as long as the program is attached.
    pub fn keep_busy_polling(&mut self, program: &SteerProgram, options: &XdpOptions) {
        match options.busy_poll_budget.filter(|_| program.is_attached_to(self.position)) {
            Some(budget) => {
                let sockets = self.queues.iter().filter_map(ServedQueue::served_socket).map(|socket| &socket.hold);
                self.busy_polling.keep(&self.interface, &sockets.collect::<Vec<_>>(), budget);
            }
            None => self.busy_polling = BusyPolling::Off,
        }
    }

    /// Reports queues that were added after startup. They have no agent, so they use the kernel socket.
    pub fn note_new_queues(&mut self, options: &XdpOptions) {
        let is_selected = |queue: &u32| options.queues.as_ref().is_none_or(|selected| selected.contains(queue));
        let is_new = |queue: &u32| is_selected(queue) && !self.modes.contains_key(queue);
        let new: Vec<u32> = (0..self.interface.queue_count).filter(is_new).collect();
        if !new.is_empty() {
            tracing::warn!(
                target: LOG_TARGET, interface = %self.interface.name, queues = ?new,
                "new receive queues detected; their traffic uses the kernel socket until the engine is restarted"
            );
        }
        for queue in new {
            self.set_mode(queue, Mode::Socket, "the queue was added after the engine started");
        }
    }

    /// Returns the zero-copy queues of stuck agents to the kernel, because some drivers need the agent to wake them.
    /// Also withdraws the sockets that such agents have not taken.
    pub fn release_stuck_queues(&mut self, program: &mut SteerProgram) {
        let needs_agent = |queue: &ServedQueue| queue.is_zero_copy() || (queue.socket.is_some() && !queue.is_served);
        let stuck: Vec<_> = self.queues.iter_mut().filter(|queue| needs_agent(queue) && queue.is_stuck()).collect();
        let numbers: Vec<u32> = stuck.iter().map(|queue| queue.number).collect();
        if numbers.is_empty() {
            return;
        }
        program.clear_sockets(self.position, &numbers);
        close_all(stuck);
        tracing::error!(
            target: LOG_TARGET, interface = %self.interface.name, queues = ?numbers,
            "a data thread has stalled: the kernel receives on its queues until the thread resumes"
        );
        numbers.into_iter().for_each(|queue| self.set_mode(queue, Mode::Socket, "the queue's data thread has stalled"));
    }

    /// Falls back to a slower mode if steered packets never arrive, and returns their number. The kernel silently drops
    /// redirected packets that came from another device's queue. This must be the program's only device.
    pub fn find_vanished(&mut self, program: &mut SteerProgram, options: &XdpOptions) -> u64 {
        let mut lost = Vec::new();
        for queue in self.queues.iter_mut().filter(|queue| queue.number < SHARED_ROW) {
            if queue.is_losing_all_packets(|number| program.steered(number)) {
                lost.push((queue.number, queue.steered_before));
            }
        }
        if lost.is_empty() {
            return 0;
        }
        let reason = "steered packets did not reach the sockets";
        if !self.step_down(options, reason) {
            self.hook = None;
        }
        tracing::error!(
            target: LOG_TARGET, interface = %self.interface.name,
            "steered packets do not reach their sockets: falling back to {}",
            if self.hook.is_some() { "generic XDP" } else { "the kernel socket" }
        );
        self.release(program, reason);
        lost.into_iter().map(|(number, before)| program.steered(number).saturating_sub(before)).sum()
    }

    /// Changes from native to generic XDP, if the options allow that.
    fn step_down(&mut self, options: &XdpOptions, reason: &str) -> bool {
        let may = self.hook == Some(Hook::Native) && hooks(options, &self.interface).0.contains(&Hook::Generic);
        if may {
            (self.hook, self.reasons) = (Some(Hook::Generic), vec![reason.to_owned()]);
        }
        may
    }

    /// Restores the sockets and then the program. Returns whether this call attached the program.
    pub fn restore(
        &mut self,
        program: &mut SteerProgram,
        options: &XdpOptions,
        watch: &NetWatch,
        now: Instant,
    ) -> bool {
        let Some(hook) = self.hook.filter(|_| now >= self.next_attempt) else { return false };
        self.serve_taken_sockets(program);
        self.offer_sockets(options, hook);
        let is_waiting = self.queues.iter().any(|queue| queue.socket.is_some() && !queue.is_served);
        if program.is_attached_to(self.position) || is_waiting || !self.is_serving() {
            return false;
        }
        let attached =
            detach_stale_programs(&self.interface).and_then(|_| self.attach_to(hook, program, options, watch, None));
        let Err(reason) = attached else {
            // Attaching can increment this counter.
            self.queues.iter_mut().for_each(|queue| _ = queue.take_fill_ring_empty());
            tracing::info!(target: LOG_TARGET, interface = %self.interface.name, "AF_XDP is active on the interface again");
            return true;
        };
        self.release(program, &reason);
        if !self.step_down(options, &reason) {
            tracing::warn!(
                target: LOG_TARGET, interface = %self.interface.name, %reason,
                "cannot attach the steering program; using the kernel socket until a retry succeeds"
            );
            self.next_attempt = now + RETRY_INTERVAL;
        }
        false
    }

    /// Creates sockets for queues that have none and whose agent is running.
    fn offer_sockets(&mut self, options: &XdpOptions, hook: Hook) {
        let (mut binder, started, mut visited) = (None, Instant::now(), 0);
        for queue in self.queues.iter_mut().take_while(|_| started.elapsed() < BIND_TIME) {
            visited += 1;
            if queue.socket.is_some() || queue.is_stuck() {
                continue;
            }
            let mut reasons = self.reasons.clone();
            let binder = binder.get_or_insert_with(|| Binder::new(options, &self.interface, hook, Duration::ZERO));
            if queue.number >= self.interface.queue_count {
                reasons = vec![format!("the interface now has only {} receive queues", self.interface.queue_count)];
            } else if let Some((rings, socket)) = binder.bind(queue.number, &queue.umem, None, &mut reasons) {
                queue.renewal.offer(rings);
                queue.socket = Some(socket);
            }
            self.modes.insert(queue.number, (Mode::Socket, reasons.join("; ")));
        }
        // The next check starts with the queues that this one had no time for.
        self.queues.rotate_left(visited);
    }

    /// Adds the sockets whose rings the agents have taken to the program's map.
    fn serve_taken_sockets(&mut self, program: &mut SteerProgram) {
        for queue in self.queues.iter_mut().filter(|queue| !queue.is_served && !queue.renewal.is_offered()) {
            let Some(socket) = &queue.socket else { continue };
            if let Err(reason) = program.set_socket(self.position, queue.number, socket.hold.descriptor()) {
                queue.close();
                self.modes.insert(queue.number, (Mode::Socket, reason));
            } else {
                self.modes.entry(queue.number).and_modify(|(mode, _)| *mode = socket.mode);
                queue.serve(program.steered(queue.number));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synthetic_nics_and_empty_bonds_default_to_generic_xdp() {
        let options = XdpOptions::new("lo", 8082);
        let native = XdpOptions { attach: Attach::Native, ..options.clone() };
        let mut interface = Interface::named("lo").unwrap();
        assert_eq!(hooks(&options, &interface), (&[Hook::Native, Hook::Generic][..], None));
        for driver in ["hv_netvsc", "bonding"] {
            interface.driver = driver.to_owned();
            let (found, reason) = hooks(&options, &interface);
            assert!(found == [Hook::Generic] && reason.is_some(), "{driver}");
            assert_eq!(hooks(&native, &interface).0, [Hook::Native]);
        }
    }
}
