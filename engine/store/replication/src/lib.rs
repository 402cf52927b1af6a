//! The pipeline that carries the events of replicated topics through the cluster.
//!
//! ```text
//!  dispatcher ─► forwarding ─► the leader, whichever node that is ─► admission ─► worker ─► proposer ─► raft
//!     ▲              │                                                   │           handler    │
//!  publisher ◄───────┴─────────────────── acks ◄─────────────────────────┴───────────────◄──────┘
//! ```
//!
//! Every node runs the whole pipeline, and the leader forwards to itself. An event therefore takes the same path on
//! every node. After a leader change, unacknowledged events are simply forwarded again.
//!
//! - **Thread**: the four agents share one runner, separate from the data threads. Raft, its disk I/O and its
//!   connections run on their own threads, in `eventstream-cluster`.
//! - **Overload**: unacknowledged events are buffered in memory, up to `cluster.buffer_bytes`. After that, the rings
//!   from the dispatchers fill up. The engine stops reading from TCP clients whose next event is replicated, and
//!   dead-letters replicated datagrams.
//! - **Invariant**: replicated topics share no ring, worker, file or fsync with other topics, so a stalled cluster does
//!   not block other traffic.
#![forbid(unsafe_code)]

mod admission;
mod batch;
mod certificates;
mod emitted;
mod encoder;
mod forwarding;
mod health;
mod id_scope;
mod input_clock;
mod layout;
mod leaving;
mod link;
mod names;
mod operator;
mod pacing;
mod promise;
mod proposer;
mod sources;
mod streams;
mod verify;

pub use admission::{Admission, AdmissionSpec};
pub use batch::BATCH_SLOT_BYTES;
pub use certificates::{PeerCertificates, describe as describe_certificates, load_peers};
pub use forwarding::{Forwarding, ForwardingSpec};
pub use id_scope::{IdScope, ScopedRecords};
pub use layout::Layout;
pub use link::{NodeLink, PipelineState, Topics};
pub use operator::{ClusterNodeReport, ClusterOverview};
pub use proposer::{ENTRY_BYTES_MIN, Proposer, ProposerSpec};
pub use verify::{NodeRead, VerifyStep};

/// The name of the replication pipeline, used for its thread, its data directory and its queues.
pub const NAME: &str = "cluster";
