//! Starts, monitors, controls and shuts down an engine.
//!
//! ```text
//!   Engine::builder().config(..).handlers(..).start()
//!        │ nic::open ─► plan ─► pools, queues, agents ─► runners           (wiring)
//!        ▼
//!   running: data threads step agents; the control thread evaluates load   (control)
//!        │ drain: stop ingest ─► drain each stage ─► read kernel counters ─► detach ─► stop
//!        ▼
//!   Report with the ledger
//! ```
//!
//! A restart splits the start in two (`prepared`), and replaces the drain with a handover (`retired`).

mod hash_seed;
mod ids;
pub(crate) mod plane;
mod prepared;
mod retired;
mod run;
mod sender_file;
mod wiring;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_config::Config;
use eventstream_metrics::Report;
use eventstream_server::access::Directory;
use eventstream_server::tls::Prepared;
use eventstream_worker::{DefaultHandlers, Handlers, SharedHandlers};
use plane::ControlPlane;
pub use plane::{Control, LogBarrier, ReloadError, Reloaded};
use run::Run;
pub use wiring::broadcast::obstacles as broadcast_obstacles;
pub use wiring::multicast::check_multicast;
pub use wiring::sources::Ports;
pub use {prepared::PreparedEngine, retired::RetiredEngine};

/// The error returned when the engine fails to start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct EngineError(pub String);

/// Configures and starts an [`Engine`].
pub struct EngineBuilder<F> {
    config: Config,
    handlers: F,
    holds_clients: bool,
}

/// A running engine. Dropping it without calling [`drain`](Engine::drain) stops the threads and loses the events in
/// flight.
pub struct Engine {
    shared: Arc<ControlPlane>,
    control: Option<JoinHandle<()>>,
    /// The handlers with which the engine resumes after a failed takeover.
    next_handlers: Option<SharedHandlers>,
}

impl Engine {
    /// Returns a builder with the default configuration and the default handler.
    pub fn builder() -> EngineBuilder<DefaultHandlers> {
        EngineBuilder { config: Config::default(), handlers: DefaultHandlers::default(), holds_clients: false }
    }

    /// Returns a handle for monitoring and controlling the engine from other threads.
    pub fn control(&self) -> Control {
        Control(self.shared.clone())
    }

    /// Shuts down gracefully: stops accepting events, waits for those in flight to complete, and returns the final
    /// report.
    ///
    /// It waits for a slow disk without a time limit. Events that the handlers have not reached within the drain timeout
    /// become dead letters. The report's `shutdown_losses` lists any loss.
    ///
    /// If a handler does not return within the drain timeout, the remaining events appear as `in flight` in the report,
    /// and `balanced` is false.
    ///
    /// # Panics
    ///
    /// In debug builds, panics if all events completed but a frame slot was not returned to its pool. This indicates a
    /// bug. The log identifies the slot.
    pub fn drain(mut self) -> Report {
        self.shared.prepare_to_stop();
        let drained = self.shared.on_control_thread(ControlPlane::stop);
        self.stop_control();
        debug_assert!(drained.lost_slots == 0, "{} frame slots leaked", drained.lost_slots);
        drained.report
    }

    fn stop_control(&mut self) {
        self.shared.tasks.stop();
        if let Some(control) = self.control.take() {
            // If the control thread panicked, the panic hook has already logged it.
            let _ = control.join();
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.shared.on_control_thread(ControlPlane::abandon);
        self.stop_control();
    }
}

impl<F: Handlers> EngineBuilder<F> {
    /// Sets the configuration, which [`start`](Self::start) validates.
    pub fn config(mut self, config: Config) -> Self {
        self.config = config;
        self
    }

    /// Sets the [handler factory](eventstream_worker::HandlerFactory). It is called once per worker, with the
    /// worker's class and index.
    pub fn handlers<G: Handlers>(self, handlers: G) -> EngineBuilder<G> {
        EngineBuilder { config: self.config, handlers, holds_clients: self.holds_clients }
    }

    /// Delays accepting TCP clients, and the handlers' ticks, until [`Control::admit_clients`] is called, so that the
    /// application can finish its setup first.
    pub fn hold_clients(self) -> Self {
        Self { holds_clients: true, ..self }
    }

    /// Opens the interface and the sockets, and starts the threads.
    pub fn start(self) -> Result<Engine, EngineError> {
        self.prepare(&[])?.start(Vec::new(), None)
    }
}

/// Checks that the certificate, user and lookup files in `config` can be loaded, as a start or reload would load them. The
/// error names the configuration key and the file.
pub fn check_files(config: &Config) -> Result<(), String> {
    for (tls, section) in [(&config.tls, "tls"), (&config.admin.tls, "admin.tls")] {
        if tls.is_on() {
            Prepared::load(tls, section, &config.places)?;
        }
    }
    eventstream_server::InputCertificates::load(config)?;
    if config.access.is_on() {
        Directory::load(config)?;
    }
    if config.lookups().any(|lookup| lookup.path().is_some()) && config.table_files().is_empty() {
        config.clone().load_tables()?;
    }
    Ok(())
}

/// Polls `done` until it returns true or `timeout` expires. Returns `false` on timeout.
fn wait_until(timeout: Duration, mut done: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        if done() {
            return true;
        }
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
}
