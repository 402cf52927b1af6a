//! Entry point of the `walk` baseline receivers. See `eventstream_tools::receive`.

use std::process::ExitCode;

use clap::Parser;
use eventstream_tools::output::{print_line, print_report};
use eventstream_tools::receive::{Cli, run};

fn main() -> ExitCode {
    let report = run(&Cli::parse(), || {
        let _ = print_line("READY");
    });
    print_report("walk", report)
}
