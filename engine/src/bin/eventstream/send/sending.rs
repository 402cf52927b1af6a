//! Events on their way: published, acknowledged, or refused, each with the line that it came from.

use std::collections::VecDeque;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use eventstream_client::{Acknowledgement, Error, Message, Options, Publisher, Receipt, UdpPublisher};
use serde::Serialize;

use super::{Event, SendOptions};
use crate::client::failed;
use crate::client::waiting::Waiting;

/// Where the engine listens for UDP by default, and where earlier versions of this command sent to.
const UDP_ADDRESSES: [&str; 2] = ["127.0.0.1:8082", "127.0.0.1:8081"];

/// Events that may be unacknowledged: as many as an engine with an event log takes of one connection by default. An ack takes some 10 ms there.
const OUTSTANDING_MAX: usize = 32_768;

/// The client that events are published with.
enum Transport {
    Tcp { publisher: Publisher, receipts: VecDeque<(Option<u64>, Receipt)> },
    Udp(UdpPublisher),
}

pub(super) struct Sending<'o> {
    options: &'o SendOptions,
    transport: Transport,
    waiting: Waiting,
    sent: u64,
    /// Events that were dead-lettered or lost.
    failed: u64,
    /// Lines that were left out.
    skipped: u64,
    /// The client has failed events for lack of a connection.
    has_given_up: bool,
}

/// One acknowledgement as a line of output with --json.
#[derive(Serialize)]
struct Answer<'a> {
    id: String,
    status: String,
    reason: Option<&'a str>,
    duplicate: bool,
}

impl<'o> Sending<'o> {
    pub fn new(options: &'o SendOptions, waiting: Waiting) -> Result<Self, String> {
        let address = waiting.address();
        let transport = if options.udp {
            let publisher = match &options.address {
                Some(address) => UdpPublisher::new(address),
                None => UdpPublisher::to_first_of(&UDP_ADDRESSES),
            };
            Transport::Udp(publisher.map_err(|error| failed(address, &error))?)
        } else {
            let engine = options.token.endpoint(address, &options.tls);
            let options = Options { max_outstanding: OUTSTANDING_MAX, ..Options::default() };
            let publisher = Publisher::connect(&engine, options).map_err(|error| failed(address, &error))?;
            Transport::Tcp { publisher, receipts: VecDeque::new() }
        };
        Ok(Self { options, transport, waiting, sent: 0, failed: 0, skipped: 0, has_given_up: false })
    }

    /// A message about a line of the input.
    pub fn place(&self, line: u64, message: &str) -> String {
        format!("{}:{line}: {message}", self.options.source())
    }

    /// Publishes an event, and takes in what has become of earlier ones. An error: nothing more is to be sent.
    pub fn send(&mut self, event: &Event<'_>, line: Option<u64>) -> Result<(), String> {
        let message = Message::new(&event.topic, &event.payload).priority(event.priority);
        let message = event.id.map_or(message, |id| message.id(id));
        let published = match &mut self.transport {
            Transport::Udp(publisher) => publisher.publish(message),
            Transport::Tcp { publisher, receipts } => {
                self.waiting.during(|| publisher.publish(message)).map(|receipt| receipts.push_back((line, receipt)))
            }
        };
        match published {
            Ok(()) => self.sent += 1,
            Err(error) => self.not_sent(line, &error)?,
        }
        // Acknowledgements are printed as they come, so that receipts do not pile up.
        while let Transport::Tcp { receipts, .. } = &mut self.transport
            && let Some(outcome) = receipts.front().and_then(|(_, first)| first.wait_for(Duration::ZERO))
            && let Some((line, _)) = receipts.pop_front()
        {
            self.ended(line, outcome)?;
        }
        Ok(())
    }

    fn ended(&mut self, line: Option<u64>, outcome: Result<Acknowledgement, Error>) -> Result<(), String> {
        match outcome {
            Ok(ack) => {
                self.failed += u64::from(!ack.is_ok());
                report(self.options.json, &ack)
            }
            Err(error) => {
                self.sent -= 1;
                self.has_given_up |= matches!(error, Error::Unreachable(_));
                self.not_sent(line, &error)
            }
        }
    }

    fn not_sent(&mut self, line: Option<u64>, error: &Error) -> Result<(), String> {
        match error {
            // What is wrong is this event.
            Error::Usage(_) | Error::PublishRefused { .. } => self.refused(line, &error.to_string()),
            _ => Err(failed(self.waiting.address(), error)),
        }
    }

    /// Leaves out what cannot be sent, or says that it ends the command.
    pub fn refused(&mut self, line: Option<u64>, why: &str) -> Result<(), String> {
        let message = line.map_or_else(|| failed(self.waiting.address(), &why), |line| self.place(line, why));
        if !self.options.skip_bad {
            return Err(message);
        }
        self.skipped += 1;
        eprintln!("eventstream: {message}");
        Ok(())
    }

    /// Waits for the remaining acknowledgements. `read`: whether reading ended with an error.
    pub fn end(mut self, read: Result<(), String>) -> Result<ExitCode, String> {
        let mut errors: Vec<String> = read.err().into_iter().collect();
        if let Transport::Udp(publisher) = &self.transport {
            errors.extend(publisher.flush().err().map(|error| failed(self.waiting.address(), &error)));
        }
        while let Transport::Tcp { receipts, .. } = &mut self.transport
            && let Some((line, receipt)) = receipts.pop_front()
        {
            // An event that was published after the client gave up would begin the whole wait for a connection again.
            if self.has_given_up && receipt.wait_for(Duration::ZERO).is_none() {
                self.sent -= 1;
                continue;
            }
            let outcome = self.waiting.during(|| receipt.wait());
            // A connection that is given up fails all events with the same words.
            let error = self.ended(line, outcome).err();
            errors.extend(error.filter(|error| errors.last() != Some(error)));
        }
        let Self { sent, failed, skipped, options, .. } = self;
        if failed > 0 {
            eprintln!("eventstream: {failed} of {sent} events were dead-lettered or lost");
        }
        if skipped > 0 || (!errors.is_empty() && (options.lines || options.json)) {
            let left_out = if skipped > 0 { format!("; lines left out: {skipped}") } else { String::new() };
            eprintln!("eventstream: events sent: {sent}{left_out}");
        }
        match errors.is_empty() {
            true => Ok(if failed > 0 { ExitCode::from(1) } else { ExitCode::SUCCESS }),
            false => Err(errors.join("\neventstream: ")),
        }
    }
}

/// Prints an acknowledgement: with --json each one, otherwise only failures.
fn report(json: bool, ack: &Acknowledgement) -> Result<(), String> {
    if !json && ack.is_ok() {
        return Ok(());
    }
    let id = format!("{:032x}", u128::from_be_bytes(ack.id));
    let status = snake(&format!("{:?}", ack.status));
    let reason = ack.reason.as_deref();
    if json {
        let line = serde_json::to_string(&Answer { id, status, reason, duplicate: ack.is_duplicate });
        writeln!(io::stdout(), "{}", line.unwrap_or_default()).map_err(|error| error.to_string())?;
    } else {
        eprintln!("eventstream: event {id}: {status}{}", reason.map_or(String::new(), |reason| format!(", {reason}")));
    }
    Ok(())
}

/// `DeadLettered` as `dead_lettered`.
fn snake(name: &str) -> String {
    let mut out = String::new();
    for character in name.chars() {
        if character.is_ascii_uppercase() && !out.is_empty() {
            out.push('_');
        }
        out.push(character.to_ascii_lowercase());
    }
    out
}
