//! Reads an engine's report and its ledger.

#[doc(inline)]
pub use eventstream_metrics::Ledger;
use serde::{Serialize, Serializer};

/// A snapshot of the engine's state and counters. It serializes to the JSON of `eventstream status`.
#[derive(Clone, Debug)]
pub struct Report {
    /// The accounts of all datagrams and events.
    pub ledger: Ledger,
    details: eventstream_metrics::Report,
}

impl Report {
    pub(crate) fn of(details: eventstream_metrics::Report) -> Self {
        Self { ledger: details.ledger.clone(), details }
    }
}

impl Serialize for Report {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.details.serialize(serializer)
    }
}
