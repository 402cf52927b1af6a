//! `cargo xtask vm`: runs tests against real NIC drivers and other kernel versions in an emulated machine.
//!
//! ```text
//! kernel     the available kernel releases and their modules
//! image      the guest's file system: test binaries, the engine and the tools they run
//! machine    the emulated machine: boot, console and shutdown
//! nic        its NIC models
//! scenario   named groups of workspace tests to run in the guest
//! cross      the build for arm64
//! exchange   one data directory, written and read by both architectures
//! arm64      the step `arm64` of `cargo xtask verify`
//! ```
//!
//! Scenarios are ordinary tests that are skipped on kernels without the required features. The guest provides all of
//! them: zero-copy, multiple queues, two NUMA nodes, latency timestamps and `pktgen`.

pub mod arm64;
mod crash;
mod cross;
mod exchange;
mod image;
mod kernel;
mod machine;
mod nic;
mod scenario;

use std::io::Cursor;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use eventstream_support::debian::Suite;
use eventstream_support::process::{find_program, target_directory};
use eventstream_support::{Error, Result};

use crate::libtest;
use crate::outcome::Outcome;
use crate::setup::{Installer, Purpose};
use crash::Crash;
use cross::Cross;
use image::Image;
use kernel::{ARM64_RELEASES, Kernel, OLDEST_MAINTAINED, RELEASES, Release};
use machine::{Console, Emulator, Guest};
use nic::{Nic, OTHER_NICS, VIRTIO};
use scenario::{Programs, SCENARIOS, SLOW_SCENARIOS, Scenario};

/// Tools that the tests and the engine run, and that BusyBox lacks or has with fewer options.
const TOOLS: [&str; 4] = ["ip", "ethtool", "taskset", "setpriv"];
/// Message shown when an interactive shell starts in the guest.
const WELCOME: &[u8] =
    b"The NICs nic0 and nic1 are connected to each other and have no addresses. eventstream, blast and the test \
     binaries are in /programs.\nRun `exit` to shut down the machine.\n";
/// Timeout for all scenarios in one guest. They take about eight minutes on a fast host.
const LIMIT: Duration = Duration::from_secs(1800);

/// Test against real NIC drivers and other kernels in an emulated machine. Requires a Debian-based host.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Linux release: latest, 6.12, 6.1, 5.10, arm64 or arm64-16k [default: latest, or arm64 for its scenarios]
    #[arg(long)]
    kernel: Option<String>,
    /// Run only on this NIC: virtio, igb, vmxnet3 or e1000e
    #[arg(long, value_name = "MODEL")]
    nic: Option<String>,
    /// Run only this scenario
    #[arg(long, value_name = "NAME")]
    scenario: Option<String>,
    /// Run only the kernel tests whose names contain this string
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["scenario", "shell"])]
    test: Option<String>,
    /// Boot and open a shell in the machine, instead of running scenarios
    #[arg(long, conflicts_with_all = ["scenario", "list"])]
    shell: bool,
    /// Boot and run this shell script in the machine, instead of running scenarios
    #[arg(long, value_name = "FILE", conflicts_with_all = ["scenario", "test", "shell", "list"])]
    script: Option<PathBuf>,
    /// List the scenarios and exit
    #[arg(long)]
    list: bool,
}

pub fn run(arguments: &Arguments, installer: Installer) -> Result<()> {
    if arguments.list {
        SCENARIOS.iter().for_each(|scenario| println!("{:<14} {}", scenario.name, scenario.what));
        return Ok(());
    }
    let nic = arguments.nic.as_deref().map(Nic::named).transpose()?;
    let chosen = match (&arguments.scenario, &arguments.test) {
        (Some(name), _) => Some(Scenario::named(name)?),
        (None, filter) => filter.as_deref().map(Scenario::of_tests),
    };
    let release = match &arguments.kernel {
        Some(name) => Release::named(name)?,
        None if chosen.is_some_and(Scenario::is_for_arm64) => ARM64_RELEASES[0],
        None => RELEASES[0],
    };
    require_x86()?;
    installer.ensure(Purpose::TESTS)?;
    let mut host = Host::prepare(release.is_arm64().then(|| Cross::fetch(installer)).transpose()?)?;
    host.script.clone_from(&arguments.script);
    if arguments.shell || host.script.is_some() {
        return host.shell(&Hardware::fetch(release, nic.unwrap_or(VIRTIO))?);
    }
    let nics = match (nic, chosen) {
        (Some(nic), _) => vec![nic],
        (None, Some(scenario)) if scenario.is_for_other_nics() => OTHER_NICS.to_vec(),
        (None, None) if release == RELEASES[0] => [&[VIRTIO][..], &OTHER_NICS].concat(),
        (None, _) => vec![VIRTIO],
    };
    let mut outcome = Outcome::default();
    for nic in nics {
        let all = || SCENARIOS.iter().filter(|scenario| scenario.runs_on(release, nic)).collect();
        outcome += host.run(&Hardware::fetch(release, nic)?, &chosen.map_or_else(all, |scenario| vec![scenario]))?;
    }
    print!("{outcome}");
    if outcome.failed == 0 { Ok(()) } else { Err(Error::Reported) }
}

