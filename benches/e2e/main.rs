//! End-to-end benchmarks. `cargo xtask bench e2e` compares the engine with alternatives over a veth link and over
//! loopback TCP. `cargo xtask bench overload` counts what they store during floods and stalls. `cargo xtask bench nic`
//! measures the engine between two hosts.
//!
//! ```text
//!   case ─► round ─► metric     a load and its candidates; one measurement; the figures computed from it
//!            ├ engine, collector, server    the receivers, each a child process
//!            └ meter                        CPU time and memory, measured the same way for all receivers
//!   decoding, jobs              the candidates of the cases that decode
//!   raw                         the floods of raw frames, whose candidates take turns; `bench flood`
//!   broadcast                   the case that reads a broadcast buffer
//!   overload                    the cases of `bench overload`
//!   nic                         the two sides of `bench nic`
//! ```
//!
//! Outside `raw`, a round measures each candidate of a case once. Each gets a new receiver process and the same load,
//! generated on another CPU. Results are compared within a round.

mod broadcast;
mod candidate;
mod case;
mod decoding;
mod engine;
mod jobs;
mod meter;
mod metric;
mod nic;
mod overload;
mod raw;
mod round;
mod server;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use eventstream_harness::row::Row;
use eventstream_harness::{Effort, Notes, Run, child, collector, exit_code, only, rounds, select, variables};
use eventstream_support::cpus::{allowed_cpus, left_cpu};
use eventstream_support::process::{capture, tool};
use eventstream_support::signals::Stop;
use eventstream_support::testbed::{Link, Options, Testbed};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result};

use self::candidate::Candidate;
use self::case::{Case, Load};
use self::metric::{LOSSES, Metric, Round};
use self::raw::Turns;
use self::round::Environment;

/// Number of rounds, and the duration of the load in each measurement.
#[derive(Clone, Copy, Debug)]
struct RunLength {
    rounds: usize,
    seconds: f64,
}

/// Ten seconds outlast the engine's tolerance of a burst.
const FULL: RunLength = RunLength { rounds: 3, seconds: 10.0 };
const QUICK: RunLength = RunLength { rounds: 1, seconds: 0.3 };
/// A latency case has no backlog to outlast. With many short rounds, a disturbance spoils a few, and not the median.
const LATENCY_SECONDS: f64 = 0.5;
const LATENCY_ROUNDS_FACTOR: usize = 5;
/// Number of times that a case is started. A pause of a virtual machine can make the generator miss its rate.
const ATTEMPTS_MAX: usize = 2;

/// Paths of the binaries that a measurement needs.
#[derive(Clone, Debug)]
pub struct Programs {
    pub eventstream: PathBuf,
    pub blast: PathBuf,
    pub walk: PathBuf,
    pub publish: PathBuf,
}

/// The CPUs assigned to the load generator and the receiver.
#[derive(Clone, Copy, Debug)]
pub struct Cpus {
    generator: usize,
    receiver: usize,
}

impl Cpus {
    /// Chooses the CPUs. The generator gets the CPU that the engine reserves for threads that block on disk I/O.
    fn chosen(programs: &Programs, directory: &Path) -> Result<Self> {
        let file = directory.join("topology.yaml");
        let config = format!("storage: {{directory: {}}}\n", directory.join("data").display());
        fs::write(&file, config).map_err(|error| Error::of_io(&file.to_string_lossy(), &error))?;
        let generator = left_cpu(&programs.eventstream, &file)?;
        match allowed_cpus().into_iter().find(|cpu| *cpu != generator) {
            Some(receiver) => Ok(Self { generator, receiver }),
            None => Err(Error::failed("this benchmark needs two CPUs, but only one is available")),
        }
    }
}

fn main() -> ExitCode {
    exit_code(run())
}

fn run() -> Result<()> {
    let directory = std::env::var_os(PROGRAMS_VARIABLE).map(PathBuf::from);
    let directory = directory.ok_or_else(|| Error::failed("start this benchmark with `cargo xtask bench e2e`"))?;
    let [eventstream, blast, walk, publish] =
        ["eventstream", "blast", "walk", "publish"].map(|name| directory.join(name));
    let programs = Programs { eventstream, blast, walk, publish };
    let stop = Stop::on_signals()?;
    if let Ok(options) = std::env::var(variables::NIC) {
        return nic::run(&options, &programs, &stop);
    }
    if let Ok(options) = std::env::var(variables::FLOOD) {
        return with_environment(&programs, &stop, |environment| raw::profile::run(&options, environment))?;
    }
    let (benchmark, all) = match std::env::var_os(variables::OVERLOAD) {
        Some(_) => ("overload", overload::CASES),
        None => ("e2e", case::CASES),
    };
    let (cases, names) = (select(&only(), all, |case| case.name)?, Vec::from_iter(all.iter().map(|case| case.name)));
    let length = if Effort::requested() == Effort::Quick { QUICK } else { FULL };
    let length = RunLength { rounds: rounds(length.rounds), ..length };
    let (mut run, mut failures) = (Run::start(benchmark), Vec::new());
    with_environment(&programs, &stop, |environment| {
        for case in cases {
            let length = if case.is_about_latency() && length.seconds > LATENCY_SECONDS {
                RunLength { rounds: LATENCY_ROUNDS_FACTOR * length.rounds, seconds: LATENCY_SECONDS }
            } else {
                length
            };
            for attempt in (1..=ATTEMPTS_MAX).take_while(|_| !stop.requested()) {
                println!("{}: {} rounds, {} candidates", case.name, length.rounds, case.candidates.len());
                match measure(environment, case, length) {
                    Ok(rows) => {
                        run.add(case.name, notes(case, length), rows);
                        break;
                    }
                    Err(error) => {
                        let failure = format!("{}, attempt {attempt} of {ATTEMPTS_MAX}: {error}", case.name);
                        println!("{failure}");
                        failures.push(failure);
                    }
                }
            }
            // A run that is killed keeps the cases that it has completed.
            run.store(&names)?;
        }
        Ok::<_, Error>(())
    })??;
    run.finish(&names)?;
    if failures.is_empty() { Ok(()) } else { Err(Error::failed(failures.join("\n"))) }
}

