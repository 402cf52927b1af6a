//! Adds the names of missing capabilities to permission errors, so that the operator does not have to guess.
//!
//! - **Thread**: control, after a failed call. **In**: an error. **Out**: the message, plus the required
//!   capabilities that the process lacks.
//!
//! These requirements were determined by dropping one capability at a time:
//!
//! | capability | failure without it |
//! |---|---|
//! | `CAP_BPF` | cannot create the steering program's maps (EPERM) |
//! | `CAP_PERFMON` | the verifier rejects the program's packet pointers (EACCES) |
//! | `CAP_NET_ADMIN` | cannot create the socket map or attach the program (EPERM) |
//! | `CAP_NET_RAW` | cannot create an AF_XDP or raw socket (EPERM) |
//! | `CAP_IPC_LOCK` | cannot register a UMEM larger than the locked memory limit (ENOBUFS) |
//! | `CAP_NET_BIND_SERVICE` | cannot bind ports below 1024 (EACCES) |

use std::error::Error;
use std::io;

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

/// The name of a required capability, and the set of capabilities that can each satisfy the requirement.
type Capability = (&'static str, CapabilitySet);

/// Capabilities needed to load and attach the steering program.
pub(super) const PROGRAM: &[Capability] = &[
    ("CAP_BPF", CapabilitySet::BPF.union(CapabilitySet::SYS_ADMIN)),
    ("CAP_PERFMON", CapabilitySet::PERFMON.union(CapabilitySet::SYS_ADMIN)),
    ("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN),
];
/// Capabilities needed to create an AF_XDP socket and its UMEM.
pub(super) const SOCKET: &[Capability] =
    &[("CAP_NET_RAW", CapabilitySet::NET_RAW), ("CAP_IPC_LOCK", CapabilitySet::IPC_LOCK)];
/// Capability needed to send copies with their original source.
pub(super) const RAW_SOCKET: &[Capability] = &[("CAP_NET_RAW", CapabilitySet::NET_RAW)];
/// Capability needed to bind a port below 1024.
pub(super) const LOW_PORT: &[Capability] = &[("CAP_NET_BIND_SERVICE", CapabilitySet::NET_BIND_SERVICE)];

/// Errors that can indicate a missing capability.
const PERMISSION_ERRORS: [i32; 3] = [libc::EPERM, libc::EACCES, libc::ENOBUFS];

/// Returns the capabilities that this process lacks. It checks those needed to use XDP, to bind ports below 1024, and
/// to exceed the kernel's receive buffer limit.
pub fn missing_rights(xdp: bool, low_port: bool) -> Vec<&'static str> {
    let Ok(own) = capabilities(None) else { return Vec::new() };
    let own = own.effective;
    let program = PROGRAM.iter().filter(|(name, _)| xdp || *name == "CAP_NET_ADMIN");
    let wanted = program.chain(SOCKET.iter().filter(|_| xdp)).chain(LOW_PORT.iter().filter(|_| low_port));
    wanted.filter(|(_, enough)| !own.intersects(*enough)).map(|(name, _)| *name).collect()
}

/// Returns the total size of the UMEMs that this process's user may register, or `None` if there is no limit. This is
/// the hard limit, because loading the XDP program raises the soft limit to it.
pub fn lockable_bytes() -> Option<u64> {
    let is_exempt = capabilities(None).is_ok_and(|own| own.effective.contains(CapabilitySet::IPC_LOCK));
    getrlimit(Resource::Memlock).maximum.filter(|_| !is_exempt)
}

/// Returns the size of the host's memory.
pub fn host_memory_bytes() -> u64 {
    let host = rustix::system::sysinfo();
    host.totalram * u64::from(host.mem_unit)
}

/// Appends any missing capabilities to `message`, if its `cause` is a permission error.
pub(super) fn explain(message: String, cause: &(dyn Error + 'static), required: &[Capability]) -> String {
    let mut errnos = std::iter::successors(Some(cause), |&error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>()?.raw_os_error());
    match capabilities(None) {
        Ok(own) if errnos.any(|errno| PERMISSION_ERRORS.contains(&errno)) => {
            with_missing(message, required, own.effective)
        }
        _ => message,
    }
}

fn with_missing(error: String, required: &[Capability], own: CapabilitySet) -> String {
    let is_missing = |(_, enough): &&Capability| !own.intersects(*enough);
    let missing: Vec<_> = required.iter().filter(is_missing).map(|(name, _)| *name).collect();
    match missing[..] {
        [] => error,
        _ => format!("{error}: the process lacks {}", missing.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_lists_only_missing_capabilities() {
        let message = |own| with_missing("EPERM".into(), PROGRAM, own);
        assert_eq!(message(CapabilitySet::empty()), "EPERM: the process lacks CAP_BPF, CAP_PERFMON, CAP_NET_ADMIN");
        assert_eq!(message(CapabilitySet::SYS_ADMIN), "EPERM: the process lacks CAP_NET_ADMIN");
        assert_eq!(message(CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN), "EPERM");
        let explained =
            |errno| explain("x".into(), &io::Error::from_raw_os_error(errno), &[("y", CapabilitySet::empty())]);
        assert_eq!([explained(libc::ENODEV), explained(libc::EPERM)], ["x", "x: the process lacks y"]);
    }
}
