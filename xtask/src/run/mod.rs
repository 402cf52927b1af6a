//! `cargo xtask run`: builds and runs the engine on this machine.
//!
//! With `--iface`, the engine uses that interface, and [`nic`] measures the load that pktgen sends to it.
//! Otherwise, this creates a veth testbed and sends load over it.
//! Without the privileges for a testbed, it falls back to UDP sockets on loopback. On exit, including after a signal,
//! it stops the load, then the engine, and then removes the testbed.

pub mod engine;
mod latency;
mod nic;
mod phase;
mod recipe;
mod report;
pub mod screen;
mod verdict;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eventstream_support::cpus::{allowed_cpus, left_cpu, listed};
use eventstream_support::load::generator::{Generator, choose};
use eventstream_support::load::{self, Kind, Load, Running, Sent, Slot, Target, producer};
use eventstream_support::process::{self, target_directory, workspace_root};
use eventstream_support::signals::Stop;
use eventstream_support::testbed::{Link, LinkCounters, Options, Testbed};
use eventstream_support::totals::{Totals, is_balanced};
use eventstream_support::{Error, Result, TCP_PORT, UDP_PORT, wait};
use serde_json::Value;

use self::engine::{Engine, Settings};
use self::latency::Latency;
use self::nic::measurement::Measurement;
use self::nic::summary::Summary;
use self::phase::{Phase, SOCKETS_ON_LINK, SOCKETS_ON_LOOPBACK, XDP};
use self::report::PhaseResult;
use crate::build::{Binaries, Build, Profile};
use crate::setup::Installer;

/// Default duration of the demo, long enough to show several status updates per phase.
const DEMO_SECONDS: f64 = 30.0;
/// Maximum time to wait for in-flight events after the load stops.
const SETTLE: Duration = Duration::from_secs(3);
/// Maximum time to wait for the engine to leave an overload state. Each state has a configurable minimum duration,
/// typically a few seconds.
const RECOVERY: Duration = Duration::from_secs(10);
const SETTLE_STEP: Duration = Duration::from_millis(100);
/// Interval between status requests while a NIC is measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const NEXT_STEPS: &str = "\
Try next:
  cargo xtask demo                      explore simulated routers and servers in your browser
  docs/getting-started.md               follow the tutorial with your own events
  cargo xtask run --iface eth0          measure a real NIC; read docs/deploying.md first
  cargo xtask run --verbose             show fallbacks, threads, latencies and each phase's ledger";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Arguments {
    /// Run on this interface, and report the rate, latency and loss of the load that pktgen sends from another host.
    /// By default, the engine runs under load on a new veth pair.
    #[arg(long, value_name = "IF")]
    pub iface: Option<String>,
    /// The engine's configuration. With it, the engine is a release build instead of a quick one [default:
    /// configs/default.yaml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Run the engine and the gateway of a recipe, and generate no load. Give its name in configs/recipes, or a path.
    #[arg(long, value_name = "NAME", conflicts_with = "config")]
    pub recipe: Option<String>,
    /// Stop after this many seconds. The default is 30 with load; without load, the engine runs until Ctrl-C.
    #[arg(long, value_name = "N", value_parser = positive)]
    pub seconds: Option<f64>,
    /// Write a JSON report of the events sent and their outcomes to this file.
    #[arg(long, value_name = "FILE")]
    pub report: Option<PathBuf>,
    /// Generate and measure no load, so that you can use your own clients.
    #[arg(long)]
    pub no_load: bool,
    /// Also print the build log, the reasons for fallbacks, the engine's thread, link and pool tables, every status
    /// line, and each phase's ledger.
    #[arg(long, short)]
    pub verbose: bool,
}

fn positive(text: &str) -> std::result::Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds.is_finite() && seconds > 0.0 => Ok(seconds),
        _ => Err("expected a number of seconds above 0".into()),
    }
}

/// The network that the engine runs on.
#[derive(Debug)]
enum Network {
    Interface(String),
    Testbed(Testbed),
    Loopback,
}

impl Network {
    fn iface(&self) -> Option<&str> {
        match self {
            Network::Interface(name) => Some(name),
            Network::Testbed(testbed) => Some(&testbed.iface),
            Network::Loopback => None,
        }
    }

