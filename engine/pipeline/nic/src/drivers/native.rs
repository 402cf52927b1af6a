//! The rules for native XDP.

use super::facts::Facts;
use super::obstacles::{Buffers, ETHERNET_MTU, Obstacle, Remedy, SMALL_FRAME_BYTES};
use crate::options::{Attach, XdpOptions};
use crate::profile::{Channels, LargePackets, Lower, Support};

// linux/virtio_net.h and linux/virtio_config.h
const VIRTIO_NET_F_CTRL_GUEST_OFFLOADS: u64 = 1 << 2;
/// `VIRTIO_NET_F_GUEST_` followed by `CSUM`, and by `TSO4`, `TSO6`, `ECN` and `UFO`.
const VIRTIO_GUEST_OFFLOADS: u64 = 1 << 1 | 0b1111 << 7;
const VIRTIO_NET_F_MRG_RXBUF: u64 = 1 << 15;
/// `VIRTIO_F_ANY_LAYOUT` and `VIRTIO_F_VERSION_1`.
const VIRTIO_ANY_LAYOUT: u64 = 1 << 27 | 1 << 32;

impl Facts {
    /// Returns the obstacle if the driver would accept a native program, and then lose packets.
    pub fn native_hazard(&self, options: &XdpOptions) -> Option<Obstacle> {
        let Self { name, driver, .. } = self;
        let profile = self.profile();
        if profile.lower == Lower::VirtualFunction {
            // xsk_rcv_check rejects a packet that has arrived on another device.
            let cause = format!("native XDP on {name} ({driver}) would drop the datagrams of its virtual function");
            let fix = self.lower.as_ref().map(|function| format!("set xdp.interface: {}", function.name));
            return Some(Obstacle::native(cause, fix));
        }
        if self.support().is_some_and(|support| support.is_native && !support.can_redirect) {
            let cause = format!("the {driver} driver of {name} drops the packets that native XDP passes to a socket");
            return Some(Obstacle::native(cause, None));
        }
        let limit = profile.single_buffer_mtu?;
        match profile.large_packets {
            LargePackets::Corrupted if self.mtu > limit => Some(self.excess_mtu(Some(limit))),
            LargePackets::Dropped if !self.needs_multi_buffer_program() => {
                let is_accepted = options.attach == Attach::Native && self.mtu <= limit;
                (!is_accepted).then(|| Obstacle::native(self.large_packet_loss("native XDP"), self.upgrade()))
            }
            _ => None,
        }
    }

    /// Returns whether the driver must get the multi-buffer program at any MTU.
    pub(crate) fn needs_multi_buffer_program(&self) -> bool {
        self.profile().large_packets == LargePackets::Dropped
            && self.support().is_some_and(|support| support.is_multi_buffer)
    }

    pub(super) fn large_packet_loss(&self, mode: &str) -> String {
        let Self { name, driver, .. } = self;
        format!("with {mode}, the {driver} driver of {name} drops the jumbo frames of other hosts, whatever its MTU")
    }

    /// Returns the loss that `xdp.mode: native` accepts.
    pub(super) fn accepted_hazard(&self) -> Option<Obstacle> {
        (self.profile().large_packets == LargePackets::Dropped && !self.needs_multi_buffer_program()).then(|| {
            Obstacle { is_refusal: false, ..Obstacle::native(self.large_packet_loss("native XDP"), self.upgrade()) }
        })
    }

    /// Returns the obstacle if no setting of the host makes native XDP work.
    pub(super) fn missing_native(&self, has_other_obstacles: bool) -> Option<Obstacle> {
        let name = &self.name;
        let is_hidden = has_other_obstacles && self.profile().hides_features;
        if !is_hidden && self.advertised.or(self.profile().support).is_some_and(|support| !support.is_native) {
            return Some(Obstacle::native(format!("the driver of {name} does not support native XDP"), self.upgrade()));
        }
        // virtnet_xdp_set
        let has = |bits: u64| self.virtio_features.unwrap_or(0) & bits != 0;
        let (cause, property) = if has(VIRTIO_GUEST_OFFLOADS) && !has(VIRTIO_NET_F_CTRL_GUEST_OFFLOADS) {
            (format!("the hypervisor does not let {name} turn off its receive offloads"), "ctrl_guest_offloads")
        } else if has(VIRTIO_NET_F_MRG_RXBUF) && !has(VIRTIO_ANY_LAYOUT) {
            (format!("the hypervisor does not let {name} keep a header and its packet in one buffer"), "any_layout")
        } else {
            return None;
        };
        let fix =
            format!("on Google Compute Engine, create the VM with gVNIC; in QEMU, set {property}=on for the device");
        Some(Obstacle::native(format!("{cause} for native XDP"), fix))
    }

    /// Returns the largest queue count up to `wanted` that allows native XDP, and the command that sets it. A virtual
    /// function gets the same count.
    pub fn native_queues(&self, wanted: u32) -> Option<(u32, String)> {
        let queues = self.settings.queues?;
        let max = if self.needs_half_the_queues() { queues.max.min(queues.transmit_max / 2) } else { queues.max };
        let count = wanted.min(max);
        let channels = match queues.are_combined {
            true if queues.receive_only > 0 => format!("rx 0 tx 0 combined {count}"),
            true => format!("combined {count}"),
            false if self.profile().channels == Channels::HalfFreeAndEqual => format!("rx {count} tx {count}"),
            false => format!("rx {count}"),
        };
        let mut command = format!("ethtool -L {} {channels}", self.name);
        if let Some((_, of_function)) = self.lower.as_ref().and_then(|function| function.native_queues(count)) {
            command = format!("{command}; {of_function}");
        }
        (count > 0).then_some((count, command))
    }

