//! `eventstream run`: runs the engine as a standalone process.

mod announcement;
mod reloads;
mod report_file;
mod supervisor;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use eventstream::admin::{self, ControlSocket, ReloadRequest, Signal, Signals, StatusLine, ledger_table, time_table};
use eventstream::config::Config;
use eventstream::engine::{Control, Engine};
use eventstream::metrics::{LostReason, Report};
use eventstream::runtime::descriptors;
use eventstream::runtime::threads::{self, ThreadWork};
use eventstream::topology;

use crate::control_socket::socket_paths;
use crate::logging::{Messages, print_error};
use crate::options::{LayoutOptions, configured, machine_of, planned};
use crate::output::Output;
use crate::sandbox::Privileges;
use crate::{FAILED, print};
use announcement::{announcement, layout};
use supervisor::Supervisor;

/// Exit code of `eventstream run` when the ledger does not balance.
const UNBALANCED: u8 = 1;
/// Exit code of `eventstream run` when events were lost because event log writes were still failing at shutdown.
const LOST_AT_SHUTDOWN: u8 = 3;
/// `EX_TEMPFAIL` from sysexits.h.
const TEMPORARY_FAILURE: u8 = 75;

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
fn check_config(config: &Config, json: bool) -> Result<ExitCode, String> {
    let plan = planned(config, &machine_of(config))?;
    for warning in config.warnings() {
        eprintln!("eventstream: warning: {warning}");
    }
    eventstream::engine::check_files(config)?;
    if json {
        print(serde_json::to_string_pretty(config).map_err(|error| error.to_string())?)?;
    } else {
        print(plan)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs the engine. Once it starts, only the output threads write to the terminal, so no other thread can block on it.
pub fn run(options: &RunOptions) -> Result<ExitCode, String> {
    let config = configured(&options.layout)?;
    if options.check_config {
        return check_config(&config, options.json);
    }
    let privileges = Privileges::take(&config, options.layout.config.as_deref(), options.report.as_deref())
        .and_then(|privileges| options.report.as_deref().map_or(Ok(()), report_file::check).map(|()| privileges));
    let Ok(privileges) = privileges.inspect_err(|message| print_error(message, config.log.format)) else {
        return Ok(ExitCode::from(FAILED));
    };
    let raised = descriptors::raise_limit();
    let log = Messages::start(&config.log).map_err(|error| format!("cannot start the logging thread: {error}"))?;
    if let Err(error) = raised {
        tracing::warn!(%error, "cannot raise the open file limit; fewer TCP clients will be able to connect");
    }
    let result = run_engine(options, config.clone(), &log, &privileges);
    log.print_rest();
    let code = result.unwrap_or_else(|message| {
        log.error(&format!("eventstream: {message}"));
        failure_code(&config)
    });
    let _ = log.output.flush(LEDGER_FLUSH_TIMEOUT);
    Ok(ExitCode::from(code))
}

/// Returns the exit code for a failed start.
///
/// A supervisor can set `EVENTSTREAM_EXIT_TEMPFAIL` to get a distinct code for failures that are worth retrying. A
/// failure counts as temporary if `--check-config` accepts the configuration, since a port or the data directory may
/// only be in use briefly.
fn failure_code(config: &Config) -> u8 {
    let is_valid = || planned(config, &machine_of(config)).is_ok() && eventstream::engine::check_files(config).is_ok();
    let is_requested = std::env::var_os("EVENTSTREAM_EXIT_TEMPFAIL").is_some_and(|value| value == "1");
    if is_requested && is_valid() { TEMPORARY_FAILURE } else { FAILED }
}

/// Runs the engine until it shuts down, then prints the ledger. Returns the process's exit code.
fn run_engine(options: &RunOptions, config: Config, log: &Messages, privileges: &Privileges) -> Result<u8, String> {
    let screen =
        Output::to("stdout", std::io::stdout()).map_err(|error| format!("cannot start the output thread: {error}"))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_start(|| threads::begin(ThreadWork::Files))
        .build()
        .map_err(|error| format!("cannot start the control plane's runtime: {error}"))?;
    let report = runtime.block_on(serve(options, config, log, &screen, privileges));
    // Do not let a scrape that is blocked on the disk delay the exit.
    runtime.shutdown_background();
    let report = report?;
    let saved = report_file::save(&report, options.report.as_deref());
    let _ = log.output.flush(LOG_FLUSH_TIMEOUT);
    screen.print(ledger_table(&report));
    if options.verbose {
        screen.print(time_table(&report));
    }
    if let Err(reason) = screen.flush(LEDGER_FLUSH_TIMEOUT)
        && options.report.is_none()
    {
        tracing::warn!(%reason, "cannot print the ledger; use --report to write it to a file");
    }
    saved?;
    Ok(match &report.ledger {
        ledger if !ledger.balanced => UNBALANCED,
        ledger if ledger.events.lost.contains_key(LostReason::LogDisk.name()) => LOST_AT_SHUTDOWN,
        _ => 0,
    })
}

/// Starts the engine and its admin interfaces, waits for a signal or for `--seconds` to elapse, and then drains the
/// engine.
async fn serve(
    options: &RunOptions,
    config: Config,
    log: &Messages,
    screen: &Output,
    privileges: &Privileges,
) -> Result<Report, String> {
    let mut signals = Signals::install().map_err(|error| format!("cannot install signal handlers: {error}"))?;
    let admin_address = config.admin.enabled.then(|| (config.admin.address, config.admin.port).into());
    let engine = Engine::builder().config(config.clone()).hold_clients().start().map_err(|error| error.to_string())?;
    let control = engine.control();
    let changing = log.clone();
    control.on_log_change(move |changed| changing.change(changed));
    // This applies to this thread and the runtime's threads. The control thread sets its own affinity.
    let cpus = &control.plan().control_cpus;
    if let Err(error) = topology::confine(cpus) {
        tracing::warn!(%error, "cannot exclude the control plane from the data threads' CPUs; latency may increase");
    }
    [&log.output, screen].into_iter().for_each(|output| output.confine(cpus));
    let (reload, requests) = tokio::sync::mpsc::channel(1);
    let reloads = tokio::spawn(reloads::serve(requests, control.clone(), options.layout.clone()));
    let mut control_path = None;
    let mut socket_task = None;
    match ControlSocket::bind(socket_paths(&config, admin::private_folder)) {
        Ok(socket) => {
            control_path = Some(socket.path().to_owned());
            socket_task = Some(tokio::spawn(socket.serve_waiting(control.clone(), reload.clone())));
        }
        Err(error) => {
            tracing::warn!(%error, "cannot open a control socket; commands such as `eventstream status`, `state` and `reload` cannot \
             reach this engine")
        }
    }
    let mut admin = None;
    if let Some(address) = admin_address {
        match admin::serve_http(address, control.clone()).await {
            Ok(bound) => admin = Some(bound),
            Err(error) => {
                tracing::warn!(%error, "cannot serve the admin interface; metrics and health checks are unavailable")
            }
        }
    }
    threads::begin(ThreadWork::Files);
    if let Some(refused) = privileges.refused() {
        tracing::warn!(
            %refused,
            "the kernel did not allow the process to drop some privileges; continuing without dropping those \
             privileges"
        );
    }
    // Admit clients last. They all reconnect at once after a restart, and must not crowd out the admin interfaces.
    control.admit_clients();
    let _ = log.output.flush(LOG_FLUSH_TIMEOUT);
    screen.print(
        layout(&control, privileges, options.verbose)
            + &announcement(&control, &config, control_path.as_deref(), admin),
    );
    let mut status = Status { screen, line: StatusLine::default(), is_missing: false };
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    tick.tick().await;
    let mut supervisor = Supervisor::from_env();
    // The first tick fires immediately.
    let mut supervisor_tick =
        tokio::time::interval(supervisor.as_ref().map_or(supervisor::INTERVAL, Supervisor::interval));
    let end = tokio::time::sleep(options.seconds.map_or(Duration::MAX, Duration::from_secs));
    tokio::pin!(end);
    loop {
        tokio::select! {
            signal = signals.next() => match signal {
                Signal::End => break,
                // If a request is already queued, it will read the current file, so this one can be dropped.
                Signal::Reload => drop(reload.try_send(ReloadRequest::by_signal())),
            },
            _ = tick.tick() => {
                log.print_held_back();
                if !options.quiet {
                    status.print(&control);
                }
            },
            _ = supervisor_tick.tick() => if let Some(supervisor) = &mut supervisor { supervisor.notify_status(&control) },
            () = &mut end => break,
        }
    }
    reloads.abort();
    // Dropping the task removes the socket file.
    if let Some(task) = socket_task {
        task.abort();
        let _ = task.await;
    }
    // Drain on another thread, so that the HTTP interface can report the draining state.
    let mut draining = tokio::task::spawn_blocking(|| engine.drain());
    if let Some(supervisor) = &mut supervisor {
        supervisor.notify_stopping(config.drain.timeout);
    }
    let drained = loop {
        tokio::select! {
            drained = &mut draining => break drained,
            _ = supervisor_tick.tick() => if let Some(supervisor) = &mut supervisor { supervisor.notify_draining() },
        }
    };
    match drained {
        Ok(report) => Ok(report),
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            Err(error) => Err(error.to_string()),
        },
    }
}

/// Prints a status line once per second.
struct Status<'a> {
    screen: &'a Output,
    line: StatusLine,
    /// Whether the last line could not be written. Used to log the failure only once.
    is_missing: bool,
}

impl Status<'_> {
    fn print(&mut self, control: &Control) {
        let printed = self.screen.print_now_or_never(self.line.next(&control.report()) + "\n");
        if let Err(reason) = &printed
            && !self.is_missing
        {
            tracing::warn!(%reason, "cannot print the status line; continuing without it");
        }
        self.is_missing = printed.is_err();
    }
}
