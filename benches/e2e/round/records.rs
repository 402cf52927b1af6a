//! Measurements with the traffic of simulated devices. Each receiver's results are checked against the sender's totals.

use std::ops::RangeInclusive;

use eventstream_support::load::{Sent, merged};
use eventstream_support::process::{capture, child_command};
use eventstream_support::totals::Totals;
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::Environment;
use crate::candidate::{Candidate, Receiver};
use crate::case::Payload;
use crate::collector::Stored;
use crate::decoding::Work;
use crate::engine::{Engine, free_udp_port};
use crate::jobs::write_table;
use crate::metric::{Losses, Received, Round};

/// One load, with what became of it.
struct Trial {
    round: Round,
    sent: Sent,
    stored: Stored,
}

impl Trial {
    /// Fails unless the receiver's results cover every record that counts as delivered.
    fn check(&self) -> Result<()> {
        let (sent, lost) = (self.sent, self.sent.events.saturating_sub(self.round.received.events));
        let kept = sent.events - sent.debug_records;
        let records = if sent.debug_records > 0 { kept.saturating_sub(lost)..=kept } else { kept - lost..=kept - lost };
        let flow_bytes = if lost == 0 { sent.flow_bytes } else { 1 }..=sent.flow_bytes;
        let check = |what: &str, found: Option<u64>, expected: RangeInclusive<u64>| match found {
            Some(found) if !expected.contains(&found) => Err(Error::failed(format!(
                "its results have {found} {what}, but the sender's totals give {expected:?}"
            ))),
            _ => Ok(()),
        };
        check("records", self.stored.records, records).and(check("bytes", self.stored.flow_bytes, flow_bytes))
    }
}

impl Environment<'_> {
    /// Measures one receiver at `per_s` records per second.
    pub(super) fn records(&self, work: Work, per_s: u64, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let trial = self.trial(work, per_s, candidate, seconds)?;
        if (trial.sent.events as f64) < 0.999 * per_s as f64 * seconds {
            return Err(Error::failed(format!("the generator could not sustain {per_s} records per second")));
        }
        trial.check().map(|()| trial.round)
    }

    fn trial(&self, work: Work, per_s: u64, candidate: &Candidate, seconds: f64) -> Result<Trial> {
        let port = free_udp_port()?;
        let traffic = [work.traffic(), candidate.traffic].into_iter().flat_map(str::split_whitespace);
        let arguments = self.arguments(Payload::Frames(1), Some(per_s), false, candidate, (port, seconds));
        let arguments = merged(arguments, &Vec::from_iter(traffic.map(str::to_owned)));
        let send = || self.blast(&arguments, None, seconds);
        let ((sent, usage, datagrams, stored), dropped, shed) = match candidate.receiver {
            Receiver::Collector(collector) => {
                let collected @ (sent, _, datagrams, _) = self.collect(collector, candidate, port, send)?;
                (collected, sent.datagrams.saturating_sub(sent.link_dropped + datagrams), 0)
            }
            _ => {
                let engine = self.engine(candidate, port);
                if work == Work::SumNetworks {
                    write_table(&self.directory).map_err(|error| Error::of_io("the table of networks", &error))?;
                }
                let (sent, usage) = self.metered_engine(&engine, send)?;
                let (datagrams, report) = (engine.received()?.datagrams, engine.report()?);
                let stored = self.stored_by_engine(work, &engine)?;
                let dropped = Totals::of(&report).lost_datagrams().iter().map(|(_, count)| count).sum();
                ((sent, usage, datagrams, stored), dropped, shed_records(work, &report))
            }
        };
        let per_datagram = sent.events / sent.datagrams.max(1);
        let events = (datagrams * per_datagram).saturating_sub(shed);
        let losses = Losses {
            sender: ((per_s as f64 * seconds) as u64).saturating_sub(sent.events),
            link: sent.link_dropped * per_datagram,
            socket: dropped * per_datagram,
            shed,
        };
        let round = Round {
            seconds: sent.seconds,
            is_paced: true,
            sent_datagrams: sent.datagrams,
            sent_events: sent.events,
            received: Received { datagrams, events, ..Received::default() },
            usage,
            losses: Some(losses),
            ..Round::default()
        };
        Ok(Trial { round, sent, stored })
    }

    fn stored_by_engine(&self, work: Work, engine: &Engine<'_>) -> Result<Stored> {
        let records = match work {
            Work::StoreFlows | Work::FilterSyslog | Work::ExtractPairs => engine.read_back("#")?,
            Work::SumFlows | Work::SumNetworks => return self.logged_sums(),
        };
        Ok(Stored { records: Some(records), flow_bytes: None })
    }

    /// Adds up the rows of the summary `sums` in the engine's log.
    fn logged_sums(&self) -> Result<Stored> {
        let mut export = child_command(&self.programs.eventstream);
        let text = capture(export.args(["log", "export", "--text", "--directory"]).arg(self.directory.join("data")))?;
        let row = |line: &str| {
            let event = serde_json::from_str::<Value>(line).ok().filter(|event| event["topic"] == "sums")?;
            serde_json::from_str(event["payload"].as_str()?).ok()
        };
        let rows: Vec<Value> = text.lines().filter_map(row).collect();
        let sum = |field: &str| Some(rows.iter().filter_map(|row| row[field].as_u64()).sum());
        Ok(Stored { records: sum("count"), flow_bytes: sum("bytes") })
    }
}

/// Returns the number of records that the engine received, but shed before or after decoding them.
fn shed_records(work: Work, report: &Value) -> u64 {
    let Totals { dead_lettered, lost, .. } = Totals::of(report);
    let undecoded = report["ledger"]["inputs"][0]["records"]["dropped"]["overload"].as_u64().unwrap_or(0);
    // The events of these kinds of work are summary rows.
    undecoded + if matches!(work, Work::SumFlows | Work::SumNetworks) { 0 } else { dead_lettered + lost }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_must_match_the_senders_totals() {
        let is_valid = |debug_records, events, (records, flow_bytes)| {
            let sent = Sent { events: 100, debug_records, flow_bytes: 5_000, ..Sent::default() };
            let round = Round { received: Received { events, ..Received::default() }, ..Round::default() };
            Trial { round, sent, stored: Stored { records, flow_bytes } }.check().is_ok()
        };
        assert!(is_valid(0, 100, (Some(100), Some(5_000))));
        assert!(!is_valid(0, 100, (None, Some(4_999))));
        assert!(is_valid(0, 72, (Some(72), Some(3_000))));
        assert!(!is_valid(0, 72, (Some(44), None)));
        assert!(is_valid(90, 98, (Some(9), None)));
        assert!(!is_valid(90, 100, (Some(100), None)));
    }
}
