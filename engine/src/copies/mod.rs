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

pub(crate) use self::queue::CopyQueue;
pub(crate) use self::route::{CopyRoute, CopyTotals};
pub(crate) use self::sender::{CopyHub, CopyThread};
use crate::sync::lock;
