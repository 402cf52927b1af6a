//! `eventstream-gateway` forwards an engine's events to external systems, and serves clients that do not speak the
//! engine's protocol.
//!
//! ```text
//!   engine ─► bridge   a consumer group subscription, read by one thread and shaped by several
//!               ├─► lane ─► target   ordered batches for a subset of the topics; one thread per lane
//!               └─► lane ─► target
//! ```
//!
//! Each module uses only the modules listed above it:
//!
//! ```text
//! sync      locks that ignore poisoning
//! heap      the allocator
//! liveness  detects connections whose packets vanish
//! positions sets of log positions
//! stop      tells a bridge's threads when to stop
//! inputs    the topics that no decoder of the engine feeds
//! schema    column types and table definitions
//! template  templates that derive target names from topics and fields
//! config    the configuration file
//! item      a delivered event with its unique key, and the chunks in which events travel
//! targets   the destinations: PostgreSQL, ClickHouse, Parquet, Kafka, NATS, syslog, HTTP and text files
//! shape     derives names, times and new payloads from the fields of events
//! lane      the queue between the reader thread and a writer thread
//! policy    failure handling
//! status    the metrics and readiness endpoint
//! snmp      polls routers for the engine's table of interfaces
//! bridge    reads events, writes them to the target, and acks them
//! serve     the HTTP, WebSocket and gRPC server
//! check     --check-config
//! attached  the bridges in the engine's file
//! ```
//!
//! **Invariant**: a bridge acks an event only after the target has confirmed it or a condition has left it out, and
//! rejects an event only after the target has refused that particular event. All other events wait, and are redelivered
//! if the gateway exits.
#![deny(unsafe_code)]
// The configuration of a part that is not compiled in is still parsed, so that it can be refused with a clear error.
#![cfg_attr(not(feature = "default"), allow(dead_code, unused_imports))]

mod attached;
mod bridge;
mod certificates;
mod check;
mod config;
#[cfg(test)]
mod documented;
mod heap;
mod inputs;
mod item;
mod lane;
mod liveness;
mod policy;
mod positions;
mod replicated;
mod schema;
#[cfg(feature = "serve")]
mod serve;
mod shape;
mod snmp;
mod status;
mod stop;
mod sync;
mod targets;
mod template;

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use eventstream_settings::Reference;
use eventstream_settings::log::is_journal;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::bridge::Bridges;
use crate::check::Findings;
use crate::config::{Config, Log, LogFormat, ServeConfig};
use crate::schema::SchemaOptions;
use crate::sync::lock;

/// Connects an EventStreamCore engine to other systems, and to clients that do not speak its protocol.
#[derive(Parser)]
#[command(name = "eventstream-gateway", version = env!("EVENTSTREAM_VERSION"))]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Writes events to databases, Parquet and text files, brokers, syslog and HTTP servers until SIGINT or SIGTERM.
    ///
    /// Exits with 0 after a signal, 1 if a bridge fails, and 2 if the configuration is invalid.
    Bridge {
        /// The YAML configuration file. See configs/gateway for examples.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        check: CheckOptions,
    },
    /// Serves clients over HTTP until SIGINT or SIGTERM: publishing, server-sent events and WebSockets.
    ///
    /// Exits with 0 after a signal, 1 if the server cannot start, and 2 if the configuration is invalid.
    Serve {
        /// The YAML configuration file. See configs/gateway/serve.yaml for an example.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        #[command(flatten)]
        check: CheckOptions,
    },
    /// Prints the SQL that creates a table for the records of a decoder.
    Schema(SchemaOptions),
    /// Prints the JSON Schema of the configuration file of `bridge`, for editors.
    ConfigSchema {
        /// Print the schema for `serve` instead.
        #[arg(long)]
        serve: bool,
    },
    /// Prints a completion script for a shell.
    Completions {
        /// The shell to generate completions for.
        shell: clap_complete::Shell,
    },
    /// Serves one request of the engine, which starts this process.
    #[command(hide = true)]
    Attached,
    /// Runs the bridges in the engine's file, for eventstream-bridges.service.
    #[command(hide = true)]
    Follow {
        /// The engine's configuration file.
        config: PathBuf,
        /// The file in the engine's variable EVENTSTREAM_BRIDGES_NOTICE.
        notice: PathBuf,
    },
    /// Writes the man pages for all commands to a directory, for packaging.
    #[command(hide = true)]
    ManPages {
        /// An existing directory.
        directory: PathBuf,
    },
}