/// Runs the `vm` step of `cargo xtask verify`: the scenarios on the latest kernel, and a startup test on the oldest
/// kernel that Debian maintains. With `is_full`, it adds the slow scenarios and the other NICs, and starts every
/// older kernel.
pub fn check(is_full: bool) -> Result<Outcome> {
    if let Err(error) = require_x86() {
        return Ok(Outcome::skip(format!("architecture: {error}")));
    }
    let host = match Host::prepare(None) {
        Ok(host) => host,
        Err(error) => return Ok(Outcome::skip(format!("emulator: {error}"))),
    };
    let run = |release: Release, nic: Nic| {
        let is_selected = |scenario: &&Scenario| {
            scenario.runs_on(release, nic) && (is_full || !SLOW_SCENARIOS.contains(&scenario.name))
        };
        let scenarios: Vec<_> = SCENARIOS.iter().filter(is_selected).collect();
        match Hardware::fetch(release, nic) {
            Ok(hardware) => host.run(&hardware, &scenarios),
            Err(error) => Ok(Outcome::skip(format!("Linux {}: {error}", release.name))),
        }
    };
    let [latest, older @ ..] = RELEASES;
    let mut outcome = run(latest, VIRTIO)?;
    for nic in OTHER_NICS.into_iter().filter(|_| is_full) {
        outcome += run(latest, nic)?;
    }
    // Run these guests in parallel. Each mostly uses one CPU to boot, and runs a single scenario.
    std::thread::scope(|scope| {
        let releases = if is_full { &older[..] } else { &[OLDEST_MAINTAINED] };
        let guests: Vec<_> = releases.iter().map(|release| scope.spawn(move || run(*release, VIRTIO))).collect();
        for guest in guests {
            outcome += guest.join().map_err(|_| Error::failed("the thread of an emulated machine panicked"))??;
        }
        Ok(outcome)
    })
}

/// Fails on other hosts. The x86-64 guests run the host's own binaries, and the arm64 guests cross-built ones.
fn require_x86() -> Result<()> {
    let error = || Error::Prerequisites("the emulated machines need an x86-64 host".into());
    cfg!(target_arch = "x86_64").then_some(()).ok_or_else(error)
}

/// The kernel and the emulator of one kind of guest.
struct Hardware {
    /// The kernel's release and the NIC, such as `latest-igb`.
    name: String,
    kernel: Kernel,
    emulator: Emulator,
}

impl Hardware {
    fn fetch(release: Release, nic: Nic) -> Result<Self> {
        let name = format!("{}-{}", release.name, nic.0);
        Ok(Self { name, kernel: release.fetch(nic)?, emulator: Emulator::find(release, nic)? })
    }
}

/// Host resources shared by all guests.
struct Host {
    cache: PathBuf,
    busybox: PathBuf,
    programs: Programs,
    /// Set if the guests are arm64 machines.
    cross: Option<Cross>,
    /// A script that replaces the interactive shell.
    script: Option<PathBuf>,
}

impl Host {
    fn prepare(cross: Option<Cross>) -> Result<Self> {
        let cache = target_directory()?.join("vm");
        std::fs::create_dir_all(&cache).map_err(|error| Error::of_io(&cache.to_string_lossy(), &error))?;
        let (root, programs) = match &cross {
            Some(cross) => (cross.root.clone(), Programs::build_for_arm64(&cache, cross)?),
            None => (Suite::open(machine::SUITE)?.package("busybox-static")?, Programs::build(&cache)?),
        };
        Ok(Self { cache, busybox: root.join("bin/busybox"), programs, cross, script: None })
    }

