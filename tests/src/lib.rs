//! Fixtures for the integration tests and benchmarks. They include a manually stepped pipeline, and run the engine, the
//! gateway, clients and load generators as real processes. Helpers that do not need the engine are in
//! `eventstream-support`.
#![deny(unsafe_code)]

pub mod acks;
pub mod binaries;
pub mod blast;
pub mod bridge;
pub mod certificates;
pub mod child;
pub mod client;
pub mod data_directory;
pub mod dns;
pub mod engine_process;
pub mod flag;
pub mod forms;
pub mod handler;
pub mod held;
pub mod local;
pub mod memory_backend;
pub mod mmdb;
pub mod mounted;
pub mod nats;
pub mod numbered;
pub mod pipeline;
pub mod ports;
pub mod publisher;
pub mod recipe;
pub mod repeat;
pub mod serve;
pub mod subscriber;
pub mod supervisor;
pub mod users;
pub mod vanish;
pub mod veth;

pub use eventstream_support::{browser, http, skipped};

/// Returns the workload size from the environment variable `name`, or `otherwise` if it is not set.
pub fn chosen(name: &str, otherwise: u64) -> u64 {
    let text = std::env::var(name);
    text.map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}
