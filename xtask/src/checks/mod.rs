//! `cargo xtask check`, `test` and `verify`: run lists of steps, and print each step's time and the totals.
//!
//! A step or test that cannot run on this machine counts as skipped. In CI, a skip fails unless [`skips`] allows it.

mod c;
mod javascript;
mod lints;
mod packages;
mod python;
mod runner;
mod skips;
mod steps;

use std::fmt::Write as _;
use std::time::Instant;

use eventstream_support::{Error, Result};

use crate::build::TEST_FEATURES;
use crate::outcome::Outcome;
use crate::setup::{Installer, Purpose};
use steps::Step;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Filter {
    /// Run only the tests whose names contain this string.
    filter: Option<String>,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Check {
    /// Build and test only this crate, such as `dispatch`. Any other word selects the tests whose names contain it.
    #[arg(value_name = "CRATE")]
    word: Option<String>,
}

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Verify {
    /// Run only this step.
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(steps::VERIFY.iter().chain(steps::FULL).map(|step| step.name)))]
    step: Option<String>,
    #[arg(long, help = full_help())]
    full: bool,
}

fn full_help() -> String {
    let names = Vec::from_iter(steps::FULL.iter().map(|step| step.name));
    format!("Run the long form of each step, and add these steps: {}", names.join(", "))
}

/// Settings for the steps of one command.
#[derive(Clone, Debug)]
struct Context {
    installer: Installer,
    /// Cargo features for every build. They determine which system packages are required.
    features: &'static str,
    /// The package of `check CRATE`, which only its steps use.
    package: &'static str,
    filter: Option<String>,
    is_full: bool,
    /// Whether a skip counts as a failure unless it is on the allowlist.
    is_strict: bool,
}

impl Context {
    fn new(installer: Installer, features: &'static str) -> Self {
        Self { installer, features, package: "", filter: None, is_full: false, is_strict: false }
    }
}

/// Returns whether this is a CI run.
pub fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|value| value == "true" || value == "1")
}

/// Runs the fast checks for the edit-test cycle. Installs nothing and needs no privileges.
pub fn check(arguments: Check) -> Result<()> {
    let installer = Installer::FORBIDDEN;
    installer.ensure(&[Purpose::Run, Purpose::Gateway])?;
    let context = Context::new(installer, "");
    match arguments.word.as_deref().map_or(Ok(None), packages::named)? {
        Some(package) => run(steps::CHECK_PACKAGE, &Context { package, ..context }),
        None => run(steps::CHECK, &Context { filter: arguments.word, ..context }),
    }
}

pub fn test(arguments: Filter, installer: Installer, is_strict: bool) -> Result<()> {
    installer.ensure(Purpose::TESTS)?;
    run(steps::TEST, &Context { filter: arguments.filter, is_strict, ..Context::new(installer, TEST_FEATURES) })
}

pub fn verify(arguments: &Verify, installer: Installer, is_strict: bool) -> Result<()> {
    installer.ensure(Purpose::TESTS)?;
    let is_selected = |step: &&Step| arguments.step.as_ref().is_none_or(|name| name == step.name);
    let full = if arguments.full || arguments.step.is_some() { steps::FULL } else { &[] };
    let selected: Vec<Step> = steps::VERIFY.iter().chain(full).filter(is_selected).copied().collect();
    run(&selected, &Context { is_full: arguments.full, is_strict, ..Context::new(installer, TEST_FEATURES) })
}

fn run(steps: &[Step], context: &Context) -> Result<()> {
    let mut total = Outcome::default();
    let mut table = format!("{:<12}{:<9}{:>10}{:>10}\n", "step", "result", "time", "CPU");
    let all = Stopwatch::start();
    for (index, step) in steps.iter().enumerate() {
        println!("\n[{}/{}] {}: {}", index + 1, steps.len(), step.name, step.about);
        let stopwatch = Stopwatch::start();
        let mut outcome = step.outcome(context);
        if context.is_strict {
            skips::enforce(step.name, context.is_full, &mut outcome);
        }
        let result = match (outcome.failed, outcome.passed) {
            (0, 0) => "skipped",
            (0, _) => "ok",
            _ => "FAILED",
        };
        let _ = writeln!(table, "{:<12}{result:<9}{stopwatch}", step.name);
        for line in outcome.failures.iter_mut().chain(&mut outcome.skipped) {
            *line = format!("{}: {line}", step.name);
        }
        total += outcome;
    }
    print!("\n{table}{:<21}{all}\n\n{total}", "total");
    if total.failed == 0 { Ok(()) } else { Err(Error::Reported) }
}

/// Measures elapsed time, and the CPU time of child processes.
struct Stopwatch {
    started: Instant,
    cpu_seconds: f64,
}

impl Stopwatch {
    fn start() -> Self {
        Self { started: Instant::now(), cpu_seconds: children_cpu_seconds() }
    }
}

impl std::fmt::Display for Stopwatch {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (elapsed, cpu) = (self.started.elapsed().as_secs_f64(), children_cpu_seconds() - self.cpu_seconds);
        write!(out, "{elapsed:>8.1} s{cpu:>8.1} s")
    }
}

/// Returns the user and system time of all children that have exited: `cutime` and `cstime` in proc_pid_stat(5).
fn children_cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace();
    let ticks: u64 = fields.skip(13).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}
