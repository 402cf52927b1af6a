//! Explains why native XDP or zero-copy mode does not work on a device. Most drivers report only an error number, and
//! some report nothing.
//!
//! - **Thread**: control. **In**: [`Facts`]. **Out**: [`Obstacle`]s.

use std::fmt;

use super::facts::Facts;
use crate::ethtool::Driver;
use crate::interface::Interface;
use crate::jumbo::PACKET_HEADROOM_BYTES;
use crate::link_status::LinkStatus;
use crate::links::Links;
use crate::options::{Mode, XdpOptions};
use crate::profile::Channels;

/// The smaller value of `xdp.frame_bytes`.
pub(super) const SMALL_FRAME_BYTES: u32 = 2048;
pub(super) const ETHERNET_MTU: u32 = 1500;
pub(super) const ETHERNET_HEADER_BYTES: u32 = 14;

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

    /// Returns whether the engine's configuration is the cause, rather than the host.
    pub(crate) fn is_configured(&self) -> bool {
        matches!(self.remedy, Remedy::XdpFrames | Remedy::XdpFrameBytes | Remedy::XdpMultiBuffer)
    }

    pub(super) fn zero_copy(cause: String, fix: impl Into<Option<String>>) -> Self {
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
}

/// The frames in which a rule assumes that packets are received.
#[derive(Clone, Copy)]
pub(super) struct Buffers {
    pub frame_bytes: u32,
    /// Whether the options keep a packet from spanning several frames.
    pub is_single: bool,
}

impl Facts {
    /// Returns the known obstacles with these options, those to native XDP first.
    pub fn obstacles(&self, options: &XdpOptions) -> Vec<Obstacle> {
        let mut found = Vec::from_iter([self.merging(), self.channels()].into_iter().flatten());
        // Changing a setting would not help with these.
        if let Some(obstacle) = self.native_hazard(options).or_else(|| self.missing_native(!found.is_empty())) {
            return vec![obstacle];
        }
        let has_unknown_peer = self.profile().channels == Channels::CoverPeer && self.peer.is_none();
        let is_turned_off = !options.multi_buffer && !self.lacks_multi_buffer_sockets;
        let is_single = is_turned_off && !has_unknown_peer && self.exceeds_frame(options.frame_bytes);
        let buffers = Buffers { frame_bytes: options.frame_bytes, is_single };
        let Some(support) = self.support() else {
            found.extend(self.oversized_packets(buffers));
            return found;
        };
        found.extend(self.host().into_iter().chain(self.native_mtu(buffers, support)).chain(self.accepted_hazard()));
        found.extend(self.zero_copy_obstacles(options, buffers, support));
        found
    }

    /// Returns whether the MTU needs multi-buffer XDP.
    pub(super) fn exceeds_frame(&self, frame_bytes: u32) -> bool {
        self.mtu.saturating_add(ETHERNET_HEADER_BYTES + PACKET_HEADROOM_BYTES) > frame_bytes
    }

    pub(super) fn upgrade(&self) -> Option<String> {
        self.profile().upgrade.map(str::to_owned)
    }

    /// Returns the way to lower the MTU. A NIC drops the larger packets of the hosts that keep theirs.
    pub fn lower_mtu(&self, mtu: u32) -> String {
        self.mtu_fix(self.mtu_owner(), mtu)
    }

    pub(super) fn mtu_owner(&self) -> &str {
        self.master.as_ref().unwrap_or(&self.name)
    }

    pub(super) fn mtu_fix(&self, device: &str, mtu: u32) -> String {
        if self.profile().has_cloud_mtu {
            format!("use a network in which every host has an MTU of at most {mtu}")
        } else {
            format!("ip link set dev {device} mtu {mtu} # lower the senders' MTU first")
        }
    }
}
