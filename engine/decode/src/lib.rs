//! Decodes, filters and summarizes the payloads of inputs. This crate does no I/O and reads no clock.
//!
//! 1. The control thread compiles an input's [`Spec`] into a [`Plan`].
//! 2. Each ingest agent runs a [`Processor`] for the plan. It decodes a datagram, adds fields, applies the filter,
//!    updates the agent's [`Partial`] tables, samples, and writes the kept records as frames with JSON payloads.
//! 3. At the end of an interval, the agents swap their tables for empty ones, and a [`Merger`] off the data path
//!    combines them into a [`Report`].
//!
//! The agents share only the [`Exporters`] of a flow input. Subscriptions use [`PayloadFilter`], and searches use
//! [`PayloadQuery`]. The event log stores JSON payloads as [`columns`], which a query reads without parsing them.
//!
//! **Invariant**: every record has exactly one outcome in [`Counts`], and so does every datagram.

#![deny(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

mod added;
mod aggregation;
mod canonical;
pub mod columns;
mod counts;
mod error;
mod event_fields;
mod extract;
mod filter;
mod flow;
mod frames;
mod json;
mod lookup;
mod percentile;
mod plan;
mod prefetch;
mod processor;
mod query;
#[cfg(test)]
mod reference;
mod rows;
mod scalars;
mod scan;
mod schema;
mod spec;
mod statsd;
mod stored;
mod summary;
mod syslog;
mod table;
mod text;
mod time;
mod topic;
mod value;
mod writer;

pub use aggregation::{Aggregation, Merger, Partial};
pub use counts::{Counter, Counts, Dropped, LOOKUPS_MAX, Totals, Undecodable};
pub use error::SpecError;
pub use event_fields::FieldType;
pub use filter::{FilterError, PayloadFilter};
pub use flow::{
    ColdPath, DefaultRate, Element, ElementType, ExporterInfo, Exporters, FlowFormat, FlowLimits, HeldData, OptionInfo,
    OptionKey, SavedFlow, SavedSequence, Template, TemplateField,
};
pub use frames::{FRAME_HEADER_BYTES, events};
pub use json::{Field, FieldReader, Fields};
pub use percentile::Percentile;
pub use plan::Plan;
pub use processor::{Processor, SenderSample, Shed, Step};
pub use query::{Matched, Matcher, PayloadQuery, TextFilter};
pub use rows::{AlertRows, Cell, Column, Report, Role, Row, Window};
pub use spec::{
    AlertSpec, ColumnType, Decoder, ExtractFormat, ExtractSpec, ExtractType, Keep, LOOKUP_FIELDS_MAX, LookupField,
    LookupSource, LookupSpec, MetricType, Spec, SummarySpec,
};
pub use statsd::{Gauge, Measurement, Observations, RelativeChange, SeriesUpdate, split_tags};
pub use summary::{Chart, Ranking, Timeline};
pub use syslog::TimeZone;
pub use table::{KEY_PARTS_MAX, RowId, SharedTable, Table, TableBuilder, TableValue};
pub use time::{date, rfc3339 as parse_time};
