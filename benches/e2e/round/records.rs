//! Measurements with the traffic of simulated devices. Each receiver's results are checked against the sender's totals.

use std::ops::RangeInclusive;

use eventstream_support::load::{Sent, merged};
use eventstream_support::process::{capture, child_command};
use eventstream_support::{Error, Result};
use serde_json::Value;

use super::Environment;
use crate::candidate::{Candidate, Receiver};
use crate::case::Payload;
use crate::collector::Stored;
use crate::decoding::Work;
use crate::engine::free_udp_port;
use crate::metric::{Received, Round};

/// Number of times that the search for the lossless rate halves its range.
const SEARCH_STEPS: usize = 4;
/// The search covers this multiple of the rate that a receiver reads during a flood, in both directions.
const SEARCH_FACTOR: f64 = 2.5;
/// Maximum number of trials if all of them lose records.
const TRIALS_MAX: usize = 10;
/// Maximum number of attempts at one rate. A pause of the virtual machine overflows the link's queue at any rate.
const ATTEMPTS_MAX: usize = 5;
/// The largest share of the records that such a pause can explain. A trial that loses more is not repeated.
const PAUSE_LOSS_MAX: f64 = 0.02;

/// One load, with what became of it.
struct Trial {
    round: Round,
    sent: Sent,
    stored: Stored,
}

impl Trial {
    /// Fails unless the receiver's results cover every datagram that it has read.
    fn check(&self, work: Work) -> Result<()> {
        let (sent, lost) = (self.sent, self.sent.events.saturating_sub(self.round.received.events));
        let kept = sent.events - sent.debug_records;
        let records =
            if work == Work::FilterSyslog { kept.saturating_sub(lost)..=kept } else { kept - lost..=kept - lost };
        let flow_bytes = if lost == 0 { sent.flow_bytes } else { 1 }..=sent.flow_bytes;
        let check = |what: &str, found: Option<u64>, expected: RangeInclusive<u64>| match found {
            Some(found) if !expected.contains(&found) => Err(Error::failed(format!(
                "its results have {found} {what}, but the sender's totals give {expected:?}"
            ))),
            _ => Ok(()),
        };
        check("records", self.stored.records, records).and(check("bytes", self.stored.flow_bytes, flow_bytes))
    }

    fn is_lossless(&self, work: Work) -> bool {
        self.round.received.events == self.sent.events && self.check(work).is_ok()
    }
}

