//! Child processes: finding binaries, tying their lifetime to this process, and capturing their output.

mod clock;
mod output;
mod running;

use std::ffi::OsStr;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{env, thread};

pub use self::clock::cpu_time;
pub use self::output::{Line, Output};
pub use self::running::{Daemon, Process, memory_bytes, port_of};
use crate::signals::Stop;
use crate::{Error, Result};

/// Interval for polling whether a child has exited. It only affects how quickly the exit is noticed.
const POLL_MS: u64 = 20;
const POLL: Duration = Duration::from_millis(POLL_MS);

/// Returns the root of the workspace that this program runs in.
///
/// Prefers cargo's run-time variable, because another clone that shares the target directory may have built the binary.
pub fn workspace_root() -> PathBuf {
    let find = |package: &Path| package.ancestors().find(|root| root.join("xtask/Cargo.toml").exists()).map(Into::into);
    let built_in = Path::new(env!("CARGO_MANIFEST_DIR"));
    let running = env::var_os("CARGO_MANIFEST_DIR").and_then(|package| find(Path::new(&package)));
    running.or_else(|| find(built_in)).unwrap_or_else(|| built_in.into())
}

pub fn cargo() -> Command {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(workspace_root());
    // Remove the variables that `cargo run` sets for this package. They would make other packages rebuild every time.
    for (key, _) in env::vars_os() {
        if key.to_str().is_some_and(|key| key.starts_with("CARGO_PKG_") || key.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(key);
        }
    }
    command
}

/// Returns cargo's home directory.
pub fn cargo_home() -> PathBuf {
    env::var_os("CARGO_HOME")
        .map_or_else(|| PathBuf::from(env::var_os("HOME").unwrap_or_default()).join(".cargo"), PathBuf::from)
}

/// Returns a `rustup` command, without the variables that refer to the current toolchain.
pub fn rustup() -> Command {
    let own = cargo_home().join("bin/rustup");
    let found = find_program("rustup").or_else(|| is_executable(&own).then_some(own));
    let mut command = Command::new(found.unwrap_or_else(|| "rustup".into()));
    for name in ["CARGO", "RUSTC", "CARGO_MANIFEST_DIR", "CARGO_TARGET_DIR"] {
        command.env_remove(name);
    }
    // Checking for a toolchain must not install it.
    command.env("RUSTUP_AUTO_INSTALL", "0");
    command
}

/// Returns the output of `cargo metadata` for the workspace's own packages.
pub fn metadata() -> Result<&'static serde_json::Value> {
    static METADATA: OnceLock<serde_json::Value> = OnceLock::new();
    if let Some(metadata) = METADATA.get() {
        return Ok(metadata);
    }
    let text = capture(cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    let metadata = serde_json::from_str(&text).map_err(|error| Error::failed(format!("cargo metadata: {error}")))?;
    Ok(METADATA.get_or_init(|| metadata))
}

/// Returns cargo's target directory, which the environment or a configuration file may have moved.
pub fn target_directory() -> Result<&'static Path> {
    metadata()?["target_directory"]
        .as_str()
        .map(Path::new)
        .ok_or_else(|| Error::failed("cargo metadata reported no target directory"))
}

/// Searches `PATH` and then the system directories, such as `/usr/sbin`. Some distributions omit those from a normal
/// user's `PATH`.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin", "/usr/bin", "/bin"].map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|file| is_executable(file))
}

fn is_executable(file: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    file.metadata().is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

/// Returns a command for a system tool, using its full path if it is found.
pub fn tool(name: &str) -> Command {
    let mut command = Command::new(find_program(name).unwrap_or_else(|| name.into()));
    // `Error::of_tool` matches English messages.
    command.env("LC_ALL", "C");
    command
}

/// Returns a command whose process is killed when this process exits for any reason, and which does not receive Ctrl-C.
///
/// Otherwise a killed run would leave behind an engine that holds the next run's ports. The kernel ties the child to
/// the spawning thread, so spawn from a thread that outlives the child.
pub fn child_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = match find_program("setpriv") {
        Some(setpriv) => {
            let mut command = Command::new(setpriv);
            command.args(["--pdeathsig", "KILL", "--"]).arg(program);
            command
        }
        None => Command::new(program),
    };
    own_group(&mut command);
    command.stdin(Stdio::null());
    command
}

