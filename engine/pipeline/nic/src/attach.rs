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
//!
//! Many drivers reset their rings when a program is attached or detached. A restart therefore keeps the link: the old
//! engine [leaves](Attachment::leave) its program on it, and the new one swaps in its own.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use super::interface::{Hook, Interface};
use super::netlink::{self, Refusal, Request};

// linux/bpf.h
const BPF_OBJ_GET_INFO_BY_FD: libc::c_int = 15;
const BPF_LINK_CREATE: libc::c_int = 28;
const BPF_LINK_UPDATE: libc::c_int = 29;
const BPF_LINK_DETACH: libc::c_int = 34;
const BPF_XDP: u32 = 37;

// linux/if_link.h; the first three are nested in IFLA_XDP.
const IFLA_XDP_FD: u16 = 1;
const IFLA_XDP_FLAGS: u16 = 3;
const IFLA_XDP_EXPECTED_FD: u16 = 8;
const XDP_FLAGS_UPDATE_IF_NOEXIST: u32 = 1;
const XDP_FLAGS_REPLACE: u32 = 1 << 4;

/// An XDP link, which is detached on drop even if another process holds it too.
pub(super) struct Link {
    descriptor: OwnedFd,
    is_parked: bool,
}

impl Link {
    pub fn new(descriptor: OwnedFd) -> Self {
        Self { descriptor, is_parked: false }
    }

    fn create(program: BorrowedFd<'_>, interface_index: u32, hook: Hook) -> io::Result<Self> {
        let descriptor = bpf(BPF_LINK_CREATE, &mut [number(program), interface_index, BPF_XDP, mode_flag(hook)])?;
        // SAFETY: the kernel just created this close-on-exec descriptor, and nothing else owns it.
        Ok(Self::new(unsafe { OwnedFd::from_raw_fd(descriptor) }))
    }

    /// Returns the hook that the link occupies on `interface`, or `None` if it is detached or on another interface.
    pub fn hook_on(&self, interface: &Interface) -> Option<Hook> {
        let (program_id, interface_index) = self.identify()?;
        let attached = interface.attached.iter().find(|attached| attached.program_id == program_id)?;
        (interface_index == interface.index).then_some(attached.hook)
    }

    /// Returns the device that the link is on, unless it is detached.
    pub fn device(&self) -> Option<Interface> {
        Interface::at(self.identify().map(|(_, index)| index).filter(|index| *index != 0)?).ok()
    }

    /// Gives up the link without detaching it. Detaches it only if the process is out of descriptors.
    pub fn into_descriptor(mut self) -> Option<OwnedFd> {
        let descriptor = self.descriptor.try_clone().ok();
        self.is_parked = descriptor.is_some();
        descriptor
    }

    /// Returns the id of the link's program, and the index of its interface.
    fn identify(&self) -> Option<(u32, u32)> {
        // The start of `struct bpf_link_info`: type, id, program id, padding, and the interface of an XDP link.
        let mut info = [0_u32; 6];
        #[repr(C)]
        struct InfoArguments {
            descriptor: u32,
            bytes: u32,
            info: u64,
        }
        let (descriptor, bytes) = (number(self.descriptor.as_fd()), size_of_val(&info) as u32);
        bpf(BPF_OBJ_GET_INFO_BY_FD, &mut InfoArguments { descriptor, bytes, info: info.as_mut_ptr() as u64 }).ok()?;
        let [_, _, program_id, _, interface_index, _] = info;
        Some((program_id, interface_index))
    }

    /// Replaces the link's program atomically.
    fn update(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        bpf(BPF_LINK_UPDATE, &mut [number(self.descriptor.as_fd()), number(program)]).map(drop)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if !self.is_parked {
            // This fails only if the interface is gone, which has already detached the program.
            let _ = bpf(BPF_LINK_DETACH, &mut [number(self.descriptor.as_fd())]);
        }
    }
}

/// An attached XDP program, which is detached on drop.
pub(super) struct Attachment {
    interface_index: u32,
    hook: Hook,
    program: OwnedFd,
    /// The BPF link, or `None` on kernels without XDP links (before 5.9). In that case the program is attached over
    /// netlink, and stays attached if the process is killed.
    link: Option<Link>,
}

impl Attachment {
    /// Attaches a program to an interface that has none, or has only the predecessor's link `inherited` on this hook.
    pub fn new(
        program: BorrowedFd<'_>,
        interface_index: u32,
        hook: Hook,
        inherited: Option<Link>,
    ) -> Result<Self, Refusal> {
        let link = inherited.filter(|link| link.update(program).is_ok());
        let link = link.or_else(|| Link::create(program, interface_index, hook).ok());
        if link.is_none() {
            // Either the kernel has no XDP links, or the driver rejected the program. Only netlink reports the reason.
            let flags = mode_flag(hook) | XDP_FLAGS_UPDATE_IF_NOEXIST;
            netlink::change(xdp_request(interface_index, program.as_raw_fd(), flags, None))?;
        }
        Ok(Self { interface_index, hook, program: program.try_clone_to_owned()?, link })
    }

    pub fn link(&self) -> Option<BorrowedFd<'_>> {
        self.link.as_ref().map(|link| link.descriptor.as_fd())
    }

    /// Leaves the link and its program to the link's other holders. Without a link, detaches the program.
    pub fn leave(mut self) {
        self.link.iter_mut().for_each(|link| link.is_parked = true);
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        if self.link.is_none() {
            // This fails only if the interface is gone, which has already detached the program.
            let _ = detach_over_netlink(self.interface_index, self.hook, self.program.as_fd());
        }
    }
}

/// Builds a request that sets the interface's program to the descriptor `program`, or to none with -1.
fn xdp_request(index: u32, program: RawFd, flags: u32, expected: Option<RawFd>) -> Request {
    Request::new(libc::RTM_SETLINK, libc::NLM_F_ACK).link(index).nested(libc::IFLA_XDP, |xdp| {
        let xdp = xdp.attribute(IFLA_XDP_FD, &program.to_ne_bytes()).attribute(IFLA_XDP_FLAGS, &flags.to_ne_bytes());
        expected.into_iter().fold(xdp, |xdp, expected| xdp.attribute(IFLA_XDP_EXPECTED_FD, &expected.to_ne_bytes()))
    })
}

/// Detaches the `expected` program, unless another program has replaced it. Fails with EBUSY if the program is attached
/// through a link.
pub(super) fn detach_over_netlink(index: u32, hook: Hook, expected: BorrowedFd<'_>) -> io::Result<()> {
    netlink::query(xdp_request(index, -1, mode_flag(hook) | XDP_FLAGS_REPLACE, Some(expected.as_raw_fd())), |_| {})
}

const fn mode_flag(hook: Hook) -> u32 {
    match hook {
        Hook::Generic => 1 << 1,
        Hook::Native => 1 << 2,
        Hook::Hardware => 1 << 3,
    }
}

fn number(descriptor: BorrowedFd<'_>) -> u32 {
    descriptor.as_raw_fd() as u32
}

/// Calls bpf(2). `arguments` are the leading fields of the command's `bpf_attr`, and the kernel treats the rest as
/// zero.
fn bpf<T>(command: libc::c_int, arguments: &mut T) -> io::Result<i32> {
    // SAFETY: the kernel accesses only `arguments`, which are plain integers, and the buffers whose addresses and sizes
    // they hold. The callers in this file keep those buffers alive during the call.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_mut(arguments), size_of::<T>()) };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
}
