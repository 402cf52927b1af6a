//! Manages the steering program of one interface: loads, configures, attaches and detaches it, and reads its counters.
//!
//!
//! - **Thread**: control. **In**: ports, addresses, sockets and the steering mode. **Out**: per-queue counters.
//! - **Invariant**: the maps are populated before the program is attached, and the program is detached before any of
//!   its sockets is closed.
//!
//! On kernels with XDP links, the program never outlives the process. On older kernels, [`detach_stale_programs`] removes the
//! program of a killed engine at the next startup.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use aya::Ebpf;
use aya::maps::{Array, MapData, MapInfo, PerCpuArray, PerCpuValues, XskMap};
use aya::programs::{ProgramInfo, loaded_programs};
use eventstream_steer::Verdict;
use eventstream_steer::maps::{
    self, CHECKSUM_DROP, CHECKSUM_PASS, CHECKSUM_UNVERIFIED, MODE_REFUSE, MODE_STEER, SteerConfig,
};

use super::addresses::NetWatch;
use super::attach::{Attachment, Link, detach_over_netlink};
use super::error::describe;
use super::host_maps::{AddressChange, Bitmap, HostMaps};
use super::interface::{Attached, Hook, Interface};
use super::jumbo::PACKET_HEADROOM_BYTES;
use super::load::{Loaded, load, steer};
use super::options::PortSenders;
use super::options::{ChecksumPolicy, SteeredChannel, XdpOptions};
use super::other_sockets::OtherSockets;
use super::privileges;
use super::senders::{RefusedSources, SenderMap, SourceRefusal};

const LOG_TARGET: &str = "eventstream::nic::program";

/// The action that the program takes for the engine's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    Steer,
    /// Drops and counts the packets. Used in the PAUSED and DRAINING states.
    Refuse,
}

/// The steering program's packet counters for one queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueVerdicts {
    pub runs: u64,
    /// Packet counts, indexed by [`Verdict`].
    pub verdicts: [u64; Verdict::COUNT],
}

impl QueueVerdicts {
    pub fn count(&self, verdict: Verdict) -> u64 {
        self.verdicts[verdict as usize]
    }

    pub fn steered(&self) -> u64 {
        self.count(Verdict::Steered)
    }

    pub fn refused(&self) -> u64 {
        self.count(Verdict::Refused)
    }

    pub fn filtered(&self) -> u64 {
        self.count(Verdict::Filtered)
    }

    /// Returns the number of packets dropped because their source network is not allowed.
    pub fn source_refused(&self) -> u64 {
        self.count(Verdict::SourceRefused)
    }

    /// Returns the number of packets dropped by the per-source rate limit.
    pub fn source_over_rate(&self) -> u64 {
        self.count(Verdict::SourceOverRate)
    }

    pub fn passed(&self) -> u64 {
        Verdict::PASSED.iter().map(|verdict| self.count(*verdict)).sum()
    }
}

/// The loaded steering program and its maps.
pub struct SteerProgram {
    // Drop order matters: first the attachment, then the program, then the maps.
    attachment: Option<Attachment>,
    ebpf: Ebpf,
    name: &'static str,
    without_stamps: Option<String>,
    settings: SteerConfig,
    host: HostMaps,
    senders: SenderMap,
    refused_sources: RefusedSources,
    has_rate: bool,
    /// Version number of the source allow lists, incremented on each change.
    lists: u32,
    /// The senders passed to the last `admit`.
    admitted: Vec<PortSenders>,
    others: OtherSockets,
    /// Number of addresses that did not fit in the map at the last update. Used to avoid repeating the warning.
    without_room: usize,
    config: Array<MapData, [u32; 4]>,
    sockets: XskMap<MapData>,
    verdicts: PerCpuArray<MapData, u64>,
    runs: PerCpuArray<MapData, u64>,
    ports: Bitmap,
}

impl SteerProgram {
    /// Loads the program and fills the maps that do not depend on sockets. The error message is meant for the operator.
    pub fn load(options: &XdpOptions, verify_checksum: bool) -> Result<Self, String> {
        Self::load_variant(options, maps::STEER_PROGRAM, verify_checksum)
    }

