//! One candidate with its own link and generator. All of them run on the receiver's CPU.
//!
//! ```text
//!   blast raw ─► feed veth ─► XDP: 64 copies ─► the testbed's veth ─► receiver
//! ```

use std::fs;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::time::Duration;

use eventstream_harness::compression_time;
use eventstream_support::process::{Process, capture, tool};
use eventstream_support::signals::Stop;
use eventstream_support::testbed::{Link, Options, Testbed};
use eventstream_support::{Error, Result, wait};

use crate::candidate::{Candidate, Persistence, Receiver};
use crate::case::{DROP, RawFlood};
use crate::engine::{Engine, free_udp_port};
use crate::meter::{self, Meter};
use crate::metric::{Received, Round};
use crate::round::{Environment, Report, of_walk, same_count, with_log};
use crate::{TempDirectory, child, receive_through_napi};

const FEED: &str = "feed0";
const FEED_PEER: &str = "feed1";
/// On a busy machine, the generator's idle priority can delay a turn for seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Smallest share of the events that a receiver must process. Dropping packets would make it look cheap.
const DELIVERED_MIN: f64 = 0.99;

pub struct Rig<'a> {
    generator: Process,
    pub receiver: Process,
    candidate: &'a Candidate,
    engine: Option<Engine<'a>>,
    events_per_datagram: u64,
    turns: Vec<Round>,
    stop: &'a Stop,
    _directory: TempDirectory,
    _testbed: Testbed,
}

impl<'a> Rig<'a> {
    /// Starts the receiver and the generator, and warms them up with a turn that is not measured.
    pub fn start(
        environment: &'a Environment<'_>,
        flood: RawFlood,
        candidate: &'a Candidate,
        turn_seconds: f64,
    ) -> Result<Self> {
        let testbed = Testbed::create(&Options::bench())?;
        let directory = TempDirectory::create(&testbed.namespace)?;
        receive_through_napi(&testbed)?;
        add_feed(&testbed)?;
        let port = free_udp_port()?;
        let mut blast = generator(environment, &testbed, flood, candidate)?;
        blast.args(["--port", &port.to_string(), "--turn", &turn_seconds.to_string()]);
        let mut generator = child::spawn(blast, environment.stop)?;
        let (receiver, engine) = if let Receiver::Walk(mode) = candidate.receiver {
            (environment.walk(mode, &testbed.iface, port)?, None)
        } else {
            let engine = Engine {
                directory: directory.0.clone(),
                iface: testbed.iface.clone(),
                is_confined: true,
                ..environment.engine(candidate, port)
            };
            (engine.start(environment.stop).map_err(|error| with_log(&directory.0, error))?, Some(engine))
        };
        generator.ready(TIMEOUT)?;
        let mut rig = Self {
            generator,
            receiver,
            candidate,
            engine,
            events_per_datagram: flood.events.into(),
            turns: Vec::new(),
            stop: environment.stop,
            _directory: directory,
            _testbed: testbed,
        };
        rig.take_turn()?;
        rig.turns.clear();
        Ok(rig)
    }

    pub fn take_turn(&mut self) -> Result<()> {
        let compressed_before = self.compression_seconds()?;
        self.generator.write("\n")?;
        let report = Report::of(&[self.generator.expect_line("turn_seconds", TIMEOUT)?]);
        let mut seconds = report.number("turn_seconds")?;
        if self.stores() {
            // The queued datagrams and the last sync belong to this turn, and must not disturb the next one.
            let before = self.receiver.cpu_time();
            meter::wait_until_idle(&[self.receiver.pid()], self.stop)?;
            seconds += (self.receiver.cpu_time() - before).as_secs_f64();
            // Few turns close a segment, so a median would miss compression. `finish` spreads it over all of them.
            seconds -= self.compression_seconds()? - compressed_before;
        }
        let sent_datagrams = report.count("turn_datagrams")?;
        self.turns.push(Round {
            seconds,
            sent_datagrams,
            sent_events: sent_datagrams * self.events_per_datagram,
            ..Round::default()
        });
        Ok(())
    }

    fn stores(&self) -> bool {
        self.candidate.persistence != Persistence::Nothing
    }

    /// Returns the CPU time that the receiver has spent on compression.
    fn compression_seconds(&self) -> Result<f64> {
        if self.stores() { Ok(compression_time(self.receiver.pid().as_raw_pid())?.as_secs_f64()) } else { Ok(0.0) }
    }

