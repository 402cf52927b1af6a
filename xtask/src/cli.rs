//! The command line of `cargo xtask`.

use clap::{CommandFactory as _, Parser, Subcommand};
use eventstream_support::process::workspace_root;
use eventstream_support::{Error, Result};

use crate::setup::{Installer, Purpose};
use crate::verification::orderings;
use crate::{bench, blast, checks, cluster, demo, ebpf, package, profile, run, screenshots, tidy, vm};

/// Sets up, runs, benchmarks and tests EventStreamCore.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Print missing packages and exit, instead of installing them.
    #[arg(long, global = true)]
    no_install: bool,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List and install the packages needed to build and run the engine.
    Setup {
        /// Also install the toolchain for rebuilding the XDP programs.
        #[arg(long)]
        ebpf: bool,
        /// Also install the tools that `check` and `test` need.
        #[arg(long)]
        tests: bool,
    },
    /// Run an engine with simulated routers, hosts and applications, and print the address of its web page.
    Demo,
    /// Build and run the engine, either on a network interface or under load on a test network.
    Run(run::Arguments),
    /// Build and run a three-node cluster on virtual hosts, and interactively kill, pause or disconnect nodes.
    Cluster(cluster::Arguments),
    /// Send load to an engine. The first argument selects a generator (testrun, afxdp, pktgen, gso, udp or tcp); the
    /// default is the fastest available.
    #[command(disable_help_flag = true)]
    Blast {
        /// The generator's name and its arguments.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Benchmark the engine or its components against alternatives.
    Bench {
        #[command(subcommand)]
        which: bench::Bench,
    },
    /// Run a load on a build that recompiles quickly, and print its CPU time by thread and function.
    Profile(profile::Arguments),
    /// Rebuild the committed XDP programs.
    Ebpf {
        /// Check that the committed programs match their sources, without replacing them.
        #[arg(long)]
        check: bool,
    },
    /// Build a Debian package of the engine, including a systemd service.
    Package(package::Arguments),
    /// Check formatting and lints, and run the unit and pipeline tests. Does not need root or install anything.
    Check(checks::Check),
    /// Run `check`, and the integration tests with real processes and XDP.
    Test(checks::Filter),
    /// Run the slow checks: models, sanitizers, fuzzing, the simulator, packages, a browser, real servers and emulated NICs.
    Verify(checks::Verify),
    /// Run `test` and `verify` as CI does: a skip fails unless .ci/allowed-skips.txt lists it.
    Ci,
    MutateOrderings(orderings::Arguments),
    Vm(vm::Arguments),
    /// Regenerate the manual's screenshots of `eventstream top` and the web page.
    Screenshots,
    /// Check the project's own rules for source, layering and documentation.
    Tidy,
}

impl Cli {
    pub fn run(self) -> Result<()> {
        let installer = Installer { is_allowed: !self.no_install };
        match self.command {
            Command::Setup { ebpf, tests } => {
                let mut purposes =
                    if tests { [Purpose::TESTS, &[Purpose::Style]].concat() } else { vec![Purpose::Run] };
                purposes.extend(ebpf.then_some(Purpose::Ebpf));
                installer.ensure(&purposes).map(|()| println!("All prerequisites are installed."))
            }
            Command::Demo => demo::run(installer),
            Command::Run(arguments) => run::run(&arguments, installer),
            Command::Cluster(arguments) => cluster::run(&arguments, installer),
            Command::Blast { arguments } => blast::blast(&arguments, installer),
            Command::Bench { which } => bench::run(&which, installer),
            Command::Profile(arguments) => profile::run(&arguments, installer),
            Command::Ebpf { check } => ebpf::build(&workspace_root(), check).map_err(Error::Failed),
            Command::Package(arguments) => package::run(&arguments, installer),
            Command::Check(arguments) => checks::check(arguments),
            Command::Test(arguments) => checks::test(arguments, installer, checks::is_ci()),
            Command::Verify(arguments) => checks::verify(&arguments, installer, checks::is_ci()),
            Command::Ci => {
                checks::test(checks::Filter::default(), installer, true)?;
                checks::verify(&checks::Verify::default(), installer, true)
            }
            Command::MutateOrderings(arguments) => orderings::run(&arguments),
            Command::Vm(arguments) => vm::run(&arguments, installer),
            Command::Screenshots => screenshots::run(installer),
            Command::Tidy => tidy::run(&Cli::command()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> std::result::Result<Command, clap::Error> {
        Cli::try_parse_from(text.split_whitespace()).map(|cli| cli.command)
    }

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn a_run_takes_its_options() {
        let text = "xtask run --iface eth0 --config c.yaml --seconds 2.5 --report r.json --no-load";
        let Command::Run(arguments) = parsed(text).unwrap() else { panic!("not run") };
        assert_eq!(arguments.iface.as_deref(), Some("eth0"));
        assert_eq!(arguments.seconds, Some(2.5));
        assert!(arguments.no_load);
        assert!(parsed("xtask run --seconds 0").is_err());
        assert!(parsed("xtask run --sceonds 5").is_err());
    }

    #[test]
    fn readme_conflicts_with_quick() {
        assert!(parsed("xtask bench micro --quick --json rows.json").is_ok());
        assert!(parsed("xtask bench micro --readme").is_ok());
        assert!(parsed("xtask bench core --only 1_topic").is_ok());
        assert!(parsed("xtask bench micro --quick --readme").is_err());
        assert!(parsed("xtask bench micro --only spsc --quick").is_ok());
        assert!(parsed("xtask bench micro --only spsc,pool --readme").is_ok());
        assert!(parsed("xtask bench e2e --quick --only xdp_1ev --json rows.json").is_ok());
        assert!(parsed("xtask bench e2e --quick --readme").is_err());
        assert!(parsed("xtask bench overload --rounds 1 --only flows --readme").is_ok());
        assert!(parsed("xtask bench e2e --rounds 0").is_err());
        assert!(parsed("xtask bench").is_err());
    }

    #[test]
    fn arguments_after_blast_are_passed_through() {
        for text in ["udp --rate 5 --ids --help", "--seconds 5", ""] {
            let Command::Blast { arguments } = parsed(&format!("xtask blast {text}")).unwrap() else {
                panic!("not blast")
            };
            assert_eq!(arguments.join(" "), text);
        }
    }
}
