//! Explains why native XDP or zero-copy mode does not work on a device. Most drivers report only an error number, and
//! some report nothing.
//!
//! - **Thread**: control. **In**: [`Facts`]. **Out**: [`Obstacle`]s. Each rule names the kernel code that it predicts.

use std::fmt;

use super::facts::{Facts, Support, amazon_release};
use crate::ethtool::Driver;
use crate::interface::Interface;
use crate::jumbo::{PACKET_HEADROOM_BYTES, lacks_multi_buffer_sockets};
use crate::link_status::LinkStatus;
use crate::links::Links;
use crate::options::Mode;
use crate::queue::zero_copy_frames;

// The values of `xdp.frame_bytes`.
const SMALL_FRAME_BYTES: u32 = 2048;
const LARGE_FRAME_BYTES: u32 = 4096;
const ETHERNET_MTU: u32 = 1500;
const ETHERNET_HEADER_BYTES: u32 = 14;
/// The largest MTU at which vmxnet3 receives into one buffer. It accepts a program up to 3494, but then takes the first
/// page of a longer frame for a socket buffer. See `vmxnet3_adjust_rx_ring_size` and `vmxnet3_rq_rx_complete`.
const VMXNET3_MTU_MAX: u32 = 3050;
/// Size of an Ethernet header, two VLAN tags and the checksum.
const FRAMING_BYTES: u32 = 26;
/// Bytes that recent kernels leave free in each frame of a multi-buffer packet: `struct skb_shared_info`, aligned.
const TAILROOM_BYTES: u32 = 384;
/// The features of a driver that is not known, on a kernel that does not advertise them.
const ASSUMED_SUPPORT: Support = Support { is_native: true, is_multi_buffer: false, zero_copy_frames: 1 };

// linux/virtio_net.h and linux/virtio_config.h
const VIRTIO_NET_F_CTRL_GUEST_OFFLOADS: u64 = 1 << 2;
/// `VIRTIO_NET_F_GUEST_` followed by `TSO4`, `TSO6`, `ECN` and `UFO`.
const VIRTIO_GUEST_OFFLOADS: u64 = 0b1111 << 7;
const VIRTIO_F_ACCESS_PLATFORM: u64 = 1 << 33;

/// A reason why a receive mode does not work on a device.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Obstacle {
    /// The slowest mode that does not work.
    pub prevents: Mode,
    pub cause: String,
    /// The command or setting that removes the obstacle.
    pub fix: Option<String>,
    pub remedy: Remedy,
    /// Whether the mode is never used. Otherwise, the settings can ask for it, and the NIC may then drop packets.
    pub is_refusal: bool,
}

/// The setting that an obstacle's fix changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remedy {
    Mtu,
    QueueCount,
    XdpFrames,
    XdpFrameBytes,
    XdpMultiBuffer,
    /// Anything else on the host, or nothing.
    Other,
}

impl Obstacle {
    /// Returns an obstacle for which the driver refuses native XDP.
    pub fn native(cause: String, fix: impl Into<Option<String>>) -> Self {
        Self { prevents: Mode::NativeCopy, cause, fix: fix.into(), remedy: Remedy::Other, is_refusal: true }
    }

    pub(crate) fn changing(self, remedy: Remedy) -> Self {
        if self.fix.is_some() { Self { remedy, ..self } } else { self }
    }

    /// Returns the obstacle if `frames` frames per queue cannot keep a hardware ring filled.
    pub(crate) fn of_small_umem(name: &str, descriptors: u32, frames: u32) -> Option<Self> {
        let enough = zero_copy_frames(descriptors);
        (frames < enough).then(|| {
            let cause = format!(
                "each hardware ring of {name} has {descriptors} descriptors, which a UMEM of {frames} frames cannot keep \
                 filled"
            );
            let fix = format!("set xdp.frames: {enough} # or ethtool -G {name} rx {}", frames / 2);
            Self { is_refusal: false, ..Self::zero_copy(cause, fix).changing(Remedy::XdpFrames) }
        })
    }

