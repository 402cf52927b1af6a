//! Adds fields to a record between decoding and the filter, whatever its decoder.
//!
//! A stage runs in the first [`Phase`](eventstream_record::schema::Phase) that needs one of its fields, so a record
//! that is filtered out or only summarized does not pay for fields that are merely stored.
//!
//! - **Threads**: each ingest agent has its own [`AddedFields`].
//! - **Invariant**: a name that a sender has chosen never replaces another field.

mod fields;
mod names;

pub(crate) use self::fields::AddedFields;
