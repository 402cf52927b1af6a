//! Publishes events and tracks their acknowledgements and errors by input line.

use std::collections::VecDeque;
use std::io::{self, BufWriter, StdoutLock, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use eventstream_client::{Acknowledgement, Error, Options, Publisher, Receipt, UdpPublisher};
use eventstream_json::{Id, NewEvent, hex};
use serde::Serialize;

use super::SendOptions;
use crate::client::failed;
use crate::client::waiting::WaitMonitor;

/// Maximum number of unacknowledged events. This matches the engine's default per-connection limit when the event log
/// is enabled and each ack takes about 10 ms.
const OUTSTANDING_MAX: usize = 32_768;
/// Maximum size of their payloads.
const OUTSTANDING_BYTES_MAX: usize = 64 << 20;
/// Interval at which acks are collected while the input is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An event that waits for its ack.
struct Outstanding {
    line: Option<u64>,
    payload_bytes: usize,
    receipt: Receipt,
}

/// The client used to publish events.
enum Transport {
    Tcp(Publisher),
    Udp(UdpPublisher),
}

pub(super) struct Sending<'o> {
    options: &'o SendOptions,
    transport: Transport,
    outstanding: VecDeque<Outstanding>,
    outstanding_bytes: usize,
    waiting: Arc<WaitMonitor>,
    /// The acknowledgements of --json. They are flushed before any wait.
    out: BufWriter<StdoutLock<'static>>,
    sent: u64,
    /// Number of events that were dead-lettered or lost.
    failed: u64,
    /// Number of input lines that were skipped.
    skipped: u64,
    /// Whether events have failed because the client could not connect.
    has_given_up: bool,
}

/// An acknowledgement, as printed with --json.
#[derive(Serialize)]
struct AckLine<'a> {
    id: Id,
    status: &'a str,
    reason: Option<&'a str>,
    duplicate: bool,
}

impl<'o> Sending<'o> {
    pub fn new(options: &'o SendOptions, waiting: Arc<WaitMonitor>) -> Result<Self, String> {
        let address = &waiting.address;
        let transport = if options.udp {
            Transport::Udp(UdpPublisher::new(address).map_err(|error| failed(address, &error))?)
        } else {
            let engine = options.endpoint.at(address);
            let options = Options { max_outstanding: OUTSTANDING_MAX, ..Options::default() };
            let publisher = Publisher::connect(&engine, options).map_err(|error| failed(address, &error))?;
            Transport::Tcp(publisher.relaying())
        };
        let out = BufWriter::with_capacity(crate::OUTPUT_BYTES, io::stdout().lock());
        Ok(Self {
            options,
            transport,
            outstanding: VecDeque::new(),
            outstanding_bytes: 0,
            waiting,
            out,
            sent: 0,
            failed: 0,
            skipped: 0,
            has_given_up: false,
        })
    }

    /// Prefixes `message` with the input's name and the line number.
    pub fn at_line(&self, line: u64, message: &str) -> String {
        format!("{}:{line}: {message}", self.options.source())
    }

    /// Publishes an event and handles any acknowledgements that have arrived. After an error, the caller must stop
    /// sending.
    pub fn send(&mut self, event: &NewEvent<'_>, line: Option<u64>) -> Result<(), String> {
        let message = event.message();
        let published = match &mut self.transport {
            Transport::Udp(publisher) => publisher.publish(message),
            Transport::Tcp(publisher) => self.waiting.during(|| publisher.publish(message)).map(|receipt| {
                self.outstanding.push_back(Outstanding { line, payload_bytes: event.payload.len(), receipt });
                self.outstanding_bytes += event.payload.len();
            }),
        };
        match published {
            Ok(()) => self.sent += 1,
            Err(error) => self.not_sent(line, &error)?,
        }
        self.collect_acks()
    }

    /// Returns how long the caller may wait for input before it calls [`collect_acks`](Self::collect_acks).
    pub fn poll_interval(&self) -> Duration {
        if self.outstanding.is_empty() { Duration::MAX } else { POLL_INTERVAL }
    }

    /// Handles the acknowledgements that have arrived, and waits for more while too many bytes are outstanding.
    pub fn collect_acks(&mut self) -> Result<(), String> {
        while let Some(&Outstanding { line, payload_bytes, ref receipt }) = self.outstanding.front() {
            let outcome = match receipt.wait_for(Duration::ZERO) {
                Some(outcome) => outcome,
                None if self.outstanding_bytes > OUTSTANDING_BYTES_MAX => self.waiting.during(|| receipt.wait()),
                None => break,
            };
            self.outstanding.pop_front();
            self.outstanding_bytes -= payload_bytes;
            self.completed(line, outcome)?;
        }
        self.flush()
    }