impl Environment<'_> {
    /// Measures one receiver at `per_s` records per second.
    pub(super) fn records(&self, work: Work, per_s: u64, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let trial = self.trial(work, Some(per_s), candidate, seconds)?;
        if (trial.sent.events as f64) < 0.999 * per_s as f64 * seconds {
            return Err(Error::failed(format!("the generator could not sustain {per_s} records per second")));
        }
        trial.check(work).map(|()| trial.round)
    }

    /// Searches for the highest rate at which the receiver loses nothing, and returns the measurement at that rate.
    pub(super) fn lossless(&self, work: Work, candidate: &Candidate, seconds: f64) -> Result<Round> {
        let flood = self.trial(work, None, candidate, seconds)?;
        if flood.is_lossless(work) {
            return Ok(flood.round);
        }
        let read_per_s = flood.round.received.events as f64 / flood.round.seconds;
        let (mut low, mut high) = (read_per_s / SEARCH_FACTOR, flood.sent.events_per_s.min(read_per_s * SEARCH_FACTOR));
        let mut best = None;
        for step in 0..TRIALS_MAX {
            match best {
                Some(round) if step >= SEARCH_STEPS => return Ok(Round { is_paced: false, ..round }),
                None if step >= SEARCH_STEPS => low = high / 4.0,
                _ => {}
            }
            let per_s = (low * high).sqrt();
            match self.lossless_trial(work, per_s as u64, candidate, seconds)? {
                Some(round) => (low, best) = (per_s, Some(round)),
                None => high = per_s,
            }
        }
        let best = best.map(|round| Round { is_paced: false, ..round });
        best.ok_or_else(|| Error::failed(format!("it loses records even at {high:.0} per second")))
    }

    /// Returns the first attempt at `per_s` that loses nothing.
    fn lossless_trial(&self, work: Work, per_s: u64, candidate: &Candidate, seconds: f64) -> Result<Option<Round>> {
        for _ in 0..ATTEMPTS_MAX {
            let trial = self.trial(work, Some(per_s), candidate, seconds)?;
            if trial.is_lossless(work) {
                return Ok(Some(trial.round));
            }
            if (trial.round.received.events as f64) < (1.0 - PAUSE_LOSS_MAX) * trial.sent.events as f64 {
                break;
            }
        }
        Ok(None)
    }

    fn trial(&self, work: Work, per_s: Option<u64>, candidate: &Candidate, seconds: f64) -> Result<Trial> {
        let failed = |error| Error::of_io(&self.directory.to_string_lossy(), &error);
        std::fs::remove_dir_all(&self.directory).and_then(|()| std::fs::create_dir(&self.directory)).map_err(failed)?;
        let port = free_udp_port()?;
        let traffic = [work.traffic(), candidate.traffic].into_iter().flat_map(str::split_whitespace);
        let arguments = self.arguments(Payload::Frames(1), per_s, false, candidate, (port, seconds));
        let arguments = merged(arguments, &Vec::from_iter(traffic.map(str::to_owned)));
        let send = || self.blast(&arguments, None, seconds);
        let (sent, usage, datagrams, stored) = match candidate.receiver {
            Receiver::Collector(collector) => self.collect(collector, candidate, port, send)?,
            _ => {
                let engine = self.engine(candidate, port);
                let receiver = engine.start(self.stop)?;
                let (sent, usage) = self.metered(&receiver, send)?;
                receiver.terminate()?;
                (sent, usage, engine.received()?.datagrams, self.stored_by_engine(work, &engine.report()?)?)
            }
        };
        let events = datagrams * (sent.events / sent.datagrams.max(1));
        let received = Received { datagrams, events, ..Received::default() };
        let (seconds, is_paced) = (sent.seconds, per_s.is_some());
        Ok(Trial { round: Round { seconds, is_paced, sent_datagrams: sent.datagrams, received, usage }, sent, stored })
    }

    fn stored_by_engine(&self, work: Work, report: &Value) -> Result<Stored> {
        let records = match work {
            Work::StoreFlows | Work::FilterSyslog => &report["counters"]["log_records_appended"],
            Work::Statsd => &report["ledger"]["inputs"][0]["records"]["summarized_only"],
            Work::SumFlows => return self.logged_sums(),
        };
        Ok(Stored { records: Some(records.as_u64().unwrap_or(0)), flow_bytes: None })
    }

    /// Adds up the summary rows in the engine's log.
    fn logged_sums(&self) -> Result<Stored> {
        let mut export = child_command(&self.programs.eventstream);
        let text = capture(export.args(["log", "export", "--text", "--directory"]).arg(self.directory.join("data")))?;
        let row =
            |line: &str| serde_json::from_str(serde_json::from_str::<Value>(line).ok()?["payload"].as_str()?).ok();
        let rows: Vec<Value> = text.lines().filter_map(row).collect();
        let sum = |field: &str| Some(rows.iter().filter_map(|row| row[field].as_u64()).sum());
        Ok(Stored { records: sum("count"), flow_bytes: sum("bytes") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_must_match_the_senders_totals() {
        let is_valid = |work, debug_records, events, (records, flow_bytes)| {
            let sent = Sent { events: 100, debug_records, flow_bytes: 5_000, ..Sent::default() };
            let round = Round { received: Received { events, ..Received::default() }, ..Round::default() };
            Trial { round, sent, stored: Stored { records, flow_bytes } }.check(work).is_ok()
        };
        assert!(is_valid(Work::SumFlows, 0, 100, (Some(100), Some(5_000))));
        assert!(!is_valid(Work::SumFlows, 0, 100, (None, Some(4_999))));
        assert!(is_valid(Work::StoreFlows, 0, 72, (Some(72), Some(3_000))));
        assert!(!is_valid(Work::StoreFlows, 0, 72, (Some(44), None)));
        assert!(is_valid(Work::FilterSyslog, 90, 98, (Some(9), None)));
        assert!(!is_valid(Work::FilterSyslog, 90, 100, (Some(100), None)));
    }
}
