//! Error types and formatting for kernel calls. Messages include the errno name, so that users can search for it.

use std::error::Error;
use std::io;

use nix::errno::Errno;

use super::options::{Mode, Require};

/// An error that makes the NIC unusable. A fallback to a slower mode is not an error, and is reported in
/// [`QueueMode`](super::QueueMode) instead.
#[derive(Debug, thiserror::Error)]
pub enum NicError {
    #[error("interface {name}: {}", describe(.error))]
    Interface { name: String, error: io::Error },
    /// The interface does not have a requested queue.
    #[error("interface {interface} has no receive queue {queue}: it has {queue_count} queues, numbered from 0")]
    Queue { interface: String, queue: u32, queue_count: u32 },
    /// A queue cannot run in the required mode.
    #[error("{interface} queue {queue}: {} is required, but the best available mode is {}: {reason}", .require.name(), .mode.name())]
    Require { require: Require, interface: String, queue: u32, mode: Mode, reason: String },
    /// The host's addresses cannot be monitored.
    #[error("cannot monitor the host's addresses: {}", describe(.0))]
    Watch(io::Error),
}

/// Formats an error with its chain of sources, adding the errno name to OS errors. The chain matters because some
/// libraries only report the errno in the source.
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let text = |error: &(dyn Error + 'static)| {
        let code = error.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
        code.map_or_else(|| error.to_string(), named)
    };
    let mut parts = Vec::from_iter(std::iter::successors(Some(error), |&error| error.source()).map(text));
    // Transparent wrappers repeat their source.
    parts.dedup();
    parts.join(": ")
}

/// Formats an errno as its name and its `strerror` text.
fn named(code: i32) -> String {
    let text = io::Error::from_raw_os_error(code).to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    match Errno::from_raw(code) {
        // This one is internal to the kernel, but some drivers return it.
        Errno::UnknownErrno if code == 524 => format!("ENOTSUPP ({text})"),
        errno => format!("{errno:?} ({text})"),
    }
}

#[cfg(test)]
mod tests {
    use std::fmt;

    use super::*;

    #[derive(Debug)]
    struct Wrapper(io::Error);

    impl fmt::Display for Wrapper {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("bind")
        }
    }

    impl Error for Wrapper {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&self.0)
        }
    }

    #[test]
    fn describe_names_the_errno_of_a_source() {
        let error = Wrapper(io::Error::from_raw_os_error(libc::EOPNOTSUPP));
        assert_eq!(describe(&error), "bind: EOPNOTSUPP (Operation not supported)");
        assert_eq!(describe(&io::Error::other("no errno")), "no errno");
    }
}
