//! The engine's [`Report`], including the [`Ledger`] that accounts for every datagram and event.
//!
//! The control thread builds both from the counters that the data threads publish.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod alerts;
mod application;
mod backlog;
mod bridges;
mod copies;
mod exporters;
mod finding;
mod inputs;
mod latency;
mod ledger;
mod lookups;
mod nic;
mod parts;
mod pktgen;
mod records;
mod report;
mod restart;
mod senders;

pub use alerts::{AlertCounts, AlertReport};
pub use application::{ApplicationMetric, ApplicationReport, ApplicationSeries};
pub use backlog::BacklogReport;
pub use bridges::BridgeReport;
pub use copies::{CopyDrop, InputCopies};
pub use eventstream_core::counters::{Counter, CounterBlock, Counters, Histogram};
pub use eventstream_core::counters::{DeadLetterReason, LatencySummary, LostReason, MalformedReason, NO_QUORUM};
pub use eventstream_core::storage_report::{DiskTrouble, StorageReport};
pub use exporters::ExporterReport;
pub use finding::{EventData, Finding, HIDDEN, Redaction, Severity};
pub use inputs::{InputDatagrams, InputFlow, InputSequence, InputStream};
pub use latency::{Latencies, Rx, Span, Spans, StampOrigin};
pub use ledger::{
    Acks, ByReason, Datagrams, DeadLetters, Events, KernelDrops, Ledger, Processed, Subscriptions, TcpFrames, Totals,
};
pub use lookups::{LookupCounts, LookupTableReport};
pub use nic::NicDrops;
pub use parts::{CertificateReport, DownPart};
pub use pktgen::PktgenReport;
pub use records::LIMITS as FLOW_LIMITS;
pub use records::{ExportedSeries, InputRecords, InputRows};
pub use report::{
    ClusterMember, ClusterReport, ClusterTrouble, DedupLevels, FrameLevels, IngestReport, InterfaceReport,
    MemoryReport, NapiReport, PoolLevels, QueueReport, Rates, Report, RunnerReport, Traffic, TrafficShare,
    WorkerReport,
};
pub use restart::RestartReport;
pub use senders::{SenderCounts, SenderListing, SenderReport, SenderState, SequenceLoss, rate_text, seconds_text};

/// Evaluates a struct expression for a `#[non_exhaustive]` type, which only its own crate could write directly. Fields
/// that are not listed come from the base, which is evaluated first, or have their default values.
#[macro_export]
macro_rules! filled {
    ($type:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::filled!($type { $($field $(: $value)?,)* ..$type::default() })
    };
    ($type:ident { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut filled: $type = $base;
        $(filled.$field = $crate::filled!(@first $($value,)? $field);)*
        filled
    }};
    (@first $value:expr $(, $field:ident)?) => {
        $value
    };
}
