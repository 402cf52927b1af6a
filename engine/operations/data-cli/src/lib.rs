//! The commands that read or write events in bulk. Unlike the rest of the command line, this crate is optimized.
//!
//! A command that can modify a data directory holds the directory's lock while it runs, and fails if the directory is
//! already locked. The exit code is 0 on success, 1 if data is corrupt or missing, and 2 if the command itself failed.
#![forbid(unsafe_code)]

mod backup;
mod client;
mod decode;
mod dlq;
mod log;
mod parallel_lines;
mod progress;
mod search;
mod send;
mod tail;
mod time_argument;

use std::io::IsTerminal as _;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::LazyLock;

pub use backup::back_up;
use clap::builder::{PossibleValuesParser, TypedValueParser};
pub use decode::DecodeOptions;
pub use dlq::DlqCommand;
use eventstream_storage::backup::known_differences;
use eventstream_storage::directory::{DataDirectory, Owner};
use eventstream_storage::topics::TopicFilter;
use eventstream_text::file_mode::restrict_output;
use eventstream_text::topic::filter_warning;
pub use log::{LogCommand, search_catalog};
pub use progress::Progress;
pub use search::SearchOptions;
pub use send::SendOptions;
pub use tail::TailOptions;
pub use time_argument::TimeArgument;

/// Exit code when a command fails.
pub const FAILED: u8 = 2;

/// Whether a completed command found the data intact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Whole,
    Damaged,
}

impl Verdict {
    const fn of(corrupt: bool) -> Self {
        if corrupt { Self::Damaged } else { Self::Whole }
    }
}

/// Locks a data directory on behalf of `command`.
pub fn locked(directory: &Path, command: &str) -> Result<DataDirectory, String> {
    let owner = Owner::this(format!("eventstream {command}"), "");
    supported(DataDirectory::lock(directory, owner).map_err(|error| error.to_string())?)
}

fn read_only(directory: &Path) -> Result<DataDirectory, String> {
    supported(DataDirectory::open_read_only(directory).map_err(|error| error.to_string())?)
}

/// Refuses a backup in a newer format.
fn supported(directory: DataDirectory) -> Result<DataDirectory, String> {
    known_differences(&directory).map_err(|error| error.to_string())?;
    Ok(directory)
}

fn is_of_cluster(directory: &DataDirectory) -> bool {
    directory.path().join(eventstream_replication::NAME).is_dir()
}

fn warn_of_filter(text: &str) {
    if let Some(warning) = filter_warning(text) {
        eprintln!("eventstream: warning: {warning}");
    }
}

/// Parses a topic filter argument, and warns if it contains `*`.
pub fn parse_filter(text: &str) -> Result<TopicFilter, String> {
    warn_of_filter(text);
    TopicFilter::parse(text).map_err(|why| why.to_string())
}

/// Returns a parser for an argument that is the `name` of one of the `values`.
pub fn one_of<T: Copy + Send + Sync + 'static, const N: usize>(
    values: [T; N],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    let find = move |text: String| values.into_iter().find(|value| name(*value) == text).ok_or("unknown value");
    PossibleValuesParser::new(values.map(name)).try_map(find)
}

/// Removes other users' access to the file that receives standard output, if any. Call this before printing events.
fn restrict_stdout() {
    if let Err(error) = restrict_output(std::io::stdout().as_fd()) {
        eprintln!("eventstream: warning: cannot remove other users' access to the output file: {error}");
    }
}

/// Handles the result of writing to standard output. On a broken pipe, as with `head`, the process exits successfully.
fn printed(result: std::io::Result<()>) -> Result<(), String> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => std::process::exit(0),
        result => result.map_err(|error| format!("standard output: {error}")),
    }
}

/// Size of the buffers for standard output.
const OUTPUT_BYTES: usize = 64 << 10;

/// Writes a line of JSON to the buffer of standard output.
fn write_json(out: &mut impl std::io::Write, value: &impl serde::Serialize) -> std::io::Result<()> {
    static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| std::io::stdout().is_terminal());
    if *IS_TERMINAL {
        return writeln!(out, "{}", eventstream_text::escape::escaped_json(serde_json::to_string(value)?));
    }
    serde_json::to_writer(&mut *out, value)?;
    out.write_all(b"\n")
}
