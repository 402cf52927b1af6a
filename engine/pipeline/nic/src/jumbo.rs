//! Detects whether an interface needs multi-buffer XDP for its MTU, and whether the kernel and the driver support it.
//!
//! - **Thread**: control, at startup.
//!
//! Support has three parts (Documentation/networking/af_xdp.rst). Linux 5.18 added XDP programs that accept
//! multi-buffer packets, without which most drivers reject native XDP at a jumbo MTU. Linux 6.6 added AF_XDP sockets
//! that receive a packet in several frames. Zero-copy mode also needs support from the driver.

use std::fmt;

use eventstream_steer::maps::JUMBO_PACKET_BYTES_MAX;
use rustix::io::Errno;
use rustix::net::xdp::{SocketAddrXdp, SocketAddrXdpFlags};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::interface::Interface;
use super::netlink::{self, Request, u16_at, u32_at};
use super::options::Mode;
use super::profile::Support;

/// `XDP_PACKET_HEADROOM`: bytes that the kernel leaves free before a packet.
pub const PACKET_HEADROOM_BYTES: u32 = 256;
const ETHERNET_HEADER_BYTES: u32 = 14;
const TWO_VLAN_TAGS_BYTES: u32 = 8;

// linux/netdev.h
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_A_DEV_XDP_ZC_MAX_SEGS: u16 = 4;
const NETDEV_XDP_ACT_BASIC: u64 = 1;
const NETDEV_XDP_ACT_REDIRECT: u64 = 1 << 1;
const NETDEV_XDP_ACT_XSK_ZEROCOPY: u64 = 1 << 3;
const NETDEV_XDP_ACT_RX_SG: u64 = 1 << 5;

/// A missing part of multi-buffer support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JumboLimit {
    /// The kernel's AF_XDP sockets can only receive packets that fit in one frame.
    Kernel,
    /// The driver supports native XDP only for single-buffer packets.
    Driver,
    /// The driver supports zero-copy mode only for packets that fit in one frame.
    ZeroCopy,
}

impl JumboLimit {
    /// Returns the most restrictive limit on jumbo frames for an interface. Limits that cannot be queried are ignored.
    pub fn of(interface: &Interface) -> Option<Self> {
        if lacks_multi_buffer_sockets() {
            return Some(Self::Kernel);
        }
        let support = advertised_support(interface.index)?;
        if support.is_native && !support.is_multi_buffer {
            return Some(Self::Driver);
        }
        (support.zero_copy_frames == 1).then_some(Self::ZeroCopy)
    }

    /// Describes the effect of the limit.
    pub const fn cost(self) -> &'static str {
        match self {
            Self::Kernel => "packets larger than a UMEM frame use the slower kernel UDP socket",
            Self::Driver => "above an MTU of about 3000, only the slower generic XDP is available",
            Self::ZeroCopy => "the kernel copies every packet",
        }
    }
}

impl fmt::Display for JumboLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Kernel => "the kernel does not support multi-buffer AF_XDP, which needs Linux 6.6 or later",
            Self::Driver => "the driver does not support multi-buffer XDP",
            Self::ZeroCopy => "the driver has no multi-buffer support in zero-copy mode",
        })
    }
}

impl Interface {
    /// Returns whether the driver advertises a native mode. Returns `None` before Linux 6.3.
    pub(super) fn supports(&self, mode: Mode) -> Option<bool> {
        let support = advertised_support(self.index)?;
        Some(if mode == Mode::NativeZerocopy { support.zero_copy_frames > 0 } else { support.is_native })
    }

    /// Returns the size of the largest packet to steer, if the MTU exceeds the UMEM frame size `frame_bytes`.
    ///
    /// The size is derived from the MTU, because generic XDP also sees longer packets that contain several datagrams
    /// (GSO). Loopback is excluded because such packets can fit within its MTU.
    pub fn jumbo_packet_bytes(&self, frame_bytes: u32) -> Option<u32> {
        let untagged_bytes = self.mtu.saturating_add(ETHERNET_HEADER_BYTES);
        let is_jumbo = untagged_bytes > frame_bytes.saturating_sub(PACKET_HEADROOM_BYTES) && !self.is_loopback;
        is_jumbo.then(|| untagged_bytes.saturating_add(TWO_VLAN_TAGS_BYTES).min(JUMBO_PACKET_BYTES_MAX))
    }
}

/// Returns whether the kernel lacks `XDP_USE_SG`. The probe uses interface index 0, which does not exist. The kernel
/// rejects unknown flags before it looks up the interface, so the error shows whether it supports the flag.
pub(super) fn lacks_multi_buffer_sockets() -> bool {
    let address = SocketAddrXdp::new(SocketAddrXdpFlags::XDP_USE_SG, 0, 0);
    rustix::net::socket_with(AddressFamily::XDP, SocketType::RAW, SocketFlags::CLOEXEC, None)
        .is_ok_and(|socket| rustix::net::bind(&socket, &address) == Err(Errno::INVAL))
}

/// Returns the XDP features that the driver advertises. Returns `None` before Linux 6.3.
pub(super) fn advertised_support(interface_index: u32) -> Option<Support> {
    let (mut family, mut features, mut zero_copy_frames) = (None, None, None);
    let request = Request::new(libc::GENL_ID_CTRL as u16, 0).command(libc::CTRL_CMD_GETFAMILY as u8);
    netlink::query_generic(request.attribute(libc::CTRL_ATTR_FAMILY_NAME as u16, b"netdev\0"), |kind, content| {
        if kind == libc::CTRL_ATTR_FAMILY_ID as u16 {
            family = u16_at(content, 0);
        }
    })
    .ok()?;
    let request = Request::new(family?, 0).command(NETDEV_CMD_DEV_GET);
    let request = request.attribute(NETDEV_A_DEV_IFINDEX, &interface_index.to_ne_bytes());
    netlink::query_generic(request, |kind, content| match kind {
        NETDEV_A_DEV_XDP_FEATURES => features = content.first_chunk().copied().map(u64::from_ne_bytes),
        NETDEV_A_DEV_XDP_ZC_MAX_SEGS => zero_copy_frames = u32_at(content, 0),
        _ => {}
    })
    .ok()?;
    let features = features?;
    Some(Support {
        is_native: features & NETDEV_XDP_ACT_BASIC != 0,
        can_redirect: features & NETDEV_XDP_ACT_REDIRECT != 0,
        is_multi_buffer: features & NETDEV_XDP_ACT_RX_SG != 0,
        zero_copy_frames: zero_copy_frames.unwrap_or((features & NETDEV_XDP_ACT_XSK_ZEROCOPY != 0).into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_mtu_beyond_one_frame_needs_multi_buffer_packets() {
        let mut interface = Interface::named("lo").unwrap();
        assert_eq!(interface.jumbo_packet_bytes(2048), None);
        interface.is_loopback = false;
        let sizes = [(1778, 2048), (1779, 2048), (3826, 4096), (9001, 4096), (65_535, 2048)].map(|(mtu, frame)| {
            interface.mtu = mtu;
            interface.jumbo_packet_bytes(frame)
        });
        assert_eq!(sizes, [None, Some(1801), None, Some(9023), Some(JUMBO_PACKET_BYTES_MAX)]);
    }
}
