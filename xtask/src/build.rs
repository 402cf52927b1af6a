//! Runs the cargo builds for the binaries and for the tests.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use eventstream_support::process::{capture, cargo, target_directory, tool, workspace_root};
use eventstream_support::{PROGRAMS_VARIABLE, Result};

use crate::progress;
use crate::setup::{Installer, Purpose};

/// Features for the tests that need libbpf and libxdp. `check` builds without them.
pub const TEST_FEATURES: &str = "eventstream-tests/kernel,eventstream-tools/afxdp";
/// The gateway's optional targets. Each is a cargo feature, and the key that configures it.
pub const OPTIONAL_TARGETS: [&str; 5] = ["kafka", "nats", "parquet", "postgres", "snmp"];
/// The gateway's feature that enables all others.
const ALL_FEATURES: &str = "default";
/// The packages of a build. The gateway is selected even if it is not built, so that its features apply to the engine's
/// dependencies.
const SELECTION: [&str; 5] = [
    "--package=eventstream",
    "--package=eventstream-gateway",
    "--package=eventstream-tools",
    "--no-default-features",
    "--features=eventstream/default",
];
/// The packages of a quick build, which never has a gateway.
const QUICK_SELECTION: [&str; 2] = ["--package=eventstream", "--package=eventstream-tools"];
const GATEWAY: &str = "eventstream-gateway";
/// librdkafka ignores the profile. A different CFLAGS would make a plain `cargo test` rebuild every C library.
pub const UNOPTIMIZED_LIBRDKAFKA: (&str, &str) = ("GNUMAKEFLAGS", "--eval=%.o:CFLAGS+=-O0");

/// A profile of the root `Cargo.toml`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    Quick,
    Release,
    Tuning,
    Dist,
}

impl Profile {
    fn name(self) -> &'static str {
        match self {
            Self::Quick => "quick",
            Self::Release => "release",
            Self::Tuning => "tuning",
            Self::Dist => "dist",
        }
    }
}

/// The binaries to build: the engine, `blast` unless it is for a package, and optionally more.
#[derive(Clone, Copy, Debug)]
pub struct Build<'a> {
    pub profile: Profile,
    pub has_gateway: bool,
    /// The gateway's cargo features. They enable features of crates that the engine uses too, so builds share those
    /// crates only if they name the same ones, with or without the gateway.
    pub gateway_features: &'a [&'a str],
    /// Whether to add `walk`, `publish`, and the AF_XDP generator of `blast`.
    pub has_all_tools: bool,
    pub is_verbose: bool,
}

/// Paths of the built binaries.
#[derive(Clone, Debug)]
pub struct Binaries {
    pub eventstream: PathBuf,
    pub blast: PathBuf,
}

impl Binaries {
    pub fn in_directory(directory: &Path) -> Self {
        Self { eventstream: directory.join("eventstream"), blast: directory.join("blast") }
    }

    pub fn directory(&self) -> &Path {
        self.eventstream.parent().unwrap_or(Path::new("."))
    }

    pub fn gateway(&self) -> PathBuf {
        self.directory().join(GATEWAY)
    }
}

impl Build<'_> {
    pub fn new(profile: Profile) -> Self {
        Self { profile, has_gateway: false, gateway_features: &[], has_all_tools: false, is_verbose: false }
    }

    /// Returns a build whose engine shares its crates with a gateway that has every feature.
    pub fn for_whole_gateway(profile: Profile, has_gateway: bool) -> Self {
        Self { has_gateway, gateway_features: &[ALL_FEATURES], is_verbose: true, ..Self::new(profile) }
    }

    /// Installs the prerequisites, and builds the binaries.
    ///
    /// If [`PROGRAMS_VARIABLE`] is set, as it is in tests, uses the prebuilt binaries in that directory instead.
    pub fn run(self, installer: Installer) -> Result<Binaries> {
        if let Some(directory) = std::env::var_os(PROGRAMS_VARIABLE) {
            return Ok(Binaries::in_directory(directory.as_ref()));
        }
        let has_kafka =
            self.has_gateway && self.gateway_features.iter().any(|name| [ALL_FEATURES, "kafka"].contains(name));
        let purposes =
            [Some(Purpose::Run), has_kafka.then_some(Purpose::Gateway), self.has_all_tools.then_some(Purpose::Xdp)];
        installer.ensure(&Vec::from_iter(purposes.into_iter().flatten()))?;
        let binaries = Binaries::in_directory(&target_directory()?.join(self.profile.name()));
        let estimate = match self.profile {
            _ if binaries.eventstream.exists() => "",
            Profile::Quick => " The first build takes about 6 minutes on two 2 GHz cores.",
            _ => " The first build with this profile takes 15 minutes or more on two 2 GHz cores.",
        };
        println!("Building with the profile `{}`.{estimate}", self.profile.name());
        progress::build(self.cargo().args(self.selection()), self.is_verbose)?;
        if self.has_all_tools {
            // Build these separately, because libxdp's dependencies enable features that would force a rebuild of the
            // engine.
            progress::build(self.cargo().args(["--package=eventstream-tools", "--features=afxdp"]), self.is_verbose)?;
        }
        println!("The engine is {}", binaries.eventstream.display());
        Ok(binaries)
    }

    fn cargo(self) -> Command {
        let mut command = compiling_cargo();
        command.args(["build", "--profile", self.profile.name()]);
        command
    }

    /// Selects the engine and the gateway in one command, so that they share their compiled dependencies.
    fn selection(self) -> Vec<String> {
        let packages: &[&str] = if self.profile == Profile::Quick { &QUICK_SELECTION } else { &SELECTION };
        let blast = (self.profile != Profile::Dist).then_some("blast");
        let binaries = ["eventstream"].into_iter().chain(blast).chain(self.has_gateway.then_some(GATEWAY));
        let mut arguments = Vec::from_iter(packages.iter().map(ToString::to_string));
        arguments.extend(binaries.map(|name| format!("--bin={name}")));
        arguments.extend(self.gateway_features.iter().map(|feature| format!("--features={GATEWAY}/{feature}")));
        arguments
    }
}

