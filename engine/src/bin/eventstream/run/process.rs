//! The life of the process: how its engine gets its sockets, and what follows a handover.
//!
//! A process normally has one run. It starts another if its successor fails after the commit point. Each run has its own
//! runtime, so that no admin connection outlives the engine that it reports on.

use eventstream::admin::{self, Signal, Signals};
use eventstream::config::Config;
use eventstream::engine::{Engine, EngineError};
use eventstream::handover::store::Store;
use eventstream::handover::takeover::Predecessor;
use eventstream::metrics::Report;
use eventstream::runtime::threads::{self, ThreadWork};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::RunOptions;
use super::serving::Outcome;
use crate::control_socket::socket_paths;
use crate::logging::Messages;
use crate::output::Output;
use crate::sandbox::Privileges;

const LOG_TARGET: &str = "eventstream::run";

/// The state that all runs of the process share.
pub struct Process<'a> {
    pub options: &'a RunOptions,
    pub log: &'a Messages,
    pub screen: &'a Output,
    pub privileges: &'a Privileges,
    /// The signal handlers, which keep a signal that arrives between two runs.
    pub signals: Option<Signals>,
    /// systemd's descriptor store, until the engine takes it.
    pub store: Option<Store>,
    /// The engine that this process is replacing. It resumes if this process exits without confirming the takeover.
    pub predecessor: Option<Predecessor>,
    /// The time at which the first run became ready, from which `--seconds` counts.
    pub ready_at: Option<Instant>,
    has_successor: bool,
}

impl<'a> Process<'a> {
    pub fn new(options: &'a RunOptions, log: &'a Messages, screen: &'a Output, privileges: &'a Privileges) -> Self {
        let (signals, store, predecessor, ready_at) = (None, None, None, None);
        Self { options, log, screen, privileges, signals, store, predecessor, ready_at, has_successor: false }
    }

    /// Runs the engine until it shuts down or another process has replaced it. Returns the final report.
    pub fn run(&mut self, config: Config) -> Result<Report, String> {
        let mut runtime = new_runtime()?;
        let mut engine = self.start(&runtime, config)?;
        loop {
            let outcome = runtime.block_on(self.serve(engine));
            // Do not let a scrape that is blocked on the disk delay the exit.
            runtime.shutdown_background();
            let (retired, descriptors, successor) = match outcome? {
                Outcome::Stopped(report) => return Ok(*report),
                Outcome::HandedOver(retired, descriptors, successor) => (retired, descriptors, successor),
            };
            let Err(reason) = successor.release() else {
                tracing::info!(target: LOG_TARGET, "the successor is running");
                self.has_successor = true;
                return Ok(retired.into_report());
            };
            tracing::error!(target: LOG_TARGET, %reason, "the takeover failed after its commit point; resuming with the same sockets");
            engine =
                retired.resume(descriptors).map_err(|error| format!("cannot resume after the takeover: {error}"))?;
            runtime = new_runtime()?;
        }
    }

    /// Starts the first run, with the descriptors of systemd's store or of a predecessor if there are any.
    fn start(&mut self, runtime: &Runtime, config: Config) -> Result<Engine, String> {
        let mut descriptors;
        (self.store, descriptors) = Store::from_env();
        self.predecessor = match &self.options.take_over {
            Some(Some(path)) => Predecessor::connect([path.clone()])?,
            Some(None) => Predecessor::connect(socket_paths(&config, admin::existing_private_folder))?,
            None => None,
        };
        let text = |error: EngineError| error.to_string();
        let builder = Engine::builder().config(config).hold_clients();
        let prepared = if let Some(predecessor) = &mut self.predecessor {
            // Until the handover, a signal ends this process and leaves the predecessor running.
            let offer = predecessor.offer();
            let mut prepared = builder.prepare(offer.map_or(&[], |offer| offer.names())).map_err(text)?;
            offer.map_or(Ok(()), |offer| prepared.prepare_takeover(offer)).map_err(text)?;
            descriptors = predecessor.take_descriptors()?;
            self.signals = Some(install_signals(runtime)?);
            prepared
        } else {
            if self.options.take_over.is_some() {
                tracing::info!(target: LOG_TARGET, "there is no running engine to take over from; starting normally");
            }
            self.signals = Some(install_signals(runtime)?);
            builder.prepare(&descriptors.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>()).map_err(text)?
        };
        prepared.start(descriptors).map_err(text)
    }

    /// With `--linger`, waits for a signal after a takeover.
    pub fn linger(&mut self) -> Result<(), String> {
        if let Some(signals) = self.signals.as_mut().filter(|_| self.has_successor && self.options.linger) {
            tracing::info!(target: LOG_TARGET, "waiting for SIGTERM (--linger)");
            new_runtime()?.block_on(async { while signals.next().await != Signal::End {} });
        }
        Ok(())
    }
}

fn new_runtime() -> Result<Runtime, String> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().on_thread_start(|| threads::begin(ThreadWork::Files)).build();
    runtime.map_err(|error| format!("cannot start the control plane's runtime: {error}"))
}

fn install_signals(runtime: &Runtime) -> Result<Signals, String> {
    let _context = runtime.enter();
    Signals::install().map_err(|error| format!("cannot install signal handlers: {error}"))
}
