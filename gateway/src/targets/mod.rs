//! Destinations of events. Each lane has its own target, with its own connection.
//!
//! A target sends one request and reports the response. It does not retry, split or dead-letter: `classify` assigns each
//! error a [`Fault`], and the lane's failure policy acts on it. Every network operation of a target has a timeout.

mod classify;
mod clickhouse;
mod columns;
mod documents;
mod file;
mod http;
#[cfg(feature = "kafka")]
mod kafka;
mod metrics;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "parquet")]
mod parquet;
#[cfg(feature = "postgres")]
mod postgres;
mod preview;
mod redact;
mod stream;
mod syslog;
pub mod text;
mod tls;
mod watch;
mod web;
mod writable;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

pub use self::documents::LOKI_LABEL_BYTES_MAX;
pub use self::file::{ENGINE_OUTPUT, Permissions};
pub use self::metrics::{Merger, ROW_FIELDS, series_of_lines};
pub use self::preview::preview;
pub use self::stream::CLOSE_TIMEOUT;
pub use self::syslog::{is_syslog_record, write_after_timestamp, write_rfc5424};
pub use self::writable::unwritable_paths;
use crate::config;
use crate::item::Item;
use crate::positions::PositionSet;
use crate::stop::Stop;

/// The cause of a failure, which determines how the policy handles it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The target is unavailable or misconfigured, so no event can be stored now.
    Target { retry_after: Option<Duration> },
    /// The event's index, partition, subject or Kafka topic is unavailable. Other destinations may work.
    Destination,
    /// The request is too large.
    Size,
    /// The request may be too large: the connection broke during it, which is how some servers enforce their size
    /// limit, or it keeps running out of time or memory.
    Disconnected,
    /// At least one event of the request is invalid.
    Content,
    /// The cause is ambiguous: either an event is invalid or the configuration is wrong.
    Unclear,
    /// This particular event is invalid.
    Event,
}

impl Fault {
    pub const UNAVAILABLE: Self = Self::Target { retry_after: None };

    pub fn because(self, reason: impl Into<String>) -> Failure {
        Failure { fault: self, reason: reason.into() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub fault: Fault,
    pub reason: String,
}

/// A target's response to a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The target has stored all events, or already had them.
    Stored,
    /// The request failed as a whole.
    Failed(Failure),
    /// One result for each event.
    Each(Vec<Result<(), Failure>>),
}

impl Response {
    fn unavailable(reason: impl Into<String>) -> Self {
        Self::Failed(Fault::UNAVAILABLE.because(reason))
    }

