//! Destinations of events. Each lane has its own target, with its own connection.
//!
//! A target sends one request and reports the response. It does not retry, split or dead-letter: `classify` assigns each
//! error a [`Fault`], and the lane's failure policy acts on it. Every network operation of a target has a timeout.

mod classify;
mod documents;
mod http;
mod kafka;
mod nats;
mod postgres;
mod text;
mod tls;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub use self::documents::hex;
use crate::config;
use crate::item::Item;

/// The cause of a failure, which determines how the policy handles it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The target is unavailable or misconfigured, so no event can be stored now.
    Target { retry_after: Option<Duration> },
    /// The event's index, partition, subject or Kafka topic is unavailable. Other destinations may work.
    Destination,
    /// The request is too large.
    Size,
    /// The connection broke during a large request, which is how some servers enforce their size limit.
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
}

pub trait Target: Send {
    /// Sends one request. After a [`Fault::Unclear`], `items` may be empty, to test whether the target accepts requests at all.
    fn send(&mut self, items: &[Arc<Item>]) -> Response;

    /// Returns how many events from the start of `items` fit in one request.
    fn fitting(&self, items: &[Arc<Item>]) -> usize {
        items.len()
    }
}

/// Creates a target. It connects when the first batch is sent.
pub fn open(target: &config::Target) -> Result<Box<dyn Target>, String> {
    Ok(match target {
        config::Target::Http(http) => Box::new(http::Http::new(http)?),
        config::Target::Kafka(kafka) => Box::new(kafka::Kafka::new(kafka)?),
        config::Target::Nats(nats) => Box::new(nats::Nats::new(nats)?),
        config::Target::Postgres(postgres) => Box::new(postgres::Postgres::new(postgres)?),
    })
}

/// Builds a target's client without connecting. If `has_files` is false, only the settings that need no file are checked.
pub fn check(target: &config::Target, has_files: bool) -> Result<(), String> {
    match target {
        config::Target::Kafka(kafka) => kafka::check(kafka, has_files),
        _ if !has_files => Ok(()),
        config::Target::Http(http) => http::check(http),
        config::Target::Nats(nats) => nats::options(nats).map(drop),
        config::Target::Postgres(postgres) => postgres::options(postgres).map(drop),
    }
}

/// Reads a secret from a file, ignoring a byte order mark and surrounding whitespace.
pub fn read_secret(path: &Path) -> Result<String, String> {
    match read_text(path)?.trim() {
        "" => Err(format!("{}: the file is empty", path.display())),
        secret => Ok(secret.to_owned()),
    }
}

fn read_text(path: &Path) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let text = eventstream_text::decode(&bytes).map_err(|_| format!("{}: the file is not text", path.display()))?;
    Ok(text.into_owned())
}
