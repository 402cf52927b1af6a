//! The syslog relay, over TCP (RFC 6587), TLS (RFC 5425) or UDP (RFC 5426).
//!
//! Syslog has no acknowledgements, so [`Response::Stored`] means less here than for other targets. The `stream` and
//! `datagrams` modules describe what each transport can confirm.

mod datagrams;
mod message;
mod stream;

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;

use self::datagrams::Datagrams;
use self::message::Formatter;
use self::stream::Stream;
use super::{Failure, Response, Target};
use crate::config::{SyslogTarget, Transport};
use crate::item::Item;

/// How long a new socket is watched for a refusal before it is trusted. A proxy without a backend, a TLS 1.3 server
/// that rejects the client's certificate, and a closed UDP port all report their errors only after the first step
/// succeeded.
const PROBATION: Duration = Duration::from_millis(200);

pub struct Syslog {
    config: Arc<SyslogTarget>,
    formatter: Formatter,
    datagrams: Option<Datagrams>,
    stream: Option<Stream>,
    /// Whether the last batch succeeded.
    is_trusted: bool,
    /// The events that `stream` is still sending. If the receiver stalls, the next attempt continues where the last one
    /// stopped, because starting again would cut off one message and repeat others.
    in_progress: Vec<Arc<Item>>,
    /// Events that were sent after their attempt had been reported as failed, by address.
    sent_late: HashMap<usize, Arc<Item>>,
}

fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    address.to_socket_addrs().map(Iterator::collect).map_err(|error| format!("cannot resolve the address: {error}"))
}

impl Syslog {
    pub fn new(config: &Arc<SyslogTarget>) -> Self {
        let (datagrams, stream, is_trusted, in_progress, sent_late) = Default::default();
        let formatter = Formatter::new(config);
        Self { config: config.clone(), formatter, datagrams, stream, is_trusted, in_progress, sent_late }
    }

    /// Continues to send `in_progress`. The connection is kept if the receiver only stalls.
    fn transfer(&mut self) -> Result<(), String> {
        let Some(mut stream) = self.stream.take() else { return Ok(()) };
        let is_complete =
            stream.transfer().inspect_err(|_| self.in_progress.clear()).map_err(|error| error.to_string())?;
        self.stream = (!is_complete || !self.config.confirm).then_some(stream);
        match (is_complete, self.config.confirm) {
            (true, _) => Ok(()),
            (false, true) => Err("the receiver has not read the batch and closed the connection".to_owned()),
            (false, false) => Err("the receiver is not reading".to_owned()),
        }
    }

    fn relay(&mut self, items: &[Arc<Item>]) -> Result<Vec<(usize, Failure)>, String> {
        if !self.in_progress.is_empty() {
            self.transfer()?;
            self.sent_late.extend(self.in_progress.drain(..).map(|item| (Arc::as_ptr(&item).addr(), item)));
        }
        let (mut frames, mut ends, mut valid, mut invalid) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for (index, item) in items.iter().enumerate() {
            if !self.sent_late.contains_key(&Arc::as_ptr(item).addr()) {
                match self.formatter.append(item, &mut frames) {
                    Ok(()) => {
                        ends.push(frames.len());
                        valid.push(item.clone());
                    }
                    Err(failure) => invalid.push((index, failure)),
                }
            }
        }
        if valid.is_empty() {
            return Ok(invalid);
        }
        if self.config.transport == Transport::Udp {
            let mut datagrams =
                self.datagrams.take().filter(Datagrams::is_fresh).map_or_else(|| Datagrams::open(&self.config), Ok)?;
            datagrams.send(&frames, &ends, self.is_trusted).map_err(|error| error.to_string())?;
            self.datagrams = Some(datagrams);
        } else {
            // Receivers close idle connections, and the first write to such a connection would succeed and be lost.
            let open = self.stream.take().and_then(|mut stream| stream.is_open().then_some(stream));
            let needs_probation = !(self.is_trusted && self.config.confirm);
            let mut stream = open.map_or_else(|| Stream::connect(&self.config, needs_probation), Ok)?;
            stream.queue(frames).map_err(|error| error.to_string())?;
            (self.stream, self.in_progress) = (Some(stream), valid);
            self.transfer()?;
            self.in_progress.clear();
        }
        Ok(invalid)
    }
}

impl Target for Syslog {
    fn send(&mut self, items: &[Arc<Item>]) -> Response {
        let relayed = self.relay(items);
        self.is_trusted = relayed.is_ok();
        match relayed {
            Ok(invalid) => {
                items.iter().for_each(|item| _ = self.sent_late.remove(&Arc::as_ptr(item).addr()));
                Response::stored_except(items.len(), invalid)
            }
            Err(reason) => Response::unavailable(format!("{}: {reason}", self.config.address)),
        }
    }
}
