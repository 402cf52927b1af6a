//! The collector at run time: the work that an ingest agent does for an input, and the threads behind it.
//!
//! | module | responsibility |
//! |---|---|
//! | [`decoding`] | runs the decoders, merges summaries and tracks alerts |
//! | [`senders`] | lists each input's senders |
//! | [`copies`] | sends datagrams on to other collectors |
#![forbid(unsafe_code)]

pub mod copies;
pub mod decoding;
pub mod senders;
