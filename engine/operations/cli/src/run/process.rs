//! The process lifecycle: how the engine gets its sockets, and what happens after a handover.
//!
//! A process normally has one run. It starts another if its successor fails after the commit point. Each run has its
//! own runtime, so that no admin connection outlives the engine that it reports on.

use std::path::PathBuf;
use std::time::Duration;

use eventstream_admin::{ControlSocket, Signal, Signals};
use eventstream_config::Config;
use eventstream_control::engine::{Engine, EngineError, RetiredEngine};
use eventstream_core::memory::{FreedMemory, set_heap_thresholds};
use eventstream_core::runtime::lock;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_handover::store::Store;
use eventstream_handover::takeover::{PeerProcess, Predecessor, Release};
use eventstream_handover::{Bundle, Name, Role};
use eventstream_metrics::Report;
use eventstream_worker::SharedHandlers;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::blocking::on_new_thread;
use super::bridges::Bridges;
use super::retried_factory::{IdleSocket, retried};
use super::serving::Outcome;
use super::{LOG_TARGET, RunOptions, predecessor_paths};
use crate::control_socket::socket_paths;
use crate::logging::Messages;
use crate::output::Output;
use crate::sandbox::Privileges;

/// Interval at which a lingering process checks that an engine is running.
const LINGER_INTERVAL: Duration = Duration::from_millis(250);

/// The state that all runs of the process share.
pub struct Process<'a> {
    pub options: &'a RunOptions,
    pub log: &'a Messages,
    pub screen: &'a Output,
    pub privileges: &'a Privileges,
    pub bridges: Bridges,
    /// The signal handlers, which keep a signal that arrives between two runs.
    pub signals: Option<Signals>,
    /// systemd's descriptor store, until the engine takes it.
    pub store: Option<Store>,
    /// The engine that this process is replacing. It resumes if this process exits without confirming the takeover.
    pub predecessor: Option<Predecessor>,
    /// The time at which the first run became ready, from which `--seconds` counts.
    pub ready_at: Option<Instant>,
    /// Whether SIGHUP arrived while no run was serving.
    pub is_reload_pending: bool,
    /// Whether SIGTERM or SIGINT arrived during a handover.
    pub is_stop_pending: bool,
    /// The error that makes the process exit after its last run has drained.
    pub failure: Option<String>,
    /// The file in which the next start finds the losses of such a failure, or of a stop.
    pub stop_losses_path: Option<PathBuf>,
    /// Whether the run has stopped because `storage.directory` has come to name another directory.
    pub has_lost_directory: bool,
    has_successor: bool,
    successor_process: Option<PeerProcess>,
}

impl<'a> Process<'a> {
    pub fn new(
        options: &'a RunOptions,
        log: &'a Messages,
        screen: &'a Output,
        privileges: &'a Privileges,
        bridges: Bridges,
    ) -> Self {
        let (signals, store, predecessor, ready_at) = (None, None, None, None);
        Self {
            options,
            log,
            screen,
            privileges,
            bridges,
            signals,
            store,
            predecessor,
            ready_at,
            is_reload_pending: false,
            is_stop_pending: false,
            failure: None,
            stop_losses_path: None,
            has_lost_directory: false,
            has_successor: false,
            successor_process: None,
        }
    }

    /// Runs the engine until it shuts down or another process has replaced it. Returns the final report.
    pub fn run(&mut self, config: Config, handlers: SharedHandlers) -> Result<Report, String> {
        let mut runtime = new_runtime()?;
        let idle_socket = IdleSocket::default();
        // An application's heap is its own.
        let owns_heap = !config.places.has_custom_handlers;
        if owns_heap {
            set_heap_thresholds(FreedMemory::Returned);
        }
        let mut engine = self.start(&runtime, config, retried(handlers, idle_socket.clone()))?;
        if owns_heap && engine.control().plan().spins() {
            set_heap_thresholds(FreedMemory::Kept);
        }
        loop {
            let outcome = runtime.block_on(self.serve(engine));
            // Do not let a scrape that is blocked on the disk delay the exit.
            runtime.shutdown_background();
            let (retired, descriptors, successor) = match outcome? {
                Outcome::Stopped(report) => return Ok(*report),
                Outcome::HandedOver(retired, descriptors, successor) => (retired, descriptors, successor),
            };
            runtime = new_runtime()?;
            self.successor_process = successor.process();
            let (mut report, mut release) = (retired.report(), successor.release());
            let (reason, new_sockets) = loop {
                release = match release {
                    Release::Running => {
                        tracing::info!(target: LOG_TARGET, "the successor is running");
                        self.has_successor = true;
                        return Ok(report);
                    }
                    Release::Failed(reason, new_sockets) => break (reason, new_sockets),
                    Release::Hung(successor) => {
                        let waiting = on_new_thread(|| successor.wait());
                        let Some(Ok(release)) = runtime.block_on(self.unless_stopped(waiting)) else {
                            runtime.shutdown_background();
                            return Ok(report);
                        };
                        release
                    }
                };
            };
            tracing::error!(target: LOG_TARGET, %reason, "the takeover failed after its commit point; resuming with the same sockets");
            match resume(*retired, [descriptors, new_sockets].concat(), &idle_socket, &mut report) {
                Ok(resumed) => {
                    // The successor may have recorded its edits. No socket is read until this run serves.
                    let control = resumed.control();
                    self.bridges.record_edits(&control.config(), control.names(), control.has_inherited_events());
                    engine = resumed;
                }
                Err(error) => {
                    self.failure = Some(format!("cannot resume after the takeover: {error}"));
                    return Ok(report);
                }
            }
        }
    }

