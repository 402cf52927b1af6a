//! Error types and formatting for kernel calls. Messages include the errno name, so that users can search for it.

use std::error::Error;
use std::fmt;
use std::io;

use super::options::{Mode, Require};

/// An error that makes the NIC unusable. A fallback to a slower mode is not an error, and is reported in
/// [`QueueMode`](super::QueueMode) instead.
#[derive(Debug)]
pub enum NicError {
    Interface {
        name: String,
        error: io::Error,
    },
    /// The interface does not have a requested queue.
    Queue {
        interface: String,
        queue: u32,
        queue_count: u32,
    },
    /// A queue cannot run in the required mode.
    Require {
        require: Require,
        interface: String,
        queue: u32,
        mode: Mode,
        reason: String,
    },
    /// The host's addresses cannot be monitored.
    Watch(io::Error),
}

impl fmt::Display for NicError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Interface { name, error } => write!(f, "interface {name}: {}", describe(error)),
            Self::Queue { interface, queue, queue_count } => {
                write!(
                    f,
                    "interface {interface} has no receive queue {queue}: it has {queue_count} queues, numbered from 0"
                )
            }
            Self::Require { require, interface, queue, mode, reason } => {
                let require = require.name();
                write!(
                    f,
                    "{interface} queue {queue}: {require} is required, but the best available mode is {}: {reason}",
                    mode.name()
                )
            }
            Self::Watch(error) => write!(f, "cannot monitor the host's addresses: {}", describe(error)),
        }
    }
}

impl Error for NicError {}

/// Formats an error with its chain of sources, adding the errno name to OS errors. The chain matters because some
/// libraries only report the errno in the source.
pub fn describe(error: &(dyn Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut next = Some(error);
    while let Some(error) = next {
        let code = error.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error);
        let text = match code {
            Some(code) => named(code),
            None => error.to_string(),
        };
        // Transparent wrappers repeat their source.
        if parts.last() != Some(&text) {
            parts.push(text);
        }
        next = error.source();
    }
    parts.join(": ")
}

/// Formats an errno as its name and its `strerror` text.
fn named(code: i32) -> String {
    let text = io::Error::from_raw_os_error(code).to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    format!("{} ({text})", errno_name(code))
}

/// Returns the symbolic name of an errno, such as `EPERM`.
pub(crate) fn errno_name(code: i32) -> &'static str {
    match code {
        libc::EPERM => "EPERM",
        libc::ENOENT => "ENOENT",
        libc::EINTR => "EINTR",
        libc::EIO => "EIO",
        libc::ENXIO => "ENXIO",
        libc::E2BIG => "E2BIG",
        libc::EBADF => "EBADF",
        libc::EAGAIN => "EAGAIN",
        libc::ENOMEM => "ENOMEM",
        libc::EACCES => "EACCES",
        libc::EFAULT => "EFAULT",
        libc::EBUSY => "EBUSY",
        libc::EEXIST => "EEXIST",
        libc::ENODEV => "ENODEV",
        libc::EINVAL => "EINVAL",
        libc::EMFILE => "EMFILE",
        libc::ENFILE => "ENFILE",
        libc::ENOSPC => "ENOSPC",
        libc::ECONNREFUSED => "ECONNREFUSED",
        libc::EHOSTUNREACH => "EHOSTUNREACH",
        libc::EMSGSIZE => "EMSGSIZE",
        libc::ERANGE => "ERANGE",
        libc::ENOSYS => "ENOSYS",
        libc::EBADMSG => "EBADMSG",
        libc::ENOPROTOOPT => "ENOPROTOOPT",
        libc::EPROTONOSUPPORT => "EPROTONOSUPPORT",
        libc::ESOCKTNOSUPPORT => "ESOCKTNOSUPPORT",
        libc::EOPNOTSUPP => "EOPNOTSUPP",
        libc::EAFNOSUPPORT => "EAFNOSUPPORT",
        libc::EADDRINUSE => "EADDRINUSE",
        libc::EADDRNOTAVAIL => "EADDRNOTAVAIL",
        libc::ENETDOWN => "ENETDOWN",
        libc::ENETUNREACH => "ENETUNREACH",
        libc::ENOBUFS => "ENOBUFS",
        libc::ETIMEDOUT => "ETIMEDOUT",
        524 => "ENOTSUPP", // kernel-internal, but some drivers return it
        _ => "errno",
    }
}

#[cfg(test)]
mod tests {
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
