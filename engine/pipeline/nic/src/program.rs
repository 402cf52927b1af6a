//! Manages the steering program of one interface: loads, configures, attaches and detaches it, and reads its counters.
//!
//!
//! - **Thread**: control. **In**: ports, addresses, sockets and the steering mode. **Out**: per-queue counters.
//! - **Invariant**: the maps are populated before the program is attached, and the program is detached before any of
//!   its sockets is closed.
//!
//! One program serves all members of a bond, so that they share its counters and rate limits. A device is identified by
//! its *position* among them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use aya::Ebpf;
use aya::maps::{Array, MapData, PerCpuArray, PerCpuValues, XskMap};
use eventstream_steer::Verdict;
use eventstream_steer::maps::{
    self, AddressKey, CHECKSUM_PASS, MEMBER_COUNT, MODE_PARKED, MODE_REFUSE, MODE_STEER, Members,
    PASS_PARTIAL_CHECKSUMS, SteerConfig,
};

use super::addresses::NetWatch;
use super::attach::{Attachment, Link};
use super::error::describe;
use super::host_maps::{AddressChange, Bitmap, HostMaps};
use super::interface::{Hook, Interface};
use super::jumbo::PACKET_HEADROOM_BYTES;
use super::link_status::LinkStatus;
use super::load::{load, steer, take_map};
use super::options::PortSenders;
use super::options::{ChecksumPolicy, SteeredChannel, XdpOptions};
use super::other_sockets::OtherSockets;
use super::privileges;
use super::senders::{SenderMap, SourceRefusal, take_refused};
use super::shortcut::ShortcutMap;
use super::verdicts::QueueVerdicts;

const LOG_TARGET: &str = "eventstream::nic::program";

/// The action that the program takes for the engine's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    Steer,
    /// Drops and counts the packets. Used in the DRAINING state.
    Refuse,
}

/// The loaded steering program and its maps.
pub struct SteerProgram {
    // Drop order matters: first the attachments, then the program, then the maps.
    attachments: [Option<Attachment>; MEMBER_COUNT],
    /// Whether the links are a predecessor's, which needs them back if this run does not start.
    pub(super) has_borrowed_links: bool,
    /// The interface index of each device.
    devices: Members,
    /// The map of a bond's active members. `None` for any other interface.
    members: Option<Array<MapData, Members>>,
    /// Whether multicast packets are left to the kernel, which alone knows the member that may receive them.
    leaves_multicast: bool,
    ebpf: Ebpf,
    name: &'static str,
    without_stamps: Option<String>,
    settings: SteerConfig,
    host: HostMaps,
    senders: SenderMap,
    refused_sources: PerCpuArray<MapData, AddressKey>,
    has_rate: bool,
    /// Version number of the source allow lists, incremented on each change.
    lists: u32,
    /// The senders passed to the last `admit`.
    admitted: Vec<PortSenders>,
    others: OtherSockets,
    /// Number of addresses that did not fit in the map at the last update. Used to avoid repeating the warning.
    without_room: usize,
    config: Array<MapData, [u8; size_of::<SteerConfig>()]>,
    sockets: XskMap<MapData>,
    verdicts: PerCpuArray<MapData, u64>,
    runs: PerCpuArray<MapData, u64>,
    ports: Bitmap,
    shortcut: ShortcutMap,
}

impl Drop for SteerProgram {
    fn drop(&mut self) {
        if self.has_borrowed_links {
            self.park();
        }
    }
}

