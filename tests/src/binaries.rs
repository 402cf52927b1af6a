//! Locates the binaries under test.
//!
//! Cargo only gives a test the paths of its own package's binaries. `cargo xtask` builds the binaries in advance and
//! passes their directory in [`PROGRAMS_VARIABLE`]. Under plain `cargo test`, the first test that needs a binary runs
//! cargo to build it, so that no test uses a stale binary.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use eventstream_support::PROGRAMS_VARIABLE;
use eventstream_support::process::{capture, cargo};

macro_rules! binaries {
    ($($(#[$doc:meta])* $function:ident => $name:literal,)*) => {
        $($(#[$doc])*
        pub fn $function() -> &'static Path {
            static PATH: OnceLock<PathBuf> = OnceLock::new();
            PATH.get_or_init(|| build("--bin", $name).join($name))
        })*
    };
}

binaries! {
    /// The engine, with the counting allocator and fault injection.
    engine => "eventstream",
    /// The gateway.
    gateway => "eventstream-gateway",
    /// The load generator.
    blast => "blast",
    /// The baseline receivers.
    walk => "walk",
    /// The load generator for TCP servers.
    publish => "publish",
}

/// Returns the path of an example of the engine or the Rust client.
pub fn example(name: &str) -> PathBuf {
    build("--example", name).join("examples").join(name)
}

/// Returns a command for `cargo xtask` that uses the binaries under test instead of a release build.
pub fn xtask() -> Command {
    let mut command = Command::new(build("--bin", "xtask").join("xtask"));
    // Both are built into one directory.
    let (_, directory) = (blast(), engine().parent());
    command.envs(directory.map(|directory| (PROGRAMS_VARIABLE, directory)));
    command
}

/// Builds a target unless `cargo xtask` has done so. Returns the directory of the profile's binaries.
fn build(kind: &str, name: &str) -> PathBuf {
    if let Some(directory) = std::env::var_os(PROGRAMS_VARIABLE) {
        return directory.into();
    }
    let directory = profile_directory();
    let profile = directory.file_name().and_then(|name| name.to_str()).expect("a profile's directory");
    let mut command = cargo();
    command.args(["build", "--quiet", "--profile", if profile == "debug" { "dev" } else { profile }, kind, name]);
    // With a test among the targets, cargo enables the features of dev-dependencies, as it did for the running test.
    command.args(["--workspace", "--test", "pipeline", "--features", "eventstream-tools/afxdp"]);
    command.arg("--target-dir").arg(directory.parent().expect("a target directory"));
    capture(&mut command).unwrap_or_else(|error| panic!("building {name}: {error}"));
    directory
}

/// Returns the running test's `<target>/<profile>` directory. The executable is in its `build/<package>/<hash>/out`.
fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().expect("the test binary has a path");
    test.ancestors().nth(5).expect("the test binary is in a target directory").to_path_buf()
}