    fn link(&self) -> Option<&Link> {
        match self {
            Network::Testbed(testbed) => Some(testbed),
            Network::Interface(_) | Network::Loopback => None,
        }
    }
}

pub fn run(arguments: &Arguments, installer: Installer) -> Result<()> {
    if let Some(name) = &arguments.recipe {
        return recipe::run(name, arguments, installer);
    }
    // The default configuration neither stores nor decodes.
    let profile = if arguments.config.is_some() { Profile::Release } else { Profile::Quick };
    let binaries = &Build { is_verbose: arguments.verbose, ..Build::new(profile) }.run(installer)?;
    // From here on, Ctrl-C triggers a graceful shutdown instead of terminating immediately.
    let stop = Stop::on_signals()?;
    let network = match &arguments.iface {
        Some(iface) => Network::Interface(iface.clone()),
        None if !arguments.no_load && arguments.config.as_deref().is_some_and(|it| is_local_only(binaries, it)) => {
            screen::print("Running on loopback, because this configuration accepts native events only from this host.");
            Network::Loopback
        }
        None => testbed_or_loopback(arguments.verbose),
    };
    let work = match &arguments.iface {
        _ if arguments.no_load => Work::Wait,
        Some(iface) => Work::Measure { iface },
        None => Work::Demonstration,
    };
    drive(arguments, binaries, &network, work, &stop)?;
    if matches!(work, Work::Demonstration) {
        screen::print(&format!("\n{NEXT_STEPS}"));
    }
    Ok(())
}

/// Starts an engine and sends it a single load, for `cargo xtask blast`. If `kind` is `None`, uses the fastest
/// available generator.
pub fn run_one_load(binaries: &Binaries, kind: Option<Kind>, extra: &[String], seconds: f64) -> Result<()> {
    let stop = Stop::on_signals()?;
    let network = testbed_or_loopback(false);
    let target = Target { link: network.link().cloned(), udp_port: UDP_PORT, tcp_port: TCP_PORT };
    let load = choose(kind, &binaries.blast, &target)?;
    let arguments = Arguments { seconds: Some(seconds), ..Arguments::default() };
    drive(&arguments, binaries, &network, Work::One { load, extra }, &stop)
}

