//! Bridges to real servers.

mod clickhouse;
pub(crate) mod clickhouse_server;
mod column_rates;
mod conformance;
pub mod flows;
pub mod full_run;
mod kafka;
mod kafka_server;
mod manual;
mod nats;
mod postgres;
pub(crate) mod postgres_server;
mod rates;
mod rsyslog;
mod s3;
mod tables;
pub(crate) mod views;
