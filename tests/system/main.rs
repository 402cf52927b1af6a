//! Tests that use external software: servers, a browser, and Debian packages.
//!
//! They download any software that is missing from the host, so only `cargo xtask verify system` runs them.

mod alertmanager;
mod bridges;
mod grpc_examples;
mod kubernetes;
mod live_page;
mod openapi;
mod package;
mod prometheus;
mod recipes;
mod references;
mod senders;
mod snmp;
mod web;
