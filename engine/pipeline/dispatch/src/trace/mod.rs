//! Traces sampled events through the pipeline stages, and exports them as OpenTelemetry spans.
//!
//! ```text
//!   dispatcher: Marker ── marks ──► worker: Probe ── traces ──► the exporter's thread ──► collector
//! ```
//!
//! - **Threads**: each dispatcher link has a marker, and each worker has a probe. Neither allocates, locks or formats.
//! - **Overload**: a trace is dropped and counted if its ring is full or the collector does not accept it in time.
//! - **Invariant**: no markers or probes exist unless `tracing.endpoint` is set.

mod exporter;
mod marker;
mod probe;
mod spans;

use eventstream_core::frame::Class;
use eventstream_core::runtime::clock::Nanos;
pub use exporter::Exporter;
pub use marker::{Mark, Marker};
pub use probe::{HandledEvent, Probe};

/// Maximum number of topic bytes stored in a trace.
const TOPIC_BYTES: usize = 64;
/// Capacity of each worker's trace ring. This is more than the number of traces that `tracing.events_per_s` allows
/// between two exports.
const RING: usize = 2048;

/// The outcome of an event at its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Processed,
    Duplicate,
    /// The event was deferred, because it is in a window or is waiting for a retry or for an earlier event on its
    /// topic. Later steps are not traced.
    Waiting,
    /// The event was dead-lettered. Contains the stable name of the reason.
    DeadLettered(&'static str),
    /// The event could not be written to the event log.
    Lost,
}

/// The timeline of one sampled event. All times are from the engine's clock.
#[derive(Clone, Copy, Debug)]
pub struct Trace {
    pub id: Option<[u8; 16]>,
    pub class: Class,
    topic_length: u8,
    topic: [u8; TOPIC_BYTES],
    /// Nanoseconds between the XDP program's timestamp and `arrived`, or zero if there is no timestamp.
    pub waited_ns: u32,
    /// When an ingest agent received the event.
    pub arrived: Nanos,
    pub dispatched: Nanos,
    /// When the worker started handling the event. `handled` is when it finished.
    pub started: Nanos,
    pub handled: Nanos,
    /// When the event log stored or rejected the event.
    pub logged: Option<Nanos>,
    pub outcome: Outcome,
}

impl Trace {
    /// Returns the topic, truncated if it is long.
    pub fn topic(&self) -> &[u8] {
        &self.topic[..usize::from(self.topic_length)]
    }

    fn set_topic(&mut self, topic: &[u8]) {
        let length = topic.len().min(TOPIC_BYTES);
        self.topic[..length].copy_from_slice(&topic[..length]);
        self.topic_length = length as u8;
    }
}
