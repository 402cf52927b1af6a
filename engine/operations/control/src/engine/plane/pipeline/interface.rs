//! Monitors the network interfaces at run time: reads the XDP programs' counters, and reacts to changes of addresses,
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
    /// Declared before `nics` so that it is dropped first, which restores the interfaces' original polling mode.
    pub napi: PinnedNapi,
    /// The configured interfaces, without those that were missing at startup.
    pub nics: Vec<NicSetup>,
    /// The offloads that earlier runs have left off. Declared after `nics`, whose programs must be detached first.
    inherited_offloads: SuspendedOffloads,
    released: ReleasedDevices,
    pub(crate) links: Links,
    /// The sum of the XDP programs' counters as they were last read. It remains available after they are detached.
    verdicts: Option<QueueVerdicts>,
}

impl Interface {
    pub fn new(nics: Vec<NicSetup>, napi: PinnedNapi, offloads: Vec<Offload>, released: ReleasedDevices) -> Self {
        let inherited_offloads = SuspendedOffloads::inherit(offloads);
        let mut interface = Self { napi, nics, inherited_offloads, released, links: Links::default(), verdicts: None };
        interface.links.is_resetting = interface.is_link_resetting();
        interface
    }

    fn is_link_resetting(&self) -> bool {
        self.nics.iter().any(NicSetup::is_link_resetting) || self.released.is_link_resetting()
    }

    pub fn programs(&mut self) -> impl Iterator<Item = &mut SteerProgram> {
        self.nics.iter_mut().filter_map(|nic| nic.program.as_mut())
    }

    /// Refuses new datagrams, and waits for the program runs that are in progress, because they may still redirect.
    pub fn refuse(&mut self) {
        self.switch(Switch::Refuse);
        // The wait covers the runs of all programs.
        if let Some(program) = self.programs().next() {
            program.wait_for_runs();
        }
    }

    /// Resets threaded NAPI and then detaches, because a veth device without an XDP program has no NAPI contexts and
    /// would ignore the setting.
    pub fn detach(&mut self) {
        self.napi.restore_all();
        // The predecessor of a run that has not started resumes, and a detach would reset the NIC twice.
        for nic in &mut self.nics {
            if nic.has_borrowed_links() {
                self.inherited_offloads.forget();
                nic.park();
            }
            nic.end();
        }
        self.inherited_offloads = SuspendedOffloads::default();
    }

    /// Leaves new datagrams to the kernel sockets, and the interfaces' settings to the next run. Returns the time, if
    /// a program was attached.
    pub fn park(&mut self) -> Option<Nanos> {
        let stopped_ns = self.programs().any(|program| program.is_attached()).then(kernel_now);
        self.inherited_offloads.forget();
        self.nics.iter_mut().for_each(NicSetup::park);
        stopped_ns
    }

    fn switch(&mut self, switch: Switch) {
        for error in self.programs().filter_map(|program| program.set_switch(switch).err()) {
            tracing::error!(target: LOG_TARGET, %error, "cannot change the XDP program's steering mode; the previous mode remains active");
        }
    }

    /// Passes address changes to the XDP programs, and restores an interface's setup if it was lost.
    pub fn follow(&mut self, config: &Config, groups: &Groups, descriptors: &Descriptors) {
        let mut interfaces = groups.interfaces();
        interfaces.extend(config.xdp.interface.iter().map(String::as_str));
        self.links.check(&interfaces, self.is_link_resetting());
        let mut is_back = false;
        for nic in &mut self.nics {
            self.links.check_mtu(nic, config.xdp.frame_bytes);
            is_back |= follow_addresses(nic) && nic.keep(|device| self.napi.restore(device)).is_back;
        }
        self.napi.keep(&self.nics, &config.layout.napi_cpus);
        if is_back {
            self.register_links(descriptors);
        }
    }

