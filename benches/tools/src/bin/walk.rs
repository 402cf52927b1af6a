//! The receivers' command line: see `eventstream_tools::receive`.

use std::process::ExitCode;

use clap::Parser;
use eventstream_tools::output::{end, say};
use eventstream_tools::receive::{Cli, run};

fn main() -> ExitCode {
    let report = run(&Cli::parse(), || {
        let _ = say("READY");
    });
    end("walk", report)
}
