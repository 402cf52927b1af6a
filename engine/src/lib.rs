//! EventStreamCore: an event streaming engine for UDP floods and ordinary TCP clients.
//!
//! The modules stand in the order of the data path:
//!
//! ```text
//!  NIC queue ─ XDP steer ─► rx ring ─┐  nic, ingest::xdp
//!  UDP socket ─ recvmmsg ────────────┼─► parse in place ─► MPSC ─► dispatcher ─► SPSC ─► worker
//!  TCP socket ─ epoll ───────────────┘   frame             queue    dispatch      queue   worker, dedup
//!                 ▲                                                                         │
//!                 └─────────────── frames go back to their pools (memory) ◄─────────────────┤
//!                                             event log, dead letter queue (storage) ◄──────┘
//!                 out of the log, or live from the worker, to subscribers: subscribe
//!  acknowledgements, from the agent that ends an event back to its TCP client: acks
//!  events of replicated topics, through the nodes of a cluster: cluster
//!  beside it: control, metrics, admin, access and tls for clients, trace;  built and placed by: config, topology, engine;  stepped by: runtime
//! ```
//!
//! As a library: build an engine with a handler for each worker, publish to it and subscribe to its events in the same process.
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
//! let Some(Ok(Item::Event(event))) = events.next() else { panic!("the engine has ended") };
//! assert_eq!((event.topic.as_str(), event.payload.as_slice()), ("sensor/temp", &b"23.5"[..]));
//! assert!(engine.drain().ledger.balanced);
//! # Ok(())
//! # }
//! ```
//!
//! A stage may use memory, frame, queue, runtime and metrics, never a later stage. Unsafe code stands only in the modules
//! that allow it here.
#![forbid(unsafe_code)]
// Parts of `admin` and `server` serve only the commands.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports))]

pub mod admin;
#[cfg(feature = "cli")]
pub mod cli;
pub mod config;
pub mod dispatch;
pub mod engine;
#[cfg(test)]
mod fuzz;
pub mod ingest;
pub mod metrics;
pub mod publish;
mod released;
mod replication;
mod server;
pub mod storage;
pub mod subscribe;
pub mod topology;
mod trace;
pub mod worker;

pub use eventstream_core::{acks, dedup, fault, frame, memory, queue, runtime};
pub use eventstream_nic as nic;
pub use eventstream_text as text;
pub use released::*;