impl SteerProgram {
    /// Loads the program and fills the maps that do not depend on sockets. The error message is meant for the operator.
    /// `name` selects the variant of the program, which may be for the members of a `bond`.
    pub(super) fn load(
        options: &XdpOptions,
        name: &'static str,
        verify_checksum: u32,
        bond: Option<&Interface>,
    ) -> Result<Self, String> {
        let (mut ebpf, without_stamps) = load(options, name, bond.is_some())?;
        let settings = SteerConfig {
            mode: MODE_STEER,
            verify_checksum,
            frame_room: options.frame_bytes.saturating_sub(PACKET_HEADROOM_BYTES),
            check_networks: 0,
        };
        let mut program = Self {
            attachments: Default::default(),
            has_borrowed_links: false,
            devices: Members::default(),
            members: bond.map(|_| take_map(&mut ebpf, maps::MEMBERS)).transpose()?,
            leaves_multicast: bond.is_some_and(Interface::has_independent_members),
            name,
            without_stamps,
            settings,
            host: HostMaps::take(&mut ebpf, &options.multicast_groups)?,
            senders: SenderMap::take(&mut ebpf)?,
            refused_sources: take_map(&mut ebpf, maps::REFUSED_SOURCES)?,
            has_rate: options.source_rate.is_limited(),
            admitted: Vec::new(),
            lists: 0,
            others: OtherSockets::new(options.udp_address, &options.udp_ports),
            without_room: 0,
            config: take_map(&mut ebpf, maps::CONFIG)?,
            sockets: take_map(&mut ebpf, maps::SOCKETS)?,
            verdicts: take_map(&mut ebpf, maps::VERDICTS)?,
            runs: take_map(&mut ebpf, maps::RUNS)?,
            ports: Bitmap::new(take_map(&mut ebpf, maps::PORTS)?),
            shortcut: ShortcutMap::take(&mut ebpf)?,
            ebpf,
        };
        program.admit(&options.senders)?;
        program.set_ports(&options.udp_ports)?;
        program.set_channels(&options.channels)?;
        program.set_switch(Switch::Steer)?;
        Ok(program)
    }

    /// Sets the maximum size of a steered packet to `packet_bytes`. Used with multi-buffer sockets.
    pub(super) fn set_packet_limit(&mut self, packet_bytes: u32) -> Result<(), String> {
        self.settings.frame_room = packet_bytes;
        self.write_settings()
    }

    /// Leaves packets that may hold several datagrams to the kernel.
    pub(super) fn pass_coalesced_packets(&mut self, policy: ChecksumPolicy) -> Result<(), String> {
        // With `rx-gro-list`, the checksum is that of the first datagram, and so is wrong instead of partial.
        if policy == ChecksumPolicy::Auto {
            self.settings.verify_checksum = CHECKSUM_PASS;
        }
        self.settings.verify_checksum |= PASS_PARTIAL_CHECKSUMS;
        self.write_settings()
    }

    /// Replaces the ports whose datagrams are steered.
    fn set_ports(&mut self, ports: &[u16]) -> Result<(), String> {
        let bits = ports.iter().copied().map(maps::port_bit);
        self.ports.replace(bits).map_err(|error| format!("port map: {}", describe(&error)))?;
        self.others.set_ports(ports);
        self.shortcut.ports = ports.to_vec();
        self.write_shortcut()
    }

    /// Replaces the steered ports and multicast groups, and the allowed senders. After an error, the previous senders
    /// remain.
    pub(super) fn steer_from(
        &mut self,
        senders: &[PortSenders],
        ports: &[u16],
        groups: &[IpAddr],
        watch: &NetWatch,
    ) -> Result<(), String> {
        let before = self.admit(senders)?;
        self.host.set_groups(groups);
        let steered = self.set_ports(ports).and_then(|()| self.follow(watch));
        if steered.is_err() {
            self.admit(&before)?;
        }
        self.senders.finish()?;
        self.bump_list_version(self.settings.check_networks != 0)?;
        steered
    }

    /// Adds the given senders to the allow list, and returns the previous list.
    fn admit(&mut self, senders: &[PortSenders]) -> Result<Vec<PortSenders>, String> {
        let has_lists = self.senders.begin(senders)?;
        self.shortcut.open_ports =
            senders.iter().filter(|port| port.networks.is_none()).map(|open| open.port).collect();
        // Enable the check only after all ports have entries, and disable it before they are removed.
        self.bump_list_version(has_lists)?;
        Ok(std::mem::replace(&mut self.admitted, senders.to_vec()))
    }