    /// Returns whether the engine's configuration is the cause, rather than the host.
    pub(crate) fn is_configured(&self) -> bool {
        matches!(self.remedy, Remedy::XdpFrames | Remedy::XdpFrameBytes | Remedy::XdpMultiBuffer)
    }

    fn zero_copy(cause: String, fix: impl Into<Option<String>>) -> Self {
        Self { prevents: Mode::NativeZerocopy, ..Self::native(cause, fix) }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        self.fix.iter().try_for_each(|fix| write!(f, " (fix: {fix})"))
    }
}

impl Interface {
    /// Returns the known obstacles for a UMEM of `frames` frames per queue, those to native XDP first.
    pub fn obstacles(&self, frame_bytes: u32, frames: u32, multi_buffer: bool) -> Vec<Obstacle> {
        let mut facts = Facts::of(self);
        let is_jumbo = facts.exceeds_frame(frame_bytes);
        let has_unknown_peer = facts.driver == "veth" && facts.peer.is_none();
        facts.is_single_buffer = is_jumbo && !has_unknown_peer && !multi_buffer && !lacks_multi_buffer_sockets();
        let mut found = facts.obstacles(frame_bytes, frames);
        found.extend(facts.torn_packets().filter(|_| is_jumbo && multi_buffer));
        found
    }

    /// Returns whether the driver would accept a native program, although it mishandles frames of this MTU with one.
    pub(crate) fn accepts_unsafe_mtu(&self) -> bool {
        self.driver == "vmxnet3" && self.mtu > VMXNET3_MTU_MAX
    }

    /// Returns the obstacle if the MTU allows packets that zero-copy sockets cannot receive. Many drivers bind such a
    /// socket anyway, and then cut or drop those packets, including the host's.
    pub(crate) fn oversized_packets(&self, frame_bytes: u32, multi_buffer: bool) -> Option<Obstacle> {
        Facts { is_single_buffer: !multi_buffer, ..Facts::of(self) }.oversized_packets(frame_bytes)
    }

    /// Returns the obstacle if the rx ring of a multi-buffer zero-copy socket must never become full.
    pub(crate) fn torn_packets(&self) -> Option<Obstacle> {
        Facts::of(self).torn_packets()
    }

    /// Returns the obstacle if generic XDP could mistake several datagrams for one.
    pub fn coalescing_obstacle(&self) -> Option<Obstacle> {
        Links::load().ok()?.below(self.index).into_iter().find_map(Self::chaining_obstacle)
    }

    /// Returns the obstacle for the interfaces above this one, if it has `rx-gro-list` on.
    pub(crate) fn chaining_obstacle(index: u32) -> Option<Obstacle> {
        let name = LinkStatus::at(index).ok()?.name;
        Driver::of(&name).ok()?.has_feature("rx-gro-list")?.then(|| Obstacle {
            prevents: Mode::GenericCopy,
            cause: format!("{name} coalesces datagrams in a way that generic XDP cannot detect"),
            fix: Some(format!("ethtool -K {name} rx-gro-list off")),
            remedy: Remedy::Other,
            is_refusal: true,
        })
    }

    /// Returns the frame size with which zero-copy mode works at the current MTU, if it does not with 2048 bytes.
    pub fn zero_copy_frame_bytes(&self) -> Option<u32> {
        Facts::of(self).zero_copy_frame_bytes()
    }

    /// Returns the largest queue count up to `wanted` that allows native XDP, and the command that sets it.
    pub fn native_queues(&self, wanted: u32) -> Option<(u32, String)> {
        Facts::of(self).native_queues(wanted)
    }
}