    /// Runs `work`, unless SIGTERM or SIGINT arrives first. A SIGHUP is kept for the next run.
    pub(crate) async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let Self { signals, is_reload_pending, is_stop_pending, .. } = self;
        let stopped = async {
            let Some(signals) = signals else { return std::future::pending().await };
            while !*is_stop_pending && signals.next().await == Signal::Reload {
                *is_reload_pending = true;
            }
        };
        tokio::select! {
            biased;
            () = stopped => None,
            result = work => Some(result),
        }
    }

    /// Starts the first run, with the descriptors of systemd's store or of a predecessor if there are any.
    fn start(&mut self, runtime: &Runtime, mut config: Config, handlers: SharedHandlers) -> Result<Engine, String> {
        let mut descriptors;
        (self.store, descriptors) = Store::from_env();
        self.predecessor = Predecessor::connect(predecessor_paths(self.options, &config))?;
        config.places.is_unattended = super::failed_start::is_supervised() && self.predecessor.is_none();
        if let Some(predecessor) = &self.predecessor {
            let _context = runtime.enter();
            let paths = socket_paths(&config, eventstream_admin::private_folder);
            ControlSocket::check(paths, predecessor.socket_path().as_deref())
                .map_err(|error| format!("cannot open a control socket: {error}"))?;
            predecessor.request_connections(&config);
        }
        let text = |error: EngineError| error.to_string();
        let builder = Engine::builder().config(config).handlers(handlers).hold_clients();
        let mut prepared = if let Some(predecessor) = &mut self.predecessor {
            // Until the handover, a signal terminates this process and leaves the predecessor running.
            let offer = predecessor.offer().clone();
            let mut prepared = builder.prepare(&offer.names).map_err(text)?;
            prepared.prepare_takeover(&offer).map_err(text)?;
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
        let on_new_socket = self
            .predecessor
            .as_ref()
            .map(Predecessor::new_socket_hook)
            .or_else(|| self.store.as_ref()?.new_socket_hook());
        let bridges = self.bridges.clone();
        prepared.before_logging =
            Some(Box::new(move |config, names, has_inherited| bridges.record_edits(config, names, has_inherited)));
        prepared.start(descriptors, on_new_socket).map_err(text)
    }

    /// With `--linger`, waits for a signal after a takeover. Also returns once no engine is running any more, so that
    /// the supervisor starts one.
    pub fn linger(&mut self, config: &Config) -> Result<(), String> {
        if self.has_successor && self.options.linger {
            tracing::info!(target: LOG_TARGET, "waiting for SIGTERM (--linger)");
            let is_served = |path| std::os::unix::net::UnixStream::connect(path).is_ok();
            // The successor may have another control socket, or may itself have been replaced.
            let successor = self.successor_process.take();
            new_runtime()?.block_on(self.unless_stopped(async {
                while successor.as_ref().is_some_and(|process| process.is_running_after(Duration::ZERO))
                    || socket_paths(config, eventstream_admin::existing_private_folder).any(is_served)
                {
                    tokio::time::sleep(LINGER_INTERVAL).await;
                }
                tracing::warn!(target: LOG_TARGET, "the successor has exited; exiting so that the supervisor restarts this engine");
            }));
        }
        Ok(())
    }
}

/// Starts another run after a failed takeover. If that fails too, counts the waiting datagrams as lost in `report`.
fn resume(
    retired: RetiredEngine,
    descriptors: Bundle,
    idle_socket: &IdleSocket,
    report: &mut Report,
) -> Result<Engine, String> {
    let with_role = |is_wanted: fn(Role) -> bool| {
        descriptors.iter().filter(move |(name, _)| Name::parse(name).is_some_and(|name| is_wanted(name.role))).cloned()
    };
    let waiting = with_role(|role| role.is_udp() || role == Role::State).collect();
    *lock(idle_socket) = with_role(|role| role == Role::Control).next().map(|(_, socket)| socket);
    let resumed = retired.resume(descriptors);
    *lock(idle_socket) = None;
    resumed.map_err(|error| match RetiredEngine::discard_waiting(waiting, report) {
        Ok(losses) => format!("{error}; {losses}"),
        Err(cause) => format!("{error}; the data that waited in the sockets is lost, and not in the ledger: {cause}"),
    })
}

pub(super) fn new_runtime() -> Result<Runtime, String> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().on_thread_start(|| threads::begin(ThreadWork::Files)).build();
    runtime.map_err(|error| format!("cannot start the control plane's runtime: {error}"))
}

pub(super) fn install_signals(runtime: &Runtime) -> Result<Signals, String> {
    let _context = runtime.enter();
    Signals::install().map_err(|error| format!("cannot install signal handlers: {error}"))
}
