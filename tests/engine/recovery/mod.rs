//! Stored data survives torn writes, flipped bits, killed processes and power cuts, and the commands report any
//! corruption.

mod bytes;
mod commands;
mod dead_letters;
mod ids;
mod power;

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use eventstream_core::frame::{FrameHeader, Priority, encode};
use eventstream_support::process;
use eventstream_tests::binaries;

fn frame(topic: &str, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    encode(&mut frame, &FrameHeader::new(Priority::Low), topic.as_bytes(), payload);
    frame
}

/// Returns the only file in `dir` whose name has the suffix `ending`.
fn file(dir: &Path, ending: &str) -> PathBuf {
    let mut found = files(dir, ending);
    assert_eq!(found.len(), 1, "{found:?}");
    found.remove(0)
}

fn files(dir: &Path, ending: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let mut files: Vec<PathBuf> = entries.filter(|path| path.to_string_lossy().ends_with(ending)).collect();
    files.sort();
    files
}

/// Returns an `eventstream` command with these arguments and data directory.
fn command(words: &str, directory: &Path) -> Command {
    let mut command = Command::new(binaries::engine());
    command.args(words.split_whitespace()).arg("--directory").arg(directory).stderr(Stdio::piped());
    command
}

struct Exited {
    code: i32,
    out: String,
    err: String,
}

fn ended(output: Output) -> Exited {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
    let code = output.status.code().expect("an exit code");
    Exited { code, out: text(output.stdout), err: text(output.stderr) }
}

fn run(words: &str, directory: &Path) -> Exited {
    ended(command(words, directory).stdin(Stdio::null()).output().expect("runs"))
}

/// Runs a command with `input` on stdin.
fn feed(words: &str, directory: &Path, input: &[u8]) -> Exited {
    let (output, is_written) = process::feed(&mut command(words, directory), input).expect("runs");
    assert!(is_written || output.status.code() == Some(2), "{output:?}");
    ended(output)
}

/// Returns an `import` line whose payload encodes `number`.
fn line(number: u64, topic: &str) -> String {
    // Base64 encodes three bytes as four characters, so six digits need no padding.
    let digits = format!("{number:06}");
    let payload: String = digits.as_bytes().chunks(3).map(base64_of_digits).collect();
    format!(r#"{{"class": "transactional", "time_ns": {}, "topic": "{topic}", "payload": "{payload}"}}"#, number + 1)
}

fn base64_of_digits(digits: &[u8]) -> String {
    const LETTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let bits = digits.iter().fold(0u32, |bits, byte| bits << 8 | u32::from(*byte));
    (0..4).map(|letter| char::from(LETTERS[(bits >> (18 - 6 * letter) & 63) as usize])).collect()
}
