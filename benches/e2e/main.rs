//! `cargo xtask bench e2e`: the engine beside what one would otherwise do, on a veth link of its own, and over TCP on
//! loopback.
//!
//! ```text
//!   case ─► round      one measurement, of datagrams over the link
//!            ├ stream  or of messages over TCP, to the engine or to others' servers (server)
//!            ├ syslog  or of syslog messages over UDP, to the engine or to others' collectors (collector)
//!            ├ engine  the engine as a receiver
//!            └ child   a program that takes part
//! ```
//!
//! A round measures every contestant of a case once, in turns, each with a receiver of its own and the same load from
//! another CPU. What is compared are the figures within a round.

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

use self::case::{Case, Contestant, Load, Receiver};
use self::round::{Place, Round};

/// The programs a measurement needs.
#[derive(Clone, Debug)]
pub struct Programs {
    pub eventstream: PathBuf,
    pub blast: PathBuf,
    pub walk: PathBuf,
    pub publish: PathBuf,
}

/// How much is measured.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    pub rounds: usize,
    pub seconds: f64,
}

const FULL: Extent = Extent { rounds: 7, seconds: 1.5 };
const QUICK: Extent = Extent { rounds: 2, seconds: 0.5 };

/// The generator's CPU does the receiver's softirqs as well; the receiver has its own to itself.
#[derive(Clone, Copy, Debug)]
pub struct Cpus {
    generator: usize,
    receiver: usize,
}

impl Cpus {
    /// The generator has the one that the engine would leave to who waits for the disk.
    fn chosen(programs: &Programs, folder: &Path) -> Result<Self> {
        let file = folder.join("topology.yaml");
        let config = format!("storage: {{directory: {}}}\n", folder.join("data").display());
        fs::write(&file, config).map_err(|error| Error::of_io(&file.to_string_lossy(), &error))?;
        let generator = left_cpu(&programs.eventstream, &file)?;
        match allowed_cpus().into_iter().find(|cpu| *cpu != generator) {
            Some(receiver) => Ok(Self { generator, receiver }),
            None => Err(Error::failed("generator and receiver need a CPU each, and there is only one")),
        }
    }
}

/// A figure of every measurement.
struct Metric {
    name: &'static str,
    unit: &'static str,
    better: Better,
    /// `None` where it means nothing.
    of: fn(&Round) -> Option<f64>,
}

const METRICS: &[Metric] = &[
    Metric { name: "throughput", unit: "M/s", better: Better::More, of: |round| round.throughput },
    Metric { name: "delivered", unit: "%", better: Better::More, of: |round| Some(round.delivered) },
    Metric { name: "busy", unit: "%", better: Better::Less, of: |round| Some(round.busy) },
    Metric { name: "CPU", unit: "ns/event", better: Better::Less, of: |round| Some(round.cpu) },
    Metric { name: "p50", unit: "µs", better: Better::Less, of: |round| Some(round.latency?.p50) },
    Metric { name: "p99", unit: "µs", better: Better::Less, of: |round| Some(round.latency?.p99) },
    Metric { name: "records a sync", unit: "", better: Better::More, of: |round| round.together },
];

fn main() -> ExitCode {
    exit_code(run())
}

fn run() -> Result<()> {
    let cases = case::select(&only());
    if cases.is_empty() {
        let names: Vec<&str> = case::CASES.iter().map(|case| case.name).collect();
        return Err(Error::failed(format!("--only: no case has that in its name; there are {}", names.join(", "))));
    }
    let directory = std::env::var_os(PROGRAMS_VARIABLE).map(PathBuf::from);
    let directory = directory.ok_or_else(|| Error::failed("start this benchmark with `cargo xtask bench e2e`"))?;
    let [eventstream, blast, walk, publish] =
        ["eventstream", "blast", "walk", "publish"].map(|name| directory.join(name));
    let programs = Programs { eventstream, blast, walk, publish };
    let run = Run::start("e2e");
    let stop = Stop::on_signals()?;
    let extent = if is_quick() { QUICK } else { FULL };
    let (rows, failures, generator) = measure(&programs, &cases, extent, &stop)?;
    let mut others = others(&cases);
    others.extend(generator.map(|kind| format!("load by `{}`", kind.name())));
    let run = run.beside(others);
    run.report(&rows)?;
    if failures.is_empty() { run.publish(&rows) } else { Err(Error::failed(failures.join("; "))) }
}