/// The load to apply while the engine runs.
#[derive(Clone, Copy, Debug)]
enum Work<'a> {
    Demonstration,
    One { load: Load, extra: &'a [String] },
    Measure { iface: &'a str },
    Wait,
}

/// Returns whether load from a veth pair cannot reach `listen.udp_port`. The engine reports an invalid `config` itself.
fn is_local_only(binaries: &Binaries, config: &Path) -> bool {
    let mut check = process::child_command(&binaries.eventstream);
    // Any interface has the same effect on `udp.allow`.
    check.args(["run", "--check-config", "--json", "--iface", "lo", "--config"]).arg(config);
    let effective: Value = serde_json::from_str(&process::capture(&mut check).unwrap_or_default()).unwrap_or_default();
    let is_loopback = |network: &Value| {
        let address = network.as_str().and_then(|text| text.split('/').next()?.parse::<IpAddr>().ok());
        address.is_some_and(|address| address.is_loopback())
    };
    is_loopback(&effective["listen"]["udp_address"])
        || effective["udp"]["allow"].as_array().is_some_and(|networks| networks.iter().all(is_loopback))
}

fn testbed_or_loopback(is_verbose: bool) -> Network {
    match Testbed::create(&Options::demo()) {
        Ok(testbed) => {
            screen::print(&format!(
                "Testing XDP on a veth pair: the engine has {} ({}), the senders have {} ({}) in namespace {}.",
                testbed.iface, testbed.engine_ip, testbed.peer, testbed.peer_ip, testbed.namespace
            ));
            Network::Testbed(testbed)
        }
        Err(Error::NotPermitted(reason)) => {
            let reason = if is_verbose { format!(" ({reason})") } else { String::new() };
            screen::print(&format!(
                "Running on loopback with the kernel's UDP socket. As root, UDP would use AF_XDP on a veth pair \
                 instead{reason}."
            ));
            Network::Loopback
        }
        Err(error) => {
            screen::print(&format!(
                "Running on loopback with the kernel's UDP socket, because a veth pair could not be created \
                 ({error})."
            ));
            Network::Loopback
        }
    }
}

fn drive(arguments: &Arguments, binaries: &Binaries, network: &Network, work: Work, stop: &Stop) -> Result<()> {
    let report_file = match &arguments.report {
        Some(file) => file.clone(),
        None => target_directory()?.join("xtask-run.report.json"),
    };
    let report_file = std::path::absolute(&report_file).unwrap_or(report_file);
    let config = arguments.config.clone().unwrap_or_else(|| workspace_root().join("configs/default.yaml"));
    let advice = arguments.iface.as_ref().and_then(|iface| nic::advice::of(&binaries.eventstream, &config, iface));
    advice.as_deref().into_iter().for_each(screen::print);
    let mut measurement = None;
    if matches!(work, Work::Measure { .. }) {
        let summary = Summary::new(&binaries.eventstream, arguments.config.as_deref());
        measurement = Some(Measurement::new(summary, report_file.with_extension("nic.md"))?);
    }
    let cpus = allowed_cpus();
    // Ignore configuration errors here. The engine reports them when it starts.
    let load_cpu = left_cpu(&binaries.eventstream, &config).ok().filter(|cpu| cpus.contains(cpu)).unwrap_or(cpus[0]);
    let others: Vec<usize> = cpus.into_iter().filter(|cpu| *cpu != load_cpu).collect();
    let loaded = !matches!(work, Work::Wait | Work::Measure { .. });
    let mut engine = Engine::start(Settings {
        binary: binaries.eventstream.clone(),
        config,
        config_is_default: arguments.config.is_none(),
        iface: network.iface().map(str::to_owned),
        // Give the generator a dedicated core, so that it does not compete with the engine for CPU time.
        cpus: (loaded && !others.is_empty()).then(|| listed(&others)),
        report: report_file.clone(),
        is_verbose: arguments.verbose,
        is_flooded: loaded,
    })?;
    let (done, phases) = match engine.wait_until_ready(stop)? {
        Some(ready) => {
            if advice.is_some() {
                screen::print(&format!("\n{}", nic::advice::RERUN));
            }
            let target = Target {
                link: network.link().cloned(),
                udp_port: process::port_of(&ready, "udp").unwrap_or(UDP_PORT),
                tcp_port: process::port_of(&ready, "tcp").unwrap_or(TCP_PORT),
            };
            let blast = &binaries.blast;
            let (generator, phases, failures) = (None, Vec::new(), Vec::new());
            let engine = &mut engine;
            let session = Session { blast, target, engine, stop, cpu: load_cpu, generator, phases, failures };
            session.through(work, arguments.seconds, measurement.as_mut())
        }
        None => (Ok(()), Vec::new()),
    };
    // The engine drains and writes its report even if the load failed.
    let status = engine.stop();
    let text = fs::read_to_string(&report_file)
        .map_err(|error| Error::failed(format!("the engine ({status}) wrote no report: {error}")))?;
    let engine_report: Value = serde_json::from_str(&text)
        .map_err(|error| Error::failed(format!("cannot parse the engine's report: {error}")))?;
    let load = loaded.then(|| phases.iter().fold(Sent::default(), |mut sum, phase| (sum += phase.sent, sum).1));
    let merged = report::merge(engine_report, load.as_ref(), &phases);
    let pretty = serde_json::to_string_pretty(&merged).unwrap_or_default();
    fs::write(&report_file, pretty + "\n").map_err(|error| Error::of_io(&report_file.display().to_string(), &error))?;
    let table = if arguments.verbose { report::table(&phases) } else { report::summary(&phases) };
    table.lines().for_each(screen::print);
    if arguments.report.is_some() {
        screen::print(&format!("Report: {}", report_file.display()));
    }
    done?;
    conclude(status.success(), is_balanced(&merged), &status.to_string())?;
    verdict::text(&phases, all_queues_on_xdp(&merged)).inspect(|text| screen::print(&format!("\n{text}")));
    if let Some(measurement) = measurement {
        measurement.finish(&merged);
    }
    Ok(())
}

fn conclude(exited_cleanly: bool, balanced: bool, status: &str) -> Result<()> {
    match (exited_cleanly, balanced) {
        (true, true) => Ok(()),
        (true, false) => Err(Error::failed("the ledger does not balance")),
        (false, _) => Err(Error::failed(format!("the engine failed with {status} (ledger balanced: {balanced})"))),
    }
}

/// A running engine and the state of the load sent to it.
struct Session<'a> {
    blast: &'a Path,
    target: Target,
    engine: &'a mut Engine,
    stop: &'a Stop,
    cpu: usize,
    /// The generator to use for loads that request live frames, which some kernels reject.
    generator: Option<Generator>,
    phases: Vec<PhaseResult>,
    /// Generator errors. The remaining loads continue, but the run is reported as failed.
    failures: Vec<String>,
}

