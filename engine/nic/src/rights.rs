//! Names the capability behind a refusal, so that nobody has to guess it from an errno.
//!
//! - **Thread**: control, when a call has failed. **In**: the failure. **Out**: the same, and the rights that the process lacks
//!   for what it tried.
//!
//! What each is needed for was found by leaving out one at a time:
//!
//! | right | without it |
//! |---|---|
//! | `CAP_BPF` | no map of the steering program can be made (EPERM) |
//! | `CAP_PERFMON` | the verifier refuses the program's packet pointers (EACCES) |
//! | `CAP_NET_ADMIN` | no map of sockets can be made, and no program attached (EPERM) |
//! | `CAP_NET_RAW` | no AF_XDP socket can be made (EPERM) |
//! | `CAP_IPC_LOCK` | no UMEM beyond the limit of locked memory can be made (ENOBUFS) |
//! | `CAP_NET_BIND_SERVICE` | ports below 1024 cannot be bound (EACCES) |

use rustix::thread::{CapabilitySet, capabilities};

/// A capability by name, and another that the kernel takes in its place.
type Right = (&'static str, CapabilitySet);

/// To load and attach the steering program.
pub(super) const PROGRAM: &[Right] = &[
    ("CAP_BPF", CapabilitySet::BPF.union(CapabilitySet::SYS_ADMIN)),
    ("CAP_PERFMON", CapabilitySet::PERFMON.union(CapabilitySet::SYS_ADMIN)),
    ("CAP_NET_ADMIN", CapabilitySet::NET_ADMIN),
];
/// To make an AF_XDP socket and its UMEM.
pub(super) const SOCKET: &[Right] =
    &[("CAP_NET_RAW", CapabilitySet::NET_RAW), ("CAP_IPC_LOCK", CapabilitySet::IPC_LOCK)];
/// To bind a port below 1024.
pub(super) const LOW_PORT: &[Right] = &[("CAP_NET_BIND_SERVICE", CapabilitySet::NET_BIND_SERVICE)];

/// The errors by which the kernel says that a right is missing.
const OF_RIGHTS: [&str; 3] = ["EPERM", "EACCES", "ENOBUFS"];

/// Capabilities that this process lacks for XDP, for ports below 1024, and for a receive buffer beyond the kernel's usual limit.
pub fn missing_rights(xdp: bool, low_port: bool) -> Vec<&'static str> {
    let Ok(own) = capabilities(None) else { return Vec::new() };
    let own = own.effective;
    let program = PROGRAM.iter().filter(|(name, _)| xdp || *name == "CAP_NET_ADMIN");
    let wanted = program.chain(SOCKET.iter().filter(|_| xdp)).chain(LOW_PORT.iter().filter(|_| low_port));
    wanted.filter(|(_, enough)| !own.intersects(*enough)).map(|(name, _)| *name).collect()
}

/// The refusal, as [`describe`](super::describe) has it, and which of the rights for it the process does not have.
pub(super) fn explain(refusal: String, rights: &[Right]) -> String {
    match capabilities(None) {
        Ok(own) if OF_RIGHTS.iter().any(|errno| refusal.contains(errno)) => {
            with_missing(refusal, rights, own.effective)
        }
        _ => refusal,
    }
}

fn with_missing(refusal: String, rights: &[Right], own: CapabilitySet) -> String {
    let is_missing = |(_, enough): &&Right| !own.intersects(*enough);
    let missing: Vec<_> = rights.iter().filter(is_missing).map(|(name, _)| *name).collect();
    match missing[..] {
        [] => refusal,
        _ => format!("{refusal}: the process lacks {}", missing.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_what_is_missing_and_nothing_else() {
        let said = |own| with_missing("EPERM".into(), PROGRAM, own);
        assert_eq!(said(CapabilitySet::empty()), "EPERM: the process lacks CAP_BPF, CAP_PERFMON, CAP_NET_ADMIN");
        assert_eq!(said(CapabilitySet::SYS_ADMIN), "EPERM: the process lacks CAP_NET_ADMIN");
        assert_eq!(said(CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN), "EPERM");
        assert_eq!(explain("ENODEV".into(), PROGRAM), "ENODEV");
    }
}