    /// Like [`load`](Self::load), but loads the named variant of the program.
    pub(super) fn load_variant(
        options: &XdpOptions,
        name: &'static str,
        verify_checksum: bool,
    ) -> Result<Self, String> {
        let Loaded { mut ebpf, without_stamps } = load(options.object.as_deref(), name, options.source_rate)
            .map_err(|refusal| privileges::explain(refusal, privileges::PROGRAM))?;
        let mut take =
            |name: &'static str| ebpf.take_map(name).ok_or(format!("the XDP steering object has no map named {name}"));
        let text = |error: aya::maps::MapError| format!("steering map: {}", describe(&error));
        let ports = Bitmap::new(take(maps::PORTS)?).map_err(text)?;
        let config = Array::try_from(take(maps::CONFIG)?).map_err(text)?;
        let sockets = XskMap::try_from(take(maps::SOCKETS)?).map_err(text)?;
        let verdicts = PerCpuArray::try_from(take(maps::VERDICTS)?).map_err(text)?;
        let runs = PerCpuArray::try_from(take(maps::RUNS)?).map_err(text)?;
        let host = HostMaps::take(&mut ebpf, &options.multicast_groups)?;
        let senders = SenderMap::take(&mut ebpf)?;
        let refused_sources = RefusedSources::take_map(&mut ebpf)?;
        let settings = SteerConfig {
            mode: MODE_STEER,
            verify_checksum: match options.verify_udp_checksum {
                _ if !verify_checksum => CHECKSUM_UNVERIFIED,
                ChecksumPolicy::Always => CHECKSUM_DROP,
                _ => CHECKSUM_PASS,
            },
            frame_room: options.frame_bytes.saturating_sub(PACKET_HEADROOM_BYTES),
            check_networks: 0,
        };
        if options.udp_address.is_loopback() {
            let (interface, address) = (&options.interface, options.udp_address);
            tracing::info!(
                target: LOG_TARGET, %interface, %address,
                "the loopback UDP address only applies to the kernel socket: datagrams to all other addresses are \
                 still steered to the engine by XDP"
            );
        }
        let mut program = Self {
            attachment: None,
            ebpf,
            name,
            without_stamps,
            settings,
            host,
            senders,
            refused_sources,
            has_rate: options.source_rate.is_limited(),
            admitted: Vec::new(),
            lists: 0,
            others: OtherSockets::new(options.udp_address, &options.udp_ports),
            without_room: 0,
            config,
            sockets,
            verdicts,
            runs,
            ports,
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

    /// Replaces the ports whose datagrams are steered.
    pub(super) fn set_ports(&mut self, ports: &[u16]) -> Result<(), String> {
        let bits = ports.iter().copied().map(maps::port_bit);
        self.ports.replace(bits).map_err(|error| format!("port map: {}", describe(&error)))?;
        self.others.set_ports(ports);
        Ok(())
    }

    /// Adds the given senders to the allow list, and returns the previous list.
    pub(super) fn admit(&mut self, senders: &[PortSenders]) -> Result<Vec<PortSenders>, String> {
        let has_lists = self.senders.begin(senders)?;
        // Enable the check only after all ports have entries, and disable it before they are removed.
        self.bump_list_version(has_lists)?;
        Ok(std::mem::replace(&mut self.admitted, senders.to_vec()))
    }

    /// Returns a sample of the senders whose packets the program has dropped since the last call.
    pub fn refused_sources(&mut self) -> Vec<(SourceRefusal, IpAddr)> {
        if self.settings.check_networks == 0 && !self.has_rate {
            return Vec::new();
        }
        self.refused_sources.take()
    }

    /// Removes all senders that were not included in the last call to [`admit`](Self::admit).
    pub(super) fn refuse_others(&mut self) -> Result<(), String> {
        self.senders.finish()?;
        self.bump_list_version(self.settings.check_networks != 0)
    }

    /// Increments the version of the source allow lists, which invalidates the XDP program's cached lookups. Call this
    /// after each change.
    fn bump_list_version(&mut self, has_lists: bool) -> Result<(), String> {
        self.lists = self.lists.wrapping_add(1).max(1);
        self.settings.check_networks = if has_lists { self.lists } else { 0 };
        self.write_settings()
    }

    /// Replaces the steered multicast groups. Takes effect at the next address update.
    pub(super) fn set_groups(&mut self, groups: &[IpAddr]) {
        self.host.set_groups(groups);
    }

    /// Replaces the multicast channels that are steered.
    pub fn set_channels(&mut self, channels: &[SteeredChannel]) -> Result<(), String> {
        if self.host.set_channels(channels)?.without_room > 0 {
            tracing::warn!(
                target: LOG_TARGET, channels = channels.len(),
                "too many multicast groups for the XDP program; the remaining groups use the kernel socket"
            );
        }
        Ok(())
    }

    /// Steers a queue's packets into a socket, once the program is attached.
    pub(super) fn set_socket(&mut self, queue: u32, socket: BorrowedFd<'_>) -> Result<(), String> {
        if queue as usize >= maps::QUEUE_COUNT {
            return Err(format!("the steering program supports at most {} queues", maps::QUEUE_COUNT));
        }
        self.sockets.set(queue, socket.as_raw_fd(), 0).map_err(|error| format!("socket map: {}", describe(&error)))
    }

    /// Stops steering a queue's packets, and waits until none are in flight.
    pub(super) fn clear_socket(&mut self, queue: u32) {
        // This fails if the queue has no socket.
        if self.sockets.unset(queue).is_ok() {
            self.wait_for_runs();
        }
    }

    /// Attaches the program to an interface. The error message is meant for the operator.
    pub(super) fn attach(&mut self, interface_index: u32, hook: Hook, inherited: Option<Link>) -> Result<(), String> {
        let program = steer(&mut self.ebpf, self.name)?
            .fd()
            .map_err(|error| format!("steering program: {}", describe(&error)))?;
        let attachment = Attachment::new(program.as_fd(), interface_index, hook, inherited)
            .map_err(|refusal| format!("attach {}: {refusal}", hook_name(hook)))
            .map_err(|refusal| privileges::explain(refusal, privileges::PROGRAM))?;
        self.attachment = Some(attachment);
        Ok(())
    }

    /// Detaches the program, and waits until no packets are in flight. Dropping also detaches it, but does not wait.
    pub fn detach(&mut self) {
        if self.attachment.take().is_some() {
            self.wait_for_runs();
        }
    }

    /// Like [`detach`](Self::detach), but leaves the link on the interface for the next engine, which must hold it.
    pub fn park(&mut self) {
        let Some(attachment) = self.attachment.take() else { return };
        if let Err(error) = attachment.park(self.name == maps::STEER_FRAGS_PROGRAM) {
            tracing::info!(target: LOG_TARGET, %error, "cannot keep the XDP link for the restart; detaching it");
        }
        self.wait_for_runs();
    }

    /// Returns a detached program to its initial mode and counters.
    pub(super) fn reset(&mut self) -> Result<(), String> {
        for counters in [&mut self.runs, &mut self.verdicts] {
            for index in 0..counters.len() {
                let failed = |error| format!("steering counters: {}", describe(&error));
                let zeros = vec![0; counters.get(&index, 0).map_err(failed)?.len()];
                let zeros = PerCpuValues::try_from(zeros).map_err(|error| error.to_string())?;
                counters.set(index, zeros, 0).map_err(failed)?;
            }
        }
        self.set_switch(Switch::Steer)
    }

    /// Returns the BPF link that keeps the program attached, if the kernel supports XDP links.
    pub fn link(&self) -> Option<BorrowedFd<'_>> {
        self.attachment.as_ref()?.link()
    }

    pub fn is_attached(&self) -> bool {
        self.attachment.is_some()
    }

    /// Returns the reason why receive timestamps are unavailable, or `None` if they are enabled.
    pub fn without_stamps(&self) -> Option<&str> {
        self.without_stamps.as_deref()
    }

    /// Sets whether the engine's packets are steered or dropped, starting with the next packet.
    pub fn set_switch(&mut self, switch: Switch) -> Result<(), String> {
        self.settings.mode = match switch {
            Switch::Steer => MODE_STEER,
            Switch::Refuse => MODE_REFUSE,
        };
        self.write_settings()
    }

    fn write_settings(&mut self) -> Result<(), String> {
        let SteerConfig { mode, verify_checksum, frame_room, check_networks } = self.settings;
        let words = [mode, verify_checksum, frame_room, check_networks];
        self.config.set(0, words, 0).map_err(|error| format!("steering switch: {}", describe(&error)))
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
    /// socket uses the engine's port, and logs the changes.
    ///
    /// Call this often, because the kernel does not report new sockets. It is cheap if nothing has changed.
    pub fn follow(&mut self, watch: &NetWatch) -> Result<(), String> {
        let links = self.host.set_links(watch.local_links())?;
        let addresses = self.host.set_addresses(&self.others.ours(&watch.addresses()))?;
        let sources = self.host.set_local_sources(&watch.local_sources())?;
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
        if self.is_attached() && (has_changed(addresses) || has_changed(links)) {
            tracing::info!(target: LOG_TARGET, ?addresses, ?links, "updated the XDP program with the host's addresses");
        }
        Ok(())
    }

    /// Sets the steered addresses to `own` plus the multicast groups.
    pub fn set_addresses(&mut self, own: &BTreeSet<IpAddr>) -> Result<AddressChange, String> {
        self.host.set_addresses(own)
    }

    /// Returns a queue's cumulative packet counters.
    ///
    /// The per-verdict counters are read before the total number of program runs. While packets are arriving, the total
    /// may therefore exceed the sum of the verdicts, but it is never lower.
    pub fn verdicts(&self, queue: u32) -> Result<QueueVerdicts, String> {
        let failed = |error| format!("steering counters: {}", describe(&error));
        let row = maps::row(queue);
        let mut found = QueueVerdicts::default();
        // Object files from earlier versions have fewer verdicts, so their rows are shorter.
        let known = self.verdicts.len() as usize / maps::ROW_COUNT;
        for verdict in Verdict::ALL.into_iter().take(known) {
            let index = row * known as u32 + verdict as u32;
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
            let found = self.verdicts(row)?;
            total.runs += found.runs;
            total.verdicts.iter_mut().zip(found.verdicts).for_each(|(sum, count)| *sum += count);
        }
        Ok(total)
    }

    /// Returns the kernel's ID for the program.
    pub fn id(&mut self) -> Option<u32> {
        steer(&mut self.ebpf, self.name).ok()?.info().ok().map(|info| info.id())
    }
}

fn hook_name(hook: Hook) -> &'static str {
    match hook {
        Hook::Native => "native",
        Hook::Generic => "generic",
        Hook::Hardware => "hardware",
    }
}

/// Returns the details of an attached steering program, and a description for messages. Fails if the program belongs to
/// other software.
fn inspect_own_program(interface: &Interface, attached: &Attached) -> Result<(ProgramInfo, String), String> {
    let id = attached.program_id;
    let info = loaded_programs()
        .find_map(|info| info.ok().filter(|info| info.id() == id))
        .ok_or_else(|| format!("{} has XDP program {id}, which cannot be inspected", interface.name))?;
    let name = info.name_as_str().unwrap_or_default().to_owned();
    let named = format!("XDP program {name:?} (id {id}, {})", hook_name(attached.hook));
    if ![maps::STEER_PROGRAM, maps::STEER_FRAGS_PROGRAM].contains(&name.as_str()) || !has_our_maps(&info) {
        return Err(format!("{} already has a third-party {named}, which was left attached", interface.name));
    }
    Ok((info, named))
}

/// Returns a description of any third-party XDP program that prevents attaching the steering program.
pub fn program_in_the_way(interface: &Interface) -> Option<String> {
    interface.attached.iter().find_map(|attached| inspect_own_program(interface, attached).err())
}

/// Detaches any steering program that a killed engine left on the interface, and returns the removed IDs. Fails if a
/// third-party program is attached.
pub(super) fn detach_stale_programs(interface: &Interface) -> Result<Vec<u32>, String> {
    let mut removed = Vec::new();
    for attached in &interface.attached {
        let (info, named) = inspect_own_program(interface, attached)?;
        let fd = info.fd().map_err(|error| format!("{named}: {}", describe(&error)))?;
        detach_over_netlink(interface.index, attached.hook, fd.as_fd()).map_err(|error| {
            // Netlink cannot detach a BPF link. Links close with their process, so the owner is still running.
            if error.raw_os_error() == Some(libc::EBUSY) {
                format!("{}: {named} belongs to a running engine", interface.name)
            } else {
                format!("{}: stale {named} cannot be detached: {}", interface.name, describe(&error))
            }
        })?;
        removed.push(attached.program_id);
    }
    Ok(removed)
}

/// Returns whether a program has the same maps as the steering program. The name `steer` alone is not enough to
/// identify it.
fn has_our_maps(info: &ProgramInfo) -> bool {
    let ids = info.map_ids().ok().flatten().unwrap_or_default();
    let names: BTreeSet<String> =
        ids.iter().filter_map(|id| Some(MapInfo::from_id(*id).ok()?.name_as_str()?.to_owned())).collect();
    [maps::ADDRESSES, maps::PORTS, maps::SOCKETS, maps::VERDICTS].iter().all(|name| names.contains(*name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_written_in_the_programs_order() {
        use std::mem::offset_of;
        assert_eq!(size_of::<SteerConfig>(), size_of::<[u32; 4]>());
        let offsets = [
            offset_of!(SteerConfig, mode),
            offset_of!(SteerConfig, verify_checksum),
            offset_of!(SteerConfig, frame_room),
        ];
        assert_eq!((offsets, offset_of!(SteerConfig, check_networks)), ([0, 4, 8], 12));
    }

    #[test]
    fn every_passed_verdict_is_in_the_sum() {
        let counted = QueueVerdicts { runs: Verdict::COUNT as u64, verdicts: [1; Verdict::COUNT] };
        let dropped: u64 = Verdict::DROPPED.iter().map(|verdict| counted.count(*verdict)).sum();
        assert_eq!(counted.steered() + dropped + counted.passed(), counted.runs);
    }
}
