//! The replicated stream: three or five nodes keep one log, and an event that is answered survives the loss of a node.
//!
//! The core is deterministic. It has no threads, clocks, sockets or random source of its own: its caller gives a [`Node`] the time, the
//! messages of other nodes and the results of the disk, and takes from it messages to send and [`Job`]s to perform. So a test runs a whole
//! cluster on one thread from one seed, and what it found once it finds again. A [`Driver`](driver::Driver) is the caller that a program uses: it
//! runs one node on real threads, files and connections.
//!
//! ```text
//! format      segments, entries and the small files beside them, byte by byte
//! disk        what the log asks of a file system
//! log         the log of one node: planning writes, reading back, recovery
//! ids         ids of committed events
//! node        raft, claims, answers, members
//! admission   the events of a forwarded batch at the leader
//! driver      runs one node: its threads, requests and status
//! founding    how the first members agree on each other
//! recovery    makes a new cluster of one node when the majority is lost for good
//! transport   connections between nodes, and which of them may talk to each other
//! mend        guards that tests take out
//! simulator   clusters under faults, from a seed (only in tests)
//! ```
//!
//! The way of an event through the leader: [`claim`](Node::claim) its id, handle it, [`propose`](Node::propose) it with others as one entry, and
//! answer it when the entry is among [`settled`](Output::settled).
//!
//! To look for failures beyond what the tests run, or to replay one:
//!
//! ```text
//! SEEDS=1000000 cargo test -p eventstream-cluster --lib simulator::tests::seeds
//! SEED=1234 cargo test -p eventstream-cluster --lib simulator::tests::seeds -- --nocapture
//! ```
#![forbid(unsafe_code)]

pub mod admission;
pub mod disk;
pub mod driver;
pub mod format;
pub mod founding;
mod ids;
pub mod log;
mod mend;
mod node;
pub mod recovery;
#[cfg(test)]
mod simulator;
pub mod transport;

pub use ids::{Age, EventId};
pub use log::{Extent, Job, Log, LogOptions, OpenError, Retention, create, read_identity};
pub use node::{Change, Claim, Node, NodeOptions, Output, Place, Records, Refused, Role, Stopped};
