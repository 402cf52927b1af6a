//! Passes an engine's sockets to its next run, so that datagrams queue in the kernel during a restart.
//!
//! Each run registers its sockets, its XDP link and memory files as [named](Name) descriptors. The files hold its
//! [`state`], and the [records](eventstream_storage::Spool) that it could not write.
//!
//! The next run receives that set as a [`Bundle`], reuses what its configuration wants, and empties the rest. The set
//! comes from one of two places:
//!
//! - systemd's descriptor [`store`], which holds a copy at all times, and therefore also covers a crash.
//! - The predecessor, in a [`takeover`] over its control socket:
//!
//! ```text
//!   successor                                      predecessor
//!   1. take_over ────────────────────────────────► refuses if another takeover is in progress
//!                ◄──────────────────────── offer   the names of its descriptors
//!   2. loads files and the XDP program, allocates memory, and tests new ports
//!      connections ──────────────────────────────► the TCP connections that it can continue
//!      ready ────────────────────────────────────►
//!   ═══════════════ commit point: the predecessor accepts `ready` ═══════════════
//!   3.           ◄────────────────── descriptors
//!                                                  queues or closes TCP connections while it reads datagrams; stops
//!                                                  reading, drains, closes the log and saves its state
//!                ◄───────────────────── released
//!   4. opens the log and starts its threads, but reads no socket yet
//!      descriptors ──────────────────────────────► copies of any new sockets
//!      running ──────────────────────────────────► exits
//!   5. adds the inputs' further sockets, reads the sockets, returns to AF_XDP, and continues the queued connections
//! ```
//!
//! Before the commit point, a successor has changed nothing, and its failure only closes the connection. If it fails in
//! step 3 or 4, the predecessor waits until that process is gone, and then starts a new run with all the descriptors.
//!
//! A successor counts as hung if it is silent for 5 s, or if step 1 or 4 takes more than 60 s. The predecessor then
//! kills it. That is impossible for another user's process or in another PID namespace, so a successor also exits by
//! itself after 60 s in step 4.
//!
//! - **Threads**: the main and control threads. Data threads never run this code.
//! - **Invariant**: at most one process reads a socket at a time, and each kernel drop is counted by exactly one run.
#![forbid(unsafe_code)]

mod ancillary;
mod channel;
pub mod connections;
mod descriptors;
mod name;
pub mod state;
pub mod store;
pub mod takeover;

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

pub use connections::WantedConnections;
pub use descriptors::{BACKLOG, Descriptors, Leftovers, is_absent};
pub use name::{Name, Role};

const LOG_TARGET: &str = "eventstream::engine::handover";

/// Descriptors with their names, as they pass between runs.
pub type Bundle = Vec<(String, Arc<OwnedFd>)>;

/// Gives the holder of the inherited descriptors a copy of a socket that was bound during startup. Such a socket
/// receives traffic at once, which must not vanish if the start fails.
pub type NewSocketHook = Box<dyn Fn(&str, BorrowedFd<'_>) + Send>;
