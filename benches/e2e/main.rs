//! End-to-end benchmark (`cargo xtask bench e2e`). Compares the engine with alternatives over a dedicated veth link and
//! over loopback TCP.
//!
//! ```text
//!   case ─► round      one measurement, by default of datagrams over the link
//!            ├ stream  messages over TCP, to the engine or a third-party server (server)
//!            ├ syslog  syslog over UDP, to the engine or a third-party collector (collector)
//!            ├ engine  the engine as a receiver
//!            └ child   child process management
//! ```
//!
//! A round measures each candidate of a case once. Each gets a new receiver process and the same load, generated on
//! another CPU. Results are compared within a round.

mod case;
mod child;
mod collector;
mod engine;
mod round;
mod server;
mod syslog;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use eventstream_harness::row::{Better, Row};
use eventstream_harness::{Run, exit_code, is_quick, only};
use eventstream_support::cpus::{allowed_cpus, left_cpu};
use eventstream_support::load::generator::Generator;
use eventstream_support::load::{Kind, Target, producer};
use eventstream_support::process::tool;
use eventstream_support::signals::Stop;
use eventstream_support::testbed::{Link, Options, Testbed};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result, TCP_PORT, UDP_PORT, process};

use self::case::{Candidate, Case, Load, Receiver};
use self::round::{Environment, Round};

/// Paths of the binaries that a measurement needs.
#[derive(Clone, Debug)]
pub struct Programs {
    pub eventstream: PathBuf,
    pub blast: PathBuf,
    pub walk: PathBuf,
    pub publish: PathBuf,
}

/// Number of rounds, and the duration of each measurement.
#[derive(Clone, Copy, Debug)]
pub struct RunLength {
    pub rounds: usize,
    pub seconds: f64,
}

const FULL: RunLength = RunLength { rounds: 7, seconds: 1.5 };
const QUICK: RunLength = RunLength { rounds: 2, seconds: 0.5 };

/// CPU assignment. The generator's CPU also handles the receiver's softirqs, and the receiver has a dedicated CPU.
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
            None => Err(Error::failed(
                "this benchmark needs two CPUs, one for the generator and one for the receiver, but only one is \
             available",
            )),
        }
    }
}

/// A metric computed from each measurement.
struct Metric {
    name: &'static str,
    unit: &'static str,
    better: Better,
    /// Extracts the value, or returns `None` if the metric does not apply.
    of: fn(&Round) -> Option<f64>,
}

const METRICS: &[Metric] = &[
    Metric { name: "throughput", unit: "M/s", better: Better::More, of: |round| round.throughput },
    Metric { name: "delivered", unit: "%", better: Better::More, of: |round| Some(round.delivered) },
    Metric { name: "busy", unit: "%", better: Better::Less, of: |round| Some(round.busy) },
    Metric { name: "CPU", unit: "ns/event", better: Better::Less, of: |round| Some(round.cpu) },
    Metric { name: "p50", unit: "µs", better: Better::Less, of: |round| Some(round.latency?.p50) },
    Metric { name: "p99", unit: "µs", better: Better::Less, of: |round| Some(round.latency?.p99) },
    Metric { name: "records per sync", unit: "", better: Better::More, of: |round| round.records_per_sync },
];

fn main() -> ExitCode {
    exit_code(run())
}

fn run() -> Result<()> {
    let cases = case::select(&only());
    if cases.is_empty() {
        let names: Vec<&str> = case::CASES.iter().map(|case| case.name).collect();
        return Err(Error::failed(format!("--only matches no case; the available cases are {}", names.join(", "))));
    }
    let directory = std::env::var_os(PROGRAMS_VARIABLE).map(PathBuf::from);
    let directory = directory.ok_or_else(|| Error::failed("start this benchmark with `cargo xtask bench e2e`"))?;
    let [eventstream, blast, walk, publish] =
        ["eventstream", "blast", "walk", "publish"].map(|name| directory.join(name));
    let programs = Programs { eventstream, blast, walk, publish };
    let run = Run::start("e2e");
    let stop = Stop::on_signals()?;
    let run_length = if is_quick() { QUICK } else { FULL };
    let (rows, failures, generator) = measure(&programs, &cases, run_length, &stop)?;
    let mut others = others(&cases);
    others.extend(generator.map(|kind| format!("load generator `{}`", kind.name())));
    let run = run.beside(others);
    run.report(&rows)?;
    if failures.is_empty() { run.publish(&rows) } else { Err(Error::failed(failures.join("; "))) }
}

