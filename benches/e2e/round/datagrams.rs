//! Measurements with UDP datagrams over the veth link.
//!
//! The generator sends through AF_XDP from its own CPU. The kernel's receive work runs in a NAPI thread on the
//! receiver's CPU, and is charged to the receiver.

use std::time::Duration;

use eventstream_support::load::{self, Kind, Load, Path, Rate, Running, Sent, Slot, Target, merged};
use eventstream_support::process::{self, Process};
use eventstream_support::{Error, Result};
use rustix::process::Signal;

use super::{Environment, Report, same_count};
use crate::candidate::{Candidate, Persistence, Receiver};
use crate::case::Payload;
use crate::collector::{self, Collector, Setup, Stored};
use crate::engine::{Engine, free_udp_port};
use crate::meter::{Meter, Napi, Usage};
use crate::metric::{Latency, Received, Round};

/// Time allowed for a spinning receiver to drain its ring after the generator exits.
const SETTLE: Duration = Duration::from_millis(50);

impl Environment<'_> {
    /// Measures one receiver. With `is_timed`, it measures latency instead of CPU time.
    pub(super) fn datagrams(
        &self,
        payload: Payload,
        per_s: Option<u64>,
        is_timed: bool,
        candidate: &Candidate,
        seconds: f64,
    ) -> Result<Round> {
        let port = free_udp_port()?;
        let arguments = self.arguments(payload, per_s, is_timed, candidate, (port, seconds));
        let send = || self.blast(&arguments, per_s, seconds);
        // A spinning receiver would starve a NAPI thread on its CPU, so latency is measured without one.
        let timed = || send().inspect(|_| _ = process::sleep(SETTLE, self.stop)).map(|sent| (sent, None));
        let per_datagram = u64::from(events_per_datagram(payload));
        let (sent, usage, received) = match candidate.receiver {
            Receiver::Engine(_) => {
                let engine = self.engine(candidate, port);
                let (sent, usage) = if is_timed {
                    let receiver = engine.start(self.stop)?;
                    timed().and_then(|measured| receiver.shut_down().map(|_| measured))?
                } else {
                    self.metered_engine(&engine, send)?
                };
                let mut received = engine.received()?;
                if candidate.persistence != Persistence::Nothing {
                    received.events = same_count(received.events, engine.read_back("#")?)?;
                }
                (sent, usage, received)
            }
            Receiver::Cluster(_) => self.metered_cluster(candidate, port, send)?,
            Receiver::Walk(mode) if is_timed => {
                let receiver = self.walk(mode, &self.link.iface, port)?;
                let (sent, usage) = timed()?;
                (sent, usage, of_walk(&Report::of(&receiver.shut_down()?))?)
            }
            Receiver::ZstdLoop => {
                let receiver = self.walk("store", &self.link.iface, port)?;
                let (sent, usage) = self
                    .metered(&receiver, || send().and_then(|sent| collector::drain(port, self.stop).map(|_| sent)))?;
                let datagrams = Report::of(&receiver.shut_down()?).count("datagrams")?;
                (sent, usage, Received { datagrams, events: datagrams * per_datagram, ..Received::default() })
            }
            Receiver::Collector(collector) => {
                let (sent, usage, datagrams, stored) = self.collect(collector, candidate, port, send)?;
                let events = stored.records.unwrap_or(datagrams * per_datagram);
                (sent, usage, Received { datagrams, events, ..Received::default() })
            }
            _ => return Err(Error::failed("this receiver does not support this load")),
        };
        // Otherwise a receiver could raise its throughput by queuing the flood in memory.
        let overtime = usage.filter(|_| per_s.is_none()).map_or(0.0, |usage| usage.drain_seconds);
        Ok(Round {
            seconds: sent.seconds + overtime,
            is_paced: per_s.is_some(),
            sent_datagrams: sent.datagrams,
            sent_events: sent.datagrams * per_datagram,
            received,
            usage,
            ..Round::default()
        })
    }

    /// Measures a third-party collector. Also returns the number of datagrams that it read, and its results.
    pub(super) fn collect(
        &self,
        collector: &Collector,
        candidate: &Candidate,
        port: u16,
        send: impl FnOnce() -> Result<Sent>,
    ) -> Result<(Sent, Option<Usage>, u64, Stored)> {
        let stores = candidate.persistence != Persistence::Nothing;
        let setup = Setup { stores, ..Setup::new((self.link.engine_ip, port), &self.directory) };
        let mut receiver = collector.start(Some(self.cpus.receiver), &setup, self.stop)?;
        if collector.needs_sigint {
            receiver.set_shutdown_signals(&[Signal::INT, Signal::TERM]);
        }
        let ((sent, dropped), usage) = self.metered(&receiver, || Ok((send()?, collector::drain(port, self.stop)?)))?;
        receiver.shut_down()?;
        let stored = if stores { collector.read_back(&self.directory)? } else { Stored::default() };
        Ok((sent, usage, sent.datagrams.saturating_sub(sent.link_dropped + dropped), stored))
    }

    /// Starts an engine, runs `load`, and measures the engine and the NAPI thread until all work is done.
    pub(super) fn metered_engine(
        &self,
        engine: &Engine<'_>,
        load: impl FnOnce() -> Result<Sent>,
    ) -> Result<(Sent, Option<Usage>)> {
        let receiver = engine.start(self.stop)?;
        let napi = Napi::pin(&self.link.iface, self.cpus.receiver)?;
        let meter = Meter::start([&receiver], Some(&napi), self.stop)?;
        Ok((load()?, Some(engine.finish(receiver, &meter, self.stop)?)))
    }

    /// Runs `load`, and measures the receiver's process and the NAPI thread.
    fn metered<R>(&self, receiver: &Process, load: impl FnOnce() -> Result<R>) -> Result<(R, Option<Usage>)> {
        let napi = Napi::pin(&self.link.iface, self.cpus.receiver)?;
        let meter = Meter::start([receiver], Some(&napi), self.stop)?;
        Ok((load()?, Some(meter.finish(self.stop)?)))
    }

    fn target(&self, udp_port: u16) -> Target {
        Target { link: Some(self.link.clone()), udp_port, tcp_port: 0 }
    }

    pub(super) fn arguments(
        &self,
        payload: Payload,
        per_s: Option<u64>,
        is_timed: bool,
        candidate: &Candidate,
        (port, seconds): (u16, f64),
    ) -> Vec<String> {
        let (frames, content) = match payload {
            Payload::Frames(frames) => (frames, &[][..]),
            Payload::Fleet(frames) => (frames, &["--ids", "--priorities", "0-2", "--tick", "1"][..]),
            Payload::Raw { arguments, .. } => (1, arguments),
        };
        let load = Load {
            kind: Kind::AfXdp,
            path: Path::Link,
            queues: "0",
            rate: Rate::Max,
            events_per_datagram: frames,
            duplicates: 0.0,
            tick_ms: None,
        };
        let rate = per_s.map(|per_s| per_s as f64 * f64::from(frames));
        let mut list =
            load::arguments(&load, &self.target(port), &Slot { seconds, rate, producer: 1, cpu: self.cpus.generator });
        list.retain(|argument| argument != "--ids");
        if is_timed {
            // In a larger batch, a datagram would wait for those before it after it has been stamped.
            list.extend(["--timestamps", "--batch", "1"].map(str::to_owned));
        }
        let topics = candidate.topics.to_string();
        let own = ["--topics", &topics].into_iter().chain(content.iter().copied());
        merged(list, &own.map(str::to_owned).collect::<Vec<_>>())
    }

    /// Runs the generator and waits for it to finish.
    pub(super) fn blast(&self, arguments: &[String], per_s: Option<u64>, seconds: f64) -> Result<Sent> {
        let mut command = self.link.command(&self.programs.blast);
        command.args(arguments);
        let (sent, failure) = Running::start_command(command, Kind::AfXdp, seconds)?.finish(self.stop)?;
        if self.stop.requested() {
            return Err(Error::failed("interrupted"));
        }
        failure.map_or_else(|| check_pace(sent, per_s, seconds), Err)
    }
}