    /// Stops both processes, compares their counts, and returns the turns. Any loss and the time for compression are
    /// spread evenly over the turns.
    pub fn finish(mut self) -> Result<Vec<Round>> {
        let stores = self.stores();
        let mut compression_seconds = self.compression_seconds()?;
        drop(self.generator.take_stdin());
        let sent = Report::of(&self.generator.finish(TIMEOUT)?);
        let sent_events = sent.count("sent_events")?;
        let events = if let Some(engine) = self.engine.as_ref().filter(|_| stores) {
            let meter = Meter::start([&self.receiver], None, self.stop)?;
            compression_seconds += engine.finish(self.receiver, &meter, self.stop)?.process_seconds;
            same_count(engine.received()?.events, engine.read_back("#")?)?
        } else if let Some(engine) = &self.engine {
            let received = self.receiver.shut_down().and_then(|_| engine.received());
            received.map_err(|error| with_log(&engine.directory, error))?.events
        } else if self.candidate.name == DROP.name {
            self.receiver.shut_down()?;
            sent_events.saturating_sub(sent.count("link_dropped")? * self.events_per_datagram)
        } else {
            // Unlike the engine, a loop does not empty its queue when it is stopped.
            wait::until(TIMEOUT, 1, || !is_runnable(&self.receiver));
            of_walk(&Report::of(&self.receiver.shut_down()?))?.events
        };
        let share = delivered_share(events, sent_events)?;
        for turn in &mut self.turns {
            turn.seconds += compression_seconds * turn.sent_events as f64 / sent_events as f64;
            turn.received = Received { events: (turn.sent_events as f64 * share) as u64, ..Received::default() };
        }
        Ok(self.turns)
    }
}

fn delivered_share(events: u64, sent_events: u64) -> Result<f64> {
    let share = events as f64 / sent_events as f64;
    if (DELIVERED_MIN..=1.0).contains(&share) {
        return Ok(share);
    }
    Err(Error::failed(format!(
        "{events} events were processed, but {sent_events} were sent; use an idle machine with Linux 5.14 or later"
    )))
}

fn is_runnable(process: &Process) -> bool {
    fs::read_to_string(format!("/proc/{}/status", process.id())).is_ok_and(|status| status.contains("State:\tR"))
}

/// Adds the veth pair that feeds the XDP program. It is removed with the senders' namespace.
fn add_feed(link: &Link) -> Result<()> {
    // The program would also copy the kernel's own IPv6 packets. A kernel without IPv6 has no such file.
    link.in_namespace(|| _ = fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1"))?;
    let ip = |arguments: &[&str]| capture(tool("ip").args(["-netns", &link.namespace, "link"]).args(arguments));
    ip(&["add", FEED_PEER, "up", "type", "veth", "peer", "name", FEED])?;
    ip(&["set", FEED, "up"]).map(drop)
}

/// Routes 64 addresses over the link, so that their packets pass a reverse path filter. Returns the first.
fn add_senders(link: &Link) -> Result<Ipv4Addr> {
    // Each testbed has a /30 near the start of 198.18.0.0/15, and gets the /26 with the same index in its second half.
    let index = link.engine_ip.to_bits() / 4 % 1_024;
    let first = Ipv4Addr::from_bits(Ipv4Addr::new(198, 19, 0, 0).to_bits() + 64 * index);
    capture(tool("ip").args(["route", "add", &format!("{first}/26"), "via", &link.peer_ip.to_string()]))?;
    Ok(first)
}

fn generator(environment: &Environment<'_>, link: &Link, flood: RawFlood, candidate: &Candidate) -> Result<Command> {
    let mut command = link.command(&environment.programs.blast);
    command.args(["raw", "--json", "--quiet", "--seconds", "3600", "--feed", FEED, "--feed-peer", FEED_PEER]);
    command.args(["--iface", &link.peer, "--dst-mac", &link.engine_mac, "--dst", &link.engine_ip.to_string()]);
    command.args(["--src", &add_senders(link)?.to_string(), "--cpu", &environment.cpus.receiver.to_string()]);
    command.args(["--events-per-datagram", &flood.events.to_string(), "--topics", &candidate.topics.to_string()]);
    // The priority that an input gives its events, so that frames and inputs reach the same worker.
    command.args(["--priorities", "2"]).args(flood.has_one_sender.then_some("--one-sender"));
    command.args(flood.devices.iter().flat_map(|protocol| ["--devices", protocol]));
    command.stdin(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_receivers_count_must_match_the_senders() {
        assert_eq!(delivered_share(995, 1_000).unwrap(), 0.995);
        for (events, sent) in [(989, 1_000), (1_001, 1_000), (0, 0)] {
            assert!(delivered_share(events, sent).is_err(), "{events} of {sent}");
        }
    }
}