/// The limits of each driver.
impl Facts {
    /// Returns the largest MTU for a single-buffer program. The values are for pages of 4 KiB.
    fn single_buffer_mtu(&self) -> Option<u32> {
        let mtu = match self.driver.as_str() {
            // igc_xdp_set_prog
            "igc" => return Some(ETHERNET_MTU),
            // gve_verify_xdp_configuration
            "gve" => 2032,
            // ice_max_xdp_frame_size, i40e_max_xdp_frame_size, ixgbe_xdp_setup, igb_xdp_setup
            "ice" | "i40e" | "ixgbe" | "igb" => 3046,
            "vmxnet3" => VMXNET3_MTU_MAX,
            // mlx5e_params_validate_xdp, MLX4_EN_MAX_XDP_MTU, ena_xdp_allowed
            "mlx5_core" | "mlx4_en" | "ena" => 3498,
            // bnxt_xdp_set
            "bnxt_en" => 3502,
            // virtnet_xdp_set, netvsc_xdp_set, veth_xdp_set
            "virtio_net" | "hv_netvsc" | "veth" => 3506,
            _ => return None,
        };
        (self.page_bytes == 4096).then_some(mtu)
    }

    /// Returns the features that the driver has once native XDP works. If it advertises none, assumes those that it had
    /// before Linux 6.3.
    fn support(&self) -> Option<Support> {
        self.advertised.filter(|support| support.is_native).or_else(|| {
            let (is_multi_buffer, has_zero_copy) = match self.driver.as_str() {
                "mlx5_core" => (true, true),
                "bnxt_en" | "veth" => (true, false),
                "ice" | "i40e" | "ixgbe" | "igc" | "gve" => (false, true),
                "mlx4_en" | "igb" | "virtio_net" | "hv_netvsc" | "vmxnet3" => (false, false),
                "ena" => (amazon_release(&self.version) >= 14, amazon_release(&self.version) >= 13),
                _ => return None,
            };
            Some(Support { is_native: true, is_multi_buffer, zero_copy_frames: has_zero_copy.into() })
        })
    }

    /// Returns whether XDP takes one of the device's transmit queues for each queue in use: `ena_xdp_legal_queue_count`
    /// (until Amazon's 2.17) and `gve_verify_xdp_configuration`.
    fn needs_half_the_queues(&self) -> bool {
        self.driver == "gve" || self.driver == "ena" && amazon_release(&self.version) < 17
    }

    pub(super) fn native_queues(&self, wanted: u32) -> Option<(u32, String)> {
        let queues = self.settings.queues?;
        let max = if self.needs_half_the_queues() { queues.max.min(queues.transmit_max / 2) } else { queues.max };
        let count = wanted.min(max);
        let channels = match queues.are_combined {
            true if queues.receive_only > 0 => format!("rx 0 tx 0 combined {count}"),
            true => format!("combined {count}"),
            false if self.driver == "gve" => format!("rx {count} tx {count}"),
            false => format!("rx {count}"),
        };
        (count > 0).then(|| (count, format!("ethtool -L {} {channels}", self.name)))
    }

    /// Returns whether the engine loads its multi-buffer program.
    fn exceeds_frame(&self, frame_bytes: u32) -> bool {
        self.mtu.saturating_add(ETHERNET_HEADER_BYTES + PACKET_HEADROOM_BYTES) > frame_bytes
    }

    /// Returns the unit to which the driver rounds a zero-copy buffer down. igb and igc give the NIC its size in KiB
    /// (`igb_setup_srrctl`, `igc_configure_rx_ring`), and so may any driver that is not listed.
    fn buffer_step_bytes(&self) -> u32 {
        let is_exact = match self.driver.as_str() {
            "mlx5_core" | "ice" | "i40e" | "idpf" | "virtio_net" | "gve" | "ena" => true,
            // ixgbe_configure_srrctl rounds only for the 82599. These are the ids of the X540 and later devices.
            "ixgbe" => matches!(self.pci_device_id, Some(0x1528 | 0x1560..)),
            _ => false,
        };
        // xsk_pool_get_rx_frame_size
        if is_exact || super::is_trusted() { 128 } else { 1024 }
    }

