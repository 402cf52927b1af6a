//! `cargo xtask bench`: measurements beside alternatives, as tables.
//!
//! Most benchmarks are programs that measure and write rows, and are built and run here; `e2e` lets programs run against each
//! other and makes the rows itself. Rows become what is printed, the JSON file and a page under docs/results, in which no
//! number is typed by hand.

pub mod e2e;
pub mod program;
mod results;
pub mod row;
mod setting;
mod table;

use std::path::PathBuf;

use crate::Result;

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Bench {
    /// Measure the lock-free core, each structure beside crates for the same job. Takes about four minutes.
    Micro(Arguments),
    /// Measure the engine's stages on one thread, fed from memory, beside a plain loop for the same work. Takes about a minute.
    Core(Arguments),
    /// Measure the whole engine on a veth link, beside bare receivers and the kernel's sockets. Takes about twenty minutes.
    E2e(Arguments),
    /// Measure the client libraries and commands, beside the clients of NATS JetStream. Takes about three minutes.
    Clients(Arguments),
    /// Measure the engine with ten times the topics, connections, subscriptions, durable names and log. Takes about three minutes.
    Growth(Arguments),
}

#[derive(Clone, Debug, clap::Args)]
pub struct Arguments {
    /// Write the rows as JSON: an array of {case, metric, unit, ours, baseline, baseline_value, ratio} and quartiles.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Run fewer and shorter rounds, for a first look.
    #[arg(long)]
    quick: bool,
    /// Run only the cases whose names contain this, such as spsc or topics.
    #[arg(long, value_name = "TEXT")]
    only: Option<String>,
    /// Write the results to docs/results, which README.md links to.
    #[arg(long, conflicts_with_all = ["quick", "only"])]
    readme: bool,
}

pub fn run(bench: &Bench) -> Result<()> {
    match bench {
        Bench::Micro(arguments) => program::run("micro", arguments),
        Bench::Core(arguments) => program::run("core", arguments),
        Bench::Clients(arguments) => program::run_with_engine("clients", arguments),
        Bench::Growth(arguments) => program::run_with_engine("growth", arguments),
        Bench::E2e(arguments) => e2e::run(arguments),
    }
}
