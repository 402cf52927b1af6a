//! `cargo xtask bench`: builds and runs one of the benchmarks in `benches`, along with any binaries that it needs.

use std::path::PathBuf;

use eventstream_support::process::{cargo, visible};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result};

use crate::build::{self, Tools};
use crate::setup::{Installer, Purpose};

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Bench {
    /// Compare the lock-free data structures with equivalent crates. Takes about four minutes.
    Micro(Arguments),
    /// Compare the engine's stages with a plain loop, on one thread with in-memory input. Takes about a minute.
    Core(Arguments),
    /// Compare the whole engine with minimal receivers and kernel sockets on a veth link. Takes about twenty minutes.
    E2e(Arguments),
    /// Compare the client libraries and commands with the NATS JetStream clients. Takes about three minutes.
    Clients(Arguments),
    /// Measure how the engine scales with ten times the topics, connections, subscriptions, durable subscriptions or
    /// log size. Takes about three minutes.
    Growth(Arguments),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Write the results to this file as a JSON array of {case, metric, unit, ours, baseline, baseline_value, ratio},
    /// with quartiles.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Run fewer and shorter rounds for a rough result.
    #[arg(long)]
    quick: bool,
    /// Run only the cases whose names contain this text, such as spsc or topics.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Write the results to docs/results, which README.md links to.
    #[arg(long, conflicts_with_all = ["quick", "only"])]
    readme: bool,
}

pub fn run(bench: &Bench, installer: Installer) -> Result<()> {
    let (target, tools, arguments): (&[&str], _, _) = match bench {
        Bench::Micro(arguments) => (&["bench", "--bench", "micro"], None, arguments),
        Bench::Core(arguments) => (&["bench", "--bench", "core"], None, arguments),
        Bench::Clients(arguments) => (&["bench", "--bench", "clients"], Some(Tools::Blast), arguments),
        Bench::Growth(arguments) => (&["bench", "--bench", "growth"], Some(Tools::Blast), arguments),
        Bench::E2e(arguments) => (&["run", "--release", "--bin", "e2e"], Some(Tools::All), arguments),
    };
    installer.ensure(&[Purpose::Run])?;
    let binaries = tools.map(|tools| build::release(installer, tools, true)).transpose()?;
    let mut command = cargo();
    // The options after `--` are for criterion.
    command.args(target).args(["--package", "eventstream-benches", "--", "--quiet", "--noplot"]);
    command.envs(binaries.as_ref().and_then(|built| built.eventstream.parent()).map(|path| (PROGRAMS_VARIABLE, path)));
    // The benchmark runs in another directory. `eventstream-harness` reads these variables.
    let json =
        arguments.json.as_ref().map(std::path::absolute).transpose().map_err(|error| Error::of_io("--json", &error))?;
    command.envs(json.map(|path| ("EVENTSTREAM_BENCH_RESULTS", path)));
    command.envs(arguments.only.as_ref().map(|only| ("EVENTSTREAM_BENCH_ONLY", only)));
    command.envs(arguments.quick.then_some(("EVENTSTREAM_BENCH_QUICK", "1")));
    command.envs(arguments.readme.then_some(("EVENTSTREAM_BENCH_README", "1")));
    visible(&mut command)
}