    /// Returns the largest MTU for zero-copy mode with this frame size, or 0 if the driver rejects the size.
    fn zero_copy_mtu(&self, frame_bytes: u32, support: Support) -> u32 {
        let capacity = frame_bytes.saturating_sub(PACKET_HEADROOM_BYTES);
        let frames = match self.driver.as_str() {
            // ena_is_xsk_pool_params_allowed
            "ena" if frame_bytes != self.page_bytes => 0,
            // gve_xsk_pool_enable checks the device's largest MTU instead of the current one.
            "gve" if self.device_mtu + ETHERNET_HEADER_BYTES > capacity => 0,
            _ if self.is_single_buffer || !self.exceeds_frame(frame_bytes) => 1,
            // ice_setup_rx_ctx and i40e_configure_rx_ring make the NIC drop packets that need more than five buffers.
            "ice" | "i40e" => support.zero_copy_frames.min(5),
            _ => support.zero_copy_frames,
        };
        // xp_assign_dev, mlx5e_validate_xsk_param
        let tailroom = if frames > 1 { TAILROOM_BYTES } else { 0 };
        let step_bytes = self.buffer_step_bytes();
        (frames * (capacity.saturating_sub(tailroom) / step_bytes * step_bytes)).saturating_sub(FRAMING_BYTES)
    }
}

/// The rules.
impl Facts {
    pub(super) fn obstacles(&self, frame_bytes: u32, frames: u32) -> Vec<Obstacle> {
        let found = [self.merging(), self.channels(), self.peer_queues()];
        let mut found: Vec<Obstacle> = found.into_iter().flatten().collect();
        let hides_features = !found.is_empty() && matches!(self.driver.as_str(), "mlx5_core" | "ena" | "veth");
        if self.advertised.is_some_and(|support| !support.is_native) && !hides_features {
            return vec![Obstacle::native(format!("the driver of {} does not support native XDP", self.name), None)];
        }
        let Some(support) = self.support() else {
            found.extend(self.oversized_packets(frame_bytes));
            return found;
        };
        found.extend(self.host().into_iter().chain(self.native_mtu(frame_bytes, support)));
        match self.missing_zero_copy(support) {
            Some(missing) => found.push(missing),
            None => found.extend(self.frame_size(frame_bytes, support).into_iter().chain(self.ring(frames))),
        }
        found
    }

    pub(super) fn zero_copy_frame_bytes(&self) -> Option<u32> {
        let works = |frame_bytes| self.obstacles(frame_bytes, u32::MAX).is_empty();
        (!works(SMALL_FRAME_BYTES) && works(LARGE_FRAME_BYTES)).then_some(LARGE_FRAME_BYTES)
    }

    pub(super) fn oversized_packets(&self, frame_bytes: u32) -> Option<Obstacle> {
        let support = self.support().or((!self.is_virtual).then_some(ASSUMED_SUPPORT))?;
        // A driver reports it if it has no such mode, or rejects the size altogether.
        let may_accept = self.missing_zero_copy(support).is_none() && self.zero_copy_mtu(frame_bytes, support) > 0;
        self.frame_size(frame_bytes, support).filter(|_| may_accept)
    }

    /// `mlx5e_xdp_allowed`, `gve_verify_xdp_configuration`, `ixgbe_xdp_setup` and `netvsc_xdp_set`. The bnxt, vmxnet3
    /// and virtio drivers turn these offloads off themselves.
    fn merging(&self) -> Option<Obstacle> {
        let Self { name, driver, settings, .. } = self;
        let (offload, options) = match (settings.merges_packets, settings.has_hardware_gro) {
            (Some(true), Some(true)) => ("LRO or hardware GRO", "lro off rx-gro-hw off"),
            (Some(true), _) => ("LRO", "lro off"),
            (_, Some(true)) => ("hardware GRO", "rx-gro-hw off"),
            _ => return None,
        };
        matches!(driver.as_str(), "mlx5_core" | "gve" | "ixgbe" | "hv_netvsc").then(|| {
            let cause = format!("{driver} does not support native XDP while {name} uses {offload}");
            Obstacle::native(cause, format!("ethtool -K {name} {options}"))
        })
    }

