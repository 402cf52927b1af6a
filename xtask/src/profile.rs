//! `cargo xtask profile`: runs a load on the tuning build under `perf`, and prints the CPU time by thread and function.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use eventstream_support::process::{capture, target_directory, tool, visible};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result};

use crate::build::{Build, Profile};
use crate::setup::{Installer, Purpose};

/// Samples per second. A prime keeps them out of step with timers.
const FREQUENCY: &str = "1999";
/// The main threads of the processes to report, as the kernel truncates their names.
const MAIN_THREADS: &str = "eventstream,eventstream-gat,blast";

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Also build the gateway.
    #[arg(long)]
    gateway: bool,
    /// Leave out the threads and functions that took less than this share of the time, in percent.
    #[arg(long, default_value_t = 0.5, value_name = "PERCENT")]
    min_share: f64,
    /// A command that starts the engine and its load. It finds the tuning build first in PATH, and so do xtask's own
    /// commands. The default is `cargo xtask blast`.
    #[arg(trailing_var_arg = true)]
    command: Vec<OsString>,
}

pub fn run(arguments: &Arguments, installer: Installer) -> Result<()> {
    installer.ensure(&[Purpose::Profile])?;
    let build = Build { is_verbose: false, ..Build::for_whole_gateway(Profile::Tuning, arguments.gateway) };
    let binaries = build.run(installer)?;
    let samples = target_directory()?.join("perf.data");
    visible(&mut record(&arguments.command, binaries.directory(), &samples)?)?;
    let mut report = tool("perf");
    report.args(["report", "--stdio", "--quiet", "--hierarchy", "--show-nr-samples", "--sort=comm,symbol"]);
    report.args(["--percentage=relative", "--pid", &own_processes(&samples)?]);
    report.arg(format!("--percent-limit={}", arguments.min_share)).arg("--input").arg(&samples);
    println!("\nCPU time by thread and function, with {FREQUENCY} samples per second; [k] marks the kernel:");
    // Some versions of perf add a line of dashes for the instructions per cycle, which were not measured.
    for line in capture(&mut report)?.lines().map(str::trim_end).filter(|line| line.contains(char::is_alphabetic)) {
        println!("{line}");
    }
    println!("\nTo see a function's instructions, run `perf annotate --input {} FUNCTION`.", samples.display());
    Ok(())
}

/// Returns the ids of the engines, gateways and generators. The load may also have run a compiler or an interpreter.
fn own_processes(samples: &Path) -> Result<String> {
    let text = capture(tool("perf").args(["script", "--fields=pid", "--comms", MAIN_THREADS, "--input"]).arg(samples))?;
    let pids = BTreeSet::from_iter(text.split_whitespace());
    if pids.is_empty() {
        return Err(Error::failed("there is nothing to report: the command must itself start `eventstream`"));
    }
    Ok(Vec::from_iter(pids).join(","))
}

/// Returns the command that samples `load` and every process that it starts.
fn record(load: &[OsString], programs: &Path, samples: &Path) -> Result<Command> {
    let mut path = programs.as_os_str().to_owned();
    path.extend([":".into(), env::var_os("PATH").unwrap_or_default()]);
    let mut perf = tool("perf");
    // Most virtual machines have no hardware counters. The cache would keep a copy of every build.
    perf.args(["record", "--event=cpu-clock", "--freq", FREQUENCY, "--no-buildid-cache", "--output"]).arg(samples);
    perf.env("PATH", path).env(PROGRAMS_VARIABLE, programs).arg("--").args(load);
    if load.is_empty() {
        perf.arg(env::current_exe().map_err(|error| Error::of_io("the path of xtask", &error))?).arg("blast");
    }
    Ok(perf)
}
