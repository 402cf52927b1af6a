//! Code shared by `send`, `tail` and `search`, which connect to an engine as TCP clients.

pub mod endpoint;
pub mod tls;
pub mod waiting;

use std::fmt::Display;
use std::io::{self, ErrorKind};

/// The default engine address.
pub const ADDRESS: &str = "127.0.0.1:8081";

/// Formats an error, prefixed with the engine's address.
pub fn failed(address: &str, error: &dyn Display) -> String {
    format!("{address}: {error}")
}

/// Returns whether the process reading standard output, such as `head`, has exited. The command then exits
/// successfully.
pub(crate) fn is_broken_pipe(error: &io::Error) -> bool {
    error.kind() == ErrorKind::BrokenPipe
}