    fn channels(&self) -> Option<Obstacle> {
        let (name, driver, queues) = (&self.name, &self.driver, self.settings.queues?);
        let (receive, transmit, max) = (queues.in_use, queues.transmit_in_use, queues.transmit_max);
        let cause = if self.needs_half_the_queues() && 2 * transmit > max {
            format!("{name} uses {transmit} of {max} channels, but {driver} needs half of them free for native XDP")
        } else if driver == "gve" && receive != transmit {
            format!("{name} has {receive} receive and {transmit} transmit queues, but native XDP needs equal numbers")
        } else if driver == "bnxt_en" && queues.receive_only > 0 {
            // bnxt_xdp_set
            format!("{name} has separate receive channels, but {driver} needs combined ones for native XDP")
        } else {
            return None;
        };
        Some(
            Obstacle::native(cause, self.native_queues(receive).map(|(_, command)| command))
                .changing(Remedy::QueueCount),
        )
    }

    /// `veth_xdp_set`. If the peer is in another namespace, the only sign is that veth advertises no features.
    fn peer_queues(&self) -> Option<Obstacle> {
        let count = self.settings.queues.filter(|_| self.driver == "veth")?.in_use;
        let fix = match &self.peer {
            Some(peer) if peer.transmit_queues > count => format!("ethtool -L {} tx {count}", peer.name),
            None if !self.advertised?.is_native => format!("ethtool -L PEER tx {count} # in the peer's namespace"),
            _ => return None,
        };
        let cause = format!("native XDP needs a receive queue on {} for each transmit queue of its peer", self.name);
        Some(Obstacle::native(cause, fix).changing(Remedy::QueueCount))
    }

    /// Checks the conditions outside the interface's own settings.
    fn host(&self) -> Vec<Obstacle> {
        let Self { name, possible_cpus, .. } = self;
        let mut found = Vec::new();
        // ixgbe_xdp_setup. Intel's own driver has neither restriction.
        if self.driver == "ixgbe" && self.kernel_release.starts_with(&self.version) {
            if self.virtual_functions > 0 {
                let cause = format!("ixgbe does not support native XDP while {name} has SR-IOV virtual functions");
                found.push(Obstacle::native(cause, format!("echo 0 > /sys/class/net/{name}/device/sriov_numvfs")));
            }
            if *possible_cpus > 128 {
                let cause = format!("the host has {possible_cpus} possible CPUs, but ixgbe allows 128 for native XDP");
                found.push(Obstacle::native(cause, "boot with the kernel parameter nr_cpus=128".to_owned()));
            }
        }
        // virtnet_xdp_set
        let features = self.virtio_features.unwrap_or(0);
        if features & VIRTIO_GUEST_OFFLOADS != 0 && features & VIRTIO_NET_F_CTRL_GUEST_OFFLOADS == 0 {
            let cause = format!("the hypervisor does not let {name} turn off its receive offloads for native XDP");
            found.push(Obstacle::native(cause, "in QEMU, set ctrl_guest_offloads=on for the device".to_owned()));
        }
        found
    }

    fn native_mtu(&self, frame_bytes: u32, support: Support) -> Option<Obstacle> {
        let takes_any_mtu = |frame_bytes| support.is_multi_buffer && self.exceeds_frame(frame_bytes);
        // veth_xdp_set checks the peer's MTU.
        let own = (self.bond.as_ref().unwrap_or(&self.name), self.mtu);
        let (name, mtu) = self.peer.as_ref().map_or(own, |peer| (&peer.name, peer.mtu));
        // No driver has a buffer larger than a page.
        let limit = self.single_buffer_mtu();
        if mtu <= limit.unwrap_or(self.page_bytes) || takes_any_mtu(frame_bytes) && !self.is_single_buffer {
            return None;
        }
        let allowed = limit.map_or_else(|| "one buffer per packet".to_owned(), |limit| limit.to_string());
        let cause = format!("{name} has an MTU of {mtu}, but {} allows {allowed} for native XDP", self.driver);
        Some(if takes_any_mtu(frame_bytes) {
            Obstacle::native(format!("{cause} with one buffer per packet"), "set xdp.multi_buffer: true".to_owned())
                .changing(Remedy::XdpMultiBuffer)
        } else if takes_any_mtu(SMALL_FRAME_BYTES) {
            let fix = format!("set xdp.frame_bytes: {SMALL_FRAME_BYTES}");
            Obstacle::native(format!("{cause} with frames of {frame_bytes} bytes"), fix).changing(Remedy::XdpFrameBytes)
        } else {
            Obstacle::native(cause, format!("ip link set dev {name} mtu {}", limit.unwrap_or(ETHERNET_MTU)))
                .changing(Remedy::Mtu)
        })
    }

