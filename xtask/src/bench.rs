//! `cargo xtask bench`: builds and runs one of the benchmarks, along with any binaries that it needs.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::value_parser;
use eventstream_harness::{Setting, exactly, gateway, pages, variables};
use eventstream_support::process::{cargo, visible, workspace_root};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result, recipe};
use serde_json::{Value, json};

use crate::build::{self, Build, Profile};
use crate::setup::{Installer, Purpose};

/// The cases for ClickHouse and Parquet download their servers and baselines only in a full run.
const FULL_RUN: &str = "EVENTSTREAM_TEST_FULL";
const E2E: &[&str] = &["run", "--release", "--bin", "e2e"];
/// The cases of `bench storage` in which the benchmark itself is the timed client, and so must be optimized.
const TIMED_CLIENT_CASES: [&str; 2] = ["ingest", "replay"];

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Bench {
    /// Measure and store every figure of the targets, the README and the manual. Takes about 25 minutes.
    Targets(Targets),
    /// Compare whole jobs with nfcapd, rsyslog, collectd and statsd, at light and heavy loads. Takes about four minutes.
    Jobs(Arguments),
    /// Compare the lock-free data structures with equivalent crates. Takes about four minutes.
    Micro(Arguments),
    /// Compare the engine's stages with a plain loop, on one thread with in-memory input. Takes about a minute.
    Core(Arguments),
    /// Compare the whole engine with other collectors, NATS, Redis and minimal receivers. Takes about 15 minutes per round.
    E2e(Rounds),
    /// Keep one engine of `bench e2e` under a flood of raw frames, as a load for `cargo xtask profile`.
    Flood(Flood),
    /// Count what the engine, nfcapd and rsyslog store during floods and stalls. Takes about five minutes per round.
    Overload(Rounds),
    /// Compare the gateway with the native protocol, and its bridges with each target's own client. Downloads
    /// ClickHouse and DuckDB, and takes over four minutes.
    Gateway(Arguments),
    /// Measure each recipe's CPU time per event, and find the thread that limits it. Downloads ClickHouse, and takes
    /// about seven minutes.
    Recipes(Arguments),
    /// Compare the client libraries and commands with the NATS JetStream clients. Takes about four minutes per round.
    Clients(Rounds),
    /// Measure how the engine scales with ten times the topics, connections, subscriptions, durable subscriptions or
    /// log size. Takes about three minutes.
    Growth(Arguments),
    /// Measure the disk use and the cost of compression, the startup time and searches. Takes about 13 minutes.
    Storage(Arguments),
    /// Count the messages that the engine and rsyslog lose in twenty restarts under load. Takes about three minutes.
    Restart(Arguments),
    /// Measure the lossless rate and the CPU time per packet between two hosts, for AF_XDP and for the socket.
    #[command(subcommand)]
    Nic(Nic),
    /// Rewrite the manual's generated text from the results in docs/results, without measuring anything.
    Pages,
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
    /// Run only the cases whose names contain one of these comma-separated strings, such as syslog,tcp.
    #[arg(long, value_name = "TEXTS")]
    only: Option<String>,
    /// Store the results in docs/results, and update the figures in README.md and the manual. Cases that are not run
    /// keep their results.
    #[arg(long, conflicts_with = "quick")]
    readme: bool,
}

