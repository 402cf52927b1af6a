//! Shared by `send` and `tail`, which connect to an engine as TCP clients.

pub mod endpoint;
pub mod tls;
pub mod waiting;

use std::fmt::Display;
use std::io::{self, ErrorKind};

/// The default port on this machine.
pub const ADDRESS: &str = "127.0.0.1:8081";

/// An error with the address that it concerns.
pub fn failed(address: &str, error: &dyn Display) -> String {
    format!("{address}: {error}")
}

/// True when the reader of standard output has gone, such as `head`: the command ends without an error.
pub fn has_gone(error: &io::Error) -> bool {
    error.kind() == ErrorKind::BrokenPipe
}
