//! The engine's web page, in a real browser.

mod alerts;
pub mod browser;
mod figures;
mod links;
mod logs;
mod network;
mod proxy;
mod questions;
mod rates;
mod recovery;
mod search_box;
mod senders;
mod totals;

use std::path::Path;
use std::process::Command;

use eventstream_support::process::capture;
use eventstream_tests::engine_process::Engine;
use eventstream_tests::{binaries, skipped};
use serde_json::Value;

use self::browser::Browser;

/// Opens a path of the engine's page. Returns `None`, and reports `test` as skipped, if there is no browser.
pub fn open(test: &str, engine: &Engine, path: &str) -> Option<Browser> {
    let opened = Browser::open(&format!("http://127.0.0.1:{}/{path}", engine.http_port()));
    opened.inspect_err(|reason| skipped(test, reason)).ok()
}

/// Downloads the browser if necessary. That can take minutes, so call this before you create events that must be recent.
fn fetch_browser() {
    // `open` reports a failure.
    _ = eventstream_tests::browser::command(Path::new(""));
}

/// Returns the lines of `eventstream search --json`.
pub fn search(engine: &Engine, arguments: &[&str]) -> Vec<Value> {
    let mut command = Command::new(binaries::engine());
    command.args(["search", "--json", "--address", &format!("127.0.0.1:{}", engine.tcp_port())]).args(arguments);
    capture(&mut command).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Appends lines in the format of `log export --text` to a data directory.
fn import(directory: &Path, lines: impl IntoIterator<Item = String>) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, String::from_iter(lines)).unwrap();
    let mut import = Command::new(binaries::engine());
    capture(import.args(["log", "import", "--text", "--directory"]).arg(directory).arg(file.path())).unwrap();
}

/// Waits until the log has `count` events on some topics.
pub fn wait_until_stored(engine: &Engine, filter: &str, count: u64) {
    engine.wait_until("the events in the log", |_| search(engine, &[filter, "--count"])[0]["count"] == count);
}