/// Returns a `cargo VERB` command for the tests.
///
/// Every such command selects the whole workspace and must include a test target, so that cargo resolves the same
/// features and compiles nothing twice. For the same reason, clippy wraps the compiler, since a separate `cargo clippy`
/// would analyze every crate again.
pub fn cargo_for_tests(verb: &[&str], features: &str) -> Command {
    let mut command = linting_cargo(verb);
    command.args(["--workspace", "--features", features]);
    command
}

/// Like [`cargo_for_tests`], for one package. Only that package is compiled incrementally, so its dependencies keep the
/// settings of other builds.
pub fn cargo_for_package(verb: &[&str], package: &str) -> Command {
    let mut command = linting_cargo(verb);
    command.args(["--package", package]);
    for setting in ["incremental=true", "codegen-units=256"] {
        command.arg(format!("--config=profile.dev.package.{package}.{setting}"));
    }
    command
}

fn linting_cargo(verb: &[&str]) -> Command {
    static HAS_CLIPPY: LazyLock<bool> = LazyLock::new(|| capture(tool("clippy-driver").arg("--version")).is_ok());
    // Tests and benchmarks must not inherit the settings of the compiler's allocator.
    let mut command = if verb == ["build"] { compiling_cargo() } else { cargo() };
    command.args(verb).envs([UNOPTIMIZED_LIBRDKAFKA]);
    command.envs(HAS_CLIPPY.then(|| ("RUSTC_WORKSPACE_WRAPPER", workspace_root().join("xtask/clippy-wrapper"))));
    command
}

pub fn compiling_cargo() -> Command {
    let mut command = cargo();
    // rustc's allocator then uses huge pages, which saves about 5 % of the CPU time.
    command.env("MALLOC_CONF", "thp:always,metadata_thp:always");
    command
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns every crate in a build, with its features.
    fn crates(edges: &str, arguments: &[&str]) -> BTreeSet<String> {
        let tree = ["tree", "--locked", "--edges", edges, "--prefix", "none", "--format", "{p} [{f}]"];
        let text = capture(cargo().args(tree).args(arguments)).unwrap();
        text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    }

    fn has(crates: &BTreeSet<String>, name: &str) -> bool {
        crates.iter().any(|line| line.split(' ').next() == Some(name))
    }

    #[test]
    fn the_first_run_builds_the_same_engine_as_cargo_and_nothing_of_the_gateway() {
        let first_run = crates("normal,build", &QUICK_SELECTION);
        let rebuilt = &crates("normal,build", &["--package", "eventstream"]) - &first_run;
        assert!(rebuilt.is_empty(), "the tools enable more features of {rebuilt:#?}");
        assert!(has(&first_run, "aya"));
        for name in ["eventstream-gateway", "libxdp-sys", "protox"] {
            assert!(!has(&first_run, name), "{name}");
        }
    }

    #[test]
    fn released_binaries_have_no_features_for_tests() {
        let whole = crates("normal", &[&SELECTION[..], &["--features=eventstream-gateway/default"]].concat());
        assert!(!whole.iter().any(|line| line.contains("test-util") || line.contains("fault-injection")));
    }

    #[test]
    fn the_log_does_not_depend_on_the_decoders() {
        let storage = crates("normal", &["--package", "eventstream-storage"]);
        assert!(has(&storage, "eventstream-record") && !has(&storage, "eventstream-decode"));
    }

    #[test]
    fn the_stages_need_neither_raft_nor_grpc() {
        let stages = crates("normal", &["-peventstream-ingest", "-peventstream-dispatch", "-peventstream-worker"]);
        assert!(has(&stages, "eventstream-config") && !has(&stages, "raft-proto") && !has(&stages, "tonic"));
    }

    #[test]
    fn the_quick_profile_has_the_settings_by_which_the_engine_recognizes_it() {
        assert!(include_str!("../../Cargo.toml").contains("[profile.quick]\ninherits = \"release\"\nopt-level = 0 "));
    }

    #[test]
    fn packages_are_fully_optimized() {
        let levels = |profile: &str| {
            let (_, table) =
                include_str!("../../Cargo.toml").split_once(&format!("[profile.{profile}.package]\n")).unwrap();
            table.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.split_once(".opt-level = "))
        };
        assert_eq!(BTreeSet::from_iter(levels("dist")), levels("release").map(|(name, _)| (name, "3")).collect());
    }

    #[test]
    fn check_and_test_share_their_dependencies() {
        let with = |features| crates("normal,build,dev", &["--workspace", "--features", features]);
        let (check, test) = (with(""), with(TEST_FEATURES));
        let rebuilt = Vec::from_iter(check.difference(&test).filter(|line| !line.starts_with("eventstream-t")));
        assert!(rebuilt.is_empty(), "enable the missing features in tests/Cargo.toml: {rebuilt:#?}");
    }

    #[test]
    fn embedders_can_build_without_the_crates_of_the_command_line() {
        let library = crates("normal,build", &["--package", "eventstream", "--no-default-features"]);
        assert!(has(&library, "aya") && !has(&library, "clap") && !has(&library, "ratatui"));
    }
}
