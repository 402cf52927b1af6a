//! Locates the binaries under test.
//!
//! Cargo only gives a test the paths of its own package's binaries. `cargo xtask` builds the binaries in advance and
//! passes their directory in [`PROGRAMS_VARIABLE`]. Under plain `cargo test`, the first test that needs a binary runs
//! cargo to build it, so that no test uses a stale binary.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use eventstream_support::PROGRAMS_VARIABLE;
use eventstream_support::process::{capture, cargo, workspace_root};

/// Commit of the first release, whose protocol and clients every later release supports.
pub const RELEASED: &str = "a733ca8";
/// Commit of the previous release, from which a cluster can be upgraded one node at a time.
const PREVIOUS: &str = "14370c36";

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

/// Returns the running test's `<target>/<profile>` directory. The test executable is in its `deps` subdirectory.
fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().expect("the test binary has a path");
    test.parent().and_then(Path::parent).expect("an executable in target/profile/deps").to_path_buf()
}

/// A release's sources, extracted from this repository's history, and the engine built from them.
pub struct Released {
    pub sources: PathBuf,
    pub engine: PathBuf,
}

/// Builds the first release. Fails if its commit is not in the repository's history.
pub fn released() -> Result<Released, String> {
    const NAME: &str = "eventstream-released";
    // Both engines share a target directory, and with it many dependencies. Cargo tells them apart by version and name.
    let renamed = format!("name = \"{NAME}\"\npath");
    let edits = [
        ["Cargo.toml", "version = \"0.1.0\"", "version = \"0.0.1\""],
        ["Cargo.toml", "opt-level = 1", "opt-level = 0"],
        ["engine/Cargo.toml", "name = \"eventstream\"\npath", renamed.as_str()],
    ];
    build_release(RELEASED, &edits, "", NAME)
}

/// Builds the previous release's engine, unless `EVENTSTREAM_TEST_PREVIOUS` has its path. Fails if its commit is not in
/// the repository's history.
pub fn previous_engine() -> Result<PathBuf, String> {
    if let Some(path) = std::env::var_os("EVENTSTREAM_TEST_PREVIOUS") {
        return Ok(path.into());
    }
    let edits = [["Cargo.toml", "eventstream.opt-level = 2", "eventstream.opt-level = 0"]];
    Ok(build_release(PREVIOUS, &edits, "previous", "eventstream")?.engine)
}

/// Builds the binary `name` of a commit in a subdirectory of the target directory. Each edit consists of a manifest, a
/// text in it, and the replacement.
fn build_release(commit: &str, edits: &[[&str; 3]], subdirectory: &str, name: &str) -> Result<Released, String> {
    let target = profile_directory().parent().expect("a target directory").join(subdirectory);
    fs::create_dir_all(&target).expect("the target directory is writable");
    let lock = File::create(target.join("released.lock")).expect("the target directory is writable");
    lock.lock().expect("the file can be locked");
    let sources = target.join(format!("released-{commit}"));
    if !sources.is_dir() {
        let (new, archive) = (target.join("released.new"), target.join("released.tar"));
        let mut git = Command::new("git");
        git.args(["archive", "--output"]).arg(&archive).arg(commit).current_dir(workspace_root());
        capture(&mut git).map_err(|error| format!("its sources are not in this repository's history: {error}"))?;
        let _ = fs::remove_dir_all(&new);
        fs::create_dir_all(&new).expect("the target directory is writable");
        capture(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&new)).expect("git writes whole archives");
        for &[manifest, from, to] in edits {
            let manifest = new.join(manifest);
            let text = fs::read_to_string(&manifest).expect("every package has a manifest");
            assert!(text.contains(from), "{}: no `{from}`", manifest.display());
            fs::write(&manifest, text.replacen(from, to, 1)).expect("the target directory is writable");
        }
        fs::rename(&new, &sources).expect("within one directory");
    }
    let mut command = cargo();
    command.args(["build", "--quiet", "--package", "eventstream", "--target-dir"]).arg(&target).current_dir(&sources);
    // `cargo xtask` compiles with clippy, whose lints are of no interest here.
    command.env_remove("RUSTC_WORKSPACE_WRAPPER");
    // These settings of our own profile save CPU time here too.
    command.env("CARGO_INCREMENTAL", "0").env("CARGO_PROFILE_DEV_CODEGEN_UNITS", "1");
    capture(&mut command).unwrap_or_else(|error| panic!("building the release {commit}: {error}"));
    Ok(Released { sources, engine: target.join("debug").join(name) })
}
