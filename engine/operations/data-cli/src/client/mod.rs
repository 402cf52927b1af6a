//! Code shared by `send`, `tail` and `search`, which connect to an engine as TCP clients.

pub mod endpoint;
pub mod tls;
pub mod waiting;

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::process::ExitCode;

/// The default engine address.
pub const ADDRESS: &str = "127.0.0.1:8081";

/// Formats an error, prefixed with the engine's address.
pub fn failed(address: &str, error: &dyn Display) -> String {
    format!("{address}: {error}")
}

/// The reason why a command has stopped printing.
pub enum StopReason {
    /// The reader of standard output, such as `head`, has exited. This is not an error.
    BrokenPipe,
    Error(String),
}

impl StopReason {
    pub fn into_result(self) -> Result<ExitCode, String> {
        match self {
            Self::BrokenPipe => Ok(ExitCode::SUCCESS),
            Self::Error(error) => Err(error),
        }
    }
}

impl From<io::Error> for StopReason {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::BrokenPipe => Self::BrokenPipe,
            _ => Self::Error(format!("standard output: {error}")),
        }
    }
}