impl Arguments {
    fn may_select(&self, cases: &[&str]) -> bool {
        let mut texts = self.only.as_deref().unwrap_or_default().split(',');
        texts.any(|text| cases.iter().any(|case| case.contains(text.trim_start_matches('='))))
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct Targets {
    /// Run fewer and shorter rounds, and store nothing.
    #[arg(long)]
    quick: bool,
    /// Run only the cases whose names contain one of these comma-separated strings, such as jobs/files,latency.
    #[arg(long, value_name = "TEXTS", default_value = "", hide_default_value = true)]
    only: String,
}

impl Targets {
    /// Returns the selected cases, as `benchmark/case`.
    fn cases(&self) -> Result<Vec<String>> {
        let published = pages::published(&workspace_root())?;
        let paths = published.iter().flat_map(|(name, cases)| cases.iter().map(move |case| format!("{name}/{case}")));
        let paths = Vec::from_iter(paths);
        Ok(eventstream_harness::select(&self.only, &paths, String::as_str)?.into_iter().cloned().collect())
    }

    /// Returns the benchmark runs that measure the selected cases.
    fn runs(&self) -> Result<Vec<Bench>> {
        let selected = self.cases()?;
        let recipes = recipe::names();
        let mut commands: Vec<(&str, Vec<&str>)> = Vec::new();
        for (benchmark, case) in selected.iter().filter_map(|path| path.split_once('/')) {
            // `bench jobs` has only the cases with a specialist. The others are named after their recipes.
            let command = if recipes.iter().any(|recipe| recipe == case) { "recipes" } else { benchmark };
            match commands.iter_mut().find(|(known, _)| *known == command) {
                Some((_, cases)) => cases.push(case),
                None => commands.push((command, vec![case])),
            }
        }
        commands.iter().map(|(command, cases)| self.bench(command, cases)).collect()
    }

    /// Returns the run of `bench COMMAND` that measures `cases`.
    fn bench(&self, command: &str, cases: &[&str]) -> Result<Bench> {
        let arguments = Arguments { json: None, quick: self.quick, only: Some(exactly(cases)), readme: !self.quick };
        Ok(match command {
            "jobs" => Bench::Jobs(arguments),
            "recipes" => Bench::Recipes(arguments),
            "overload" => Bench::Overload(Rounds { arguments, rounds: None }),
            "e2e" => Bench::E2e(Rounds { arguments, rounds: None }),
            "clients" => Bench::Clients(Rounds { arguments, rounds: None }),
            "gateway" => Bench::Gateway(arguments),
            "core" => Bench::Core(arguments),
            "growth" => Bench::Growth(arguments),
            "storage" => Bench::Storage(arguments),
            "restart" => Bench::Restart(arguments),
            "micro" => Bench::Micro(arguments),
            _ => return Err(Error::failed(format!("docs/results has results of {command}, which is no benchmark"))),
        })
    }

    /// Runs every benchmark, even if an earlier one fails. Also fails if a case keeps a result from another commit.
    fn measure(&self, installer: Installer) -> Result<()> {
        let failures = self.runs()?.into_iter().filter_map(|bench| run(&bench, installer).err());
        let mut failures = Vec::from_iter(failures.map(|error| error.to_string()));
        if !self.quick {
            println!("\nSee docs/results/targets.md for the targets that are met and missed.");
            let commit = Setting::of_machine().commit;
            let cases = self.cases()?;
            let missing = pages::not_measured_at(&workspace_root(), &commit, &cases)?.join(",");
            if !missing.is_empty() {
                failures.push(format!("some cases have no result from commit {commit}; pass `--only {missing}`"));
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(Error::failed(failures.join("\n"))) }
    }
}

/// Arguments of the benchmarks whose rounds are long.
#[derive(Clone, Debug, clap::Args)]
pub struct Rounds {
    #[command(flatten)]
    arguments: Arguments,
    /// Number of times to measure each candidate. The result page shows it [default: 3, or 1 with --quick]
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..))]
    rounds: Option<u8>,
}

impl Rounds {
    /// Passes the number of rounds to `command`. Returns it with the other arguments.
    fn apply(&self, mut command: Command) -> (Command, &Arguments) {
        command.envs(self.rounds.map(|rounds| (variables::ROUNDS, rounds.to_string())));
        (command, &self.arguments)
    }

