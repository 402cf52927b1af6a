//! The way of events of replicated topics through the cluster.
//!
//! ```text
//!  dispatcher ─► forwarding ─► the leader, whichever node that is ─► admission ─► worker ─► proposer ─► raft
//!     ▲              │                                                   │           handler    │
//!  publisher ◄───────┴────────────────── answers ◄───────────────────────┴───────────────◄──────┘
//! ```
//!
//! Every node runs all of it, and the leader forwards to itself. So an event takes the same way wherever it comes in, and after a change of
//! leader the unanswered ones simply go the same way once more.
//!
//! - **Thread**: one for all four, beside the data threads. Raft, its disk and its connections have threads of their own, in
//!   `eventstream-cluster`.
//! - **Overload**: events that are not answered stay in memory up to `cluster.buffer_bytes`. Then the lane's ring fills: TCP clients with a
//!   replicated event next are not read, and datagrams become dead letters.
//! - **Invariant**: these topics share no ring, worker, file or sync with others, so a cluster that stands still stops nothing else.

mod admission;
mod batch;
mod forwarding;
mod health;
mod id_scope;
mod input_clock;
mod link;
mod names;
mod operator;
mod promise;
mod proposer;
mod verify;

pub use admission::{Admission, AdmissionSpec};
pub use batch::BATCH_BYTES;
pub use forwarding::{Forwarding, ForwardingSpec};
pub use id_scope::{IdScope, ScopedRecords};
pub use link::{Lane, NodeLink, Topics};
pub use operator::{ClusterNodeReport, ClusterOverview};
pub use proposer::{ENTRY_BYTES_MIN, Proposer};
pub use verify::{NodeRead, VerifyStep};

/// The name of the lane of replicated topics: that of its thread, its data folder and its ends of links.
pub const NAME: &str = "cluster";
