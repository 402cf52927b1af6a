//! Syslog messages over UDP, one a datagram: to an input of the engine, and to others' collectors.

use eventstream_support::load::{Kind, Load, Rate, Sent};
use eventstream_support::{Error, Result, process};

use super::case::{Contestant, Receiver};
use super::child::Process;
use super::collector::{self, Socket};
use super::engine::{Engine, free_udp_port};
use super::round::{Facts, Place, Round, SETTLE, load_of};

/// As long as most: 96 bytes.
const MESSAGE: &str =
    "<134>Oct 11 22:14:15 edge-7 sshd[2114]: Accepted publickey for deploy from 198.18.0.2 port 51000";
/// The least rate that is tried, in messages a second.
const RATE_MIN: f64 = 10_000.0;
/// Each halves the factor within which the rate is known: from a hundred to 1.07.
const STEPS: u32 = 6;

impl Place<'_> {
    /// As many messages as can be sent.
    pub(super) fn messages(&self, contestant: &Contestant, seconds: f64) -> Result<Round> {
        Round::new(&self.collect(contestant, Rate::Max, seconds)?)
    }

    /// The highest rate at which nothing is lost.
    pub(super) fn messages_without_loss(&self, contestant: &Contestant, seconds: f64) -> Result<Round> {
        let fastest = self.collect(contestant, Rate::Max, seconds)?;
        let is_complete = |facts: &Facts| facts.arrived == facts.sent;
        if is_complete(&fastest) {
            return Round::new(&fastest);
        }
        let (mut low, mut high, mut best) = (RATE_MIN, fastest.sent as f64 / fastest.seconds, None);
        for _ in 0..STEPS {
            let rate = (low * high).sqrt();
            let facts = self.collect(contestant, Rate::EventsPerS(rate as u64), seconds)?;
            if is_complete(&facts) {
                (low, best) = (rate, Some(facts));
            } else {
                high = rate;
            }
        }
        Round::new(&best.ok_or_else(|| Error::failed(format!("it loses messages at {low:.0} a second")))?)
    }

    fn collect(&self, contestant: &Contestant, rate: Rate, seconds: f64) -> Result<Facts> {
        let port = free_udp_port()?;
        // The fastest sender that can send text.
        let load = Load { rate, ..load_of(Kind::Gso, false, 1) };
        let send = || -> Result<Sent> { self.load(&load, contestant, port, (seconds, 1), &["--text", MESSAGE]) };
        let (sent, arrived, busy_seconds) = match contestant.receiver {
            Receiver::Engine(backend) => {
                let engine = Engine { backend, is_input: true, ..self.engine(port) };
                let receiver = Process::start(engine.command()?, self.stop)?;
                let sent = send()?;
                process::sleep(SETTLE, self.stop);
                receiver.end()?;
                let taken = engine.taken()?;
                (sent, taken.events, taken.busy_seconds)
            }
            Receiver::Collector(collector) => {
                let receiver = collector.start(self.cpus.receiver, port, &self.folder, self.stop)?;
                let before = receiver.cpu_seconds()?;
                let dropped_before = Socket::of(port)?.unwrap_or_default().dropped;
                let sent = send()?;
                let (cpu_seconds, dropped) = collector::settled(&receiver, port, self.stop)?;
                receiver.end()?;
                if sent.link_dropped > 0 {
                    // One drop may be a run of messages.
                    return Err(Error::failed("the link dropped messages, so it is not known how many arrived"));
                }
                (sent, sent.datagrams - (dropped - dropped_before), cpu_seconds - before)
            }
            _ => return Err(Error::failed("it takes no syslog messages")),
        };
        Ok(Facts {
            seconds: sent.seconds,
            is_paced: false,
            sent: sent.datagrams,
            arrived,
            events: arrived,
            busy_seconds,
            latency: None,
            together: None,
        })
    }
}