/// Others' programs in these cases, with their versions.
fn others(cases: &[&Case]) -> Vec<String> {
    let described = |contestant: &Contestant| match contestant.receiver {
        Receiver::Server(server) => Some(server.described()),
        Receiver::Collector(collector) => Some(collector.described()),
        Receiver::Engine(_) | Receiver::Walk(_) | Receiver::Disk(_) => None,
    };
    let mut others: Vec<String> = cases.iter().flat_map(|case| case.contestants).filter_map(described).collect();
    others.sort_unstable();
    others.dedup();
    others
}

/// Returns the rows of the cases that could be measured, the errors of the others, and the generator used for maximum load.
fn measure(
    programs: &Programs,
    cases: &[&Case],
    extent: Extent,
    stop: &Stop,
) -> Result<(Vec<Row>, Vec<String>, Option<Kind>)> {
    let testbed = Testbed::create(&Options::bench())?;
    prepare(&testbed)?;
    let folder = Folder::create(&testbed)?;
    let cpus = Cpus::chosen(programs, &folder.0)?;
    let fastest = fastest(programs, cases, &testbed)?;
    let place = Place { programs, link: &testbed, cpus, fastest, folder: folder.0.clone(), stop };
    let (mut rows, mut failures) = (Vec::new(), Vec::new());
    for (number, case) in cases.iter().enumerate() {
        let extent = case.extent(extent);
        println!("{}: {} rounds of {}", case.name, extent.rounds, case.contestants.len());
        match rounds(&place, case, extent, number) {
            Ok(rounds) => rows.extend(compare(case, &rounds)),
            Err(error) => failures.push(format!("{}: {error}", case.name)),
        }
        if stop.requested() {
            break;
        }
    }
    Ok((rows, failures, fastest))
}

/// What takes the place of live frames, if a case has them.
fn fastest(programs: &Programs, cases: &[&Case], link: &Link) -> Result<Option<Kind>> {
    if !cases.iter().any(|case| matches!(case.load, Load::Datagrams { kind: Kind::TestRun, .. })) {
        return Ok(None);
    }
    let target = Target { link: Some(link.clone()), udp_port: UDP_PORT, tcp_port: TCP_PORT };
    let generator = Generator::fastest(&programs.blast, &target)?;
    println!("{generator}");
    Ok(Some(generator.kind))
}

/// In-kernel frames are taken by a veth end only that polls: one with an XDP program or, for the kernel's sockets, GRO.
fn prepare(link: &Link) -> Result<()> {
    process::capture(tool("ethtool").args(["-K", &link.iface, "gro", "on"])).map(drop)
}

/// Whether it has to be left out, being another's and not installed.
fn is_absent(contestant: &Contestant) -> bool {
    match contestant.receiver {
        Receiver::Server(server) => server.program().is_none(),
        Receiver::Collector(collector) => collector.program().is_none(),
        Receiver::Engine(_) | Receiver::Walk(_) | Receiver::Disk(_) => false,
    }
}

/// The figures of each contestant, round by round; none of one that is absent.
fn rounds(place: &Place, case: &Case, extent: Extent, number: usize) -> Result<Vec<Vec<Round>>> {
    let count = case.contestants.len();
    let mut rounds = vec![Vec::new(); count];
    for turn in 0..extent.rounds {
        // Each round starts with another contestant, because the first one after a pause may meet different conditions.
        for index in (0..count).map(|step| (turn + step) % count) {
            let contestant = &case.contestants[index];
            if is_absent(contestant) {
                continue;
            }
            let producer = producer(number, turn);
            let round = place
                .measure(case, contestant, extent.seconds, producer)
                .map_err(|error| Error::failed(format!("{}: {error}", contestant.name)))?;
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
        for (index, contestant) in case.contestants.iter().enumerate().skip(1) {
            let what = (case.name, metric.name, metric.unit);
            rows.push(Row::of_rounds(what, &ours, contestant.name, &values(index), metric.better));
        }
    }
    rows
}

/// Named by the testbed, so that what a killed run left is found and replaced by the next of that name.
struct Folder(PathBuf);

impl Folder {
    fn create(link: &Link) -> Result<Self> {
        let path = std::env::temp_dir().join(&link.namespace);
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))?;
        Ok(Self(path))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
