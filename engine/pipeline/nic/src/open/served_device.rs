//! Attaches the program to one device, and restores it and the sockets after a disruption.
//!
//! - **Thread**: the thread that starts the engine, and then control.
//! - **Overload**: none of this is on the data path. Until a queue is restored, the kernel UDP socket receives its
//!   packets.
//! - **Invariant**: a queue's socket is closed only when no packet can still be in flight to it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::binder::{Binder, ReleaseWait, explain, without_zero_copy};
use super::evidence::RunWatch;
use super::link_changes::LinkChanges;
use super::losses::LossWatch;
use super::served_queue::{ServedQueue, close_all};
use super::{LOG_TARGET, QueueMode};
use crate::addresses::NetWatch;
use crate::attach::Link;
use crate::busy_poll::BusyPolling;
use crate::drivers::Facts;
use crate::interface::{Hook, Interface};
use crate::offloads::SuspendedOffloads;
use crate::options::{Attach, ChecksumPolicy, Mode, Require, XdpOptions};
use crate::profile::Lower;
use crate::program::SteerProgram;
use crate::stale::detach_stale_programs;

/// Interval between attempts to attach the program after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time that one check may spend on binding sockets. The control thread has other work too.
const BIND_TIME: Duration = Duration::from_millis(100);

const JOINED_BOND: &str = "the interface has just joined its bond";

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
    pub run_watch: RunWatch,
    pub link: LinkChanges,
    pub offloads: SuspendedOffloads,
    /// Whether attaching the program at startup has reset the NIC.
    pub was_reset: bool,
    /// Whether zero-copy mode was ruled out when the sockets were bound.
    pub avoids_zero_copy: bool,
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
            link: LinkChanges::new(&interface),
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
            run_watch: RunWatch::default(),
            offloads: SuspendedOffloads::default(),
            was_reset: false,
            avoids_zero_copy: false,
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
        self.modes.extend(self.queues.iter().map(|queue| (queue.number, (Mode::Socket, JOINED_BOND.to_owned()))));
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
        let has_link = link.is_some();
        for hook in hooks {
            match self.attach_to(*hook, program, options, watch, link.take()) {
                Ok(()) => {
                    self.hook = Some(*hook);
                    break;
                }
                Err(reason) => self.reasons.push(reason),
            }
        }
        let is_native = self.hook == Some(Hook::Native);
        self.was_reset = self.link.follow_own_change(self.interface.index, is_native && !has_link)
            || is_native && self.interface.profile.resets_at_program_change;
        removed
    }

    fn attach_to(
        &mut self,
        hook: Hook,
        program: &mut SteerProgram,
        options: &XdpOptions,
        watch: &NetWatch,
        link: Option<Link>,
    ) -> Result<(), String> {
        if hook == Hook::Native
            && let Some(hazard) = Facts::of(&self.interface).native_hazard(options)
        {
            return Err(format!("native XDP is not safe: {hazard}"));
        }
        program.set_device(self.position, self.interface.index)?;
        program.follow(watch)?;
        if self.interface.may_receive_coalesced(hook) {
            // Only a wrong checksum reveals `rx-gro-list` on a device that cannot be inspected.
            let is_hidden = self.interface.profile.lower == Lower::Hidden;
            let policy = if is_hidden { ChecksumPolicy::Auto } else { options.verify_udp_checksum };
            program.pass_coalesced_packets(policy)?;
        }
        self.avoids_zero_copy = without_zero_copy(options, &self.interface).is_some();
        let affected = [self.interface.index].into_iter().chain(watch.links.below(self.interface.index));
        let attached = self.offloads.record(affected, || program.attach(self.position, hook, link));
        attached.map_err(|refusal| match hook {
            Hook::Native => explain(refusal, Mode::NativeCopy, &self.interface, options),
            _ => refusal,
        })
    }

    /// Completes the setup once the queues are bound. Leaves the device as it was found if no queue can be served.
    pub fn complete_start(&mut self, program: &mut SteerProgram, options: &XdpOptions, watch: &NetWatch) {
        if self.queues.is_empty() {
            self.hook = None;
            self.release(program, "");
        } else if let Some(fault) = self.coalescing_fault(watch) {
            self.release(program, &fault);
        }
        self.keep_busy_polling(program, options);
    }

    /// Binds the sockets that the start has left unbound.
    pub fn complete_binding(&mut self) {
        let mut wait = ReleaseWait::at_start(&self.interface);
        for queue in &mut self.queues {
            if let Some(Err(error)) = queue.socket.as_mut().map(|socket| socket.complete(&mut wait)) {
                queue.close();
                self.modes.insert(queue.number, (Mode::Socket, error.to_string()));
            }
            // The driver may find the ring empty while the socket is being bound.
            queue.take_fill_ring_empty();
        }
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

    /// Detaches the program and closes all sockets.
    pub fn release(&mut self, program: &mut SteerProgram, reason: &str) {
        self.busy_polling = BusyPolling::Off;
        program.detach_from(self.position);
        self.link.follow_own_change(self.interface.index, false);
        close_all(&mut self.queues);
        self.modes.extend(self.queues.iter().map(|queue| (queue.number, (Mode::Socket, reason.to_owned()))));
    }

    /// Closes the sockets of the queues that `is_selected`, and leaves the program attached.
    pub fn release_queues(
        &mut self,
        program: &mut SteerProgram,
        reason: &str,
        is_selected: impl Fn(&ServedQueue) -> bool,
    ) -> Vec<u32> {
        let selected = Vec::from_iter(self.queues.iter_mut().filter(|queue| is_selected(queue)));
        let numbers = Vec::from_iter(selected.iter().map(|queue| queue.number));
        if !numbers.is_empty() {
            program.clear_sockets(self.position, &numbers);
            close_all(selected);
        }
        numbers.iter().for_each(|queue| self.set_mode(*queue, Mode::Socket, reason));
        numbers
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

    /// Changes from native to generic XDP, if the options allow that.
    pub fn step_down(&mut self, options: &XdpOptions, reason: &str) -> bool {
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
        self.link.follow_own_change(self.interface.index, false);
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
            let binder =
                binder.get_or_insert_with(|| Binder::new(options, &self.interface, hook, ReleaseWait::default()));
            if queue.number >= self.interface.queue_count {
                reasons = vec![format!("the interface now has only {} receive queues", self.interface.queue_count)];
            } else if let Some((rings, socket)) = binder.bind(queue.number, &queue.umem, None, &mut reasons) {
                queue.renewal.offer(rings);
                queue.socket = Some(socket);
                queue.mode_reason = reasons.join("; ");
                continue;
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
                self.modes.insert(queue.number, (socket.mode, std::mem::take(&mut queue.mode_reason)));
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
        let mut interface = Interface::named("lo").unwrap();
        assert_eq!(hooks(&options, &interface), (&[Hook::Native, Hook::Generic][..], None));
        for driver in ["hv_netvsc", "bonding"] {
            interface.profile = crate::Profile::of(driver, "", "");
            let (found, reason) = hooks(&options, &interface);
            assert!(found == [Hook::Generic] && reason.is_some(), "{driver}");
        }
    }
}
