//! `eventstream run`: runs the engine as a standalone process.

mod admin_port;
mod announcement;
mod blocking;
mod bridges;
pub mod failed_start;
mod process;
pub mod quick_build;
mod reloads;
mod report_file;
mod retried_factory;
mod serving;
mod stop_losses;
mod supervisor;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use bridges::Bridges;
use eventstream_admin::{ledger_table, time_table};
use eventstream_config::{Config, LogFormat};
use eventstream_control::topology::Plan;
use eventstream_core::runtime::descriptors;
use eventstream_handover::takeover::Predecessor;
use eventstream_worker::SharedHandlers;
use process::Process;

use crate::control_socket::socket_paths;
use crate::logging::{Messages, print_error};
use crate::options::{LayoutOptions, configured, machine_of, planned};
use crate::output::Output;
use crate::print;
use crate::program::MakeHandlers;
use crate::sandbox::Privileges;

const LOG_TARGET: &str = "eventstream::run";

/// Exit code of `eventstream run` when the ledger does not balance.
const UNBALANCED: u8 = 1;
/// Exit code of `eventstream run` when the shutdown has lost data.
const LOST_AT_SHUTDOWN: u8 = 3;

/// How long to wait at shutdown for the ledger to be read from standard output. This allows for a pager, without
/// hanging on a pipe that is never read.
const LEDGER_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for queued log lines to be written, so that later output appears after them.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
pub struct RunOptions {
    #[command(flatten)]
    layout: LayoutOptions,
    /// Shut down gracefully after this many seconds.
    #[arg(long)]
    seconds: Option<u64>,
    /// Write the final report to this file, as JSON.
    #[arg(long)]
    report: Option<PathBuf>,
    /// Take over the sockets of the running engine, or start normally if there is none.
    ///
    /// Datagrams wait in the socket buffers meanwhile. SOCKET is the running engine's control socket, and is needed only
    /// if control.socket has changed.
    #[arg(long, value_name = "SOCKET", num_args = 0..=1, conflicts_with = "check_config")]
    take_over: Option<Option<PathBuf>>,
    /// After a successor has taken over, wait for SIGTERM instead of exiting.
    ///
    /// Use this if a supervisor such as Kubernetes would restart the process. The process also exits
    /// once no engine is running.
    #[arg(long)]
    linger: bool,
    /// Do not print the status line.
    #[arg(long)]
    quiet: bool,
    /// Also print the tables of threads, links and frame pools at startup, and the latencies at exit.
    #[arg(long, short)]
    verbose: bool,
    /// Validate the configuration, print the thread layout that it would use on this machine, and exit.
    #[arg(long)]
    check_config: bool,
    /// With --check-config, print the effective configuration as JSON, including defaults.
    #[arg(long, requires = "check_config")]
    json: bool,
}

