//! `eventstream-gateway`: hands the events of an engine to the systems that people already run, and serves clients that do not speak its protocol.
//!
//! ```text
//!   engine ─► bridge   a group's subscription, read by one thread
//!               ├─► lane ─► target   events of some topics, in order, in batches: a thread for each lane
//!               └─► lane ─► target
//! ```
//!
//! The modules, each using only those above it:
//!
//! ```text
//! template  topics in the names that a target asks for
//! config    the configuration file
//! item      an event, and its name among the events of all engines
//! target    where events go: PostgreSQL, Kafka, NATS, HTTP
//! lane      events that are not done, between the thread that reads and the one that writes
//! policy    what happens after each kind of failure
//! status    counters and obstacles, over HTTP
//! bridge    reads, writes, and tells the engine what is done
//! serve     HTTP, for clients that do not speak the engine's protocol
//! check     --check-config
//! ```
//!
//! **Invariant** of bridges: the engine is told that an event is done only after the target has confirmed it, and that it is rejected only after the
//! target has refused that event alone. Everything else waits, and is delivered again if the gateway ends.
#![forbid(unsafe_code)]

mod bridge;
mod check;
mod config;
mod item;
mod lane;
mod policy;
mod serve;
mod status;
mod target;
mod template;

use std::io::IsTerminal as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::bridge::{Bridges, Stop};
use crate::check::Findings;
use crate::config::{Config, Log, LogFormat, ServeConfig};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Connects an EventStreamCore engine to other systems, and to clients that do not speak its protocol.
#[derive(Parser)]
#[command(name = "eventstream-gateway", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Writes events to PostgreSQL, Kafka, NATS and HTTP servers until SIGINT or SIGTERM.
    ///
    /// Exit codes: 0, ended by a signal. 1, a bridge cannot go on. 2, the configuration is invalid.
    Bridge {
        /// YAML file. configs/gateway has examples.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        check: CheckOptions,
    },
    /// Serves clients over HTTP until SIGINT or SIGTERM: publishing, server-sent events and WebSockets.
    ///
    /// Exit codes: 0, ended by a signal. 1, the address cannot be served. 2, the configuration is invalid.
    Serve {
        /// YAML file. configs/gateway/serve.yaml is an example.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        check: CheckOptions,
    },
    /// Prints a completion script for a shell.
    Completions {
        /// Your shell.
        shell: clap_complete::Shell,
    },
    /// Writes the man pages of all commands into a folder, for packages.
    #[command(hide = true)]
    ManPages {
        /// An existing folder.
        folder: PathBuf,
    },
}

#[derive(Args, Clone, Copy)]
struct CheckOptions {
    /// Check the configuration and the files that it names, and start nothing. A missing file is a warning.
    #[arg(long)]
    check_config: bool,
    /// With --check-config: treat warnings as errors.
    #[arg(long, requires = "check_config")]
    strict: bool,
}

/// Exit codes.
const FAILED: u8 = 1;
const INVALID: u8 = 2;
/// How long events under way may take after a signal. What is not done by then is delivered again after the next start.
const STOP_WITHIN: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Bridge { config, check } => bridge(&config, check),
        Command::Serve { config, check } => serve(&config, check),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "eventstream-gateway", &mut std::io::stdout());
            Ok(())
        }
        Command::ManPages { folder } => clap_mangen::generate_to(Cli::command(), &folder)
            .map_err(|error| (FAILED, format!("cannot write man pages into {}: {error}", folder.display()))),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err((code, error)) => {
            // The prefix gives a line error priority in the journal: see sd-daemon(3).
            let priority = if is_journal() { "<3>" } else { "" };
            format!("eventstream-gateway: {error}").lines().for_each(|line| eprintln!("{priority}{line}"));
            ExitCode::from(code)
        }
    }
}

/// Returns whether standard error is the journal, whose device and inode systemd passes in `JOURNAL_STREAM`.
fn is_journal() -> bool {
    let own = std::fs::metadata("/proc/self/fd/2").map(|own| format!("{}:{}", own.dev(), own.ino()));
    own.is_ok_and(|own| std::env::var("JOURNAL_STREAM") == Ok(own))
}

