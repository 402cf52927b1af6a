//! Attaches an XDP program to an interface, and detaches it reliably.
//!
//!
//! - **Thread**: control.
//! - **Invariant**: once an [`Attachment`] is dropped, its program no longer runs.
//!
//! A BPF link detaches when its last file descriptor is closed, so the program does not outlive the process, however it
//! exits. But a child forked by another thread holds a copy of the descriptor until it calls exec. That could delay the
//! detach until after the sockets are closed, so the link is detached explicitly. aya does not support this, so this
//! module calls bpf(2) directly.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use super::interface::Hook;
use super::netlink::{self, Refusal, Request};

// linux/bpf.h
const BPF_LINK_CREATE: libc::c_int = 28;
const BPF_LINK_DETACH: libc::c_int = 34;
const BPF_XDP: u32 = 37;

// linux/if_link.h; the first three are nested in IFLA_XDP.
const IFLA_XDP_FD: u16 = 1;
const IFLA_XDP_FLAGS: u16 = 3;
const IFLA_XDP_EXPECTED_FD: u16 = 8;
const XDP_FLAGS_UPDATE_IF_NOEXIST: u32 = 1;
const XDP_FLAGS_REPLACE: u32 = 1 << 4;

/// Arguments for `BPF_LINK_CREATE` and `BPF_LINK_DETACH`. To detach, `descriptor` is the link and the other fields are
/// zero. The kernel treats the omitted trailing fields as zero.
#[repr(C)]
struct LinkArguments {
    descriptor: u32,
    interface_index: u32,
    attach_type: u32,
    flags: u32,
}

/// An attached XDP program, which is detached on drop.
pub(super) struct Attachment {
    interface_index: u32,
    hook: Hook,
    program: OwnedFd,
    /// The BPF link, or `None` on kernels without XDP links (before 5.9). In that case the program is attached over
    /// netlink, and stays attached if the process is killed.
    link: Option<OwnedFd>,
}

impl Attachment {
    /// Attaches a program to an interface that does not have one yet.
    pub fn new(program: BorrowedFd<'_>, interface_index: u32, hook: Hook) -> Result<Self, Refusal> {
        let arguments = LinkArguments {
            descriptor: program.as_raw_fd() as u32,
            interface_index,
            attach_type: BPF_XDP,
            flags: mode_flag(hook),
        };
        let link = match bpf(BPF_LINK_CREATE, &arguments) {
            Ok(descriptor) => {
                // SAFETY: the kernel just created this close-on-exec descriptor, and nothing else owns it.
                Some(unsafe { OwnedFd::from_raw_fd(descriptor) })
            }
            // Either the kernel has no XDP links, or the driver rejected the program. Only netlink reports the reason.
            Err(_) => {
                attach_over_netlink(program, interface_index, hook)?;
                None
            }
        };
        Ok(Self { interface_index, hook, program: program.try_clone_to_owned()?, link })
    }

    pub fn link(&self) -> Option<BorrowedFd<'_>> {
        self.link.as_ref().map(AsFd::as_fd)
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        // Both calls fail only if the interface is gone, which has already detached the program.
        let _ = match &self.link {
            Some(link) => {
                let descriptor = link.as_raw_fd() as u32;
                let arguments = LinkArguments { descriptor, interface_index: 0, attach_type: 0, flags: 0 };
                bpf(BPF_LINK_DETACH, &arguments).map(|_| ())
            }
            None => detach_over_netlink(self.interface_index, self.hook, self.program.as_fd()),
        };
    }
}

fn attach_over_netlink(program: BorrowedFd<'_>, index: u32, hook: Hook) -> Result<(), Refusal> {
    let flags = mode_flag(hook) | XDP_FLAGS_UPDATE_IF_NOEXIST;
    let request = Request::new(libc::RTM_SETLINK, libc::NLM_F_ACK).link(index).nested(libc::IFLA_XDP, |xdp| {
        xdp.attribute(IFLA_XDP_FD, &program.as_raw_fd().to_ne_bytes()).attribute(IFLA_XDP_FLAGS, &flags.to_ne_bytes())
    });
    netlink::change(request)
}

/// Detaches the `expected` program, unless another program has replaced it. Fails with EBUSY if the program is attached
/// through a link.
pub(super) fn detach_over_netlink(index: u32, hook: Hook, expected: BorrowedFd<'_>) -> io::Result<()> {
    let flags = mode_flag(hook) | XDP_FLAGS_REPLACE;
    let request = Request::new(libc::RTM_SETLINK, libc::NLM_F_ACK).link(index).nested(libc::IFLA_XDP, |xdp| {
        xdp.attribute(IFLA_XDP_FD, &(-1_i32).to_ne_bytes())
            .attribute(IFLA_XDP_FLAGS, &flags.to_ne_bytes())
            .attribute(IFLA_XDP_EXPECTED_FD, &expected.as_raw_fd().to_ne_bytes())
    });
    netlink::query(request, |_| {})
}

const fn mode_flag(hook: Hook) -> u32 {
    match hook {
        Hook::Generic => 1 << 1,
        Hook::Native => 1 << 2,
        Hook::Hardware => 1 << 3,
    }
}

fn bpf(command: libc::c_int, arguments: &LinkArguments) -> io::Result<i32> {
    let (pointer, bytes) = (std::ptr::from_ref(arguments), size_of::<LinkArguments>());
    // SAFETY: the kernel reads `bytes` bytes from a live struct. Neither command writes to it.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, pointer, bytes) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}
