//! `eventstream send`: publishes events from the command line, standard input or a file.

mod input;
mod sending;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use eventstream_client::Priority;
use eventstream_json::NewEvent;
use eventstream_text::file::{Encoding, encoding};
use sending::Sending;

use crate::client::ADDRESS;
use crate::client::endpoint::EndpointOptions;
use crate::client::waiting::{WaitMonitor, parse_seconds};

/// The engine's default UDP address.
const UDP_ADDRESS: &str = "127.0.0.1:8082";

/// Publishes events and waits for their acknowledgements.
///
/// Exit codes: 0 if every event was processed or stored, 1 if an event was dead-lettered or lost, 2 if events could not
/// be sent.
#[derive(Args)]
pub struct SendOptions {
    /// Topic to publish to. Omit it when using --json.
    topic: Option<String>,
    /// Payload of a single event. If omitted, the payload is read from standard input or --file.
    payload: Option<String>,
    /// The engine's TCP address, or its UDP address with --udp. For a cluster, list the TCP addresses of all nodes,
    /// separated by commas. Default: 127.0.0.1:8081; with --udp, 127.0.0.1:8082.
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Priority of the events. This determines their class, unless the engine's configuration assigns one to the topic.
    #[arg(long, default_value = "medium", value_parser = crate::one_of(Priority::ALL, Priority::as_str))]
    priority: Priority,
    /// Read events from this file instead of standard input.
    #[arg(long, value_name = "PATH", conflicts_with = "payload")]
    file: Option<PathBuf>,
    /// Send each line as an event. Trailing blank lines are ignored.
    #[arg(long, conflicts_with = "payload", group = "by_line")]
    lines: bool,
    /// Read one JSON object per line, with topic, payload or payload_base64, and optionally priority and id (32 hex
    /// digits or a UUID). Accepts the output of `tail --json` and `log export`. Prints each acknowledgement as JSON.
    #[arg(long, conflicts_with_all = ["topic", "payload"], group = "by_line")]
    json: bool,
    /// Report and skip lines that cannot be sent. By default, the command stops at the first such line, after the
    /// earlier events are acknowledged. If it is the engine that refuses a line, later ones may have been stored.
    #[arg(long, requires = "by_line")]
    skip_bad: bool,
    /// Encoding of the input, such as windows-1252. Not needed for UTF-8, or for UTF-16 with a byte order mark.
    #[arg(long, value_name = "NAME", requires = "by_line", value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    /// Send over UDP, without acknowledgements.
    #[arg(long, conflicts_with_all = ["tls", "tls_ca", "tls_cert", "tls_server_name", "token", "token_file"])]
    udp: bool,
    /// Exit with code 2 after this time, including the time to connect. By default, the command gives up after 30
    /// seconds without a connection.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<Duration>,
    #[command(flatten)]
    endpoint: EndpointOptions,
}

impl SendOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let address = self.address.as_deref().unwrap_or(if self.udp { UDP_ADDRESS } else { ADDRESS });
        if self.udp && address.contains(',') {
            return Err(format!("--address {address}: --udp sends to one address; to fail over, send over TCP"));
        }
        let mut sending = Sending::new(
            self,
            WaitMonitor::watched(address, "acknowledge events", self.timeout, self.endpoint.tls.tls()),
        )?;
        let read = match (&self.topic, &self.payload) {
            (Some(topic), Some(payload)) => sending.send(&self.event(topic, payload.as_bytes()), None),
            (topic, _) => self.read(topic.as_deref(), &mut sending),
        };
        // Even if reading failed, events from earlier lines have been sent, so wait for their acknowledgements.
        sending.end(read)
    }

    fn event<'e>(&self, topic: &'e str, payload: &'e [u8]) -> NewEvent<'e> {
        NewEvent { topic: topic.into(), payload: payload.into(), priority: self.priority, id: None }
    }

    /// Returns the name of the input, for use in messages.
    fn source(&self) -> String {
        self.file.as_ref().map_or_else(|| "standard input".to_owned(), |path| path.display().to_string())
    }
}
