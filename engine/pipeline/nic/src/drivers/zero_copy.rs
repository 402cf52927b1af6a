//! The rules for zero-copy mode.

use super::facts::Facts;
use super::obstacles::{Buffers, ETHERNET_HEADER_BYTES, ETHERNET_MTU, Obstacle, Remedy, SMALL_FRAME_BYTES};
use crate::jumbo::PACKET_HEADROOM_BYTES;
use crate::options::{Require, XdpOptions};
use crate::profile::{FrameSize, LargePackets, Support, ZERO_COPY, is_trusted};
use crate::queue::zero_copy_frames;

/// The larger value of `xdp.frame_bytes`.
const LARGE_FRAME_BYTES: u32 = 4096;
/// Size of an Ethernet header, two VLAN tags and the checksum.
const FRAMING_BYTES: u32 = 26;
/// Bytes that recent kernels leave free in each frame of a multi-buffer packet: `struct skb_shared_info`, aligned.
const TAILROOM_BYTES: u32 = 384;
/// From linux/virtio_config.h.
const VIRTIO_F_ACCESS_PLATFORM: u64 = 1 << 33;

impl Facts {
    /// Returns the obstacle if the driver might bind a zero-copy socket, and then lose packets.
    pub fn zero_copy_hazard(&self, options: &XdpOptions) -> Option<Obstacle> {
        let buffers = Buffers { frame_bytes: options.frame_bytes, is_single: !options.multi_buffer };
        let has_mode = self.advertised.is_none_or(|support| support.zero_copy_frames > 0);
        let is_required = options.require == Require::Zerocopy;
        (self.resets(options))
            .or_else(|| self.oversized_packets(buffers))
            .or_else(|| self.small_umem(options.frames).filter(|_| has_mode && !options.accepts_small_umem))
            .or_else(|| self.torn_packets().filter(|_| options.multi_buffer && !is_required))
    }

    /// Returns the frame size with which zero-copy mode works at the current MTU, if it does not with 2048 bytes.
    pub fn zero_copy_frame_bytes(&self, options: &XdpOptions) -> Option<u32> {
        let works = |frame_bytes| {
            let options = XdpOptions { frame_bytes, multi_buffer: true, ..options.clone() };
            self.obstacles(&options).iter().all(|obstacle| !obstacle.is_refusal)
        };
        (!works(SMALL_FRAME_BYTES) && works(LARGE_FRAME_BYTES)).then_some(LARGE_FRAME_BYTES)
    }

    pub(super) fn zero_copy_obstacles(
        &self,
        options: &XdpOptions,
        buffers: Buffers,
        support: Support,
    ) -> Vec<Obstacle> {
        if let Some(obstacle) = self.resets(options).or_else(|| self.missing_zero_copy(support)) {
            return vec![obstacle];
        }
        let large_packets = (self.profile().large_packets == LargePackets::Dropped).then(|| {
            let fix = "remove xdp.require: zerocopy".to_owned();
            Obstacle { is_refusal: false, ..Obstacle::zero_copy(self.large_packet_loss("zero-copy mode"), fix) }
        });
        let torn = self.torn_packets().filter(|_| options.multi_buffer && self.exceeds_frame(options.frame_bytes));
        let size = self.frame_size(buffers, support).or(large_packets);
        [size, self.small_umem(options.frames), torn].into_iter().flatten().collect()
    }

    /// Returns the obstacle if each queue would interrupt all of the host's traffic, at each start and each stop.
    fn resets(&self, options: &XdpOptions) -> Option<Obstacle> {
        let Self { name, driver, .. } = self;
        (self.profile().resets_at_bind && options.require != Require::Zerocopy).then(|| {
            Obstacle::zero_copy(format!("{driver} can reset all of {name} for each queue in zero-copy mode"), None)
        })
    }

    /// Returns the obstacle if the MTU allows packets that zero-copy sockets cannot receive. Many drivers bind such a
    /// socket anyway, and then cut or drop those packets, including the host's.
    pub(super) fn oversized_packets(&self, buffers: Buffers) -> Option<Obstacle> {
        // An unknown driver may have the mode, on a kernel that does not advertise it.
        let support = self.support().or((!self.is_virtual).then_some(ZERO_COPY))?;
        // A driver reports it if it has no such mode, or rejects the size altogether.
        let may_accept = self.missing_zero_copy(support).is_none() && self.zero_copy_mtu(buffers, support) > 0;
        self.frame_size(buffers, support).filter(|_| may_accept)
    }

    fn missing_zero_copy(&self, support: Support) -> Option<Obstacle> {
        let Self { name, driver, .. } = self;
        if support.zero_copy_frames == 0 {
            let cause = format!("the {driver} driver of {name} has no zero-copy mode");
            return Some(Obstacle::zero_copy(cause, self.upgrade()));
        }
        // virtnet_xsk_pool_enable needs a DMA device.
        (self.virtio_features? & VIRTIO_F_ACCESS_PLATFORM == 0).then(|| {
            let cause = format!("{name} lacks the virtio feature ACCESS_PLATFORM, which zero-copy mode needs");
            Obstacle::zero_copy(cause, "in QEMU, set iommu_platform=on,disable-legacy=on for the device".to_owned())
        })
    }

