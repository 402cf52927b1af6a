//! The `eventstream` command.

use std::process::ExitCode;

use eventstream::worker::DefaultHandlers;

fn main() -> ExitCode {
    eventstream::run_cli(DefaultHandlers::default())
}
