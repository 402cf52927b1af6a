//! The syslog relay, over TCP (RFC 6587), TLS (RFC 5425), UDP (RFC 5426) or RELP.
//!
//! Only RELP has acknowledgements. `stream::unconfirmed` and `datagrams` describe what the other transports can confirm.

mod datagrams;
mod message;
mod relp;

use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use self::datagrams::Datagrams;
pub use self::message::{Formatter, is_syslog_record, write_after_timestamp, write_rfc5424};
use self::relp::Relp;
use super::stream::Unconfirmed;
use super::{Counts, Failure, Fault, Receipt, Response, Target};
use crate::config::{Bridge, SyslogTarget, Transport};
use crate::item::{Item, count_in_first_log};
use crate::positions::PositionSet;
use crate::stop::Stop;

pub struct Syslog {
    config: Arc<SyslogTarget>,
    formatter: Formatter,
    sender: Sender,
    /// Number of redelivered events that went to a sender other than RELP, which counts its own.
    redelivered_count: u64,
}

enum Sender {
    /// The socket, if the last batch succeeded.
    Udp(Option<Datagrams>),
    Stream(Unconfirmed),
    Relp(Relp),
}

/// Returns whether a gateway has had the event before, and may have sent it.
fn is_redelivered(item: &Item<'_>) -> bool {
    item.event.delivery_count > 1
}

impl Syslog {
    pub fn new(config: &Arc<SyslogTarget>, bridge: &Bridge) -> Self {
        let sender = match config.transport {
            Transport::Udp => Sender::Udp(None),
            Transport::Tcp | Transport::Tls => {
                Sender::Stream(Unconfirmed::new(config.link(), bridge.memory_bytes / 4 * 3 / bridge.lanes()))
            }
            Transport::Relp => Sender::Relp(Relp::new(config.link())),
        };
        Self { config: config.clone(), formatter: Formatter::new(config), sender, redelivered_count: 0 }
    }

    fn at_receiver(&self, failure: Failure) -> Failure {
        failure.fault.because(format!("{}: {}", self.config.address, failure.reason))
    }
}

impl Target for Syslog {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let mut frames = Vec::with_capacity(items.iter().map(|item| item.event.payload.len() + 16).sum());
        let (mut spans, mut valid, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for (index, item) in items.iter().enumerate() {
            let start = frames.len();
            match self.formatter.append(item, &mut frames) {
                Ok(()) => {
                    spans.push(start..frames.len());
                    valid.push(index);
                }
                Err(failure) => failures.push((index, failure)),
            }
        }
        let messages = spans.iter().map(|span| &frames[span.clone()]);
        let redelivered_count = valid.iter().filter(|index| is_redelivered(&items[**index])).count() as u64;
        match &mut self.sender {
            _ if valid.is_empty() => {}
            Sender::Udp(socket) => match Datagrams::send(socket.take(), &self.config, messages) {
                Ok(used) => {
                    *socket = Some(used);
                    self.redelivered_count += redelivered_count;
                }
                Err(reason) => return Response::Failed(self.at_receiver(Fault::UNAVAILABLE.because(reason))),
            },
            Sender::Stream(unconfirmed) => {
                let ends = valid.iter().zip(&spans).map(|(index, span)| (items[*index].position(), span.end));
                unconfirmed.push(items[0].log, &frames, &Vec::from_iter(ends));
                self.redelivered_count += redelivered_count;
            }
            Sender::Relp(relp) => {
                let sent: Vec<&Item<'_>> = valid.iter().map(|index| &items[*index]).collect();
                let results = valid.into_iter().zip(relp.send(&sent, &messages.collect::<Vec<_>>()));
                failures.extend(results.filter_map(|(index, result)| Some((index, self.at_receiver(result.err()?)))));
            }
        }
        Response::stored_except(items.len(), failures)
    }

    /// A receipt names only one log. A request over UDP or RELP takes a second or two, so that a stop need not wait longer.
    fn fitting(&self, items: &[Item<'_>]) -> usize {
        let count_max = match &self.sender {
            Sender::Udp(_) => self.config.udp_rate() as usize,
            Sender::Stream(_) => usize::MAX,
            Sender::Relp(relp) => relp.request_count_max,
        };
        count_in_first_log(&items[..items.len().min(count_max)])
    }

    fn flush_at(&self) -> Option<Instant> {
        if let Sender::Stream(unconfirmed) = &self.sender { unconfirmed.due_at() } else { None }
    }

    fn flush(&mut self) -> Result<Option<Receipt>, Failure> {
        let Sender::Stream(unconfirmed) = &mut self.sender else { return Ok(None) };
        unconfirmed.advance().map_err(|reason| self.at_receiver(Fault::UNAVAILABLE.because(reason)))
    }

    fn stop(&mut self, stop: &Arc<Stop>) -> PositionSet {
        match &mut self.sender {
            Sender::Udp(_) => PositionSet::default(),
            Sender::Stream(unconfirmed) => unconfirmed.stop(stop),
            Sender::Relp(relp) => relp.awaited(),
        }
    }

    fn outage(&self) -> Option<String> {
        let Sender::Stream(unconfirmed) = &self.sender else { return None };
        unconfirmed.outage().map(|reason| format!("{}: {reason}", self.config.address))
    }

    fn take_counts(&mut self) -> Counts {
        let counts = match &mut self.sender {
            Sender::Udp(_) => Counts::default(),
            Sender::Stream(stream) => take(&mut stream.counts),
            Sender::Relp(relp) => Counts { resent: take(&mut relp.resent_count), ..Counts::default() },
        };
        Counts { resent: counts.resent + take(&mut self.redelivered_count), ..counts }
    }
}
