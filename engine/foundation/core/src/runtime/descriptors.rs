//! Reserves file descriptors for essential work, so that clients cannot exhaust the process limit.
//!
//! - **Threads**: any thread that opens a descriptor.
//! - **Invariant**: regardless of the number of clients, the event log can open its next file and operators can
//!   connect.
//!
//! The kernel always allocates the lowest free descriptor, so no counting is needed. Each kind of use rejects
//! descriptors above its bound, which leaves the higher numbers for other uses.

use std::os::fd::{AsFd, AsRawFd};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of descriptors reserved for log files, dead letters, subscription offsets and operator connections. Capped at
/// a quarter of the process limit.
const RESERVED: u64 = 128;

/// The purpose of a file descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// A TCP client connection, or a file that only saves CPU time.
    Client,
    /// A descriptor for an operator or monitoring connection, or for a log file that a subscriber reads.
    Reader,
}

/// Returns the process's soft limit on open file descriptors.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the hard limit, which is the value that [`raise_limit`] sets.
pub fn hard_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

/// Returns the maximum number of TCP clients for a given descriptor limit.
pub fn clients_below(limit: u64) -> u64 {
    bound(limit, Use::Client)
}

/// Raises the soft limit to the hard limit. The default soft limit is low for the sake of programs that use `select`.
pub fn raise_limit() -> std::io::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// Returns whether a new descriptor may be kept for the given use. If not, the caller must close it immediately.
pub fn may_keep(descriptor: &impl AsFd, wanted: Use) -> bool {
    u64::try_from(descriptor.as_fd().as_raw_fd()).is_ok_and(|number| number < bound(limit(), wanted))
}

fn bound(limit: u64, wanted: Use) -> u64 {
    let reserved = RESERVED.min(limit / 4);
    match wanted {
        Use::Client => limit - reserved,
        Use::Reader => limit - reserved / 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_have_a_lower_bound_than_readers() {
        let bounds = |limit| [Use::Client, Use::Reader].map(|wanted| bound(limit, wanted));
        assert_eq!(bounds(1024), [896, 960]);
        assert_eq!(bounds(64), [48, 56]);
        assert_eq!(bounds(0), [0, 0]);
        assert!(may_keep(&std::io::stdout(), Use::Client));
    }
}
