//! Monitors an interface and its devices, and restores AF_XDP on them after a disruption.
//!
//! - **Thread**: control, a few times per second. **In**: the devices' current state, and the agents' heartbeats.
//! - **Out**: closed and reopened sockets, a reattached program, and each queue's mode with the reason for it.
//!
//! Each check compares the actual state with the desired state instead of reacting to events. The same code therefore
//! handles an interface that was renamed, was moved to a container and back, left its bond, or had its program detached
//! by another process.

use std::collections::BTreeMap;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use eventstream_steer::Verdict;

use super::evidence::CutWatch;
use super::losses::DeviceLosses;
use super::served_device::ServedDevice;
use super::served_queue::close_all;
use super::{LOG_TARGET, NicSetup, QueueMode};
use crate::addresses::NetWatch;
use crate::busy_poll::BusyPolling;
use crate::interface::Interface;
use crate::link_status::LinkStatus;
use crate::offloads::{Offload, SuspendedOffloads};
use crate::options::XdpOptions;
use crate::program::SteerProgram;

/// Interval between checks of the interface. A check takes about ten system calls per device, and one per queue.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between readings of the devices' counters, for which some drivers query their firmware.
const LOSS_INTERVAL: Duration = Duration::from_secs(1);

/// Time in which the kernel answers a query about a link, unless it is busy with a driver.
const PROMPT_REPLY: Duration = Duration::from_millis(10);
/// Maximum time to wait for the drivers to release their zero-copy queues.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

const GONE: &str = "the interface has disappeared";
const LEFT_BOND: &str = "the interface has left its bond";

/// The state that the control thread needs to restore AF_XDP on an interface.
pub(super) struct Keeper {
    pub options: XdpOptions,
    pub devices: Vec<ServedDevice>,
    /// Whether the devices are the members of a bond.
    has_members: bool,
    /// The losses of the devices that have left the bond, by name.
    former_losses: BTreeMap<String, DeviceLosses>,
    next_check: Instant,
    next_loss_check: Instant,
    /// Steered packets that the kernel could not redirect.
    vanished: u64,
    cut_watch: CutWatch,
    /// Whether the sockets are bound and in the program's map. Until then, there is nothing to check.
    has_started: bool,
    has_ended: bool,
}

/// The result of checking an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Kept {
    /// Whether AF_XDP was just restored on a device, which therefore has a new XDP link.
    pub is_back: bool,
}

impl Keeper {
    pub fn new(options: XdpOptions, devices: Vec<ServedDevice>, has_members: bool) -> Self {
        let now = Instant::now();
        Self {
            options,
            devices,
            has_members,
            former_losses: BTreeMap::new(),
            next_check: now,
            next_loss_check: now,
            vanished: 0,
            cut_watch: CutWatch::default(),
            has_started: false,
            has_ended: false,
        }
    }

    /// Gives each new member of the bond the queues of one that has left. If none has, the member gets no sockets.
    fn add_members(&mut self, members: &[Interface]) {
        let is_member = |device: &ServedDevice| members.iter().any(|member| member.name == device.interface.name);
        let former = self.devices.iter().filter(|device| !is_member(device));
        self.former_losses.extend(former.map(|gone| (gone.interface.name.clone(), gone.loss_watch.losses.clone())));
        // The devices with queues keep their positions in the program's maps.
        self.devices.retain(|device| is_member(device) || !device.queues.is_empty());
        for member in members {
            let known = self.devices.iter().position(|device| device.interface.name == member.name);
            let vacant = self.devices.iter().position(|device| !is_member(device) && !device.is_serving());
            match (known, vacant) {
                (None, None) => self.devices.push(ServedDevice::new(usize::MAX, member.clone())),
                (known, Some(vacant)) if known.is_none_or(|known| self.devices[known].position == usize::MAX) => {
                    self.devices[vacant].reassign(member, &self.options);
                    if let Some(known) = known {
                        self.devices[vacant].loss_watch = std::mem::take(&mut self.devices[known].loss_watch);
                        self.devices.remove(known);
                    }
                }
                _ => {}
            }
        }
        for device in &mut self.devices {
            if let Some(losses) = self.former_losses.remove(&device.interface.name) {
                device.loss_watch.losses = losses;
            }
        }
    }
}

impl NicSetup {
    /// Returns the number of steered packets that the kernel failed to deliver to a socket.
    pub fn vanished(&self) -> u64 {
        self.keeper.vanished
    }

    /// Returns the name and the losses of each device.
    pub fn losses(&self) -> impl Iterator<Item = (&str, &DeviceLosses)> {
        let current = self.keeper.devices.iter().map(|device| (&device.interface.name, &device.loss_watch.losses));
        current.chain(&self.keeper.former_losses).map(|(name, losses)| (name.as_str(), losses))
    }