/// Creates the link and a temporary directory, runs `work`, and removes them.
fn with_environment<R>(programs: &Programs, stop: &Stop, work: impl FnOnce(&Environment<'_>) -> R) -> Result<R> {
    let testbed = Testbed::create(&Options::bench())?;
    receive_through_napi(&testbed)?;
    let scratch = TempDirectory::create(&testbed.namespace)?;
    let cpus = Cpus::chosen(programs, &scratch.0)?;
    Ok(work(&Environment { programs, link: &testbed, cpus, directory: scratch.0.join("round"), stop }))
}

/// Makes the link receive every packet through NAPI, as a NIC does. Without an XDP program, veth does that only if the
/// receiving end has GRO enabled and the sending end has TSO disabled.
fn receive_through_napi(link: &Link) -> Result<()> {
    capture(tool("ethtool").args(["-K", &link.iface, "gro", "on"]))?;
    capture(link.command(tool("ethtool").get_program()).args(["-K", &link.peer, "tso", "off"])).map(drop)
}

/// Measures every installed candidate of a case, and compares this project's receiver with the baselines.
fn measure(environment: &Environment<'_>, case: &Case, length: RunLength) -> Result<Vec<Row>> {
    if let Load::Raw(flood) = case.load {
        return Ok(compare(case, &raw::measure(environment, flood, case.candidates, Turns::of(length))?));
    }
    if case.load == Load::Broadcast {
        return broadcast::measure(environment, case, length);
    }
    let count = case.candidates.len();
    let mut rounds = vec![Vec::new(); count];
    for turn in 0..length.rounds {
        // Rotate the order each round, because the first measurement after a pause may run under different conditions.
        for index in (0..count).map(|step| (turn + step) % count) {
            let candidate = &case.candidates[index];
            if candidate.is_installed() {
                let round = environment.measure(case.load, candidate, length.seconds);
                rounds[index].push(round.map_err(|error| Error::failed(format!("{}: {error}", candidate.name)))?);
            }
        }
    }
    Ok(compare(case, &rounds))
}

fn compare(case: &Case, rounds: &[Vec<Round>]) -> Vec<Row> {
    let mut rows = Vec::new();
    let has_occurred = |loss: &&Metric| rounds.iter().flatten().any(|round| (loss.of)(round) > Some(0.0));
    for metric in case.metrics.iter().chain(LOSSES.iter().filter(has_occurred)) {
        let values = |index: usize| rounds[index].iter().filter_map(metric.of).collect::<Vec<_>>();
        let ours = values(0);
        if ours.is_empty() {
            continue;
        }
        for (index, candidate) in case.candidates.iter().enumerate().skip(1) {
            let what = (case.name, metric.name, metric.unit);
            rows.push(Row::of_rounds(what, &ours, candidate.name, &values(index), metric.better));
        }
    }
    rows
}

fn notes(case: &Case, length: RunLength) -> Notes {
    let method = if let Load::Raw(_) = case.load {
        let Turns { count, seconds } = Turns::of(length);
        format!("Turns: {count}, of {seconds} s each. Throughput includes the generator, which shares the CPU.")
    } else {
        format!("Rounds: {}, of {} s each.", length.rounds, length.seconds)
    };
    let mut settings = vec![format!("{} {method}", case.about)];
    for (index, candidate) in case.candidates.iter().enumerate() {
        let ours = if index == 0 { " (ours)" } else { "" };
        settings.push(format!("{}{ours}: {}.", candidate.name, candidate.settings()));
    }
    let versions: BTreeSet<String> = case.candidates.iter().filter_map(Candidate::version).collect();
    Notes { versions: versions.into_iter().collect(), settings }
}

/// A temporary directory with a fixed name, so that a later run replaces any files left by a killed run.
struct TempDirectory(PathBuf);

impl TempDirectory {
    fn create(name: &str) -> Result<Self> {
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?;
        Ok(Self(path))
    }
}

impl Drop for TempDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