    /// Returns a sample of the senders whose packets the program has dropped since the last call.
    pub fn refused_sources(&mut self) -> Vec<(SourceRefusal, IpAddr)> {
        if self.settings.check_networks == 0 && !self.has_rate {
            return Vec::new();
        }
        take_refused(&mut self.refused_sources)
    }

    /// Increments the version of the source allow lists, which invalidates the XDP program's cached lookups. Call this
    /// after each change.
    fn bump_list_version(&mut self, has_lists: bool) -> Result<(), String> {
        self.lists = self.lists.wrapping_add(1).max(1);
        self.settings.check_networks = if has_lists { self.lists } else { 0 };
        self.write_settings()
    }

    /// Replaces the multicast channels that are steered.
    pub fn set_channels(&mut self, channels: &[SteeredChannel]) -> Result<(), String> {
        if self.host.set_channels(if self.leaves_multicast { &[] } else { channels })?.without_room > 0 {
            tracing::warn!(
                target: LOG_TARGET, channels = channels.len(),
                "too many multicast groups for the XDP program; the remaining groups use the kernel socket"
            );
        }
        Ok(())
    }

    /// Steers a queue's packets into a socket, once the program is attached.
    pub(super) fn set_socket(&mut self, position: usize, queue: u32, socket: BorrowedFd<'_>) -> Result<(), String> {
        let index = maps::socket_index(position as u32, queue);
        self.sockets.set(index, socket.as_raw_fd(), 0).map_err(|error| format!("socket map: {}", describe(&error)))
    }

    /// Stops steering the queues' packets, and waits until none are in flight.
    pub(super) fn clear_sockets(&mut self, position: usize, queues: &[u32]) {
        for queue in queues {
            // This fails if the queue has no socket.
            let _ = self.sockets.unset(maps::socket_index(position as u32, *queue));
        }
        self.wait_for_runs();
    }

    pub(super) fn is_for_members(&self) -> bool {
        self.members.is_some()
    }

    /// Sets the device at a position that is not attached. Takes effect at the next [`follow`](Self::follow).
    pub(super) fn set_device(&mut self, position: usize, interface_index: u32) -> Result<(), String> {
        self.devices.iter_mut().filter(|known| **known == interface_index).for_each(|known| *known = 0);
        *self.devices.get_mut(position).ok_or("the bond has too many members")? = interface_index;
        Ok(())
    }

    /// Attaches the program to a device. The error message is meant for the operator.
    pub(super) fn attach(&mut self, position: usize, hook: Hook, inherited: Option<Link>) -> Result<(), String> {
        let program = steer(&mut self.ebpf, self.name)?
            .fd()
            .map_err(|error| format!("steering program: {}", describe(&error)))?;
        let attachment =
            Attachment::new(program.as_fd(), self.devices[position], hook, inherited).map_err(|refusal| {
                privileges::explain(format!("attach {}: {refusal}", hook.name()), &refusal.error, privileges::PROGRAM)
            })?;
        self.attachments[position] = Some(attachment);
        Ok(())
    }

    /// Detaches the program, and waits until no packets are in flight. Dropping also detaches it, but does not wait.
    pub fn detach(&mut self) {
        (0..MEMBER_COUNT).for_each(|position| self.detach_from(position));
    }

    pub(super) fn detach_from(&mut self, position: usize) {
        if self.attachments.get_mut(position).and_then(Option::take).is_some() {
            self.wait_for_runs();
        }
    }