    /// Returns the devices that the program is attached to, each with its XDP link if the kernel supports those.
    pub fn attached(&self) -> impl Iterator<Item = (&Interface, Option<BorrowedFd<'_>>)> {
        self.keeper.devices.iter().filter_map(|device| {
            let program = self.program.as_ref().filter(|program| program.is_attached_to(device.position))?;
            Some((&device.interface, program.link_of(device.position)))
        })
    }

    /// Returns the devices that receive packets without running the program.
    pub fn devices_without_runs(&self) -> impl Iterator<Item = &str> {
        let devices =
            self.keeper.devices.iter().filter(|device| device.run_watch.is_suspected && !device.has_left_bond);
        devices.map(|device| device.interface.name.as_str())
    }

    /// Returns the number of recent packets that were shorter than their headers state, if they keep arriving.
    pub fn cut_packets(&self) -> Option<u64> {
        self.keeper.cut_watch.packets()
    }

    /// Returns whether a link is down because attaching or detaching the program has just reset its NIC.
    pub fn is_link_resetting(&self) -> bool {
        self.keeper.devices.iter().any(|device| device.link.is_resetting())
    }

    /// Returns the devices that were reset when the program was attached at startup.
    pub fn reset_devices(&self) -> impl Iterator<Item = &Interface> {
        self.keeper.devices.iter().filter(|device| device.was_reset).map(|device| &device.interface)
    }

    /// Returns the offloads that the program has turned off.
    pub fn suspended_offloads(&self) -> impl Iterator<Item = &Offload> {
        self.keeper.devices.iter().flat_map(|device| device.offloads.list())
    }

    /// Binds the remaining sockets of an interface that was [opened for a restart](super::PreparedNic::open_held). This
    /// can take seconds, so the kernel sockets should be read meanwhile.
    pub fn complete_binding(&mut self) {
        self.keeper.devices.iter_mut().for_each(ServedDevice::complete_binding);
        self.collect_modes();
    }

    /// Starts steering packets into the sockets of an interface that was [opened for a
    /// restart](super::PreparedNic::open_held).
    pub fn start_steering(&mut self) {
        self.complete_binding();
        self.keeper.has_started = true;
        let Some(program) = &mut self.program else { return };
        program.has_borrowed_links = false;
        self.keeper.devices.iter_mut().for_each(|device| device.start_steering(program));
        self.collect_modes();
    }

    /// Returns whether the program is on a predecessor's links, and has not started steering.
    pub fn has_borrowed_links(&self) -> bool {
        self.program.as_ref().is_some_and(|program| program.has_borrowed_links)
    }

    /// [Parks](SteerProgram::park) the program, and leaves the offloads for the next run to restore.
    pub fn park(&mut self) {
        self.program.iter_mut().for_each(SteerProgram::park);
        self.keeper.devices.iter_mut().for_each(|device| device.offloads.forget());
    }

    /// Detaches the program unless it is parked, closes the sockets permanently, and restores the devices' settings.
    pub fn end(&mut self) {
        if !std::mem::replace(&mut self.keeper.has_ended, true) {
            // virtio refills its rings when the program changes, and counts a full one as an empty fill ring.
            self.keeper.devices.iter_mut().for_each(ServedDevice::update_losses);
            self.program.iter_mut().for_each(SteerProgram::detach);
            self.keeper.devices.iter_mut().for_each(|device| device.busy_polling = BusyPolling::Off);
            close_all(self.keeper.devices.iter_mut().flat_map(|device| &mut device.queues));
            for device in &mut self.keeper.devices {
                device.queues.clear();
                device.offloads = SuspendedOffloads::default();
            }
        }
    }

    /// Waits until the drivers have released the queues of the closed zero-copy sockets.
    ///
    /// The kernel starts on them after an RCU grace period, and holds the lock that any query about a link needs
    /// (`xp_release_deferred`). It reports nothing else, so a prompt reply is the sign that it has finished.
    pub fn wait_for_release(&self) {
        let started = Instant::now();
        while let Some(program) = self.program.as_ref().filter(|_| started.elapsed() < RELEASE_TIMEOUT) {
            program.wait_for_runs();
            std::thread::sleep(PROMPT_REPLY);
            let asked_at = Instant::now();
            let _ = LinkStatus::at(self.interface.index);
            if asked_at.elapsed() < PROMPT_REPLY {
                break;
            }
        }
    }

    /// Checks the interface, and restores its sockets and XDP program if necessary.
    /// Calls `restore` with a device's name before detaching the program from it, so that the caller can undo settings
    /// that depend on the program.
    ///
    /// `restore` returns whether it succeeded. If it fails because the device was renamed and is down, the program stays
    /// attached until the device is up again.
    pub fn keep(&mut self, mut restore: impl FnMut(&str) -> bool) -> Kept {
        let (now, keeper) = (Instant::now(), &mut self.keeper);
        for queue in keeper.devices.iter_mut().flat_map(|device| &mut device.queues) {
            queue.record_heartbeat(now);
            self.program.iter().for_each(|program| queue.find_copying_cpu(program));
        }
        if now < keeper.next_check || keeper.has_ended || !keeper.has_started && self.program.is_some() {
            return Kept::default();
        }
        let found = self.find_devices();
        let mut kept = Kept::default();
        for index in 0..self.keeper.devices.len() {
            // The configured name may be an alternative one, which outlasts a change of the main name.
            let name = &self.keeper.devices[index].interface.name;
            let found = found.iter().find(|found| !self.keeper.has_members || found.name == *name);
            kept.is_back |= self.keep_device(index, found, &mut restore, now);
        }
        // The counters come last, so that a change of a link is known before they are compared.
        if now >= self.keeper.next_loss_check {
            self.keeper.next_loss_check = now + LOSS_INTERVAL;
            self.read_counters(now);
        }
        self.collect_modes();
        self.keeper.next_check = Instant::now() + CHECK_INTERVAL;
        kept
    }