    fn run(&self, hardware: &Hardware, scenarios: &[&Scenario]) -> Result<Outcome> {
        let names: Vec<_> = scenarios.iter().map(|scenario| scenario.name).collect();
        println!("    Linux {}: {}", hardware.name, names.join(", "));
        let started = Instant::now();
        let (mut outcome, mut left) = (Outcome::default(), scenarios);
        for repeat_count in 0.. {
            let console = self.cache.join(format!("console-{}-{}.txt", hardware.name, repeat_count + 1));
            let (output, ended) = self.run_guest(hardware, left)?;
            std::fs::write(&console, &output).map_err(|error| Error::of_io(&console.display().to_string(), &error))?;
            let console = console.display();
            let crash = Crash::new(&output);
            outcome += libtest::read(Cursor::new(if crash.follows_failed_test() { &output } else { crash.completed }));
            for part in output.split("GUEST-RUNS ").skip(1).filter(|part| part.contains("running 0 tests")) {
                let name = part.lines().next().unwrap_or_default();
                outcome += Outcome::failure(format!("scenario {name} matches no tests"));
            }
            left = left.get(ended..).unwrap_or_default();
            let Some(Scenario { name, .. }) = left.first() else { break };
            crash.excerpt().for_each(|line| println!("    | {line}"));
            if !crash.may_repeat(repeat_count) || started.elapsed() >= LIMIT {
                outcome += Outcome::failure(format!("the guest stopped in scenario {name}; see {console}"));
                break;
            }
            println!("    QEMU ran a stale breakpoint in scenario {name}, which is repeated; see {console}");
        }
        if outcome == Outcome::default() {
            outcome = Outcome::failure(format!("the guest ran no test; see the consoles in {}", self.cache.display()));
        }
        outcome.failures.iter_mut().for_each(|failure| *failure = format!("Linux {}: {failure}", hardware.name));
        println!("    {:.0} s", started.elapsed().as_secs_f64());
        Ok(outcome)
    }

    /// Runs scenarios in a new guest. Returns its console output and the number of scenarios completed.
    fn run_guest(&self, hardware: &Hardware, scenarios: &[&Scenario]) -> Result<(String, usize)> {
        let guest = self.boot(hardware, scenarios, Console::Read)?;
        let (mut output, mut ended, mut scenario_started) = (String::new(), 0, Instant::now());
        for line in guest.lines(LIMIT) {
            if let Some((_, scenario)) = line.split_once("GUEST-ENDED ") {
                println!("    {scenario:<12} {:>3.0} s", scenario_started.elapsed().as_secs_f64());
                scenario_started = Instant::now();
                ended += 1;
            }
            output.push_str(&line);
            output.push('\n');
        }
        Ok((output, ended))
    }

    /// Runs the script in a guest, or else an interactive shell until the user exits.
    fn shell(&self, hardware: &Hardware) -> Result<()> {
        let guest = self.boot(hardware, &[], if self.script.is_some() { Console::Read } else { Console::Joined })?;
        guest.relay().map_err(|error| Error::of_io("the guest's console", &error))
    }

    fn boot(&self, hardware: &Hardware, scenarios: &[&Scenario], console: Console) -> Result<Guest> {
        let Hardware { kernel, emulator, .. } = hardware;
        emulator.boot(&self.cache, &kernel.image, &self.image(kernel, scenarios)?, console)
    }

    fn image(&self, kernel: &Kernel, scenarios: &[&Scenario]) -> Result<Vec<u8>> {
        let mut image = Image::default();
        image.add("init", include_bytes!("init.sh"));
        image.copy("bin/busybox", &self.busybox)?;
        ["proc", "sys", "dev", "tmp", "run", "var", "etc"].into_iter().for_each(|directory| image.directory(directory));
        image.add("etc/os-release", b"ID=guest\n");
        for (name, module) in &kernel.modules {
            image.add(&format!("modules/{name}.ko"), module);
        }
        let order: Vec<&str> = kernel.modules.iter().map(|(name, _)| name.as_str()).collect();
        image.add("modules/order", order.join("\n").as_bytes());
        let cross = self.cross.as_ref();
        for name in TOOLS {
            if let Some(program) = cross.map_or_else(|| find_program(name), |cross| cross.find_program(name)) {
                image.add_program(&format!("usr/sbin/{name}"), &program, cross)?;
            }
        }
        let commands: Vec<String> = scenarios.iter().map(|scenario| scenario.command()).collect();
        image.add("programs/list", commands.concat().as_bytes());
        if let Some(script) = &self.script {
            image.copy("programs/script", script)?;
        } else if scenarios.is_empty() {
            image.add("programs/shell", WELCOME);
        }
        for (name, program) in self.programs.all() {
            image.add_program(&format!("programs/{name}"), program, cross)?;
        }
        Ok(image.finish())
    }
}
