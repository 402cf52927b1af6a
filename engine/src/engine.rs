//! Starts, monitors, controls and shuts down an [`Engine`].

use eventstream_control::engine as inner;
#[doc(inline)]
pub use eventstream_control::engine::{EngineError, Ports, ReloadError};
#[doc(inline)]
pub use eventstream_core::runtime::State;

use crate::config::Config;
use crate::metrics::{Ledger, Report};
use crate::publish::{PublishError, Publisher};
use crate::subscribe::{Events, SubscribeError, Subscription};
use crate::worker::{DefaultHandlers, Handlers};

/// A running engine. Dropping it without calling [`drain`](Self::drain) stops the threads and loses the events in
/// flight.
pub struct Engine(inner::Engine);

impl Engine {
    /// Returns a builder with the default configuration, and handlers that accept every event.
    pub fn builder() -> EngineBuilder<DefaultHandlers> {
        EngineBuilder(inner::Engine::builder())
    }

    /// Returns a handle for monitoring and controlling the engine from other threads.
    pub fn control(&self) -> Control {
        Control(self.0.control())
    }

    /// Shuts down gracefully: stops accepting events, waits for those in flight, and returns the final report. If a
    /// handler does not return within `drain.timeout_ms`, the ledger does not balance.
    pub fn drain(self) -> Report {
        Report::of(self.0.drain())
    }
}

/// Configures and starts an [`Engine`].
pub struct EngineBuilder<F>(inner::EngineBuilder<F>);

impl<F: Handlers> EngineBuilder<F> {
    /// Sets the configuration.
    pub fn config(self, config: Config) -> Self {
        Self(self.0.config(config.0))
    }

    /// Sets the [factory](crate::worker::HandlerFactory), which is called once per worker with its class and index.
    pub fn handlers<G: Handlers>(self, handlers: G) -> EngineBuilder<G> {
        EngineBuilder(self.0.handlers(handlers))
    }

    /// Delays TCP clients and the handlers' ticks until [`Control::admit_clients`], so that you can finish your setup.
    pub fn hold_clients(self) -> Self {
        Self(self.0.hold_clients())
    }

    /// Opens the interface and the sockets, and starts the threads.
    pub fn start(self) -> Result<Engine, EngineError> {
        self.0.start().map(Engine)
    }
}

/// A handle for monitoring and controlling a running engine.
#[derive(Clone)]
pub struct Control(inner::Control);

impl Control {
    /// Returns a snapshot of the engine's metrics.
    pub fn report(&self) -> Report {
        Report::of(self.0.report())
    }

    /// Returns a snapshot of the ledger. It may not balance while events are in flight.
    pub fn ledger(&self) -> Ledger {
        self.0.ledger()
    }

    /// Returns the engine's current state.
    pub fn state(&self) -> State {
        self.0.state()
    }

    /// Sets the engine's state. Fails for `Draining`; use [`Engine::drain`] instead.
    pub fn set_state(&self, state: State) -> Result<(), String> {
        self.0.set_state(state)
    }

    /// Applies the reloadable settings in `config`. Returns the changed settings that require a restart.
    pub fn reload(&self, config: Config) -> Result<Vec<String>, ReloadError> {
        self.0.reload(config.0)
    }

    /// Starts accepting TCP clients, if the engine was built with [`hold_clients`](EngineBuilder::hold_clients).
    pub fn admit_clients(&self) {
        self.0.admit_clients();
    }

    /// Subscribes to live events or to the event log. Requires `tcp.enabled`.
    pub fn events(&self, wanted: Subscription) -> Result<Events, SubscribeError> {
        self.0.events(wanted)
    }

    /// Creates a publisher, which gets the same acknowledgements and backpressure as a TCP client. Requires
    /// `tcp.enabled`.
    pub fn publisher(&self) -> Result<Publisher, PublishError> {
        self.0.publisher()
    }

    /// Returns the bound UDP and TCP ports, including any that were chosen for a configured port of 0.
    pub fn ports(&self) -> &Ports {
        self.0.ports()
    }
}
