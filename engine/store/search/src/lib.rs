//! Searches the event log, for clients of a running engine and for `eventstream search --directory`.
//!
//! ```text
//!  request ─► plan ─► execution ◄─ scan ◄─ one storage search per stream
//!                         │   ▲
//!                         │   └─ catalog: what the log cannot contain
//!                         ▼
//!                       outbox ─► delivery agent, or admin port
//! ```
//!
//! For the web page, [`plan::chart`], [`plan::links`] and [`paging`] give the result another form, and [`sources`]
//! lists what can be searched.
//!
//! - **Threads**: in an engine, [`service`] gives each search a low-priority thread of its own. A long search starts
//!   further threads, which read and filter ahead of it.
//! - **Overload**: searches beyond the limit wait, and are refused when too many are waiting. A client that reads
//!   slowly slows down only its own search.
//! - **Invariant**: the last item of a search is an error or a `SearchEnd`, which lists every known reason why the
//!   result may lack events.
#![forbid(unsafe_code)]

mod catalog;
mod execution;
mod outbox;
mod paging;
mod plan;
mod scan;
mod service;
mod slots;
mod sources;
pub mod time;

pub use catalog::{Catalog, GapExchange, Interruption, StoredUntil, Stream, WaitingFlows};
pub use outbox::{Outbox, Results, code_and_message};
pub use paging::Boundary;
pub use plan::{Form, Limits, Plan, parse_filter};
pub use service::{Job, Searches, lower_priority};
pub use sources::Source;
