//! Entry point of the `publish` TCP load generator. See `eventstream_tools::publish`.

use std::io;
use std::process::ExitCode;

use clap::Parser;
use eventstream_tools::output::{print_line, print_report};
use eventstream_tools::publish::{Cli, run};

fn main() -> ExitCode {
    let report = run(&Cli::parse(), |step| {
        print_line(step).and_then(|()| io::stdin().read_line(&mut String::new())).map_err(|error| error.to_string())?;
        Ok(())
    });
    print_report("publish", report)
}
