//! `eventstream send`: events from the command line, standard input or a file.

mod input;
mod sending;

use std::borrow::Cow;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, ValueEnum};
use eventstream::text::Encoding;
use eventstream_client::Priority;

use crate::client::ADDRESS;
use crate::client::endpoint::TokenOptions;
use crate::client::tls::TlsOptions;
use crate::client::waiting::{Waiting, parse_seconds};
use sending::Sending;

/// Publishes events and waits for their acknowledgements.
///
/// Exit codes: 0, the engine has processed or stored every event; 1, an event was dead-lettered or lost; 2, events could not be sent.
#[derive(Args)]
pub struct SendOptions {
    /// Topic of all events. Leave it out with --json.
    topic: Option<String>,
    /// Payload of one event. Without it, the payload is read from standard input or --file.
    payload: Option<String>,
    /// The engine's TCP port, or with --udp its UDP port. Default: 127.0.0.1:8081, and with --udp 127.0.0.1:8082, or 8081 if nothing
    /// listens there. Of a cluster, the TCP ports of all nodes, with commas.
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Priority of the events. It decides their class, unless the engine has an entry for their topic.
    #[arg(long, value_enum, default_value_t = Level::Medium)]
    priority: Level,
    /// Read events from this file instead of standard input.
    #[arg(long, value_name = "PATH", conflicts_with = "payload")]
    file: Option<PathBuf>,
    /// Send each line as an event. Empty lines at the end are left out.
    #[arg(long, conflicts_with = "payload", group = "by_line")]
    lines: bool,
    /// Send an event for each line, a JSON object with topic, payload or payload_base64, and optionally priority and id (32 hex digits).
    /// Takes what `tail --json` prints. Prints each acknowledgement as JSON.
    #[arg(long, conflicts_with_all = ["topic", "payload"], group = "by_line")]
    json: bool,
    /// Leave out lines that cannot be sent, and say which. Without it the first one ends the command, when all before it are
    /// acknowledged.
    #[arg(long, requires = "by_line")]
    skip_bad: bool,
    /// Encoding of the lines, such as windows-1252, if it is neither UTF-8 nor marked as UTF-16.
    #[arg(long, value_name = "NAME", requires = "by_line")]
    encoding: Option<Encoding>,
    /// Send over UDP, without acknowledgements.
    #[arg(long, conflicts_with_all = ["tls", "tls_ca", "tls_cert", "tls_server_name", "token", "token_file"])]
    udp: bool,
    /// Give up after this time, connecting included, with exit code 2. Default: 30 seconds without a connection.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    token: TokenOptions,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Level {
    Batch,
    Low,
    Medium,
    High,
    Critical,
}

impl From<Level> for Priority {
    fn from(level: Level) -> Self {
        match level {
            Level::Batch => Self::Batch,
            Level::Low => Self::Low,
            Level::Medium => Self::Medium,
            Level::High => Self::High,
            Level::Critical => Self::Critical,
        }
    }
}

struct Event<'e> {
    topic: Cow<'e, str>,
    payload: Cow<'e, [u8]>,
    priority: Priority,
    id: Option<[u8; 16]>,
}

impl SendOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let address = self.address.as_deref().unwrap_or(ADDRESS);
        let mut sending =
            Sending::new(self, Waiting::watched(address, "acknowledge events", self.timeout, self.tls.tls()))?;
        let read = match (&self.topic, &self.payload) {
            (Some(topic), Some(payload)) => sending.send(&self.event(topic, payload.as_bytes()), None),
            (topic, _) => self.read(topic.as_deref(), &mut sending),
        };
        // What was read before a line that is refused is sent all the same, and its acknowledgements are waited for.
        sending.end(read)
    }

    fn event<'e>(&self, topic: &'e str, payload: &'e [u8]) -> Event<'e> {
        Event { topic: topic.into(), payload: payload.into(), priority: self.priority.into(), id: None }
    }

    /// Where events come from, as messages call it.
    fn source(&self) -> String {
        self.file.as_ref().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string())
    }
}
