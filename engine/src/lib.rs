//! EventStreamCore: an event streaming engine for high-rate UDP traffic and ordinary TCP clients.
//!
//! | module | use it to |
//! |---|---|
//! | [`engine`] | start, observe and drain an engine |
//! | [`config`] | load or build its configuration |
//! | [`worker`] | handle events |
//! | [`publish`], [`subscribe`] | publish and receive events in the same process |
//! | [`metrics`] | read the report and the ledger |
//! | [`frame`] | encode and parse the wire format |
//!
//! Other modules are internal and hidden from these docs. The default feature `cli` builds the `eventstream` binary; turn it
//! off if you only embed the engine.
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
// Parts of `admin` and `server` are used only by the CLI.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports))]

#[deny(missing_docs)]
pub mod config;
#[deny(missing_docs)]
pub mod engine;
#[deny(missing_docs)]
pub mod metrics;
#[deny(missing_docs)]
pub mod publish;
pub mod subscribe;
pub mod worker;

#[doc(inline)]
pub use eventstream_core::frame;

#[doc(hidden)]
pub mod admin;
#[cfg(feature = "cli")]
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod dispatch;
#[doc(hidden)]
pub mod handover;
#[doc(hidden)]
pub mod ingest;
#[doc(hidden)]
pub mod overload;
#[doc(hidden)]
pub mod search;
#[doc(hidden)]
pub mod storage;
#[doc(hidden)]
pub mod topology;

mod copies;
mod decoding;
#[cfg(test)]
mod fuzz;
mod health;
mod released;
mod replication;
mod senders;
mod server;
mod sync;
mod time;
mod trace;

#[doc(hidden)]
pub use eventstream_core::{acks, dedup, fault, memory, queue, runtime};
#[doc(hidden)]
pub use eventstream_nic as nic;
#[doc(hidden)]
pub use eventstream_text as text;
#[doc(hidden)]
pub use released::control;
