//! XDP programs that deliver raw frames over a veth pair, for `blast raw` and `walk drop`.
//!
//! A frame that an XDP program redirects into a veth arrives without a socket buffer, as it does from a NIC. The
//! programs run on the sender's CPU. Frames that find the veth's queue full appear in its drop counter.
#![no_std]
#![no_main]

use aya_ebpf::bindings::{BPF_F_BROADCAST, xdp_action};
use aya_ebpf::btf_maps::{DevMap, PerCpuArray};
use aya_ebpf::macros::{btf_map, xdp};
use aya_ebpf::programs::XdpContext;
use eventstream_xdp::XdpPacket;

const COPY_COUNT: usize = 64;
/// Position of the IPv4 header checksum in an untagged frame.
const IP_CHECKSUM_AT: usize = 24;

/// One entry per copy, each with the same interface.
#[btf_map]
static COPIES: DevMap<COPY_COUNT> = DevMap::new();

#[btf_map]
static NEXT_SENDER: PerCpuArray<u32, 1> = PerCpuArray::new();

/// The kernel requires a license string. These programs use no GPL-only helpers.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"MIT\0";

/// The end of an IPv4 header without options, and the UDP header.
#[repr(C)]
struct Headers {
    ip_checksum: [u8; 2],
    source: [u8; 4],
    _destination_ports_and_length: [u8; 10],
    udp_checksum: [u8; 2],
}

/// Sends a copy of the packet to every entry of `COPIES`.
#[xdp]
pub fn multiply(_context: XdpContext) -> u32 {
    COPIES.redirect(0, BPF_F_BROADCAST.into()).unwrap_or(xdp_action::XDP_ABORTED)
}

/// Gives each copy another source address. The loader ensures that the last byte of the address does not overflow.
#[xdp(map = "devmap")]
pub fn change_sender(context: XdpContext) -> u32 {
    let Some(next) = NEXT_SENDER.get_ptr_mut(0) else { return xdp_action::XDP_ABORTED };
    let Some(headers) = XdpPacket::new(&context).pointer::<Headers>(IP_CHECKSUM_AT) else {
        return xdp_action::XDP_ABORTED;
    };
    // SAFETY: the value is per-CPU, and the program is not re-entered on a CPU.
    let next = unsafe { &mut *next };
    // SAFETY: `pointer` checked that the headers are within the packet.
    let headers = unsafe { &mut *headers };
    let sender = *next as u8;
    *next = (*next + 1) % COPY_COUNT as u32;
    headers.source[3] += sender;
    headers.ip_checksum = reduced(headers.ip_checksum, sender);
    headers.udp_checksum = reduced(headers.udp_checksum, sender);
    xdp_action::XDP_PASS
}

/// Subtracts in ones' complement. The result is never 0, which would mean that a datagram has no checksum.
#[inline(always)]
fn reduced(checksum: [u8; 2], amount: u8) -> [u8; 2] {
    let sum = u32::from(u16::from_be_bytes(checksum)) + 0xffff - u32::from(amount);
    ((sum + (sum >> 16)) as u16).to_be_bytes()
}

#[xdp]
pub fn discard(_context: XdpContext) -> u32 {
    xdp_action::XDP_DROP
}