impl Session<'_> {
    fn through(
        mut self,
        work: Work,
        seconds: Option<f64>,
        measurement: Option<&mut Measurement>,
    ) -> (Result<()>, Vec<PhaseResult>) {
        let done = match (work, measurement) {
            (Work::Measure { iface }, Some(measurement)) => self.measure(iface, seconds, measurement),
            (Work::Demonstration, _) => self.demonstrate(seconds.unwrap_or(DEMO_SECONDS)),
            (Work::One { load, extra }, _) => self.one(&load, extra, seconds.unwrap_or(DEMO_SECONDS)),
            _ => self.wait(seconds, |_| ()),
        };
        let failures = self.failures;
        let done =
            done.and_then(|()| if failures.is_empty() { Ok(()) } else { Err(Error::failed(failures.join("; "))) });
        (done, self.phases)
    }

    fn measure(&mut self, iface: &str, seconds: Option<f64>, measurement: &mut Measurement) -> Result<()> {
        screen::print(&nic::instructions(iface, self.target.udp_port));
        screen::print(&format!("After each run, the report is saved in {}.", measurement.file.display()));
        let stop = self.stop;
        self.wait(seconds, |engine| {
            measurement.observe(engine.sample());
            if measurement.is_abandoned() {
                stop.request();
            }
        })?;
        // A run that has just stopped still counts, once its counters have settled.
        wait::until(SETTLE, SAMPLE_INTERVAL.as_millis() as u64, || {
            measurement.observe(self.engine.sample());
            !measurement.is_running()
        });
        Ok(())
    }

    fn wait(&mut self, seconds: Option<f64>, mut sample: impl FnMut(&Engine)) -> Result<()> {
        if seconds.is_none() {
            screen::print("Press ctrl-c to stop.");
        }
        let deadline = seconds.map(|seconds| Instant::now() + Duration::from_secs_f64(seconds));
        while !self.stop.requested() && deadline.is_none_or(|deadline| Instant::now() < deadline) {
            self.check_engine()?;
            sample(self.engine);
            process::sleep(SAMPLE_INTERVAL, self.stop);
        }
        Ok(())
    }

    fn demonstrate(&mut self, seconds: f64) -> Result<()> {
        let status = self.engine.status()?;
        let phases = match (&self.target.link, all_queues_on_xdp(&status)) {
            (Some(_), true) => XDP,
            (Some(_), false) => SOCKETS_ON_LINK,
            (None, _) => SOCKETS_ON_LOOPBACK,
        };
        if phases == XDP {
            let generator = Generator::fastest(self.blast, &self.target)?;
            screen::print(&if self.engine.is_verbose() { generator.to_string() } else { generator.headline() });
            self.generator = Some(generator);
        }
        let mut measured = 0.0;
        for phase in phases {
            if self.stop.requested() {
                break;
            }
            self.recovered()?;
            screen::print(&format!("{}, {:.1} s: {}", phase.name, seconds * phase.share, phase.about));
            let first = self.phase(phase, seconds * phase.share, measured)?;
            if phase.measures {
                // Base the later rates on what the engine handled, which may be less than what was sent.
                let handled = self.phases.last().map_or(0.0, PhaseResult::handled_per_s);
                measured = first.events_per_s.min(handled);
            }
        }
        Ok(())
    }

    /// Runs a phase's loads concurrently and records the generator and engine counts. Returns the counts of the first
    /// load.
    fn phase(&mut self, phase: &Phase, seconds: f64, measured: f64) -> Result<Sent> {
        let mut commands = Vec::new();
        for (index, load) in phase.loads.iter().enumerate() {
            let load = self.generator.as_ref().map_or(*load, |generator| generator.in_place_of(load));
            let producer = producer(self.phases.len(), index);
            let slot = Slot { seconds, rate: Slot::rate_of(&load, measured), producer, cpu: self.cpu };
            commands.push((load, slot));
        }
        self.measured(phase.name, |session| {
            let start = |(load, slot): &(Load, Slot)| Running::start(session.blast, load, &session.target, slot);
            commands.iter().map(start).collect()
        })
    }

    /// Runs a single load with extra arguments from the user.
    fn one(&mut self, load: &Load, extra: &[String], seconds: f64) -> Result<()> {
        let slot = Slot { seconds, rate: None, producer: producer(0, 0), cpu: self.cpu };
        let arguments = load::merged(load::arguments(load, &self.target, &slot), extra);
        self.measured(load.kind.name(), |session| {
            let mut command = load::command(session.blast, &session.target, load.path);
            command.args(&arguments);
            Ok(vec![Running::start_command(command, load.kind, seconds)?])
        })?;
        Ok(())
    }

    fn measured(&mut self, name: &str, start: impl FnOnce(&Self) -> Result<Vec<Running>>) -> Result<Sent> {
        let status = self.engine.status()?;
        let before = Totals::of(&status);
        let link_before = self.link_counters()?;
        let mut running = start(self)?;
        while !self.stop.requested() && !running.iter_mut().all(Running::has_ended) {
            self.check_engine()?;
            if running.iter_mut().any(|load| load.is_overdue()) {
                break;
            }
            process::sleep(SETTLE_STEP, self.stop);
        }
        let mut sum = Sent::default();
        let mut first = Sent::default();
        for (index, load) in running.into_iter().enumerate() {
            let (sent, failure) = load.finish(self.stop).unwrap_or_else(|error| (Sent::default(), Some(error)));
            sum += sent;
            if index == 0 {
                first = sent;
            }
            self.failures.extend(failure.map(|error| format!("{name}: {error}")));
        }
        // Measure the elapsed time now, to exclude the idle period after the load.
        let elapsed_ns = Totals::of(&self.engine.status()?).since(&before).elapsed_ns;
        let engine = Totals { elapsed_ns, ..self.settled()?.since(&before) };
        // Use the link's own counters, because concurrent generators would each report the same drops.
        if let (Some(before), Some(after)) = (link_before, self.link_counters()?) {
            sum.link_dropped = after.dropped_since(&before, engine.redirects_failed());
        }
        let latency = Latency::between(&status, &self.engine.status()?);
        self.phases.push(PhaseResult { name: name.into(), sent: sum, engine, latency });
        Ok(first)
    }

    /// Waits until the engine stops shedding load, so that the next phase counts only its own losses.
    fn recovered(&self) -> Result<()> {
        let deadline = Instant::now() + RECOVERY;
        while ["dropping", "emergency"].map(Some).contains(&self.engine.status()?["state"].as_str()) {
            if Instant::now() > deadline {
                screen::print("The engine is still shedding load after the last phase.");
                break;
            }
            process::sleep(SETTLE_STEP, self.stop);
        }
        Ok(())
    }

    /// Waits until the ledger no longer changes and nothing is in flight.
    fn settled(&self) -> Result<Totals> {
        let deadline = Instant::now() + SETTLE;
        let mut last = Totals::of(&self.engine.status()?);
        loop {
            process::sleep(SETTLE_STEP, &Stop::default());
            let now = Totals::of(&self.engine.status()?);
            if (now.counts_as(&last) && now.in_flight == 0) || Instant::now() > deadline {
                return Ok(now);
            }
            last = now;
        }
    }

    fn link_counters(&self) -> Result<Option<LinkCounters>> {
        self.target.link.as_ref().map(Link::counters).transpose()
    }

    fn check_engine(&mut self) -> Result<()> {
        match self.engine.exited() {
            Some(status) => Err(Error::failed(format!("the engine exited unexpectedly: {status}"))),
            None => Ok(()),
        }
    }
}

/// Returns whether all NIC queues use XDP. A queue without XDP would silently drop in-kernel load.
fn all_queues_on_xdp(report: &Value) -> bool {
    let queues = report["queues"].as_array().map(Vec::as_slice).unwrap_or_default();
    let by_xdp = |queue: &Value| queue["mode"].as_str().is_some_and(|mode| mode.starts_with("xdp-"));
    !queues.is_empty() && queues.iter().filter(|queue| !queue["iface"].is_null()).all(by_xdp)
}

#[cfg(test)]
mod tests;
