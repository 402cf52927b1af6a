//! Sends syslog messages over UDP, one per datagram, to an engine input or a third-party collector.

use eventstream_support::load::{Kind, Load, Rate, Sent};
use eventstream_support::{Error, Result, process};

use super::case::{Candidate, Receiver};
use super::child::Process;
use super::collector::{self, Socket};
use super::engine::{Engine, free_udp_port};
use super::round::{Environment, RawCounts, Round, SETTLE, load_of};

/// A syslog message of typical length (96 bytes).
const MESSAGE: &str =
    "<134>Oct 11 22:14:15 edge-7 sshd[2114]: Accepted publickey for deploy from 198.18.0.2 port 51000";
/// Lowest rate to try, in messages per second.
const RATE_MIN: f64 = 10_000.0;
/// Number of bisection steps. They narrow the range of rates from a factor of 100 to a factor of 1.07.
const STEPS: u32 = 6;

impl Environment<'_> {
    /// Measures the receiver at the maximum send rate.
    pub(super) fn messages(&self, candidate: &Candidate, seconds: f64) -> Result<Round> {
        Round::new(&self.collect(candidate, Rate::Max, seconds)?)
    }

    /// Searches for the highest rate at which no messages are lost.
    pub(super) fn messages_without_loss(&self, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let fastest = self.collect(candidate, Rate::Max, seconds)?;
        let is_complete = |counts: &RawCounts| counts.arrived == counts.sent;
        if is_complete(&fastest) {
            return Round::new(&fastest);
        }
        let (mut low, mut high, mut best) = (RATE_MIN, fastest.sent as f64 / fastest.seconds, None);
        for _ in 0..STEPS {
            let rate = (low * high).sqrt();
            let counts = self.collect(candidate, Rate::EventsPerS(rate as u64), seconds)?;
            if is_complete(&counts) {
                (low, best) = (rate, Some(counts));
            } else {
                high = rate;
            }
        }
        Round::new(
            &best.ok_or_else(|| Error::failed(format!("the receiver loses messages even at {low:.0} per second")))?,
        )
    }

    fn collect(&self, candidate: &Candidate, rate: Rate, seconds: f64) -> Result<RawCounts> {
        let port = free_udp_port()?;
        // GSO is the fastest generator that can send text.
        let load = Load { rate, ..load_of(Kind::Gso, false, 1) };
        let send = || -> Result<Sent> { self.load(&load, candidate, port, (seconds, 1), &["--text", MESSAGE]) };
        let (sent, arrived, busy_seconds) = match candidate.receiver {
            Receiver::Engine(backend) => {
                let engine = Engine { backend, is_input: true, ..self.engine(port) };
                let receiver = Process::start(engine.command()?, self.stop)?;
                let sent = send()?;
                process::sleep(SETTLE, self.stop);
                receiver.terminate()?;
                let taken = engine.taken()?;
                (sent, taken.events, taken.busy_seconds)
            }
            Receiver::Collector(collector) => {
                let receiver = collector.start(self.cpus.receiver, port, &self.directory, self.stop)?;
                let before = receiver.cpu_seconds()?;
                let dropped_before = Socket::of(port)?.unwrap_or_default().dropped;
                let sent = send()?;
                let (cpu_seconds, dropped) = collector::settled(&receiver, port, self.stop)?;
                receiver.terminate()?;
                if sent.link_dropped > 0 {
                    // A single link drop may cover several messages.
                    return Err(Error::failed("the link dropped messages, so the number received is unknown"));
                }
                (sent, sent.datagrams - (dropped - dropped_before), cpu_seconds - before)
            }
            _ => return Err(Error::failed("this receiver does not support syslog")),
        };
        Ok(RawCounts {
            seconds: sent.seconds,
            is_paced: false,
            sent: sent.datagrams,
            arrived,
            events: arrived,
            busy_seconds,
            latency: None,
            records_per_sync: None,
        })
    }
}
