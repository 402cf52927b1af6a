//! Monitors the network interface at run time: reads the XDP program's counters, and reacts to changes of addresses,
//! link state and queues.

use std::collections::{BTreeMap, BTreeSet};

use eventstream_config::Config;
use eventstream_core::runtime::clock::{Nanos, kernel_now};
use eventstream_handover::state::State;
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_metrics::{Ledger, NicDrops, QueueReport, Report, filled};
use eventstream_nic::{
    DeviceLosses, LinkStatus, Mode, NicSetup, Offload, QueueVerdicts, ReleasedDevices, SteerProgram, SuspendedOffloads,
    Switch,
};
use eventstream_steer::Verdict;

use super::links::Links;
use crate::engine::wiring::multicast::Groups;
use crate::engine::wiring::napi::PinnedNapi;

const LOG_TARGET: &str = "eventstream::engine::shared::interface";

pub(in crate::engine) struct Interface {
    /// Declared before `nic` so that it is dropped first, which restores the interface's original polling mode.
    pub napi: PinnedNapi,
    pub nic: Option<NicSetup>,
    /// The offloads that earlier runs have left off. Declared after `nic`, whose program must be detached first.
    inherited_offloads: SuspendedOffloads,
    released: ReleasedDevices,
    pub(crate) links: Links,
    /// The XDP program's counters as they were last read. They remain available after it is detached.
    verdicts: Option<QueueVerdicts>,
}

impl Interface {
    pub fn new(nic: Option<NicSetup>, napi: PinnedNapi, offloads: Vec<Offload>, released: ReleasedDevices) -> Self {
        let inherited_offloads = SuspendedOffloads::inherit(offloads);
        let mut interface = Self { napi, nic, inherited_offloads, released, links: Links::default(), verdicts: None };
        interface.links.is_resetting = interface.is_link_resetting();
        interface
    }

    fn is_link_resetting(&self) -> bool {
        self.nic.as_ref().is_some_and(NicSetup::is_link_resetting) || self.released.is_link_resetting()
    }

    pub fn program(&mut self) -> Option<&mut SteerProgram> {
        self.nic.as_mut()?.program.as_mut()
    }

    /// Refuses new datagrams, and waits for the program runs that are in progress, because they may still redirect.
    pub fn refuse(&mut self) {
        self.switch(Switch::Refuse);
        if let Some(program) = self.program() {
            program.wait_for_runs();
        }
    }

    /// Resets threaded NAPI and then detaches, because a veth device without an XDP program has no NAPI contexts and
    /// would ignore the setting.
    pub fn detach(&mut self) {
        self.napi.restore_all();
        // The predecessor of a run that has not started resumes, and a detach would reset the NIC twice.
        if self.nic.as_ref().is_some_and(NicSetup::has_borrowed_links) {
            self.park();
        }
        if let Some(nic) = &mut self.nic {
            nic.end();
        }
        self.inherited_offloads = SuspendedOffloads::default();
    }

    /// Leaves new datagrams to the kernel sockets, and the interface's settings to the next run. Returns the time, if
    /// the program was attached.
    pub fn park(&mut self) -> Option<Nanos> {
        let stopped_ns = self.program().is_some_and(|program| program.is_attached()).then(kernel_now);
        self.inherited_offloads.forget();
        self.nic.iter_mut().for_each(NicSetup::park);
        stopped_ns
    }

    fn switch(&mut self, switch: Switch) {
        if let Some(program) = self.program()
            && let Err(error) = program.set_switch(switch)
        {
            tracing::error!(target: LOG_TARGET, %error, "cannot change the XDP program's steering mode; the previous mode remains active");
        }
    }

    /// Passes address changes to the XDP program, and restores the interface's setup if it was lost.
    pub fn follow(&mut self, config: &Config, groups: &Groups, descriptors: &Descriptors) {
        let mut interfaces = groups.interfaces();
        interfaces.extend(config.xdp.interface.as_deref());
        self.links.check(&interfaces, self.is_link_resetting());
        let Some(nic) = &mut self.nic else { return };
        self.links.check_mtu(&nic.interface, config.xdp.frame_bytes);
        // The netlink events are not needed, because `follow` and `keep` below compare the current state.
        if let Err(error) = nic.watch.poll() {
            return tracing::error!(target: LOG_TARGET, %error, "cannot read from netlink; address and link changes will not be detected");
        }
        if let Some(Err(error)) = nic.program.as_mut().map(|program| program.follow(&nic.watch)) {
            tracing::error!(
                target: LOG_TARGET, %error,
                "cannot update the host's addresses in the XDP program; steering still uses the old addresses"
            );
        }
        let is_back = nic.keep(|device| self.napi.restore(device)).is_back;
        self.napi.keep(nic, &config.layout.napi_cpus);
        if is_back {
            self.register_links(descriptors);
        }
    }

