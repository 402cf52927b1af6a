//! Process, HTTP, network, load and Debian package helpers for the tests, the benchmarks and `cargo xtask`.
//!
//! This crate must not depend on the engine or on a C library, because `cargo xtask` builds it before installing
//! anything.
#![deny(unsafe_code)]

pub mod browser;
pub mod cpus;
pub mod debian;
mod error;
pub mod fuzz;
#[cfg(feature = "http")]
pub mod http;
pub mod load;
pub mod process;
pub mod python;
pub mod recipe;
pub mod scenes;
pub mod signals;
pub mod testbed;
pub mod totals;
pub mod wait;

use std::io::{self, Write as _};

pub use error::{Error, Result};

/// The engine's default UDP port.
pub const UDP_PORT: u16 = 8082;
/// The engine's default TCP port.
pub const TCP_PORT: u16 = 8081;

/// Environment variable that points to a directory with the binaries under test. If it is set, the binaries are not
/// rebuilt.
pub const PROGRAMS_VARIABLE: &str = "EVENTSTREAM_TEST_PROGRAMS";

/// Prefix of the line that a test prints when it cannot run on this machine.
pub const SKIPPED: &str = "SKIPPED: ";

/// Reports that `test` cannot run on this machine. The test should then return, and `cargo xtask` counts it as skipped.
pub fn skipped(test: &str, reason: &str) {
    // Not `println!`: the test harness hides the output of tests that pass.
    writeln!(io::stdout(), "{SKIPPED}{test}: {reason}").expect("standard output is writable");
}
