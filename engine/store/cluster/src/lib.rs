//! Replication: three or five nodes share one log, and an acknowledged event survives the loss of a node.
//!
//! The core is deterministic: it has no threads, clocks, sockets or source of randomness. The caller feeds a [`Node`]
//! the time, peer messages and disk results, and collects the messages to send and the [`Job`]s to run. A test can
//! therefore run a whole cluster on one thread and reproduce any failure from its seed. In production, a
//! [`Driver`](driver::Driver) runs one node with real threads, files and connections.
//!
//! ```text
//! storage     connects raft to the `replica` crate's log
//! decoding    decodes raft's messages from a peer's bytes
//! ids         ids of committed events
//! node        raft, id claims, acknowledgements and membership
//! admission   tracks the events of a forwarded batch on the leader
//! driver      runs one node: threads, requests and status
//! bootstrap   agreement on the initial membership
//! recovery    creates a new one-node cluster after the permanent loss of a majority
//! transport   connections between nodes, and their authorization
//! simulator   seeded cluster simulation with fault injection (tests only)
//! ```
//!
//! For each event, the leader [`claim`](Node::claim)s its id, handles it, [`propose`](Node::propose)s it with other
//! events as one entry, and acknowledges it once the entry appears in [`settled`](Output::settled).
//!
//! To run more seeds than the tests do by default, or to replay one seed:
//!
//! ```text
//! SEEDS=1000000 cargo test -p eventstream-cluster --lib simulator::tests::seeds
//! SEED=1234 cargo test -p eventstream-cluster --lib simulator::tests::seeds -- --nocapture
//! ```
#![forbid(unsafe_code)]

pub mod admission;
pub mod bootstrap;
mod decoding;
pub mod driver;
mod node;
mod random;
pub mod recovery;
#[cfg(test)]
mod simulator;
mod storage;
pub mod transport;

pub use eventstream_replica::*;
pub use node::{
    Age, AgreedGaps, Change, Claim, CommittedIds, Events, Node, NodeOptions, Output, Place, Refused, Role, Stopped,
};
