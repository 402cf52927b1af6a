//! Runs the cargo builds for the release binaries and for the tests.

use std::path::PathBuf;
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
/// The features of the gateway that packages have.
pub const WHOLE_GATEWAY: &[&str] = &["default"];
/// Every release build selects these packages, whichever binary it builds. Cargo then gives their dependencies the same
/// features, and compiles each of them once.
const RELEASE_SELECTION: [&str; 5] = [
    "--package=eventstream",
    "--package=eventstream-gateway",
    "--package=eventstream-tools",
    "--no-default-features",
    "--features=eventstream/default",
];

/// The tools to build besides the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tools {
    /// `blast`, without the AF_XDP generator.
    Blast,
    /// `blast` with the AF_XDP generator, `walk` and `publish`.
    All,
}

/// Paths of the built binaries.
#[derive(Clone, Debug)]
pub struct Binaries {
    pub eventstream: PathBuf,
    pub blast: PathBuf,
}

/// Installs the build prerequisites, then builds the engine and `tools`.
///
/// If [`PROGRAMS_VARIABLE`] is set, as it is in tests, uses the prebuilt binaries in that directory instead.
pub fn release(installer: Installer, tools: Tools, is_verbose: bool) -> Result<Binaries> {
    let in_directory = |path: PathBuf| Binaries { eventstream: path.join("eventstream"), blast: path.join("blast") };
    if let Some(directory) = std::env::var_os(PROGRAMS_VARIABLE) {
        return Ok(in_directory(directory.into()));
    }
    installer.ensure(if tools == Tools::All { &[Purpose::Run, Purpose::Xdp] } else { &[Purpose::Run] })?;
    let binaries = in_directory(target_directory()?.join("release"));
    let estimate = " The first build takes about 15 minutes on two 2 GHz cores.";
    println!(
        "Building the engine and the load generator.{}",
        if binaries.eventstream.exists() { "" } else { estimate }
    );
    progress::build(cargo_build().args(RELEASE_SELECTION).args(["--bin=eventstream", "--bin=blast"]), is_verbose)?;
    if tools == Tools::All {
        // Build this separately, because libxdp's dependencies enable features that would force a rebuild of the
        // engine.
        progress::build(cargo_build().args(["--package", "eventstream-tools", "--features", "afxdp"]), is_verbose)?;
    }
    Ok(binaries)
}

/// Like [`release`], for a gateway with the given cargo features.
pub fn gateway(installer: Installer, features: &[&str], is_verbose: bool) -> Result<PathBuf> {
    const NAME: &str = "eventstream-gateway";
    if let Some(directory) = std::env::var_os(PROGRAMS_VARIABLE) {
        return Ok(PathBuf::from(directory).join(NAME));
    }
    let has_kafka = features == WHOLE_GATEWAY || features.contains(&"kafka");
    installer.ensure(if has_kafka { &[Purpose::Run, Purpose::Gateway] } else { &[Purpose::Run] })?;
    println!("Building the gateway.");
    let features = features.iter().map(|feature| format!("--features={NAME}/{feature}"));
    progress::build(cargo_build().args(RELEASE_SELECTION).args(features).args(["--bin", NAME]), is_verbose)?;
    Ok(target_directory()?.join("release").join(NAME))
}

/// Like [`release`], with the profile `tuning`. Returns the directory of the binaries.
pub fn tuning(installer: Installer, has_gateway: bool) -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(PROGRAMS_VARIABLE) {
        return Ok(directory.into());
    }
    installer.ensure(if has_gateway { &[Purpose::Run, Purpose::Gateway] } else { &[Purpose::Run] })?;
    let mut build = cargo();
    build.args(["build", "--profile=tuning", "--bin=eventstream", "--bin=blast"]).args(RELEASE_SELECTION);
    if has_gateway {
        build.args(["--bin=eventstream-gateway", "--features=eventstream-gateway/default"]);
    }
    progress::build(&mut build, false)?;
    Ok(target_directory()?.join("tuning"))
}

/// Builds the binary `name` for packages and the image, with every feature and optimization.
pub fn packaged(installer: Installer, name: &str) -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(PROGRAMS_VARIABLE) {
        return Ok(PathBuf::from(directory).join(name));
    }
    installer.ensure(if name == "eventstream" { &[Purpose::Run] } else { &[Purpose::Run, Purpose::Gateway] })?;
    progress::build(
        cargo()
            .args(["build", "--profile=dist", "--features=eventstream-gateway/default", "--bin", name])
            .args(RELEASE_SELECTION),
        true,
    )?;
    Ok(target_directory()?.join("dist").join(name))
}

/// Returns a `cargo VERB` command for the tests.
///
/// Every such command selects the whole workspace and must include a test target, so that cargo resolves the same
/// features and compiles nothing twice. For the same reason, clippy wraps the compiler, since a separate `cargo clippy`
/// would analyze every crate again.
pub fn cargo_for_tests(verb: &[&str], features: &str) -> Command {
    static HAS_CLIPPY: LazyLock<bool> = LazyLock::new(|| capture(tool("clippy-driver").arg("--version")).is_ok());
    let mut command = cargo();
    command.args(verb).args(["--workspace", "--features", features]);
    // librdkafka ignores the profile. A different CFLAGS would make a plain `cargo test` rebuild every C library.
    command.env("GNUMAKEFLAGS", "--eval=%.o:CFLAGS+=-O0");
    command.envs(HAS_CLIPPY.then(|| ("RUSTC_WORKSPACE_WRAPPER", workspace_root().join("xtask/clippy-wrapper"))));
    command
}

fn cargo_build() -> Command {
    let mut command = cargo();
    command.args(["build", "--release"]);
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
    fn the_first_run_builds_the_same_engine_as_cargo_and_no_optional_target() {
        let first_run = crates("normal,build", &RELEASE_SELECTION);
        let rebuilt = &crates("normal,build", &["--package", "eventstream"]) - &first_run;
        assert!(rebuilt.is_empty(), "the gateway or the tools enable more features of {rebuilt:#?}");
        assert!(has(&first_run, "aya"));
        for name in ["async-nats", "libxdp-sys", "parquet", "protox", "rdkafka", "tokio-postgres"] {
            assert!(!has(&first_run, name), "{name}");
        }
    }

    #[test]
    fn every_gateway_reuses_the_crates_of_the_first_run() {
        let first_run = crates("normal", &RELEASE_SELECTION);
        let whole = crates("normal", &[&RELEASE_SELECTION[..], &["--features=eventstream-gateway/default"]].concat());
        assert!(!whole.iter().any(|line| line.contains("test-util") || line.contains("fault-injection")));
        // WebSockets would lengthen the first run, and only the gateway itself depends on its build of axum.
        let is_exempt = |line: &&String| ["eventstream-gateway ", "axum "].iter().any(|name| line.starts_with(name));
        let rebuilt = Vec::from_iter(first_run.difference(&whole).filter(|line| !is_exempt(line)));
        assert!(rebuilt.is_empty(), "enable the missing features in engine/operations/cli/Cargo.toml: {rebuilt:#?}");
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