pub fn own_group(command: &mut Command) {
    use std::os::unix::process::CommandExt;
    command.process_group(0);
}

/// Maximum number of characters of a command line to show, leaving space for the error message.
const SHOWN_CHARS: usize = 200;

/// Formats a command line for display, truncating it if it is long.
pub fn shown(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let mut text = program.file_name().unwrap_or(program.as_os_str()).to_string_lossy().into_owned();
    for argument in command.get_args() {
        text.push(' ');
        text.push_str(&argument.to_string_lossy());
    }
    if let Some((end, _)) = text.char_indices().nth(SHOWN_CHARS) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// Runs a command and returns its stdout. If it fails, the error includes its stderr.
pub fn capture(command: &mut Command) -> Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| Error::failed(format!("`{}`: {error}", shown(command))))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        let reported = String::from_utf8_lossy(if output.stderr.is_empty() { &output.stdout } else { &output.stderr });
        Err(Error::of_tool(&shown(command), &format!("{reported}\n({})", output.status)))
    }
}

/// Runs a command with `input` on stdin. Returns its output, and false if it closed stdin before all input was written.
pub fn feed(command: &mut Command, input: &[u8]) -> std::io::Result<(std::process::Output, bool)> {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let written = child.stdin.take().expect("stdin is piped").write_all(input);
    let output = child.wait_with_output()?;
    match written {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
        written => Ok((output, written.is_ok())),
    }
}

/// Runs a command with inherited stdout and stderr.
pub fn visible(command: &mut Command) -> Result<()> {
    let status = command.status().map_err(|error| Error::failed(format!("`{}`: {error}", shown(command))))?;
    if status.success() { Ok(()) } else { Err(Error::failed(format!("`{}`: {status}", shown(command)))) }
}

/// Sleeps for `duration`. Returns false if a stop request cut the sleep short.
pub fn sleep(duration: Duration, stop: &Stop) -> bool {
    let deadline = Instant::now() + duration;
    while Instant::now() < deadline {
        if stop.requested() {
            return false;
        }
        thread::sleep(POLL.min(deadline - Instant::now().min(deadline)));
    }
    true
}

/// Writes an executable shell script, for tests that fake a program.
///
/// A child process writes it. If this process had the file open while another thread forks, executing it would fail with
/// "text file busy".
pub fn write_script(file: &Path, script: &str) {
    let write = "printf '#!/bin/sh\\n%s\\n' \"$2\" > \"$1\" && chmod 755 \"$1\"";
    let written = Command::new("sh").args(["-c", write, "sh"]).arg(file).arg(script).status().unwrap();
    assert!(written.success());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_command_lines_are_truncated() {
        assert_eq!(shown(Command::new("/usr/bin/ip").args(["link", "show"])), "ip link show");
        let long = shown(Command::new("ip").arg("é".repeat(500)));
        assert_eq!((long.chars().count(), long.ends_with("é…")), (SHOWN_CHARS + 1, true));
    }

    #[test]
    fn programs_are_found_by_name() {
        assert!(find_program("sh").is_some());
        assert!(find_program("no-such-program-anywhere").is_none());
    }

    #[test]
    fn an_error_has_the_failed_commands_output() {
        let error = capture(Command::new("sh").args(["-c", "echo out; echo broken >&2; exit 3"])).unwrap_err();
        assert!(error.to_string().contains("broken"), "{error}");
        assert!(error.to_string().contains('3'), "{error}");
    }
}
