//! Copies the datagrams of inputs, unchanged, to other collectors.
//!
//! - **Threads**: the control thread builds a [`CopyRoute`] for each input. An ingest agent writes each datagram to
//!   its own [`CopyQueue`] for that route, before decoding. The `copies` thread empties the queues, and makes all
//!   system calls.
//! - **Overload**: nothing waits. A full queue drops the datagram for all receivers, and a full socket only for its own.
//! - **Invariant**: for each receiver, offered = sent + dropped + waiting.

mod hops;
mod queue;
mod route;
mod sender;

use eventstream_core::runtime::lock;

pub use self::queue::CopyQueue;
pub use self::route::{CopyRoute, CopyTotals};
pub use self::sender::{CopyHub, CopyThread};
