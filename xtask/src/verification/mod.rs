//! Commands that build and test the lock-free code under model checkers and sanitizers.

pub mod orderings;

use std::process::{Command, Stdio};

use eventstream_support::process::{cargo, shown, target_directory, workspace_root};
use eventstream_support::{Error, Result};

use crate::outcome::Outcome;

const PACKAGE: &str = "eventstream-core";
const BROADCAST: &str = "eventstream-broadcast";
/// The workspace's cargo profile for these tests, which is optimized but keeps debug assertions.
const PROFILE: &str = "models";
/// Test filter that selects the loom model modules.
const MODELS: &str = "models::";

/// Returns a `cargo test` command for `package`, with extra `arguments`.
fn tests(package: &str, arguments: &[&str]) -> Command {
    let mut command = cargo();
    command.args(["test", "--package", package, "--profile", PROFILE]).args(arguments);
    command
}

/// Returns the command that runs the loom models.
pub fn models() -> Command {
    tests(PACKAGE, &["--features", "loom", "--lib", MODELS, "--", "--show-output"])
}

/// Returns the command that runs the loom models of a broadcast buffer's ring.
pub fn broadcast_models() -> Command {
    tests(BROADCAST, &["--features", "loom", "--test", "models", "--", "--show-output"])
}

/// Returns the command that runs larger scenarios under shuttle's random scheduler.
pub fn schedules() -> Command {
    tests(PACKAGE, &["--features", "shuttle", "--test", "schedules", "--", "--show-output"])
}

/// Returns a cargo that accepts the sanitizer flags. The stable compiler ships their runtimes, but the flags are unstable.
pub fn unstable_cargo() -> Command {
    let mut command = cargo();
    command.env("RUSTC_BOOTSTRAP", "1");
    command
}

/// A sanitizer of the compiler. The standard library is not instrumented, because that would require its
/// sources. See `engine/foundation/core/tests/stress.rs` for how this affects the tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sanitizer {
    Thread,
    Address,
}

impl Sanitizer {
    pub fn name(self) -> &'static str {
        match self {
            Self::Thread => "thread",
            Self::Address => "address",
        }
    }

    /// Returns the name of a deliberate bug in `seeded_fault.rs` and the report that the sanitizer should print for it.
    fn seeded(self) -> (&'static str, &'static str) {
        match self {
            Self::Thread => ("race", "ThreadSanitizer: data race"),
            Self::Address => ("use_after_free", "AddressSanitizer: heap-use-after-free"),
        }
    }

    fn cargo(self, host: &str, verb: &str, package: &str) -> Result<Command> {
        let mut command = unstable_cargo();
        // An explicit `--target` keeps the sanitizer flags away from build scripts and procedural macros.
        command.args([verb, "--package", package, "--profile", PROFILE, "--target", host]);
        let flags = format!("-Zsanitizer={} -Cunsafe-allow-abi-mismatch=sanitizer", self.name());
        command.env("RUSTFLAGS", flags).env("CARGO_TARGET_DIR", target_directory()?.join("sanitizer"));
        let suppressions = workspace_root().join("engine/foundation/core/tests/tsan.supp");
        command.env("TSAN_OPTIONS", format!("suppressions={}", suppressions.display()));
        Ok(command)
    }

    /// Returns the command that runs the tests under this sanitizer for the `host` target.
    pub fn tests(self, host: &str) -> Result<Command> {
        let mut command = self.cargo(host, "test", PACKAGE)?;
        match self {
            // Run only the lock-free stress tests. The other tests use synchronization that ThreadSanitizer cannot see.
            Self::Thread => command.args(["--test", "stress", "--", "--show-output", "--skip", "the_id_table_"]),
            Self::Address => {
                // Only this run includes the property tests, which take minutes unless their generators are optimized.
                for name in ["proptest", "chacha20"] {
                    let package = format!("profile.{PROFILE}.package.{name}");
                    command.args([
                        "--config",
                        &format!("{package}.opt-level=2"),
                        "--config",
                        &format!("{package}.debug-assertions=false"),
                    ]);
                }
                command.args(["--lib", "--test", "stress", "--", "--show-output"])
            }
        };
        Ok(command)
    }

    /// Returns the command that gives both readers of broadcast buffers random files.
    pub fn broadcast_readers(self, host: &str) -> Result<Command> {
        let mut command = self.cargo(host, "test", BROADCAST)?;
        command.args(["--test", "buffers", "--", "random_contents", "--show-output"]);
        Ok(command)
    }

    /// Checks that the sanitizer reports a deliberate bug. Without this check, a clean test run would prove nothing.
    pub fn finds_seeded_fault(self, host: &str) -> Result<Outcome> {
        let (fault, report) = self.seeded();
        let mut command = self.cargo(host, "run", PACKAGE)?;
        command.args(["--quiet", "--example", "seeded_fault", "--", fault]);
        println!("    {} (expecting a sanitizer report)", shown(&command));
        let output = command.stdin(Stdio::null()).output().map_err(|error| Error::of_io(&shown(&command), &error))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        if !output.status.success() && stderr.contains(report) {
            return Ok(Outcome::pass());
        }
        Err(Error::failed(format!(
            "the sanitizer did not report the seeded fault `{fault}` ({}):\n{stderr}",
            output.status
        )))
    }
}