    fn missing_zero_copy(&self, support: Support) -> Option<Obstacle> {
        let Self { name, driver, .. } = self;
        if support.zero_copy_frames == 0 {
            let fix = (driver == "ena").then(|| "install Amazon's ena driver, version 2.13 or later".to_owned());
            return Some(Obstacle::zero_copy(format!("the {driver} driver of {name} has no zero-copy mode"), fix));
        }
        // mlx5e_xsk_setup_pool took only the numbers of a second set of queues. A kernel that advertises features has a
        // newer driver than its release suggests.
        if driver == "mlx5_core" && self.advertised.is_none() && self.is_kernel_before(6, 1) {
            let cause = format!("before Linux 6.1, {driver} has no zero-copy mode on the ordinary queues of {name}");
            return Some(Obstacle::zero_copy(cause, "upgrade to Linux 6.1 or later".to_owned()));
        }
        // virtnet_xsk_pool_enable needs a DMA device.
        (self.virtio_features? & VIRTIO_F_ACCESS_PLATFORM == 0).then(|| {
            let cause = format!("{name} lacks the virtio feature ACCESS_PLATFORM, which zero-copy mode needs");
            Obstacle::zero_copy(cause, "in QEMU, set iommu_platform=on,disable-legacy=on for the device".to_owned())
        })
    }

    fn frame_size(&self, frame_bytes: u32, support: Support) -> Option<Obstacle> {
        let Self { name, driver, mtu, .. } = self;
        let limit = self.zero_copy_mtu(frame_bytes, support);
        if *mtu <= limit {
            return None;
        }
        let mode = format!("zero-copy mode with frames of {frame_bytes} bytes");
        let cause = match limit {
            0 => format!("{driver} does not support {mode} on {name}"),
            _ => format!("{name} has an MTU of {mtu}, but with {driver}, only {limit} is safe for {mode}"),
        };
        let large_limit = self.zero_copy_mtu(LARGE_FRAME_BYTES, support);
        let (remedy, fix) = if *mtu <= large_limit && self.native_mtu(LARGE_FRAME_BYTES, support).is_none() {
            (Remedy::XdpFrameBytes, format!("set xdp.frame_bytes: {LARGE_FRAME_BYTES}"))
        } else {
            let (name, mtu) = (self.bond.as_ref().unwrap_or(name), self.single_buffer_mtu().unwrap_or(ETHERNET_MTU));
            let frames = if mtu > limit { " # with xdp.frame_bytes: 4096" } else { "" };
            (Remedy::Mtu, format!("ip link set dev {name} mtu {mtu}{frames}"))
        };
        Some(Obstacle::zero_copy(cause, (large_limit > 0).then_some(fix)).changing(remedy))
    }

    /// Until commit f7387d6579d6, `xsk_rcv_zc` leaves a packet's first frames in the rx ring if the others do not fit,
    /// and also reuses them. The next packet would appear to be its continuation. Backports cannot be detected.
    pub(super) fn torn_packets(&self) -> Option<Obstacle> {
        (self.is_kernel_before(7, 0) && self.support()?.zero_copy_frames > 1).then(|| {
            let cause = "before Linux 7.0, zero-copy mode cannot drop jumbo frames safely, so an overload would block \
                         all of a queue's traffic";
            let fix = "upgrade the kernel # or accept that with xdp.require: zerocopy";
            Obstacle { is_refusal: false, ..Obstacle::zero_copy(cause.to_owned(), fix.to_owned()) }
        })
    }

    /// In zero-copy mode, each descriptor holds a frame. `ice_vsi_cfg_rxq` only logs a warning if there are too few.
    fn ring(&self, frames: u32) -> Option<Obstacle> {
        Obstacle::of_small_umem(&self.name, self.settings.ring?.0, frames)
    }
}
