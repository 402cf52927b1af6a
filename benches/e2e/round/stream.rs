//! Measurements over loopback TCP, and their disk baseline. The same generator sends the same messages to every server.
//!
//! TCP is lossless, so the server's message count must equal the number sent. The generator pauses before and after the
//! load, so that connection setup and teardown are not measured.

use std::process::Stdio;
use std::time::Duration;

use eventstream_support::process::{self, Process, child_command};
use eventstream_support::{Error, Result};

use super::{Environment, Report, same_count};
use crate::candidate::{Candidate, Persistence, Receiver, Writes};
use crate::case::Stream;
use crate::child;
use crate::engine::free_tcp_port;
use crate::meter::Meter;
use crate::metric::{Latency, Received, Round};

/// Extra time allowed after the load's duration, for a slow server to read its backlog.
const OVERTIME: Duration = Duration::from_secs(30);
/// Size of a log record without its payload: the record header, the frame header and the topic `load/000000`.
const RECORD_OVERHEAD_BYTES: u32 = 32 + 7 + 11;

impl Environment<'_> {
    pub(super) fn stream(&self, stream: &Stream, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let send = |port, receivers: &[Process]| self.publish(stream, candidate, seconds, port, receivers);
        let (round, counted) = match candidate.receiver {
            Receiver::Engine(_) if candidate.persistence != Persistence::Nothing => {
                let engine = self.engine(candidate, free_tcp_port()?);
                let receiver = engine.start(self.stop)?;
                let (round, meter) = send(engine.port, std::slice::from_ref(&receiver))?;
                let usage = Some(engine.finish(receiver, &meter, self.stop)?);
                // On a fast disk, ten seconds are enough to reach the default limit of retention.
                let stored = engine.expired()? + engine.read_back("#")?;
                (Round { usage, ..round }, same_count(engine.received()?.events, stored)?)
            }
            Receiver::Engine(_) => {
                let engine = self.engine(candidate, free_tcp_port()?);
                let receivers = [engine.start(self.stop)?];
                let (round, _) = send(engine.port, &receivers)?;
                terminate(receivers)?;
                (round, engine.received()?.events)
            }
            Receiver::Cluster(_) => {
                let nodes = self.nodes(candidate)?;
                let receivers = nodes.iter().map(|node| node.start(self.stop)).collect::<Result<Vec<_>>>()?;
                let leader = self.leader(&nodes)?;
                let (round, _) = send(leader.port, &receivers)?;
                terminate(receivers)?;
                let processed = nodes.iter().map(|node| Ok(node.received()?.events)).sum::<Result<u64>>()?;
                (round, same_count(processed, leader.read_back("load/#")?)?)
            }
            Receiver::Server(server) => {
                let (port, monitor) = (free_tcp_port()?, free_tcp_port()?);
                let cpu = candidate.is_pinned.then_some(self.cpus.receiver);
                let command = server.command(cpu, port, monitor, &self.directory)?;
                let is_listening = || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
                let receivers = [child::start_when(command, is_listening, self.stop)?];
                (send(port, &receivers)?.0, server.messages(port, monitor)?)
            }
            _ => return Err(Error::failed("this receiver does not support TCP loads")),
        };
        if counted != round.received.events {
            return Err(Error::failed(format!(
                "{counted} events were received, but {} were sent",
                round.received.events
            )));
        }
        Ok(round)
    }

    /// Runs the generator and measures the receivers. The result's event count is the number of events sent. The
    /// meter can continue to measure deferred work.
    fn publish(
        &self,
        stream: &Stream,
        candidate: &Candidate,
        seconds: f64,
        port: u16,
        receivers: &[Process],
    ) -> Result<(Round, Meter)> {
        let mut command = child_command(&self.programs.publish);
        command.args(arguments(stream, candidate, seconds, port, self.cpus.generator)).stdin(Stdio::piped());
        let mut load = child::start(command, self.stop)?;
        let meter = Meter::start(receivers, None, self.stop)?;
        load.write("\n")?;
        load.expect_line("SENT", Duration::from_secs_f64(seconds) + OVERTIME)?;
        let usage = Some(meter.finish(self.stop)?);
        load.write("\n")?;
        let report = Report::of(&load.finish(child::EXIT_TIMEOUT)?);
        if let behind @ 1.. = report.count("behind_events")? {
            return Err(Error::failed(format!(
                "the generator could not sustain the rate: {behind} events were not sent"
            )));
        }
        Ok((Round { is_paced: stream.events_per_s.is_some(), usage, ..round_of(&report, "sent_events")? }, meter))
    }

    /// Measures raw write throughput on the disk that would hold the engine's log.
    pub(super) fn disk(&self, writes: Writes, stream: &Stream, seconds: f64) -> Result<Round> {
        let mut command = child_command(&self.programs.walk);
        match writes {
            Writes::Overlapped => command.arg("disk"),
            Writes::Synced(records) => command.args(["disk-each", "--grow", "--records", &records.to_string()]),
        };
        let record_bytes = (RECORD_OVERHEAD_BYTES + stream.payload_bytes).next_multiple_of(8);
        command.args(["--record-bytes", &record_bytes.to_string(), "--file"]).arg(self.directory.join("disk"));
        let writer = child::start(command, self.stop)?;
        process::sleep(Duration::from_secs_f64(seconds), self.stop);
        round_of(&Report::of(&writer.shut_down()?), "events")
    }
}

pub(super) fn terminate(processes: impl IntoIterator<Item = Process>) -> Result<()> {
    processes.into_iter().try_for_each(|process| process.shut_down().map(drop))
}

/// Reads the duration, the latency and the event count under `events_key` from a report.
fn round_of(report: &Report, events_key: &str) -> Result<Round> {
    let latency = Latency::of_json(&report.0["latency_ns"]);
    let received = Received { events: report.count(events_key)?, latency, ..Received::default() };
    Ok(Round { seconds: report.number("seconds")?, received, ..Round::default() })
}

fn arguments(stream: &Stream, candidate: &Candidate, seconds: f64, port: u16, cpu: usize) -> Vec<String> {
    let protocol = match candidate.receiver {
        Receiver::Server(server) => server.protocol(),
        _ => "eventstream",
    };
    let mut list = vec![protocol.to_owned()];
    let mut add = |key: &str, value: String| list.extend([format!("--{key}"), value]);
    add("port", port.to_string());
    add("seconds", seconds.to_string());
    add("write-bytes", stream.write_bytes.to_string());
    add("payload-bytes", stream.payload_bytes.to_string());
    add("rate", stream.events_per_s.map_or_else(|| "max".into(), |rate| rate.to_string()));
    add("connections", candidate.connections.to_string());
    if candidate.outstanding > 0 {
        add("outstanding", candidate.outstanding.to_string());
    }
    if candidate.subscribers > 0 {
        add("subscribers", candidate.subscribers.to_string());
        add("stopped", candidate.stopped.to_string());
    } else {
        add("cpu", cpu.to_string());
    }
    list.extend(stream.is_varied.then(|| "--varied".to_owned()));
    list
}
