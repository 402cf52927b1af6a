//! Keeps statsd series as Prometheus metrics, as statsd_exporter does. This crate does no I/O and reads no clock.
//!
//! ```text
//!   a flush ─► Exporter (one per input) ─► Registry (one per engine) ─► Snapshot ─► the page
//!              applies the Mapping          accumulates and expires
//! ```
//!
//! - **Threads**: the `summaries` thread updates the registry. A scrape copies it, and formats the copy.
//! - **Overload**: beyond an input's limit, series of the sender that has the most are left out and counted.
//! - **Invariant**: the page is valid whatever senders send, and every update has exactly one [`Outcome`].

#![forbid(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

mod exporter;
mod mapping;
mod options;
mod registry;
#[cfg(test)]
mod tests;

pub use exporter::Exporter;
pub use mapping::Mapping;
pub use options::{Options, Outcome};
pub use registry::{Registry, SavedSeries, Snapshot};
