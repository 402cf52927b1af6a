//! Building blocks of the data path. This crate knows nothing about sockets, files or the configuration.
//!
//! It is internal: use it through `eventstream`. loom, shuttle, the sanitizers and the fuzzer build it on its own.
//!
//! | check | where |
//! |---|---|
//! | loom models | `models.rs` in each lock-free module |
//! | random schedules of larger scenarios | `tests/schedules.rs` |
//! | stress test, also under the sanitizers | `tests/stress.rs` |
//! | faults that the sanitizers must find | `examples/seeded_fault.rs` |
#![deny(unsafe_code)]

pub mod acks;
#[allow(unsafe_code)]
pub mod clock;
pub mod counters;
#[allow(unsafe_code)]
pub mod dedup;
pub mod fault;
pub mod fold;
#[deny(missing_docs)]
pub mod frame;
#[allow(unsafe_code)]
pub mod memory;
#[allow(unsafe_code)]
pub mod queue;
pub mod runtime;
mod sync;