fn events_per_datagram(payload: Payload) -> u32 {
    let (Payload::Frames(events) | Payload::Fleet(events) | Payload::Raw { events, .. }) = payload;
    events
}

/// Fails if the generator sent too few datagrams. The receiver's figures would be those of a lower rate.
fn check_pace(sent: Sent, per_s: Option<u64>, seconds: f64) -> Result<Sent> {
    let due = per_s.unwrap_or(0) as f64 * seconds;
    if (sent.datagrams as f64) < 0.999 * due {
        let count = sent.datagrams;
        return Err(Error::failed(format!(
            "the generator could not sustain the rate: it sent {count} of {due:.0} datagrams"
        )));
    }
    Ok(sent)
}

pub fn of_walk(report: &Report) -> Result<Received> {
    if let malformed @ 1.. = report.count("malformed")? {
        return Err(Error::failed(format!("{malformed} datagrams were malformed")));
    }
    Ok(Received {
        datagrams: report.count("datagrams")?,
        events: report.count("events")?,
        busy_seconds: Some(report.number("busy_seconds")?),
        latency: Latency::of_json(&report.0["latency_ns"]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_datagrams_and_missing_counts_are_errors() {
        let line = r#"{"busy_seconds":0.5,"datagrams":10,"events":230,"malformed":0}"#;
        let read = |line: &str| of_walk(&Report::of(&["READY".to_owned(), line.to_owned()]));
        assert_eq!(
            read(line).unwrap(),
            Received { datagrams: 10, events: 230, busy_seconds: Some(0.5), latency: None }
        );
        assert!(read(&line.replace(":0}", ":2}")).unwrap_err().to_string().contains("2 datagrams"));
        assert!(read("").is_err());
    }

    #[test]
    fn missing_the_target_rate_is_an_error() {
        let sent = Sent { datagrams: 14_990, ..Sent::default() };
        assert!(check_pace(sent, Some(10_000), 1.5).is_ok() && check_pace(sent, None, 1.5).is_ok());
        let error = check_pace(sent, Some(20_000), 1.5).unwrap_err();
        assert!(error.to_string().contains("14990 of 30000"), "{error}");
    }
}