/// Validates the configuration and prints its thread layout. With `json`, prints the effective configuration instead.
fn check_config(config: &mut Config, path: Option<&Path>, json: bool) -> Result<ExitCode, String> {
    config.load_tables()?;
    let machine = machine_of(config);
    let plan = planned(config, &machine)?;
    crate::check::conclude(config, &plan, path, &crate::check::examine(config, path, None)?.1)?;
    if json {
        Plan::choose_defaults(config, &machine);
        config.udp.allow = Some(config.native_senders());
        print(serde_json::to_string_pretty(config).map_err(|error| error.to_string())?)?;
    } else {
        print(plan)?;
        let specs = config.inputs.iter().filter_map(|input| input.decoder_spec(&config.limits));
        let aggregations = specs.flat_map(eventstream_decode::Plan::new).flat_map(|plan| plan.aggregations().to_vec());
        if let bytes @ 1.. = aggregations.map(|aggregation| aggregation.summary_bytes()).sum::<usize>() {
            print(format!("and up to {} MiB of summary tables for each ingest agent", bytes.div_ceil(1 << 20)))?;
        }
        config.table_files().iter().filter_map(|file| file.reading()).try_for_each(print)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the engine. Once it starts, only the output threads write to the terminal, so no other thread can block on it.
pub(crate) fn run(options: &RunOptions, handlers: MakeHandlers) -> Result<ExitCode, String> {
    if options.check_config {
        return check_config(&mut configured(&options.layout)?, options.layout.config.as_deref(), options.json);
    }
    let failed = |message: String, format| {
        print_error(&message, format);
        ExitCode::from(failed_start::exit_code(&message, None, format))
    };
    Ok(match configured(&options.layout) {
        Ok(mut config) => {
            // If `--take-over` finds no engine, the start is an ordinary one, and fails like one.
            config.places.is_unattended = failed_start::is_supervised()
                && !predecessor_paths(options, &config).iter().any(|path| Predecessor::may_listen_at(path));
            let handlers = handlers(&config).map_err(|errors| errors.to_string());
            let result = handlers.and_then(|handlers| run_configured(options, &config, handlers));
            result.unwrap_or_else(|message| failed(message, config.log.format))
        }
        Err(message) => failed(message, LogFormat::Text),
    })
}

/// Returns the control sockets at which `--take-over` looks for an engine.
fn predecessor_paths(options: &RunOptions, config: &Config) -> Vec<PathBuf> {
    match &options.take_over {
        Some(Some(path)) => vec![path.clone()],
        Some(None) => socket_paths(config, eventstream_admin::existing_private_folder).collect(),
        None => Vec::new(),
    }
}

/// Returns an error only if it occurs before the logging thread has started.
fn run_configured(options: &RunOptions, config: &Config, handlers: SharedHandlers) -> Result<ExitCode, String> {
    let privileges = Privileges::take(config, options.layout.config.as_deref(), options.report.as_deref())?;
    options.report.as_deref().map_or(Ok(()), report_file::check)?;
    let bridges = Bridges::prepare(config, options.layout.config.as_deref())?;
    let raised = descriptors::raise_limit();
    let log = Messages::start(&config.log).map_err(|error| format!("cannot start the logging thread: {error}"))?;
    if let Err(error) = raised {
        tracing::warn!(target: LOG_TARGET, %error, "cannot raise the open file limit; fewer TCP clients will be able to connect");
    }
    crate::check::retention::warnings(config).iter().for_each(|it| tracing::warn!(target: LOG_TARGET, "{it}"));
    quick_build::warn_once(config);
    let handlers = privileges.confine(handlers);
    let result = run_engine(options, config.clone(), handlers, &log, &privileges, bridges);
    log.print_held_back(true);
    if let Err(message) = &result {
        log.error(&format!("eventstream: {message}"));
    }
    let _ = log.output.flush(LEDGER_FLUSH_TIMEOUT);
    Ok(result.unwrap_or_else(|message| failed_start::exit_code(&message, Some(config), config.log.format)).into())
}

/// Runs the engine until it shuts down or hands over, then prints the ledger. Returns the process's exit code.
fn run_engine(
    options: &RunOptions,
    config: Config,
    handlers: SharedHandlers,
    log: &Messages,
    privileges: &Privileges,
    bridges: Bridges,
) -> Result<u8, String> {
    privileges.denied.clone().map_or(Ok(()), Err)?;
    let screen =
        Output::to("stdout", std::io::stdout()).map_err(|error| format!("cannot start the output thread: {error}"))?;
    let mut process = Process::new(options, log, &screen, privileges, bridges);
    let report = process.run(config.clone(), handlers)?;
    if let Some((path, failure)) = process.stop_losses_path.as_ref().zip(process.failure.as_ref()) {
        stop_losses::save(path, &report.run_id, failure);
    }
    let saved = report_file::save(&report, options.report.as_deref());
    let _ = log.output.flush(LOG_FLUSH_TIMEOUT);
    screen.print(ledger_table(&report));
    if options.verbose {
        screen.print(time_table(&report));
    }
    if let Err(reason) = screen.flush(LEDGER_FLUSH_TIMEOUT)
        && options.report.is_none()
    {
        tracing::warn!(target: LOG_TARGET, %reason, "cannot print the ledger; use --report to write it to a file");
    }
    if let Some(directory) = config.storage.directory.as_ref().filter(|_| process.has_lost_directory) {
        tracing::error!(
            target: LOG_TARGET, directory = %directory.display(),
            "storage.directory no longer leads to the directory that this run has written to, as after a late mount; \
             exiting so that the next run uses the right one. To recover this run's events, see \
             docs/durability.md#a-disk-is-mounted-late"
        );
        return Ok(failed_start::TEMPORARY_FAILURE);
    }
    process.linger(&config)?;
    process.failure.map_or(Ok(()), Err)?;
    saved?;
    Ok(match &report.ledger {
        ledger if !ledger.balanced => UNBALANCED,
        _ if !report.shutdown_losses.is_empty() => LOST_AT_SHUTDOWN,
        _ => 0,
    })
}
