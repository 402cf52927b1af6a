//! Building blocks of the data path. This crate opens no sockets or files, and does not read the configuration.
//!
//! This is an internal crate; use it through `eventstream`. It is built standalone for loom, shuttle, the sanitizers
//! and the fuzzer.
//!
//! | check | location |
//! |---|---|
//! | loom models | `models.rs` in each lock-free module |
//! | larger scenarios under random schedules | `tests/schedules.rs` |
//! | stress tests, also run under the sanitizers | `tests/stress.rs` |
//! | deliberate bugs that the sanitizers must detect | `examples/seeded_fault.rs` |
#![deny(unsafe_code)]

pub mod acks;
#[allow(unsafe_code)]
pub mod clock;
pub mod counters;
pub mod dead_letter;
pub mod dedup;
pub mod fault;
pub mod fold;
#[warn(missing_docs)]
pub mod frame;
pub mod letter_options;
mod lock;
pub mod log_options;
#[allow(unsafe_code)]
pub mod memory;
pub mod overload;
#[allow(unsafe_code)]
pub mod queue;
pub mod retention;
pub mod runtime;
pub mod storage_report;
mod sync;
pub mod user;

pub use eventstream_tcp_info as tcp_info;
