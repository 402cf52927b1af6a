//! Logging for `eventstream run`. Messages from the engine and the binary are written to standard error.
//!
//! - **Threads**: any thread may log. It formats the line itself and queues it for the [output](crate::output) thread.

mod lines;
mod repeats;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::Arc;

use eventstream_config::{Log, LogFormat};
use eventstream_settings::log::is_journal;
use lines::Lines;
use tracing::Level;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::output::Output;

/// A handle to the initialized logger.
#[derive(Clone)]
pub struct Messages {
    pub output: Output,
    lines: Lines,
    levels: Arc<dyn Fn(EnvFilter) + Send + Sync>,
}

impl Messages {
    /// Initializes logging for the process. If `RUST_LOG` is set, it overrides the configured levels until they are
    /// changed.
    pub fn start(log: &Log) -> io::Result<Self> {
        // Only use colors on a terminal. In a file, the escape codes would clutter the text.
        let has_colours = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
        let lines = Lines::new(has_colours, is_journal());
        lines.set_json(log.format == LogFormat::Json);
        let missing = lines.clone();
        let output = Output::noting("stderr", io::stderr(), move |notice| missing.plain(Level::WARN, notice))?;
        let writer = output.clone();
        let subscriber = tracing_subscriber::fmt()
            .with_env_filter(EnvFilter::try_from_default_env().unwrap_or_else(|_| filter(log)))
            .event_format(lines.clone())
            .with_writer(move || writer.clone())
            .with_filter_reloading();
        let levels = subscriber.reload_handle();
        // At the trace level, libraries print whole requests, including their credentials.
        let without_secrets = Targets::new().with_default(Level::DEBUG).with_target("eventstream", Level::TRACE);
        if subscriber.finish().with(without_secrets).try_init().is_err() {
            output.print(lines.plain(Level::WARN, "the application has its own logger, so `log` has no effect"));
        }
        // Reloading only fails if the subscriber has been dropped.
        let levels = Arc::new(move |filter| drop(levels.reload(filter)));
        let messages = Self { output, lines, levels };
        messages.clone().hook_panics();
        Ok(messages)
    }

    /// Applies a new log configuration.
    pub fn change(&self, log: &Log) {
        self.lines.set_json(log.format == LogFormat::Json);
        (self.levels)(filter(log));
    }

    fn hook_panics(self) {
        std::panic::set_hook(Box::new(move |panic| {
            let thread = std::thread::current();
            let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                text += &format!("{backtrace}\n");
            }
            self.error(&text);
        }));
    }

    /// Writes text to the log at error level, bypassing `tracing`.
    pub fn error(&self, text: &str) {
        self.output.print(self.lines.plain(Level::ERROR, text));
    }

    /// Prints the suppressed duplicates that are due, or all of them at shutdown. Call this once per second.
    pub(crate) fn print_held_back(&self, is_shutdown: bool) {
        let lines = self.lines.held_back(is_shutdown);
        if !lines.is_empty() {
            self.output.print(lines);
        }
    }
}

/// Prints a fatal error when the logger is not running. In the systemd journal, the message has error priority.
pub(crate) fn print_error(message: &str, format: LogFormat) {
    let lines = Lines::new(false, is_journal());
    lines.set_json(format == LogFormat::Json);
    // If standard error is closed, the exit code still reports the failure.
    let _ = io::stderr().write_all(lines.plain(Level::ERROR, &format!("eventstream: {message}")).as_bytes());
}

/// Builds the level filter. Module names get the prefix `eventstream::`. Names that start with `cluster` also match the
/// `eventstream_cluster` crate.
fn filter(log: &Log) -> EnvFilter {
    let modules = log.modules.iter().map(|module| format!(",eventstream::{}={}", module.module, module.level));
    let packages = log.modules.iter().filter(|module| module.module.starts_with("cluster"));
    let packages = packages.map(|module| format!(",eventstream_{}={}", module.module, module.level));
    EnvFilter::new(std::iter::once(log.level.to_string()).chain(modules).chain(packages).collect::<String>())
}