    fn needs_half_the_queues(&self) -> bool {
        matches!(self.profile().channels, Channels::HalfFree | Channels::HalfFreeAndEqual)
    }

    pub(super) fn merging(&self) -> Option<Obstacle> {
        let Self { name, driver, settings, .. } = self;
        let (offload, options) = match (settings.merges_packets, settings.has_hardware_gro) {
            (Some(true), Some(true)) => ("LRO or hardware GRO", "lro off rx-gro-hw off"),
            (Some(true), _) => ("LRO", "lro off"),
            (_, Some(true)) => ("hardware GRO", "rx-gro-hw off"),
            _ => return None,
        };
        self.profile().refuses_merging.then(|| {
            let cause = format!("{driver} does not support native XDP while {name} uses {offload}");
            Obstacle::native(cause, format!("ethtool -K {name} {options}"))
        })
    }

    pub(super) fn channels(&self) -> Option<Obstacle> {
        let (name, driver, queues) = (&self.name, &self.driver, self.settings.queues?);
        let (receive, transmit, max) = (queues.in_use, queues.transmit_in_use, queues.transmit_max);
        let cause = match self.profile().channels {
            _ if self.needs_half_the_queues() && 2 * transmit > max => {
                format!("{name} uses {transmit} of {max} channels, but {driver} needs half of them free for native XDP")
            }
            Channels::HalfFreeAndEqual if receive != transmit => {
                format!(
                    "{name} has {receive} receive and {transmit} transmit queues, but native XDP needs equal numbers"
                )
            }
            Channels::Combined if queues.receive_only > 0 => {
                format!("{name} has separate receive channels, but {driver} needs combined ones for native XDP")
            }
            Channels::CoverPeer => return self.peer_queues(receive),
            _ => return None,
        };
        let fix = self.native_queues(receive).map(|(_, command)| command);
        Some(Obstacle::native(cause, fix).changing(Remedy::QueueCount))
    }

    /// If the peer is in another namespace, the only sign of this obstacle is that veth advertises no features.
    fn peer_queues(&self, count: u32) -> Option<Obstacle> {
        let fix = match &self.peer {
            Some(peer) if peer.transmit_queues > count => format!("ethtool -L {} tx {count}", peer.name),
            None if !self.advertised?.is_native => format!("ethtool -L PEER tx {count} # in the peer's namespace"),
            _ => return None,
        };
        let cause = format!("native XDP needs a receive queue on {} for each transmit queue of its peer", self.name);
        Some(Obstacle::native(cause, fix).changing(Remedy::QueueCount))
    }

    /// Checks the conditions outside the interface's own settings.
    pub(super) fn host(&self) -> Vec<Obstacle> {
        let Self { name, driver, possible_cpus, .. } = self;
        let mut found = Vec::new();
        if self.profile().refuses_sriov && self.virtual_functions > 0 {
            let cause = format!("{driver} does not support native XDP while {name} has SR-IOV virtual functions");
            found.push(Obstacle::native(cause, format!("echo 0 > /sys/class/net/{name}/device/sriov_numvfs")));
        }
        let max = self.profile().cpus_max;
        if *possible_cpus > max {
            let cause = format!("the host has {possible_cpus} possible CPUs, but {driver} allows {max} for native XDP");
            found.push(Obstacle::native(cause, format!("boot with the kernel parameter nr_cpus={max}")));
        }
        found
    }

    /// Returns the largest MTU for a single-buffer program. The standard MTU is a limit with any page size.
    pub(super) fn single_buffer_mtu(&self) -> Option<u32> {
        self.profile().single_buffer_mtu.filter(|mtu| self.page_bytes == 4096 || *mtu == ETHERNET_MTU)
    }

    pub(super) fn native_mtu(&self, buffers: Buffers, support: Support) -> Option<Obstacle> {
        let Buffers { frame_bytes, is_single } = buffers;
        let takes_any_mtu = |frame_bytes| support.is_multi_buffer && self.exceeds_frame(frame_bytes);
        let limit = self.single_buffer_mtu();
        // No driver has a buffer larger than a page.
        let fits = self.checked_mtu().1 <= limit.unwrap_or(self.page_bytes);
        if fits || takes_any_mtu(frame_bytes) && !is_single || self.needs_multi_buffer_program() {
            return None;
        }
        let excess = self.excess_mtu(limit);
        let cause = &excess.cause;
        Some(if takes_any_mtu(frame_bytes) {
            Obstacle::native(format!("{cause} with one buffer per packet"), "set xdp.multi_buffer: true".to_owned())
                .changing(Remedy::XdpMultiBuffer)
        } else if takes_any_mtu(SMALL_FRAME_BYTES) {
            let fix = format!("set xdp.frame_bytes: {SMALL_FRAME_BYTES}");
            Obstacle::native(format!("{cause} with frames of {frame_bytes} bytes"), fix).changing(Remedy::XdpFrameBytes)
        } else {
            excess
        })
    }

    /// Returns the MTU that the driver checks, and the device that sets it. `veth_xdp_set` checks the peer's.
    fn checked_mtu(&self) -> (&str, u32) {
        self.peer.as_ref().map_or((self.mtu_owner(), self.mtu), |peer| (&peer.name, peer.mtu))
    }

    fn excess_mtu(&self, limit: Option<u32>) -> Obstacle {
        let (name, mtu) = self.checked_mtu();
        let allowed = limit.map_or_else(|| "one buffer per packet".to_owned(), |limit| limit.to_string());
        let cause = format!("{name} has an MTU of {mtu}, but {} allows {allowed} for native XDP", self.driver);
        Obstacle::native(cause, self.mtu_fix(name, limit.unwrap_or(ETHERNET_MTU))).changing(Remedy::Mtu)
    }
}
