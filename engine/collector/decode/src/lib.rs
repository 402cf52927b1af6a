//! Decodes, filters and summarizes the payloads of inputs. This crate does no I/O and reads no clock.
//!
//! 1. The control thread compiles an input's [`Spec`] into a [`Plan`].
//! 2. Each ingest agent runs a [`Processor`] for the plan. It decodes a datagram, adds fields, applies the filter,
//!    updates the agent's [`Partial`] tables, samples, and writes the kept records as frames with typed rows or JSON.
//! 3. At the end of an interval, the agents swap their tables for empty ones, and a [`Merger`] off the data path
//!    combines them into a [`Report`](eventstream_record::Report).
//!
//! The agents share only the [`Exporters`] of a flow input. Values, filters and summaries are in
//! [`eventstream_record`].
//!
//! **Invariant**: every record has exactly one outcome in [`Counts`], and so does every datagram.

#![forbid(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

mod added;
mod address_marks;
mod aggregation;
mod counts;
mod decoder;
mod doubts;
mod edge;
mod encoding;
mod event_fields;
mod extract;
mod flow;
mod frames;
mod lookup;
mod marks;
mod percentile;
mod plan;
mod processor;
#[cfg(test)]
mod reference;
mod spec;
mod statsd;
mod syslog;
mod table;
mod text;

pub use aggregation::{Aggregation, Merger, Partial};
pub use counts::{Counter, Counts, Dropped, LOOKUPS_MAX, Totals, Undecodable};
pub use encoding_rs::Encoding;
pub use event_fields::FieldType;
pub use flow::{
    ColdPath, DefaultRate, Element, ElementType, ExporterInfo, Exporters, FlowFormat, FlowLimits, HeldData, LongFlow,
    OptionInfo, OptionKey, SavedFlow, SavedSequence, Template, TemplateField,
};
pub use frames::{FRAME_HEADER_BYTES, events};
pub use percentile::Percentile;
pub use plan::Plan;
pub use processor::{Processor, SenderSample, Shed, Step};
pub use spec::{
    ColumnType, Decoder, ExtractFormat, ExtractSpec, ExtractType, Keep, LOOKUP_FIELDS_MAX, LookupField, LookupSource,
    LookupSpec, MetricType, Spec,
};
pub use statsd::{Gauge, IDLE_FLUSHES, Measurement, Observations, RelativeChange, SeriesUpdate, split_tags};
pub use syslog::{
    INHERITED_BYTES_MAX, TimeZone, has_priority, header_of, starts_message, without_stray_bytes, zone_database,
};
pub use table::{KEY_PARTS_MAX, RowId, SharedTable, Table, TableBuilder, TableValue};
