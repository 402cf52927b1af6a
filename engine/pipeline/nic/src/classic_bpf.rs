//! Builds and attaches the classic BPF programs of UDP sockets.

use std::io;
use std::os::fd::BorrowedFd;

use super::udp_socket::set_option;

/// `PACKET_HOST` from linux/if_packet.h: the packet was sent to this host's link address.
pub(super) const TO_THIS_HOST: u32 = 0;

pub(super) const fn step(code: u32, when_true: u8, when_false: u8, operand: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: when_true, jf: when_false, k: operand }
}

pub(super) const fn packet_type() -> libc::sock_filter {
    step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32)
}

/// Sets a socket option whose value is a classic BPF program.
pub(super) fn attach(fd: BorrowedFd<'_>, option: libc::c_int, steps: &[libc::sock_filter]) -> io::Result<()> {
    let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_ptr().cast_mut() };
    // SAFETY: `program` points to `steps`, and its length is at most theirs. The kernel copies them during the call,
    // and does not modify them.
    unsafe { set_option(fd, libc::SOL_SOCKET, option, &program) }
}