#[derive(Args, Clone, Copy)]
struct CheckOptions {
    /// Check the configuration and the files it refers to, then exit. A missing file is a warning.
    #[arg(long)]
    check_config: bool,
    /// With --check-config: treat warnings as errors.
    #[arg(long, requires = "check_config")]
    strict: bool,
}

/// Exit codes.
const FAILED: u8 = 1;
const INVALID: u8 = 2;
/// Time allowed for in-flight events during a graceful shutdown. Events not acked by then are redelivered after the
/// next start.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> ExitCode {
    heap::fit_memory_limit();
    let result = match Cli::parse().command {
        Command::Bridge { config, check } => bridge(&config, check),
        #[cfg(feature = "serve")]
        Command::Serve { config, check } => serve(&config, check),
        #[cfg(not(feature = "serve"))]
        Command::Serve { .. } => Err((INVALID, config::missing_feature("serve"))),
        Command::Attached => attached::serve().map_err(|error| (FAILED, error)),
        Command::Follow { config, notice } => attached::follow(&config, &notice).map_err(|error| (FAILED, error)),
        Command::Schema(options) => {
            options.script().map_err(|error| (INVALID, error)).and_then(|script| print(&script))
        }
        Command::ConfigSchema { serve: false } => print(&Reference::of::<Config>().schema()),
        Command::ConfigSchema { serve: true } => print(&Reference::of::<ServeConfig>().schema()),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "eventstream-gateway", &mut std::io::stdout());
            Ok(())
        }
        Command::ManPages { directory } => clap_mangen::generate_to(Cli::command(), &directory)
            .map_err(|error| (FAILED, format!("cannot write man pages into {}: {error}", directory.display()))),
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

/// Runs the `bridge` command. On failure, returns the exit code and an error message.
fn bridge(path: &Path, check: CheckOptions) -> Result<(), (u8, String)> {
    let config = Config::load(path).map_err(|error| (INVALID, error))?;
    if check.check_config {
        let summary = format!("valid, {} bridges", config.bridges.len());
        return report(path, Findings::of_bridges(&config, None), check, &summary);
    }
    config.warnings().iter().chain(&config.mistakes()).for_each(|warning| print_warning(path, warning));
    start_log(&config.log);
    run(path, config, false, &Notify::new(), &mut |_| {}).map_err(|error| (FAILED, error))
}

/// Runs the `serve` command. On failure, returns the exit code and an error message.
#[cfg(feature = "serve")]
fn serve(path: &Path, check: CheckOptions) -> Result<(), (u8, String)> {
    let config = ServeConfig::load(path).map_err(|error| (INVALID, error))?;
    if check.check_config {
        return report(path, Findings::of_serve(&config), check, "valid");
    }
    config.yaml_warnings.iter().chain(&config.mistakes()).for_each(|warning| print_warning(path, warning));
    start_log(&config.log);
    let runtime = tokio::runtime::Runtime::new().map_err(|error| (FAILED, format!("cannot start threads: {error}")))?;
    let served = runtime.block_on(async { serve::run(path, config, signalled(false)?).await });
    // Do not wait for threads that are still resolving names or connecting.
    runtime.shutdown_background();
    served.map_err(|error| (FAILED, error))
}

fn print(text: &str) -> Result<(), (u8, String)> {
    let written = std::io::stdout().write_all(text.as_bytes());
    written.map_err(|error| (FAILED, format!("cannot write to standard output: {error}")))
}

fn print_warning(path: &Path, warning: &str) {
    eprintln!("eventstream-gateway: warning: {}: {warning}", path.display());
}

