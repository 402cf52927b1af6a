//! A real browser: Debian's Chromium, unpacked into the target directory.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::debian::Suite;
use crate::process::child_command;

/// Returns the directory that contains the browser, or the reason why it is unavailable.
fn dir() -> Result<&'static Path, &'static str> {
    static DIRECTORY: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| {
        let unpack = || Suite::open("bookworm")?.programs("browser", &["chromium"]);
        unpack().map_err(|error| error.to_string())
    });
    DIRECTORY.as_deref().map_err(String::as_str)
}

/// Returns a command for a headless browser with its files in `profile` and background networking disabled. The error
/// explains why the browser is unavailable.
pub fn command(profile: &Path) -> Result<Command, &'static str> {
    let dir = dir()?;
    let libraries = dir.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let libraries = std::env::join_paths([libraries.join("pulseaudio"), libraries]).map_err(|_| "a `:` in its path")?;
    let mut command = child_command(dir.join("usr/lib/chromium/chromium"));
    command.env("LD_LIBRARY_PATH", libraries).arg(format!("--user-data-dir={}", profile.display()));
    command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--no-proxy-server"]);
    command.args(["--disable-background-networking", "--disable-component-update", "--disable-sync"]);
    command.arg("--disable-dev-shm-usage");
    if rustix::process::geteuid().is_root() {
        command.arg("--no-sandbox"); // Chromium requires this when run as root
    }
    Ok(command)
}
