//! Bridges to real servers.

mod conformance;
mod nats;
mod postgres;
mod postgres_server;
mod rates;
mod tables;
