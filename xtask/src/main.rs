//! `cargo xtask`: sets up, runs, benchmarks and tests the project.
//!
//! No other crate depends on this one. It must build without C libraries, because it is the tool that installs them.
#![forbid(unsafe_code)]

mod bench;
mod blast;
mod build;
mod checks;
mod cli;
mod cluster;
mod demo;
mod ebpf;
mod libtest;
mod outcome;
mod package;
mod profile;
mod progress;
mod run;
mod screenshots;
mod setup;
mod tidy;
mod verification;
mod vm;

use std::process::ExitCode;

use clap::Parser;
use eventstream_support::Error;

fn main() -> ExitCode {
    match cli::Cli::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if !matches!(error, Error::Reported) {
                eprintln!("xtask: {error}");
            }
            ExitCode::from(error.exit_code())
        }
    }
}
