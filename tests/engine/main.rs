//! Integration tests that run the engine as a process, with real clients, disks and packets. Tests that use XDP require
//! root.

mod access;
mod acks;
mod allocations;
mod broadcast;
mod client_libraries;
mod clients;
mod cluster;
mod commands;
mod control_replies;
mod dead_letters;
mod demonstration;
mod doctor;
mod durables;
mod embedded;
mod faults;
mod files;
mod handlers;
mod inputs;
mod layout;
// Uses libbpf, which `cargo xtask check` does not build.
#[cfg(feature = "kernel")]
mod lifecycle;
mod limits;
mod log;
mod loss;
mod messages;
mod output;
mod overload;
mod overview;
mod ports;
mod power_cut;
mod privileges;
mod readiness;
mod recovery;
mod report;
mod resources;
mod restarts;
mod search;
mod shards;
mod subscriptions;
mod supervised;
mod tls;
mod tracing;
mod tutorial;
mod typing;