    fn read_counters(&mut self, now: Instant) {
        self.keeper.devices.iter_mut().for_each(ServedDevice::update_losses);
        let Some(program) = &self.program else { return };
        let Ok(total) = program.total_verdicts() else { return };
        self.keeper.devices.iter_mut().for_each(|device| device.observe_runs(program, total.runs, now));
        self.keeper.cut_watch.observe(total.count(Verdict::Truncated) + total.count(Verdict::LengthMismatch), now);
    }

    /// Returns the modes, except for queues that no longer exist or belong to a bond's former member.
    pub fn present_modes(&self) -> impl Iterator<Item = QueueMode> {
        let devices = self.keeper.devices.iter().filter(|device| !device.has_left_bond);
        devices.flat_map(|device| device.modes().filter(|mode| mode.queue < device.interface.queue_count))
    }

    pub(super) fn collect_modes(&mut self) {
        self.modes = self.keeper.devices.iter().flat_map(ServedDevice::modes).collect();
    }

    /// Queries the interface, and returns the devices on which it now receives.
    fn find_devices(&mut self) -> Vec<Interface> {
        let Ok(found) = Interface::named(&self.keeper.options.interface) else { return Vec::new() };
        if found.index != self.interface.index {
            match NetWatch::new(found.index) {
                Ok(watch) => self.watch = watch,
                Err(error) => tracing::error!(target: LOG_TARGET, %error, "cannot monitor the host's addresses"),
            }
        }
        self.interface = found;
        if !self.keeper.has_members {
            return vec![self.interface.clone()];
        }
        let members: Vec<Interface> = self.watch.members().flat_map(Interface::at).collect();
        self.keeper.add_members(&members);
        members
    }

    /// Compares a device with its current state, and returns whether AF_XDP was restored on it.
    fn keep_device(
        &mut self,
        index: usize,
        found: Option<&Interface>,
        restore: &mut impl FnMut(&str) -> bool,
        now: Instant,
    ) -> bool {
        let Keeper { options, devices, has_members, vanished, next_loss_check, .. } = &mut self.keeper;
        let device = &mut devices[index];
        device.has_left_bond = *has_members && found.is_none();
        if found.is_some_and(|found| found.has_carrier) && self.interface.has_carrier {
            device.link.end_reset();
        }
        let Some(program) = &mut self.program else {
            found.into_iter().for_each(|found| device.interface = found.clone());
            return false;
        };
        // Unlike a fault, an obstacle lasts until the operator removes it.
        let obstacle = match found {
            None if *has_members => Some(LEFT_BOND.to_owned()),
            None => Some(GONE.to_owned()),
            Some(_) => device.coalescing_fault(&self.watch),
        };
        let has_changed = found.is_some_and(|found| device.link.follow(found));
        if has_changed {
            device.run_watch.note_change();
            *next_loss_check = now;
        }
        let is_in_use = device.is_serving() || program.is_attached_to(device.position);
        let fault = found.filter(|_| is_in_use).and_then(|found| device.fault(program, found));
        let fault = fault.or_else(|| device.take_repair(options, now));
        // An earlier check may have run while the device was being removed, and recorded a different reason.
        let is_new = |obstacle: &&str| device.hook.is_some() && device.modes().all(|mode| mode.reason != *obstacle);
        if let Some(reason) = obstacle.as_deref().filter(is_new).or(fault) {
            let is_renamed_and_down =
                found.is_none() && LinkStatus::at(device.interface.index).is_ok_and(|link| !link.is_up);
            if !restore(&device.interface.name) && is_renamed_and_down {
                return false;
            }
            tracing::warn!(
                target: LOG_TARGET, interface = %device.interface.name,
                "{reason}: falling back to the kernel socket until AF_XDP is available again"
            );
            device.release(program, reason);
        }
        let Some(found) = found else { return false };
        device.interface = found.clone();
        device.note_new_queues(options);
        if has_changed {
            device.review_zero_copy(program, options);
        }
        device.release_stuck_queues(program);
        if !*has_members {
            *vanished += device.find_vanished(program, options);
        }
        let is_back = obstacle.is_none() && device.restore(program, options, &self.watch, now);
        device.keep_busy_polling(program, options);
        is_back
    }
}
