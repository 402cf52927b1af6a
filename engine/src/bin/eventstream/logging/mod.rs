//! The log of `eventstream run`: messages of the engine and of the program around it, on standard error.
//!
//! - **Threads**: any may have something to say. It makes its own line, and hands it to the [output](crate::output)'s thread.

mod lines;
mod repeats;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _, Write as _};
use std::os::linux::fs::MetadataExt as _;
use std::sync::Arc;

use eventstream::config::{Log, LogFormat};
use tracing::Level;
use tracing_subscriber::EnvFilter;

use crate::output::Output;
use lines::Lines;

/// The log, once it is started.
#[derive(Clone)]
pub struct Messages {
    pub output: Output,
    lines: Lines,
    levels: Arc<dyn Fn(EnvFilter) + Send + Sync>,
}

impl Messages {
    /// Starts the log for the whole process. `RUST_LOG`, where it is set, has precedence over the levels until these change.
    pub fn start(log: &Log) -> io::Result<Self> {
        // Colours are for a terminal; in a file they would stand between the words.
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
        subscriber.init();
        // It fails only once there is no subscriber any more.
        let levels = Arc::new(move |filter| drop(levels.reload(filter)));
        let messages = Self { output, lines, levels };
        messages.clone().hook_panics();
        Ok(messages)
    }

    /// Puts another configuration into force.
    pub fn change(&self, log: &Log) {
        self.lines.set_json(log.format == LogFormat::Json);
        (self.levels)(filter(log));
    }

    fn hook_panics(self) {
        std::panic::set_hook(Box::new(move |panic| {
            let thread = std::thread::current();
            let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("without a name"));
            let backtrace = Backtrace::capture();
            if backtrace.status() == BacktraceStatus::Captured {
                text += &format!("{backtrace}\n");
            }
            self.error(&text);
        }));
    }

    /// Prints what is no message of the log, but has to be among them.
    pub fn error(&self, text: &str) {
        self.output.print(self.lines.plain(Level::ERROR, text));
    }

    /// Prints what was held back as a repetition, once its time has come. Call it every second.
    pub fn print_held_back(&self) {
        self.print(false);
    }

    /// The same for all that is still held back at the end.
    pub fn print_rest(&self) {
        self.print(true);
    }

    fn print(&self, is_end: bool) {
        let lines = self.lines.held_back(is_end);
        if !lines.is_empty() {
            self.output.print(lines);
        }
    }
}

/// Prints the error that a command exits with while no log is running. In the journal it gets error priority.
pub fn print_error(message: &str, format: LogFormat) {
    let lines = Lines::new(false, is_journal());
    lines.set_json(format == LogFormat::Json);
    // If standard error is closed, only the exit code tells.
    let _ = io::stderr().write_all(lines.plain(Level::ERROR, &format!("eventstream: {message}")).as_bytes());
}

/// The levels of the engine's own modules begin with its name. The cluster's is also a package.
fn filter(log: &Log) -> EnvFilter {
    let modules = log.modules.iter().map(|module| format!(",eventstream::{}={}", module.module, module.level));
    let packages = log.modules.iter().filter(|module| module.module.starts_with("cluster"));
    let packages = packages.map(|module| format!(",eventstream_{}={}", module.module, module.level));
    EnvFilter::new(std::iter::once(log.level.to_string()).chain(modules).chain(packages).collect::<String>())
}

/// Whether standard error is the journal of systemd, which reads priorities: it names device and inode of its socket.
fn is_journal() -> bool {
    let named = std::env::var("JOURNAL_STREAM").ok();
    let own = std::fs::metadata("/proc/self/fd/2").ok().map(|own| format!("{}:{}", own.st_dev(), own.st_ino()));
    named.is_some() && named == own
}
