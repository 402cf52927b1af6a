//! Supplies the tables that the lookups of inputs search. It never runs on the data path.
//!
//! 1. At startup and at each reload, a [`Loader`] reads the CSV and MaxMind files into [`TableFile`]s.
//! 2. A [`Watcher`] reads a file again when it changes, and a [`Resolver`] fills the cache of reverse DNS names.
//! 3. All of them publish immutable tables, to which the ingest agents switch without waiting.
//!
//! **Invariant**: a file that cannot be read completely and unambiguously never replaces a table.

#![forbid(unsafe_code)]
#![warn(missing_docs, unreachable_pub)]

mod csv;
mod file;
mod freshness;
mod mmdb;
mod resolver;
mod spec;
mod watcher;

pub use file::{FileStatus, Loader, TableFile};
pub use resolver::Resolver;
pub use spec::{Column, FileSpec, Format, KeyColumn, Networks, check_encoding};
pub use watcher::Watcher;
