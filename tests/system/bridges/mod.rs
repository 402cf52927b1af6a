//! Bridges to real servers.

mod nats;
mod postgres;
mod postgres_server;
mod rates;
