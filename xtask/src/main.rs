//! `cargo xtask`: sets up, runs, loads, measures and tests the project.
//!
//! Nothing depends on this crate. It must not need a C library, because it is what installs them.
#![forbid(unsafe_code)]

mod bench;
mod blast;
mod build;
mod checks;
mod cli;
mod cluster;
mod ebpf;
mod libtest;
mod outcome;
mod package;
mod run;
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