/// An error: the exit code, and what is wrong.
fn bridge(path: &Path, check: CheckOptions) -> Result<(), (u8, String)> {
    let config = Config::load(path).map_err(|error| (INVALID, error))?;
    if check.check_config {
        return report(path, Findings::of_bridges(&config), check, &format!("valid, {} bridges", config.bridges.len()));
    }
    config.warnings().iter().for_each(|warning| print_warning(path, warning));
    start_log(&config.log);
    run(path, config).map_err(|error| (FAILED, error))
}

/// The same for clients over HTTP.
fn serve(path: &Path, check: CheckOptions) -> Result<(), (u8, String)> {
    let config = ServeConfig::load(path).map_err(|error| (INVALID, error))?;
    if check.check_config {
        return report(path, Findings::of_serve(&config), check, "valid");
    }
    start_log(&config.log);
    let runtime = tokio::runtime::Runtime::new().map_err(|error| (FAILED, format!("cannot start threads: {error}")))?;
    let served = runtime.block_on(async { serve::run(path, config, signalled()?).await });
    // Threads that still look up names or connect are not waited for.
    runtime.shutdown_background();
    served.map_err(|error| (FAILED, error))
}

fn print_warning(path: &Path, warning: &str) {
    eprintln!("eventstream-gateway: warning: {}: {warning}", path.display());
}

/// Prints the result of `--check-config`.
fn report(path: &Path, findings: Findings, check: CheckOptions, summary: &str) -> Result<(), (u8, String)> {
    let Findings { mut warnings, mut errors } = findings;
    if check.strict {
        errors.append(&mut warnings);
    }
    warnings.iter().for_each(|warning| print_warning(path, warning));
    let path = path.display();
    if !errors.is_empty() {
        return Err((INVALID, errors.iter().map(|error| format!("{path}: {error}")).collect::<Vec<_>>().join("\n")));
    }
    println!("{path}: {summary}{}", if warnings.is_empty() { "" } else { ", with warnings" });
    Ok(())
}

/// `RUST_LOG`, where it is set, has precedence over the configured levels.
fn start_log(log: &Log) {
    // They were checked with the configuration.
    let configured = || EnvFilter::new(log.directives().unwrap_or_default());
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| configured());
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(colours).with_writer(std::io::stderr);
    match log.format {
        LogFormat::Text => lines.init(),
        LogFormat::Json => lines.json().flatten_event(true).with_current_span(false).with_span_list(false).init(),
    }
}

/// Ready after SIGINT or SIGTERM, which are handled from now on. SIGHUP is logged and ignored.
fn signalled() -> Result<impl Future<Output = ()>, String> {
    let signal_of = |kind| signal(kind).map_err(|error| format!("signals cannot be handled: {error}"));
    let (mut interrupt, mut terminate) = (signal_of(SignalKind::interrupt())?, signal_of(SignalKind::terminate())?);
    let mut hangup = signal_of(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            tracing::warn!("SIGHUP is ignored: restart the gateway to apply a changed configuration");
        }
    });
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Until a signal, or until a bridge cannot go on.
#[tokio::main(flavor = "current_thread")]
async fn run(path: &Path, config: Config) -> Result<(), String> {
    let signalled = signalled()?;
    let stop = Arc::new(Stop::default());
    let address = config.status.as_ref().map(|status| status.address);
    let mut bridges = Bridges::start(config, &stop).map_err(|error| format!("{}: {error}", path.display()))?;
    let bound = match address {
        Some(address) => format!(", status on http://{}", status::serve(address, bridges.statuses()).await?),
        None => String::new(),
    };
    println!("READY {} bridges{bound}", bridges.statuses().len());
    tell_supervisor(&[NotifyState::Ready]);
    let ended = tokio::select! {
        () = signalled => Ok(()),
        failure = bridges.failure() => Err(failure),
    };
    tell_supervisor(&[NotifyState::Stopping]);
    stop.request();
    let finished = tokio::time::timeout(STOP_WITHIN, bridges.finish()).await;
    if finished.is_err() {
        tracing::warn!("some events are not done yet; the engine delivers them again after the next start");
    }
    ended
}

/// Systemd, for example, where the environment names its socket.
fn tell_supervisor(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "the socket in NOTIFY_SOCKET cannot be reached");
    }
}
