//! The programs under test, built in the profile and folder of the test that asks.
//!
//! Cargo tells a test about the binaries of its own package only. Asking cargo to build them each time costs a fraction of
//! a second when nothing has changed, and no test runs against yesterday's engine.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock, PoisonError};

use xtask::bench::program::PROGRAMS_VARIABLE;
use xtask::process::{capture, cargo, workspace_root};

/// What tests see of the engine, or provoke in it, and nobody else builds in: the count of allocations on the data path, and
/// miscounting on demand. Without the demand the engine is the ordinary one. The programs beside it are built with the same: an
/// engine without them would be a second one to build.
const FEATURES: &str = "eventstream/counting-allocator,eventstream/fault-injection";

/// The engine.
pub fn engine() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build(&["--bin", "eventstream"]))
}

/// The first release, whose protocol and clients every later one understands.
pub const RELEASED: &str = "a733ca8";

/// The sources of the first release, out of this repository's history, and the engine built from them.
pub struct Released {
    pub sources: PathBuf,
    pub engine: PathBuf,
}

/// Builds the first release. An error: its sources are not to be had here.
pub fn released() -> Result<&'static Released, String> {
    static RELEASE: OnceLock<Result<Released, String>> = OnceLock::new();
    RELEASE.get_or_init(build_released).as_ref().map_err(Clone::clone)
}

fn build_released() -> Result<Released, String> {
    const NAME: &str = "eventstream-released";
    let target = profile_folder().parent().expect("a target folder").to_path_buf();
    let sources = target.join(format!("released-{RELEASED}"));
    if !sources.is_dir() {
        let (new, archive) = (target.join("released.new"), target.join("released.tar"));
        let mut git = Command::new("git");
        git.args(["archive", "--output"]).arg(&archive).arg(RELEASED).current_dir(workspace_root());
        capture(&mut git).map_err(|error| format!("its sources are not in this repository's history: {error}"))?;
        let _ = std::fs::remove_dir_all(&new);
        std::fs::create_dir_all(&new).expect("a target folder is ours");
        capture(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&new)).expect("git writes whole archives");
        // Both engines are built in one folder, where the second finds its dependencies. Cargo tells them apart by version and name.
        let replace = |manifest: &str, from: &str, to: &str| {
            let manifest = new.join(manifest);
            let text = std::fs::read_to_string(&manifest).expect("every package has a manifest");
            assert!(text.contains(from), "{}: no `{from}`", manifest.display());
            std::fs::write(&manifest, text.replacen(from, to, 1)).expect("a target folder is ours");
        };
        replace("Cargo.toml", "version = \"0.1.0\"", "version = \"0.0.1\"");
        replace("engine/Cargo.toml", "name = \"eventstream\"\npath", &format!("name = \"{NAME}\"\npath"));
        std::fs::rename(&new, &sources).expect("within one folder");
    }
    Ok(Released { engine: build_in(&sources, &["--bin", NAME]), sources })
}

/// The program that hands events to other systems.
pub fn gateway() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build(&["--bin", "eventstream-gateway"]))
}

/// The load generator.
pub fn blast() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build(&["--bin", "blast"]))
}

/// The receivers without a pipeline.
pub fn walk() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build(&["--bin", "walk"]))
}

/// The load for servers over TCP.
pub fn publish() -> &'static Path {
    static PATH: OnceLock<PathBuf> = OnceLock::new();
    PATH.get_or_init(|| build(&["--bin", "publish"]))
}

/// An example of the Rust client.
pub fn example(name: &str) -> PathBuf {
    build(&["--example", name])
}

/// `<target>/<profile>` of the running test, whose executable is in its `deps`.
fn profile_folder() -> PathBuf {
    let test = std::env::current_exe().expect("a test knows its executable");
    test.parent().and_then(Path::parent).expect("an executable in target/profile/deps").to_path_buf()
}

fn build(program: &[&str; 2]) -> PathBuf {
    build_in(workspace_root().as_path(), program)
}

/// Of the whole workspace, whose dependencies' features are then those that it was built with.
fn build_in(workspace: &Path, program: &[&str; 2]) -> PathBuf {
    static TURN: Mutex<()> = Mutex::new(());
    let [kind, name] = program;
    if let Some(folder) = std::env::var_os(PROGRAMS_VARIABLE) {
        return PathBuf::from(folder).join(name);
    }
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let profile_folder = profile_folder();
    let folder_name = profile_folder.file_name().and_then(|name| name.to_str()).expect("a profile's folder");
    let profile = if folder_name == "debug" { "dev" } else { folder_name };
    let target = profile_folder.parent().expect("a target folder");
    let mut command = cargo();
    command.args(["build", "--quiet", "--workspace", "--features", FEATURES, "--profile", profile]).args(program);
    command.arg("--target-dir").arg(target).current_dir(workspace);
    capture(&mut command).unwrap_or_else(|error| panic!("building {name}: {error}"));
    if *kind == "--example" { profile_folder.join("examples").join(name) } else { profile_folder.join(name) }
}