/// Prints the result of `--check-config`.
fn report(path: &Path, findings: Findings, check: CheckOptions, summary: &str) -> Result<(), (u8, String)> {
    let Findings { mut warnings, mut errors, .. } = findings;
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

/// Initializes logging. `RUST_LOG`, if set, overrides the configured levels.
fn start_log(log: &Log) {
    // The levels were validated when the configuration was loaded.
    let configured = || EnvFilter::new(log.directives().unwrap_or_default());
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| configured());
    // Without this limit, the messages of librdkafka's wrapper would be tested against the filter for each record.
    let highest = filter.max_level_hint().unwrap_or(LevelFilter::TRACE);
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(colours).with_writer(std::io::stderr);
    // At the trace level, libraries print whole requests, including their credentials.
    let without_secrets =
        Targets::new().with_default(highest.min(LevelFilter::DEBUG)).with_target("eventstream", highest);
    match log.format {
        LogFormat::Text => lines.finish().with(without_secrets).init(),
        LogFormat::Json => lines
            .json()
            .flatten_event(true)
            .with_current_span(false)
            .with_span_list(false)
            .finish()
            .with(without_secrets)
            .init(),
    }
}

/// Installs signal handlers, and returns a future that resolves on SIGINT or SIGTERM. SIGHUP is logged and ignored.
fn signalled(writes_files: bool) -> Result<impl Future<Output = ()>, String> {
    let signal_of = |kind| signal(kind).map_err(|error| format!("cannot install signal handlers: {error}"));
    let (mut interrupt, mut terminate) = (signal_of(SignalKind::interrupt())?, signal_of(SignalKind::terminate())?);
    let mut hangup = signal_of(SignalKind::hangup())?;
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            const ADVICE: &str = "restart the gateway to apply a changed configuration";
            match writes_files {
                // logrotate sends it routinely.
                true => tracing::info!("SIGHUP is ignored, because each batch checks its files for rotation; {ADVICE}"),
                false => tracing::warn!("SIGHUP is ignored: {ADVICE}"),
            }
        }
    });
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Runs the bridges until a signal arrives or they shut down. Calls `steer` before each step, and at once when `has_order` is
/// notified. A process that `is_child` of the engine gets its signal only after the engine has waited for the bridges.
#[tokio::main(flavor = "current_thread")]
async fn run(
    path: &Path,
    config: Config,
    is_child: bool,
    has_order: &Notify,
    steer: &mut dyn FnMut(&mut Bridges),
) -> Result<(), String> {
    let signalled = signalled(config.bridges.iter().any(|bridge| bridge.target.is_file()))?;
    let status = config.status.clone();
    let routers = config.snmp.clone().map(snmp::start).transpose()?.unwrap_or_default();
    let (mut bridges, count) = (Bridges::default(), config.bridges.len());
    bridges.replace(config);
    bridges.step();
    if let Some(error) = &bridges.failure {
        return Err(format!("{}: {error}", path.display()));
    }
    let statuses = bridges.statuses.clone();
    let metrics = move || status::metrics(&lock(&statuses)) + &routers.metrics();
    let statuses = bridges.statuses.clone();
    let bound = status::port::listen(status, metrics, async move || status::readiness(&lock(&statuses))).await;
    if !is_child {
        println!("READY {count} bridges{bound}");
    }
    notify_supervisor(&[NotifyState::Ready]);
    let (mut signalled, mut is_signalled) = (std::pin::pin!(signalled), false);
    while !bridges.has_shut_down() {
        tokio::select! {
            () = &mut signalled, if !is_signalled => {
                is_signalled = true;
                notify_supervisor(&[NotifyState::Stopping]);
                bridges.shut_down(!is_child);
            }
            () = has_order.notified() => {}
            () = tokio::time::sleep(bridges.step_interval()) => {}
        }
        steer(&mut bridges);
        bridges.step();
        heap::trim_if_due();
    }
    bridges.failure.map_or(Ok(()), Err)
}

/// Notifies the service manager, such as systemd, if `NOTIFY_SOCKET` is set.
fn notify_supervisor(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::warn!(%error, "cannot notify the service manager through NOTIFY_SOCKET");
    }
}
