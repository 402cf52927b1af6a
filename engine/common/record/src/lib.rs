//! Records, whichever protocol they came from: their values, filters, summaries and stored form. This crate does no I/O
//! and reads no clock.
//!
//! | module | contents |
//! |---|---|
//! | [`value`], [`schema`] | the values of a record, and the names and types of its fields |
//! | [`json`], [`writer`] | reading and writing a record as JSON |
//! | [`filter`], [`summary`] | the filter language, and sums by key |
//! | [`amount`], [`counting`] | the traffic that a flow stands for, and the flows that a sum adds up |
//! | [`columns`] | typed rows, and the columns in which the event log stores them |
//! | [`quota`] | the rule for tables that senders fill |
//!
//! Decoders implement [`value::Record`]. Subscriptions and bridges use [`PayloadFilter`]. Searches use [`PayloadQuery`],
//! which reads the columns without parsing them.

#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod amount;
pub mod canonical;
pub mod columns;
pub mod counting;
pub mod error;
pub mod filter;
pub mod interned;
pub mod json;
pub mod prefetch;
mod query;
pub mod quota;
mod rates;
pub mod rows;
pub mod scalars;
pub mod scan;
pub mod schema;
pub mod set;
pub mod spec;
mod stored;
pub mod summary;
pub mod template;
pub mod time;
pub mod topic;
pub mod value;
mod vector;
pub mod vocabulary;
mod words;
pub mod writer;

pub use counting::FlowInputs;
pub use error::SpecError;
pub use filter::{FilterError, PayloadFilter};
pub use json::{Field, FieldReader, Fields};
pub use query::{
    Block, Matched, Matcher, PayloadQuery, QueryOptions, Screened, SeenRows, TextFilter, WordFilter, calculated_field,
};
pub use rates::CALCULATED_FIELDS;
pub use rows::{AlertRows, Cell, Column, Report, Role, Row, Window};
pub use spec::{AlertSpec, SummarySpec};
pub use stored::row_window;
pub use summary::{Ranking, Scope, Tally};
pub use time::{date, rfc3339 as parse_time};