    /// Returns the runs for `bench e2e` if `--only` names `job_files`, an alias of `files_heavy` in `bench jobs`.
    fn split_at_job_files(&self) -> Option<Vec<Bench>> {
        let is_alias = |text: &&str| text.contains("file") && "job_files".contains(text);
        let (aliases, others): (Vec<_>, Vec<_>) = self.arguments.only.as_ref()?.split(',').partition(is_alias);
        let with = |only| Arguments { only: Some(only), ..self.arguments.clone() };
        let mut runs = vec![Bench::Jobs(with(exactly(&["files_heavy"])))];
        runs.extend((!others.is_empty()).then(|| Bench::E2e(Rounds { arguments: with(others.join(",")), ..*self })));
        (!aliases.is_empty()).then_some(runs)
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct Flood {
    /// The case: xdp_1ev, xdp_1sender, xdp_23ev, xdp_syslog or input_1ev.
    #[arg(long, value_name = "NAME", default_value = "xdp_1ev")]
    case: String,
    /// The candidate, such as "engine, socket" [default: the engine with AF_XDP]
    #[arg(long, value_name = "NAME")]
    candidate: Option<String>,
    /// Duration of the flood.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = value_parser!(u16).range(1..=600))]
    seconds: u16,
}

#[derive(Clone, Debug, clap::Subcommand)]
pub enum Nic {
    /// Run this first, as root, on the host to measure. It waits for one sender.
    Receive(NicLink),
    /// Run this as root on the other host. It floods the receiver and prints the results.
    Send {
        #[command(flatten)]
        link: NicLink,
        /// The receiver's IPv4 address.
        #[arg(long, value_name = "IP")]
        dst: Ipv4Addr,
        /// MAC address of the next hop, if a router is between the hosts [default: the receiver's]
        #[arg(long, value_name = "MAC")]
        dst_mac: Option<String>,
        /// Confirm that you may flood this network. Required on a physical NIC.
        #[arg(long)]
        i_own_this_network: bool,
        /// Size of each Ethernet frame, including its check sequence.
        #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(64..=1518))]
        packet_bytes: u16,
        /// Duration of each trial.
        #[arg(long, value_name = "S", default_value_t = 2, value_parser = value_parser!(u8).range(1..=60))]
        seconds: u8,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct NicLink {
    /// The interface that connects the two hosts.
    #[arg(long, value_name = "IF")]
    iface: String,
    /// The receiver's port: TCP for control, and UDP for the load.
    #[arg(long, default_value_t = 8090, value_parser = value_parser!(u16).range(1..))]
    port: u16,
    /// The CPU that sends or receives the packets [default: chosen automatically]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(..1024))]
    cpu: Option<u16>,
}

impl Nic {
    fn to_json(&self) -> Value {
        match self {
            Nic::Receive(NicLink { iface, port, cpu }) => json!({"iface": iface, "port": port, "cpu": cpu}),
            Nic::Send {
                link: NicLink { iface, port, cpu },
                dst,
                dst_mac,
                i_own_this_network,
                packet_bytes,
                seconds,
            } => json!({
                "iface": iface, "port": port, "cpu": cpu, "dst": dst.to_string(), "dst_mac": dst_mac,
                "owns_network": i_own_this_network, "packet_bytes": packet_bytes, "seconds": seconds,
            }),
        }
    }
}

pub fn run(bench: &Bench, installer: Installer) -> Result<()> {
    let engine = release(false);
    let all_tools = Build { has_all_tools: true, ..engine };
    let benchmark = |target: &[&str], build: Option<Build>| {
        let mut command = with_binaries(cargo(), installer, build)?;
        // The options after `--` are for criterion.
        command.args(target).args(["--package", "eventstream-benches", "--", "--quiet", "--noplot"]);
        Ok::<_, Error>(command)
    };
    let (mut command, arguments) = match bench {
        Bench::Targets(targets) => return targets.measure(installer),
        Bench::Jobs(arguments) => (costs(installer, "costs_of_jobs")?, arguments),
        Bench::Micro(arguments) => (benchmark(&["bench", "--bench", "micro"], None)?, arguments),
        Bench::Core(arguments) => (benchmark(&["bench", "--bench", "core"], None)?, arguments),
        Bench::Clients(rounds) => rounds.apply(benchmark(&["bench", "--bench", "clients"], Some(engine))?),
        Bench::Growth(arguments) => (benchmark(&["bench", "--bench", "growth"], Some(engine))?, arguments),
        Bench::Storage(arguments) if arguments.may_select(&TIMED_CLIENT_CASES) => {
            (benchmark(&["bench", "--bench", "storage"], Some(engine))?, arguments)
        }
        Bench::Storage(arguments) => (driver(installer, engine, &["--bench", "storage"])?, arguments),
        Bench::Restart(arguments) => (driver(installer, engine, &["--bench", "restart"])?, arguments),
        Bench::E2e(rounds) => match rounds.split_at_job_files() {
            Some(runs) => return run_as_one(&runs, rounds.arguments.json.as_deref(), installer),
            None => rounds.apply(benchmark(E2E, Some(all_tools))?),
        },
        Bench::Overload(rounds) => {
            let mut command = benchmark(E2E, Some(engine))?;
            command.env(variables::OVERLOAD, "1");
            rounds.apply(command)
        }
        Bench::Gateway(arguments) => (gateway_tests(arguments, installer)?, arguments),
        Bench::Recipes(arguments) => (costs(installer, "costs_of_recipes")?, arguments),
        Bench::Nic(nic) => {
            return visible(benchmark(E2E, Some(all_tools))?.env(variables::NIC, nic.to_json().to_string()));
        }
        Bench::Flood(Flood { case, candidate, seconds }) => {
            let options = json!({"case": case, "candidate": candidate, "seconds": seconds});
            // The driver only starts processes, so it needs no optimized build.
            let mut driver = benchmark(&["run", "--bin", "e2e"], Some(engine))?;
            return visible(driver.env(variables::FLOOD, options.to_string()));
        }
        Bench::Pages => return pages::write(&workspace_root()),
    };
    // The benchmark runs in another directory.
    let json =
        arguments.json.as_ref().map(std::path::absolute).transpose().map_err(|error| Error::of_io("--json", &error))?;
    command.envs(json.map(|path| (variables::JSON, path)));
    command.envs(arguments.only.as_ref().map(|only| (variables::ONLY, only)));
    command.env(variables::EFFORT, if arguments.quick { "quick" } else { "full" });
    command.envs(arguments.readme.then_some((variables::README, "1")));
    visible(&mut command)
}

/// Runs benchmarks that all write to the file `json`, and leaves the rows of all of them in it.
fn run_as_one(runs: &[Bench], json: Option<&Path>, installer: Installer) -> Result<()> {
    let mut rows: Vec<Value> = Vec::new();
    for bench in runs {
        run(bench, installer)?;
        let Some(path) = json else { continue };
        let failed = |error| Error::of_io("--json", &error);
        let text = fs::read(path).map_err(failed)?;
        rows.extend(serde_json::from_slice::<Vec<Value>>(&text).map_err(|error| failed(error.into()))?);
        fs::write(path, format!("{:#}\n", json!(rows))).map_err(failed)?;
    }
    Ok(())
}

fn release(has_gateway: bool) -> Build<'static> {
    Build::for_whole_gateway(Profile::Release, has_gateway)
}

/// Runs `build`, if any, and makes the children of `command` use its binaries.
fn with_binaries(mut command: Command, installer: Installer, build: Option<Build>) -> Result<Command> {
    installer.ensure(&[Purpose::Run])?;
    if let Some(build) = build {
        command.env(PROGRAMS_VARIABLE, build.run(installer)?.directory());
    }
    Ok(command)
}

/// Returns the command that runs the tests that measure the gateway.
fn gateway_tests(arguments: &Arguments, installer: Installer) -> Result<Command> {
    if arguments.json.is_some() {
        return Err(Error::failed(
            "`bench gateway` does not support --json; --readme writes docs/results/gateway.json",
        ));
    }
    eventstream_harness::select(arguments.only.as_deref().unwrap_or_default(), &gateway::CASES, |name| name)?;
    let mut command = with_binaries(cargo(), installer, Some(release(true)))?;
    command.env(FULL_RUN, "1").args(["test", "--release", "--no-fail-fast", "--package", "eventstream-tests"]);
    command.args([
        "--test",
        "gateway",
        "--test",
        "system",
        "--",
        "rates::rates_of_",
        "--nocapture",
        "--test-threads=1",
    ]);
    Ok(command)
}

/// Returns the command for a benchmark that measures only other processes. It shares the tests' build, because
/// optimizing it would take longer than running it.
fn driver(installer: Installer, binaries: Build, target: &[&str]) -> Result<Command> {
    installer.ensure(&[Purpose::Xdp, Purpose::Gateway])?;
    let mut command = build::cargo_for_tests(&["test"], build::TEST_FEATURES);
    command.args(target);
    with_binaries(command, installer, Some(binaries))
}

/// Returns the command that runs a test of the recipes as a benchmark.
fn costs(installer: Installer, test: &str) -> Result<Command> {
    let mut command = driver(installer, release(true), &["--test", "system", "--", test, "--nocapture"])?;
    command.env(FULL_RUN, "1");
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_run_only_the_benchmarks_of_the_selected_cases() {
        let runs = |only: &str| Targets { quick: false, only: only.into() }.runs();
        let selected = runs("jobs/history,traffic-alerts,storage/flows").unwrap();
        let [Bench::Jobs(jobs), Bench::Recipes(recipes), Bench::Storage(storage)] = &selected[..] else {
            panic!("{selected:?}")
        };
        assert_eq!((jobs.only.as_deref(), jobs.readme), (Some("=history_heavy,=history_light"), true));
        assert_eq!(recipes.only.as_deref(), Some("=traffic-alerts"));
        assert_eq!(storage.only.as_deref(), Some("=flows"));
        assert!(runs("nothing").unwrap_err().to_string().contains("e2e/xdp_1ev"));
    }

    #[test]
    fn job_files_is_an_alias_of_a_job() {
        let split = |only: &str| {
            let arguments = Arguments { json: None, quick: false, only: Some(only.into()), readme: false };
            Rounds { arguments, rounds: None }.split_at_job_files()
        };
        let runs = split("xdp_,job_files").unwrap();
        let [Bench::Jobs(jobs), Bench::E2e(e2e)] = &runs[..] else { panic!("{runs:?}") };
        assert_eq!(jobs.only.as_deref(), Some("=files_heavy"));
        assert_eq!(e2e.arguments.only.as_deref(), Some("xdp_"));
        assert_eq!(split("job_files").unwrap().len(), 1);
        assert!(split("job_lookup").is_none());
    }
}
