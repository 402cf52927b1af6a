//! Reads the events that an EventStreamCore engine on the same host writes to a broadcast buffer in shared memory.
//!
//! Any number of processes can read one buffer. The engine never waits for them: it overwrites the oldest events, and a
//! [`Reader`] that was too slow reports how many it [missed](Delivery::Missed).
//!
//! ```no_run
#![doc = include_str!("../examples/read_broadcast.rs")]
//! ```
//!
//! `docs/subscriptions.md` explains when to use a buffer, and `docs/internals/formats.md` specifies the file.

#![deny(missing_docs)]

mod error;
mod file;
mod merge;
mod prefetch;
mod reader;
mod ring;
#[doc(hidden)]
pub mod writer;

// The loom model compiles `ring` with its own atomics.
use std::sync::atomic;

pub use error::{Cause, Error};
pub use reader::{Delivery, Reader};
pub use ring::Event;
