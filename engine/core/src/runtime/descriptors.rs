//! Reserves file descriptors for what the engine cannot do without, because a process may have only a limited number.
//!
//! - **Thread**: any that opens something. **Invariant**: however many clients come, the event log can open its next file and an
//!   operator is answered.
//!
//! The kernel always gives the lowest free number, so nothing needs to be counted: a use that refuses numbers above its bound leaves
//! those to the others.

use std::os::fd::{AsFd, AsRawFd};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Numbers that clients leave to others: the log's files, dead letters, positions of subscriptions, and the operator's connections.
/// Of a limit as low as that of old services, a quarter.
const RESERVED: u64 = 128;

/// What a descriptor is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// A client's connection over TCP.
    Client,
    /// A connection of an operator or of monitoring, or a file of the log that a subscriber reads.
    Reader,
}

/// The most descriptors this process may have open.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// What [`raise_limit`] can raise it to.
pub fn hard_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

/// How many TCP clients can connect with a limit.
pub fn clients_below(limit: u64) -> u64 {
    bound(limit, Use::Client)
}

/// Raises the limit as far as the process may by itself. The usual one is for programs that use `select`.
pub fn raise_limit() -> std::io::Result<()> {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    Ok(setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?)
}

/// Whether a new descriptor may be kept for this use; otherwise it has to be closed at once.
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
    fn clients_leave_more_than_readers_do() {
        let bounds = |limit| [Use::Client, Use::Reader].map(|wanted| bound(limit, wanted));
        assert_eq!(bounds(1024), [896, 960]);
        assert_eq!(bounds(64), [48, 56]);
        assert_eq!(bounds(0), [0, 0]);
        assert!(may_keep(&std::io::stdout(), Use::Client));
    }
}