    /// Registers the current XDP links for the next run.
    pub fn register_links(&self, descriptors: &Descriptors) {
        let Some(nic) = &self.nic else { return };
        descriptors.remove(|name| name.role == Role::XdpLink);
        for (index, link) in (0..).zip(nic.attached().filter_map(|(_, link)| link)) {
            descriptors.add(Name::xdp_link(index), link);
        }
    }

    pub fn read_steering(&mut self) {
        if let Some(Ok(total)) = self.program().map(|program| program.total_verdicts()) {
            self.verdicts = Some(total);
        }
    }

    /// Adds the XDP program's counters to a ledger.
    pub fn count_in(&mut self, Ledger { datagrams, .. }: &mut Ledger) {
        self.read_steering();
        datagrams.kernel.redirect_failed += self.nic.as_ref().map_or(0, NicSetup::vanished);
        let Some(total) = &self.verdicts else { return };
        datagrams.program_runs = total.runs;
        datagrams.steered = total.steered();
        datagrams.refused = total.refused();
        datagrams.filtered = total.filtered();
        datagrams.source_refused = total.source_refused();
        datagrams.source_over_rate = total.source_over_rate();
        let passed = Verdict::PASSED.into_iter().filter(|verdict| total.count(*verdict) > 0);
        datagrams.passed_reasons = passed.map(|verdict| (verdict.name().to_owned(), total.count(verdict))).collect();
        datagrams.passed = datagrams.passed_reasons.values().sum();
    }

    pub fn queue_reports(&self, config: &Config) -> Vec<QueueReport> {
        let socket =
            |reason: &str| QueueReport { iface: "any".into(), queue: 0, mode: "socket".into(), reason: reason.into() };
        match &self.nic {
            None if config.xdp.interface.is_some() => vec![socket("xdp.interface did not exist at startup")],
            None => vec![socket("no interface is configured")],
            Some(nic) => nic
                .present_modes()
                .map(|mode| QueueReport {
                    iface: mode.interface,
                    queue: mode.queue,
                    mode: mode.mode.name().into(),
                    reason: mode.reason,
                })
                .collect(),
        }
    }

    pub fn nic_drops(&self, earlier: Option<&Report>) -> Vec<NicDrops> {
        let report = |(name, losses): (&str, &DeviceLosses)| {
            let DeviceLosses { missed, fill_ring_empty, counters, .. } = losses.clone();
            let is_loss_unknown = missed.is_none() && fill_ring_empty > 0;
            let mut drops =
                filled!(NicDrops { interface: name.to_owned(), missed, fill_ring_empty, is_loss_unknown, counters });
            let earlier = earlier.iter().flat_map(|earlier| &earlier.nic_drops);
            earlier.filter(|earlier| earlier.interface == name).for_each(|earlier| drops.add_earlier(earlier));
            drops
        };
        self.nic.iter().flat_map(NicSetup::losses).map(report).collect()
    }

    pub fn devices_without_runs(&self) -> Vec<String> {
        self.nic.iter().flat_map(NicSetup::devices_without_runs).map(str::to_owned).collect()
    }

    pub fn cut_packets(&self) -> BTreeMap<String, u64> {
        self.nic.iter().filter_map(|nic| Some((nic.interface.name.clone(), nic.cut_packets()?))).collect()
    }

    pub fn suspended_offloads(&self) -> Vec<Offload> {
        let own = self.nic.iter().flat_map(NicSetup::suspended_offloads);
        self.inherited_offloads.list().iter().chain(own).cloned().collect()
    }

    /// Returns the number of times that each device with the program has lost its carrier.
    pub fn carrier_losses(&self) -> BTreeMap<String, u32> {
        let devices = self.nic.iter().flat_map(NicSetup::attached);
        let links = devices.filter_map(|(device, _)| LinkStatus::named(&device.name).ok());
        links.map(|link| (link.name, link.carrier_losses)).collect()
    }

    /// Returns the queues of the devices that were reset by a change of program at startup, or since the `previous` run
    /// ended, as by a successor that failed.
    pub fn reset_queues(&self, previous: Option<&State>) -> BTreeSet<(String, u32)> {
        let flapped = previous.iter().flat_map(|state| &state.carrier_losses).filter_map(|(name, count)| {
            LinkStatus::named(name).ok().filter(|link| link.carrier_losses > *count)?;
            eventstream_nic::Interface::named(name).ok()
        });
        let flapped = Vec::from_iter(flapped);
        let own = self.nic.iter().flat_map(NicSetup::reset_devices);
        let devices = own.chain(self.released.devices()).chain(&flapped);
        devices.flat_map(|device| (0..device.queue_count).map(|queue| (device.name.clone(), queue))).collect()
    }

    pub fn zero_copy_queues(&self) -> BTreeSet<(String, u32)> {
        let queues = self.nic.iter().flat_map(|nic| &nic.modes).filter(|queue| queue.mode == Mode::NativeZerocopy);
        queues.map(|queue| (queue.interface.clone(), queue.queue)).collect()
    }
}