    /// Returns the unit to which the driver rounds a zero-copy buffer down. igb and igc give the NIC its size in KiB
    /// (`igb_setup_srrctl`, `igc_configure_rx_ring`), and so may any driver that is not known.
    fn buffer_step_bytes(&self) -> u32 {
        let is_exact = (self.profile().has_exact_buffers)(self.pci_device_id.unwrap_or(0));
        // xsk_pool_get_rx_frame_size
        if is_exact || is_trusted() { 128 } else { 1024 }
    }

    /// Returns the largest MTU for zero-copy mode with this frame size, or 0 if the driver rejects the size.
    fn zero_copy_mtu(&self, Buffers { frame_bytes, is_single }: Buffers, support: Support) -> u32 {
        let capacity = frame_bytes.saturating_sub(PACKET_HEADROOM_BYTES);
        let frames = match self.profile().frame_size {
            FrameSize::Page if frame_bytes != self.page_bytes => 0,
            FrameSize::DeviceMtu if self.device_mtu + ETHERNET_HEADER_BYTES > capacity => 0,
            _ if is_single || !self.exceeds_frame(frame_bytes) => 1,
            _ => support.zero_copy_frames.min(self.profile().chained_frames_max),
        };
        // xp_assign_dev, mlx5e_validate_xsk_param
        let tailroom = if frames > 1 { TAILROOM_BYTES } else { 0 };
        let step_bytes = self.buffer_step_bytes();
        (frames * (capacity.saturating_sub(tailroom) / step_bytes * step_bytes)).saturating_sub(FRAMING_BYTES)
    }

    fn frame_size(&self, buffers: Buffers, support: Support) -> Option<Obstacle> {
        let Self { name, driver, mtu, .. } = self;
        let limit = self.zero_copy_mtu(buffers, support);
        if *mtu <= limit {
            return None;
        }
        let mode = format!("zero-copy mode with frames of {} bytes", buffers.frame_bytes);
        let cause = match limit {
            0 => format!("{driver} does not support {mode} on {name}"),
            _ => format!("{name} has an MTU of {mtu}, but with {driver}, only {limit} is safe for {mode}"),
        };
        let large = Buffers { frame_bytes: LARGE_FRAME_BYTES, ..buffers };
        let large_limit = self.zero_copy_mtu(large, support);
        let (remedy, fix) = if *mtu <= large_limit && self.native_mtu(large, support).is_none() {
            (Remedy::XdpFrameBytes, format!("set xdp.frame_bytes: {LARGE_FRAME_BYTES}"))
        } else {
            let mtu = self.single_buffer_mtu().unwrap_or(ETHERNET_MTU);
            let frames = if mtu > limit { "; with xdp.frame_bytes: 4096" } else { "" };
            (Remedy::Mtu, self.lower_mtu(mtu) + frames)
        };
        Some(Obstacle::zero_copy(cause, (large_limit > 0).then_some(fix)).changing(remedy))
    }

    /// Returns the obstacle if the rx ring of a multi-buffer zero-copy socket must never become full.
    ///
    /// Until commit f7387d6579d6, `xsk_rcv_zc` leaves a packet's first frames in the rx ring if the others do not fit,
    /// and also reuses them. The next packet would appear to be its continuation. Backports cannot be detected.
    pub(crate) fn torn_packets(&self) -> Option<Obstacle> {
        (self.linux() < [7, 0, 0] && self.support()?.zero_copy_frames > 1).then(|| {
            let cause = "before Linux 7.0, zero-copy mode cannot drop jumbo frames safely, so an overload would block \
                         all of a queue's traffic";
            let fix = "upgrade the kernel # or accept that with xdp.require: zerocopy";
            Obstacle { is_refusal: false, ..Obstacle::zero_copy(cause.to_owned(), fix.to_owned()) }
        })
    }

    /// Returns the obstacle if `frames` frames per queue cannot keep a hardware ring filled. In zero-copy mode, each
    /// descriptor holds a frame, and `ice_vsi_cfg_rxq` only logs a warning if there are too few.
    fn small_umem(&self, frames: u32) -> Option<Obstacle> {
        let name = &self.name;
        let (descriptors, _) = self.settings.ring?;
        let enough = zero_copy_frames(descriptors);
        (frames < enough).then(|| {
            let cause = format!(
                "each hardware ring of {name} has {descriptors} descriptors, which a UMEM of {frames} frames cannot keep \
                 filled"
            );
            let fix = format!("set xdp.frames: {enough} # or ethtool -G {name} rx {}", frames / 2);
            Obstacle { is_refusal: false, ..Obstacle::zero_copy(cause, fix).changing(Remedy::XdpFrames) }
        })
    }
}
