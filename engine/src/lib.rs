//! EventStreamCore: an event streaming engine for high-rate UDP traffic and ordinary TCP clients.
//!
//! | module | use it to |
//! |---|---|
//! | [`engine`] | start, observe and drain an engine |
//! | [`config`] | load its configuration |
//! | [`worker`] | handle and emit events, and test a handler |
//! | [`publish`], [`subscribe`] | publish and receive events in the same process |
//! | [`metrics`] | read the report and the ledger |
//! | [`frame`] | name an event's priority and class |
//!
//! With the default feature `cli`, [`run_cli`] runs the whole `eventstream` command line with your handlers.
//! Turn it off if you start the engine yourself.
//!
//! This example starts an engine with a handler for each worker, publishes an event and receives it:
//!
//! ```
//! use eventstream::config::Config;
//! use eventstream::engine::Engine;
//! use eventstream::publish::Message;
//! use eventstream::subscribe::{Item, Subscription};
//! use eventstream::worker::{EventView, Handler, Outcome};
//!
//! struct Thermometer;
//!
//! impl Handler for Thermometer {
//!     fn handle(&mut self, event: &EventView<'_>, _end_of_batch: bool) -> Outcome {
//!         if event.payload().is_empty() { Outcome::Reject("empty payload") } else { Outcome::Done }
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::parse("listen: {udp_port: 0, tcp_port: 0}\nadmin: {enabled: false}", "example")?;
//! let engine = Engine::builder().config(config).handlers(|_class, _worker| Thermometer).start()?;
//! let mut events = engine.control().events(Subscription::to("sensor/#"))?;
//! engine.control().publisher()?.publish(Message::new("sensor/temp", "23.5"))?.wait()?;
//!
//! let Some(Ok(Item::Event(event))) = events.next() else { panic!("the engine has stopped") };
//! assert_eq!((event.topic.as_str(), event.payload.as_slice()), ("sensor/temp", &b"23.5"[..]));
//! assert!(engine.drain().ledger.balanced);
//! # Ok(())
//! # }
//! ```
#![forbid(unsafe_code)]
#![deny(missing_docs)]

pub mod config;
pub mod engine;
pub mod metrics;

/// Describes the priority and the class of an event.
pub mod frame {
    #[doc(inline)]
    pub use eventstream_core::frame::{Class, Priority};
}

/// Publishes events from the process that embeds the engine.
pub mod publish {
    #[doc(inline)]
    pub use eventstream_client::{Acknowledgement, Error as PublishError, Message, Publisher, Receipt, Status};
}

/// Receives events in the process that embeds the engine.
pub mod subscribe {
    #[doc(inline)]
    pub use eventstream_storage::Position;
    #[doc(inline)]
    pub use eventstream_subscribe::{Delivered, Events, EventsHandle, Item, SubscribeError, Subscription};
}

/// Runs your [`Handler`](worker::Handler) on each event. [`TestWorker`](worker::TestWorker) runs it in a unit test.
pub mod worker {
    #[doc(inline)]
    pub use eventstream_worker::{
        Counter, DefaultHandlers, EmitError, EventView, FieldKey, FieldValue, Gauge, Handler, HandlerContext,
        HandlerFactory, Handlers, Outcome, TestWorker, WindowEvent, WindowView, WorkerSetup, handler_fn,
    };
}

/// Runs the `eventstream` command line with your handlers, and returns the process's exit code.
///
/// The program gets every command, `/metrics`, the web page, reloads and takeovers. Only `run` calls the factory: once
/// per worker at startup, and again if the engine resumes after a failed takeover.
///
/// Call this from your `main`, outside any async runtime. `run` handles signals, installs a logger and a panic hook,
/// and switches to `process.user`. The factory has no capabilities, and handlers cannot run programs either; see
/// `docs/embedding.md`.
///
/// ```no_run
/// use eventstream::worker::handler_fn;
///
/// fn main() -> std::process::ExitCode {
///     eventstream::run_cli(|_class, _worker| handler_fn(|event, context| context.emit("copy", event.payload()).into()))
/// }
/// ```
#[cfg(feature = "cli")]
pub fn run_cli(handlers: impl worker::Handlers + 'static) -> std::process::ExitCode {
    run_program(eventstream_cli::Program::new(eventstream_worker::SharedHandlers::new(handlers)))
}

/// Like [`run_cli`], for an application that has its own settings or metrics, or whose factory can fail.
///
/// `S` is the type of the configuration file's section `application`, or `()` if there is none. `check`, `run` and a
/// reload report a mistake in it. An error of the factory fails the start; in a takeover, the old engine resumes.
///
/// ```no_run
/// use eventstream::worker::{Outcome, handler_fn};
///
/// #[derive(serde::Deserialize)]
/// struct Settings {
///     banned_file: String,
/// }
///
/// fn main() -> std::process::ExitCode {
///     eventstream::run_application(|Settings { banned_file }, worker| {
///         let banned = std::fs::read_to_string(banned_file).map_err(|error| format!("{banned_file}: {error}"))?;
///         let mut hits = worker.counter("banned_events", "Events of a banned topic.");
///         Ok(handler_fn(move |event, _context| {
///             hits.add(banned.lines().any(|topic| topic == event.topic()).into());
///             Outcome::Done
///         }))
///     })
/// }
/// ```
#[cfg(feature = "cli")]
pub fn run_application<S, H>(
    mut factory: impl FnMut(&S, &mut worker::WorkerSetup) -> Result<H, Box<dyn std::error::Error>> + Send + 'static,
) -> std::process::ExitCode
where
    S: serde::de::DeserializeOwned + Send + 'static,
    H: worker::Handler + 'static,
{
    use eventstream_worker::{FallibleHandlers, SharedHandlers};
    let handlers = |config: &eventstream_config::Config| {
        let settings = config.application()?;
        Ok(SharedHandlers::new(FallibleHandlers::new(move |worker| factory(&settings, worker))))
    };
    run_program(eventstream_cli::Program::with_settings(|config| config.application::<S>().map(drop), handlers))
}

#[cfg(feature = "cli")]
fn run_program(program: eventstream_cli::Program) -> std::process::ExitCode {
    eventstream_cli::main(env!("EVENTSTREAM_VERSION"), env!("EVENTSTREAM_QUICK") == "true", program)
}

// Compiles the README's handler as a doctest.
#[cfg(all(doctest, feature = "cli"))]
#[doc = include_str!("../../README.md")]
struct Readme;