    /// Registers the current XDP links for the next run.
    pub fn register_links(&self, descriptors: &Descriptors) {
        descriptors.remove(|name| name.role == Role::XdpLink);
        let links = self.nics.iter().flat_map(NicSetup::attached).filter_map(|(_, link)| link);
        for (index, link) in (0..).zip(links) {
            descriptors.add(Name::xdp_link(index), link);
        }
    }

    pub fn read_steering(&mut self) {
        let totals = self.programs().map(|program| program.total_verdicts());
        if let Some(Ok(total)) = totals.reduce(|sum, total| Ok(sum? + total?)) {
            self.verdicts = Some(total);
        }
    }

    /// Adds the XDP programs' counters to a ledger.
    pub fn count_in(&mut self, Ledger { datagrams, .. }: &mut Ledger) {
        self.read_steering();
        datagrams.kernel.redirect_failed += self.nics.iter().map(NicSetup::vanished).sum::<u64>();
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
        if !self.nics.is_empty() {
            return self.nics.iter().flat_map(queue_reports).collect();
        }
        let reason =
            if config.xdp.is_on() { "xdp.interface did not exist at startup" } else { "no interface is configured" };
        let agent = String::new();
        vec![QueueReport { iface: "any".into(), queue: 0, agent, mode: "socket".into(), reason: reason.into() }]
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
        self.nics.iter().flat_map(NicSetup::losses).map(report).collect()
    }

    pub fn devices_without_runs(&self) -> Vec<String> {
        self.nics.iter().flat_map(NicSetup::devices_without_runs).map(str::to_owned).collect()
    }

    pub fn cut_packets(&self) -> BTreeMap<String, u64> {
        self.nics.iter().filter_map(|nic| Some((nic.interface.name.clone(), nic.cut_packets()?))).collect()
    }

    pub fn suspended_offloads(&self) -> Vec<Offload> {
        let own = self.nics.iter().flat_map(NicSetup::suspended_offloads);
        self.inherited_offloads.list().iter().chain(own).cloned().collect()
    }

    /// Returns the number of times that each device with the program has lost its carrier.
    pub fn carrier_losses(&self) -> BTreeMap<String, u32> {
        let devices = self.nics.iter().flat_map(NicSetup::attached);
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
        let own = self.nics.iter().flat_map(NicSetup::reset_devices);
        let devices = own.chain(self.released.devices()).chain(&flapped);
        devices.flat_map(|device| (0..device.queue_count).map(|queue| (device.name.clone(), queue))).collect()
    }

    pub fn zero_copy_queues(&self) -> BTreeSet<(String, u32)> {
        let queues = self.nics.iter().flat_map(|nic| &nic.modes).filter(|queue| queue.mode == Mode::NativeZerocopy);
        queues.map(|queue| (queue.interface.clone(), queue.queue)).collect()
    }
}

/// Passes address changes to an interface's XDP program. Returns `false` if the host's current state is unknown.
fn follow_addresses(nic: &mut NicSetup) -> bool {
    // The netlink events are not needed, because `follow` and `keep` compare the current state.
    if let Err(error) = nic.watch.poll() {
        tracing::error!(
            target: LOG_TARGET, %error,
            "cannot read from netlink; address and link changes will not be detected"
        );
        return false;
    }
    if let Some(Err(error)) = nic.program.as_mut().map(|program| program.follow(&nic.watch)) {
        tracing::error!(
            target: LOG_TARGET, %error,
            "cannot update the host's addresses in the XDP program; steering still uses the old addresses"
        );
    }
    true
}

fn queue_reports(nic: &NicSetup) -> impl Iterator<Item = QueueReport> {
    nic.present_modes().map(|mode| QueueReport {
        iface: mode.interface,
        queue: mode.queue,
        agent: nic.agent_of(mode.queue).map(|number| format!("xdp-{number}")).unwrap_or_default(),
        mode: mode.mode.name().into(),
        reason: mode.reason,
    })
}
