//! Delivers events to subscribers, either live or from the event log.
//!
//! ```text
//!  worker ─ interest? ─► live link ──┐
//!                                    ├─► delivery agent ─► matcher ─► fan-outs encode ─► sockets
//!  event log ─────────► readers ─────┘          ▲
//!  disk and leader ◄──► durable names ──────────┤
//!  TCP reader ─ requests ─ link ────────────────┘
//! ```
//!
//! - **Threads**: one delivery agent, separate from the data threads. Without subscribers, a worker checks one flag per
//!   burst. With subscribers, it queries [`interest`] and copies the events that may match.
//! - **Live events**: events of classes that are not logged come directly from the workers that completed them.
//! - **Logged events**: these are read from the log once they are durable, in offset order.
//! - **Filters**: the delivery agent evaluates `where`, within a time budget; see [`filter`].
//! - **Overload**: the engine never blocks on a subscriber; see [`agent`].
#![forbid(unsafe_code)]

mod agent;
mod client;
pub mod client_request;
pub mod durable;
mod fan_out;
mod filter;
pub mod frames;
mod interest;
mod link;
mod live;
#[warn(missing_docs)]
mod local;
mod matcher;
mod missed;
mod permissions;
mod reader_budget;
mod reading;
pub mod request;
mod resume;
mod routing;
mod sync_wait;
mod write_lock;

pub use agent::{DeliveryAgent, DeliveryLimits, DeliverySpec};
pub use durable::{ClusterLink, Done, DurableSpec, Listed, Store};
pub use eventstream_names::NameKind;
pub use eventstream_names::calls::Destination;
pub use eventstream_names::registry::Entries;
pub use frames::Refusal;
pub use interest::Interest;
pub use link::NotSent;
pub use link::{Message, NameCommand, NameControl, SubscriptionLink, link};
pub use live::{LiveConsumer, LiveProducer, live_link, live_link_bytes};
pub use local::subscribe;
pub use local::{Delivered, Events, EventsHandle, Item, SubscribeError, Subscription};
pub use permissions::Permissions;
pub use reading::Streams;
pub use write_lock::{WriteLock, Writer};