    /// Returns the response to `count` events that were all stored, except for those at the given indexes.
    fn stored_except(count: usize, failures: Vec<(usize, Failure)>) -> Self {
        if failures.is_empty() {
            return Self::Stored;
        }
        let mut results = vec![Ok(()); count];
        failures.into_iter().for_each(|(index, failure)| results[index] = Err(failure));
        Self::Each(results)
    }
}

/// The events that a buffering target has stored.
pub struct Receipt {
    pub log: Arc<str>,
    pub positions: PositionSet,
}

/// Numbers of events since a target was last asked.
#[derive(Default)]
pub struct Counts {
    /// Stored, but without their content or not in every view.
    pub incomplete: u64,
    /// Sent for the first time, if they settle much later.
    pub begun: u64,
    /// Sent again, if the receiver cannot discard duplicates.
    pub resent: u64,
}

pub trait Target: Send {
    /// Sends one request. After a [`Fault::Unclear`], `items` may be empty, to test whether the target accepts requests at all.
    fn send(&mut self, items: &[Item<'_>]) -> Response;

    /// Returns how many events from the start of `items` fit in one request.
    fn fitting(&self, items: &[Item<'_>]) -> usize {
        items.len()
    }

    /// Returns whether a request that failed with [`Fault::Target`] must be repeated unchanged, before any other. A
    /// server that deduplicates whole requests can then recognize it.
    fn needs_identical_retries(&self) -> bool {
        false
    }

    /// Returns whether the target itself keeps new events from overtaking those that failed with
    /// [`Fault::Destination`]. The policy then passes it all events, so that one with several destinations reaches the
    /// healthy ones.
    fn orders_destinations(&self) -> bool {
        false
    }

    /// Returns the number of events that are worth a request, although the batch is not full.
    fn wanted_count(&self) -> usize {
        usize::MAX
    }

    /// Returns whether buffered events have been lost, so that they must be read from the log again.
    fn has_lost_events(&self) -> bool {
        false
    }

    /// Returns when [`flush`](Self::flush) is due, or `None` if nothing is buffered or kept open.
    ///
    /// A [buffering](config::Target::delivery) or file target responds with `Stored` once it has buffered a batch.
    fn flush_at(&self) -> Option<Instant> {
        None
    }

    /// Stores the buffered events that are due first. After a failure, they stay buffered.
    fn flush(&mut self) -> Result<Option<Receipt>, Failure> {
        Ok(None)
    }

    /// Discards the buffered events that it has not begun to send. Returns those that a receiver may still confirm,
    /// and that it would get twice if the bridge stopped now.
    fn stop(&mut self, _: &Arc<Stop>) -> PositionSet {
        PositionSet::default()
    }

    /// Returns why the target is not known to work, although the last request did not fail.
    fn outage(&self) -> Option<String> {
        None
    }

    fn take_counts(&mut self) -> Counts {
        Counts::default()
    }
}

/// Creates a target. It connects when the first batch is sent. All targets of a bridge share the `merger`.
pub fn open(bridge: &config::Bridge, merger: &Arc<Mutex<Merger>>) -> Result<Box<dyn Target>, String> {
    Ok(match &bridge.target {
        config::Target::Clickhouse(clickhouse) => Box::new(clickhouse::ClickHouse::new(clickhouse)?),
        config::Target::File(file) => Box::new(file::Files::new(file, bridge)?),
        config::Target::Graphite(graphite) => Box::new(metrics::Graphite::new(graphite, bridge, merger)),
        config::Target::Influxdb(influx) => Box::new(metrics::Influx::new(influx)?),
        config::Target::Http(http) => Box::new(http::Http::new(http)?),
        #[cfg(feature = "kafka")]
        config::Target::Kafka(kafka) => Box::new(kafka::Kafka::new(kafka)?),
        #[cfg(feature = "nats")]
        config::Target::Nats(nats) => Box::new(nats::Nats::new(nats)?),
        #[cfg(feature = "parquet")]
        config::Target::Parquet(parquet) => {
            Box::new(parquet::Parquet::new(parquet, bridge.group(), bridge.memory_bytes)?)
        }
        #[cfg(feature = "postgres")]
        config::Target::Postgres(postgres) => Box::new(postgres::Postgres::new(postgres)?),
        config::Target::Syslog(syslog) => Box::new(syslog::Syslog::new(syslog, bridge)),
        #[cfg(not(all(feature = "kafka", feature = "nats", feature = "parquet", feature = "postgres")))]
        _ => unreachable!("the configuration check refuses targets that were left out"),
    })
}

/// Builds a target's client without connecting. If `has_files` is false, only the settings that need no file are checked.
pub fn check(target: &config::Target, has_files: bool) -> Result<(), String> {
    match target {
        #[cfg(feature = "kafka")]
        config::Target::Kafka(kafka) => kafka::check(kafka, has_files),
        _ if !has_files => Ok(()),
        config::Target::File(_) => Ok(()),
        config::Target::Graphite(graphite) => stream::trust::session(&graphite.link()).map(drop),
        config::Target::Influxdb(influx) => metrics::Influx::new(influx)?.credentials().map(drop),
        config::Target::Http(http) => http::check(http),
        #[cfg(feature = "nats")]
        config::Target::Nats(nats) => nats::options(nats).map(drop),
        #[cfg(feature = "postgres")]
        config::Target::Postgres(postgres) => postgres::options(postgres).map(drop),
        config::Target::Clickhouse(clickhouse) => clickhouse::check(clickhouse),
        config::Target::Syslog(syslog) => stream::trust::session(&syslog.link()).map(drop),
        #[cfg(feature = "parquet")]
        config::Target::Parquet(parquet) => parquet::check(parquet),
        #[cfg(not(all(feature = "kafka", feature = "nats", feature = "parquet", feature = "postgres")))]
        _ => Ok(()),
    }
}

/// Returns a problem that may exist only on the host where the configuration is checked.
pub fn warning(target: &config::Target) -> Option<String> {
    match target {
        config::Target::File(file) => Permissions::of(file).err(),
        #[cfg(feature = "parquet")]
        config::Target::Parquet(parquet) => parquet::missing_credentials(parquet),
        _ => None,
    }
}

/// Reads a secret from a file, ignoring a byte order mark and surrounding whitespace.
pub fn read_secret(path: &Path) -> Result<String, String> {
    match crate::config::read_text(path)?.trim() {
        "" => Err(format!("{}: the file is empty", path.display())),
        secret => Ok(secret.to_owned()),
    }
}