    /// Like [`detach`](Self::detach), but leaves the links on the devices for the next engine, which must hold them.
    /// The program stays on them and passes every packet, because some drivers reset the NIC at each change of program.
    pub fn park(&mut self) {
        self.settings.mode = MODE_PARKED;
        match self.write_settings() {
            Ok(()) => self.attachments.iter_mut().filter_map(Option::take).for_each(Attachment::leave),
            Err(error) => {
                tracing::info!(target: LOG_TARGET, %error, "cannot keep the XDP link for the restart; detaching it");
                self.detach();
            }
        }
        self.wait_for_runs();
    }

    /// Returns a detached or parked program to its initial mode and counters.
    pub(super) fn reset(&mut self) -> Result<(), String> {
        for counters in [&mut self.runs, &mut self.verdicts] {
            for index in 0..counters.len() {
                let failed = |error| format!("steering counters: {}", describe(&error));
                let zeros = vec![0; counters.get(&index, 0).map_err(failed)?.len()];
                let zeros = PerCpuValues::try_from(zeros).map_err(|error| error.to_string())?;
                counters.set(index, zeros, 0).map_err(failed)?;
            }
        }
        self.settings.mode = MODE_STEER;
        self.write_settings()
    }

    /// Returns the BPF link that keeps the program attached to a device, if the kernel supports XDP links.
    pub(super) fn link_of(&self, position: usize) -> Option<BorrowedFd<'_>> {
        self.attachments.get(position)?.as_ref()?.link()
    }

    pub fn is_attached(&self) -> bool {
        self.attachments.iter().any(Option::is_some)
    }

    pub(super) fn is_attached_to(&self, position: usize) -> bool {
        self.attachments.get(position).is_some_and(Option::is_some)
    }

    /// Returns the reason why receive timestamps are unavailable, or `None` if they are enabled.
    pub fn without_stamps(&self) -> Option<&str> {
        self.without_stamps.as_deref()
    }

    /// Sets whether the engine's packets are steered or dropped, starting with the next packet. A parked program stays
    /// parked.
    pub fn set_switch(&mut self, switch: Switch) -> Result<(), String> {
        self.settings.mode = match switch {
            _ if self.settings.mode == MODE_PARKED => MODE_PARKED,
            Switch::Steer => MODE_STEER,
            Switch::Refuse => MODE_REFUSE,
        };
        self.write_settings()
    }

    fn write_settings(&mut self) -> Result<(), String> {
        // The shortcut alone parks the program. A run that has already passed it would refuse its packet if it then
        // found that mode in this map.
        if self.settings.mode != MODE_PARKED {
            let written = self.config.set(0, &self.settings.to_bytes(), 0);
            written.map_err(|error| format!("steering switch: {}", describe(&error)))?;
        }
        self.write_shortcut()
    }

    /// Brings the shortcut up to date. Call this after each change to the maps that it digests.
    fn write_shortcut(&mut self) -> Result<(), String> {
        self.shortcut.update(self.settings, &self.host)
    }

    /// Waits until all current runs of the program have finished and their packets are in the rx rings.
    ///
    /// The program runs with softirqs disabled, which is an RCU read-side section that lasts until its redirects are
    /// flushed. A global `membarrier` waits for all such sections. This takes a few milliseconds, so call it on the
    /// control thread, after changing the mode.
    pub fn wait_for_runs(&self) {
        if rustix::thread::membarrier(rustix::thread::MembarrierCommand::Global).is_err() {
            // The barrier is unavailable with nohz_full. Sleep for much longer than any NAPI poll instead.
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }

    /// Updates the maps with the host's IP addresses, MAC addresses and VLANs, excluding addresses on which another
    /// socket uses the engine's port, and logs the changes. Also follows a bond's failover.
    ///
    /// Call this often, because the kernel does not report new sockets. It is cheap if nothing has changed.
    pub fn follow(&mut self, watch: &NetWatch) -> Result<(), String> {
        let is_attached = self.is_attached();
        if let Some(members) = &mut self.members {
            let active = self.devices.map(|device| if watch.receives_from(device) { device } else { 0 });
            if members.get(&0, 0).ok() != Some(active) {
                members.set(0, &active, 0).map_err(|error| format!("member map: {}", describe(&error)))?;
                let names = Vec::from_iter(active.into_iter().flat_map(LinkStatus::at).map(|link| link.name)).join(",");
                if is_attached {
                    tracing::info!(target: LOG_TARGET, active = %names, "the bond's active members have changed");
                }
            }
        }
        let links = self.host.set_links(&watch.local_links)?;
        let addresses = self.host.set_addresses(&self.others.ours(&watch.addresses()))?;
        let sources = self.host.set_local_sources(&watch.local_sources())?;
        self.write_shortcut()?;
        let without_room = links.without_room + addresses.without_room + sources.without_room;
        if without_room > self.without_room {
            tracing::warn!(
                target: LOG_TARGET,
                ?addresses,
                ?links,
                "too many addresses for the XDP program; the remaining addresses use the kernel socket"
            );
        }
        self.without_room = without_room;
        let has_changed = |change: AddressChange| change.added + change.removed > 0;
        if is_attached && (has_changed(addresses) || has_changed(links)) {
            tracing::info!(target: LOG_TARGET, ?addresses, ?links, "updated the XDP program with the host's addresses");
        }
        Ok(())
    }

    /// Sets the steered addresses to `own` plus the multicast groups.
    pub fn set_addresses(&mut self, own: &BTreeSet<IpAddr>) -> Result<AddressChange, String> {
        let change = self.host.set_addresses(own)?;
        self.write_shortcut().map(|()| change)
    }

    /// Returns the `steered` count of [`verdicts`](Self::verdicts), with a single system call.
    pub(super) fn steered(&self, queue: u32) -> u64 {
        let index = maps::verdict_index(maps::row(queue), Verdict::Steered);
        self.verdicts.get(&index, 0).map_or(0, |counts| counts.iter().sum())
    }

    /// Returns the cumulative packet counters of a queue's [row](maps::row), for all devices.
    ///
    /// The per-verdict counters are read before the total number of program runs. While packets are arriving, the total
    /// may therefore exceed the sum of the verdicts, but it is never lower.
    pub fn verdicts(&self, queue: u32) -> Result<QueueVerdicts, String> {
        let failed = |error| format!("steering counters: {}", describe(&error));
        let row = maps::row(queue);
        let mut found = QueueVerdicts::default();
        for verdict in Verdict::ALL {
            let index = maps::verdict_index(row, verdict);
            found.verdicts[verdict as usize] = self.verdicts.get(&index, 0).map_err(failed)?.iter().sum();
        }
        found.runs = self.runs.get(&row, 0).map_err(failed)?.iter().sum();
        Ok(found)
    }

    /// Returns the packet counters summed over all queues that have ever received a packet, including queues that no
    /// longer exist.
    pub fn total_verdicts(&self) -> Result<QueueVerdicts, String> {
        let mut total = QueueVerdicts::default();
        for row in 0..maps::ROW_COUNT as u32 {
            // Most rows are unused, and each counter costs a system call.
            if self.runs.get(&row, 0).is_ok_and(|runs| runs.iter().all(|count| *count == 0)) {
                continue;
            }
            total = total + self.verdicts(row)?;
        }
        Ok(total)
    }

    /// Returns the number of a queue's packets that each CPU has handled, if the queue has its own counters.
    pub(super) fn runs_by_cpu(&self, queue: u32) -> Option<Vec<u64>> {
        (queue < maps::SHARED_ROW).then(|| Some(self.runs.get(&queue, 0).ok()?.to_vec()))?
    }

    /// Returns the kernel's ID for the program.
    pub fn id(&mut self) -> Option<u32> {
        steer(&mut self.ebpf, self.name).ok()?.info().ok().map(|info| info.id())
    }
}