/// Returns the names and versions of the third-party programs that these cases use.
fn others(cases: &[&Case]) -> Vec<String> {
    let described = |candidate: &Candidate| match candidate.receiver {
        Receiver::Server(server) => Some(server.described()),
        Receiver::Collector(collector) => Some(collector.described()),
        Receiver::Engine(_) | Receiver::Walk(_) | Receiver::Disk(_) => None,
    };
    let mut others: Vec<String> = cases.iter().flat_map(|case| case.candidates).filter_map(described).collect();
    others.sort_unstable();
    others.dedup();
    others
}

/// Returns the rows of the cases that could be measured, the errors of the others, and the generator used for maximum load.
fn measure(
    programs: &Programs,
    cases: &[&Case],
    run_length: RunLength,
    stop: &Stop,
) -> Result<(Vec<Row>, Vec<String>, Option<Kind>)> {
    let testbed = Testbed::create(&Options::bench())?;
    prepare(&testbed)?;
    let directory = TempDirectory::create(&testbed)?;
    let cpus = Cpus::chosen(programs, &directory.0)?;
    let fastest = fastest(programs, cases, &testbed)?;
    let environment = Environment { programs, link: &testbed, cpus, fastest, directory: directory.0.clone(), stop };
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for (number, case) in cases.iter().enumerate() {
        let run_length = case.run_length(run_length);
        println!("{}: {} rounds, {} candidates", case.name, run_length.rounds, case.candidates.len());
        match rounds(&environment, case, run_length, number) {
            Ok(rounds) => rows.extend(compare(case, &rounds)),
            Err(error) => failures.push(format!("{}: {error}", case.name)),
        }
        if stop.requested() {
            break;
        }
    }
    Ok((rows, failures, fastest))
}

/// Returns the fastest available generator, if any case uses live frames.
fn fastest(programs: &Programs, cases: &[&Case], link: &Link) -> Result<Option<Kind>> {
    if !cases.iter().any(|case| matches!(case.load, Load::Datagrams { kind: Kind::TestRun, .. })) {
        return Ok(None);
    }
    let target = Target { link: Some(link.clone()), udp_port: UDP_PORT, tcp_port: TCP_PORT };
    let generator = Generator::fastest(&programs.blast, &target)?;
    println!("{generator}");
    Ok(Some(generator.kind))
}

/// Enables GRO on the link. A veth interface only receives in-kernel frames in NAPI mode, which requires either an XDP
/// program or GRO.
fn prepare(link: &Link) -> Result<()> {
    process::capture(tool("ethtool").args(["-K", &link.iface, "gro", "on"])).map(drop)
}

/// Returns whether the candidate is a third-party program that is not installed.
fn is_absent(candidate: &Candidate) -> bool {
    match candidate.receiver {
        Receiver::Server(server) => server.program().is_none(),
        Receiver::Collector(collector) => collector.program().is_none(),
        Receiver::Engine(_) | Receiver::Walk(_) | Receiver::Disk(_) => false,
    }
}

/// Returns each candidate's results per round. The list is empty for a candidate that is not installed.
fn rounds(environment: &Environment, case: &Case, run_length: RunLength, number: usize) -> Result<Vec<Vec<Round>>> {
    let count = case.candidates.len();
    let mut rounds = vec![Vec::new(); count];
    for turn in 0..run_length.rounds {
        // Rotate the order each round, because the first measurement after a pause may run under different conditions.
        for index in (0..count).map(|step| (turn + step) % count) {
            let candidate = &case.candidates[index];
            if is_absent(candidate) {
                continue;
            }
            let producer = producer(number, turn);
            let round = environment
                .measure(case, candidate, run_length.seconds, producer)
                .map_err(|error| Error::failed(format!("{}: {error}", candidate.name)))?;
            rounds[index].push(round);
        }
    }
    Ok(rounds)
}

fn compare(case: &Case, rounds: &[Vec<Round>]) -> Vec<Row> {
    let mut rows = Vec::new();
    for metric in METRICS {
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

/// A temporary directory named after the testbed, so that a later run replaces any files left by a killed run.
struct TempDirectory(PathBuf);

impl TempDirectory {
    fn create(link: &Link) -> Result<Self> {
        let path = std::env::temp_dir().join(&link.namespace);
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