    fn flush(&mut self) -> Result<(), String> {
        if self.out.buffer().is_empty() { Ok(()) } else { self.out.flush().map_err(|error| error.to_string()) }
    }

    fn completed(&mut self, line: Option<u64>, outcome: Result<Acknowledgement, Error>) -> Result<(), String> {
        match outcome {
            Ok(ack) => {
                self.failed += u64::from(!ack.is_ok());
                report(&mut self.out, self.options.json, &ack).map_err(|error| error.to_string())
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
            // These errors only affect this event.
            Error::Usage(_) | Error::PublishRefused { .. } => self.refused(line, &error.to_string()),
            // The library's message refers to an option that this command does not have.
            Error::Unreachable(why) => Err(failed(
                &self.waiting.address,
                &format!("could not reach the engine: {why}. Check that it is running, and that --address is correct"),
            )),
            _ => Err(failed(&self.waiting.address, error)),
        }
    }

    /// Handles an event that cannot be sent. Skips it with --skip-bad, and otherwise returns an error.
    pub fn refused(&mut self, line: Option<u64>, why: &str) -> Result<(), String> {
        let message = line.map_or_else(|| failed(&self.waiting.address, &why), |line| self.at_line(line, why));
        if !self.options.skip_bad {
            return Err(message);
        }
        self.skipped += 1;
        eprintln!("eventstream: {message}");
        Ok(())
    }

    /// Waits for the remaining acknowledgements and returns the exit code. `read` is the result of reading the input.
    pub fn end(mut self, read: Result<(), String>) -> Result<ExitCode, String> {
        let mut errors: Vec<String> = read.err().into_iter().collect();
        if let Transport::Udp(publisher) = &self.transport {
            errors.extend(publisher.flush().err().map(|error| failed(&self.waiting.address, &error)));
        }
        while let Some(Outstanding { line, receipt, .. }) = self.outstanding.pop_front() {
            // Do not wait for events published after the client gave up, because they would restart the connection
            // timeout.
            if receipt.wait_for(Duration::ZERO).is_none() {
                if self.has_given_up {
                    self.sent -= 1;
                    continue;
                }
                let _ = self.flush(); // The last flush reports an error.
            }
            let outcome = self.waiting.during(|| receipt.wait());
            // A failed connection gives every event the same error, so report it only once.
            let error = self.completed(line, outcome).err();
            errors.extend(error.filter(|error| errors.last() != Some(error)));
        }
        errors.extend(self.flush().err().filter(|error| !errors.contains(error)));
        if let Transport::Tcp(publisher) = &self.transport
            && let late @ 1.. = publisher.late_resends()
        {
            eprintln!(
                "eventstream: warning: {late} events may have been stored twice because they were resent after \
                 the engine's deduplication window had expired; increase dedup.window_ms"
            );
        }
        let Self { sent, failed, skipped, options, .. } = self;
        if failed > 0 {
            eprintln!("eventstream: {failed} of {sent} events were dead-lettered or lost");
        }
        if skipped > 0 || (!errors.is_empty() && (options.lines || options.json)) {
            let left_out = if skipped > 0 { format!("; lines skipped: {skipped}") } else { String::new() };
            eprintln!("eventstream: events sent: {sent}{left_out}");
        }
        match errors.is_empty() {
            true => Ok(if failed > 0 { ExitCode::from(1) } else { ExitCode::SUCCESS }),
            false => Err(errors.join("\neventstream: ")),
        }
    }
}

/// Prints an acknowledgement. Without --json, only failures are printed.
fn report(out: &mut impl Write, json: bool, ack: &Acknowledgement) -> io::Result<()> {
    let (status, reason) = (ack.status.as_str(), ack.reason.as_deref());
    if json {
        return crate::write_json(out, &AckLine { id: Id(ack.id), status, reason, duplicate: ack.is_duplicate });
    }
    if !ack.is_ok() {
        let reason = reason.map_or(String::new(), |reason| format!(", {reason}"));
        eprintln!("eventstream: event {}: {status}{reason}", hex(&ack.id));
    }
    Ok(())
}
