//! The report that `blast` prints after a run.

use std::fmt::{self, Write as _};
use std::time::Duration;

use serde::Serialize;

use crate::devices::Totals;
use crate::mix::{PRIORITY_COUNT, Tally};

/// The result of a run, printed as a JSON object. Its keys are stable.
///
/// *Sent* means accepted by the kernel, which may still drop the packet (see `link_dropped` and the receiver's
/// counters). On a dedicated veth link, the number sent equals the number received plus `link_dropped`. After an AF_XDP
/// `failure`, packets that were submitted but never completed also count as sent (see `flows`). Malformed datagrams are
/// counted separately because a receiver rejects all of their events.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub kind: &'static str,
    /// Time from the first datagram until the last was submitted.
    pub seconds: f64,
    /// Number of datagrams, including malformed datagrams. For TCP, the number of groups of `events_per_datagram`
    /// frames.
    pub sent_datagrams: u64,
    /// Number of events in well-formed datagrams, including duplicates.
    pub sent_events: u64,
    /// Number of `sent_events` that duplicate an earlier event of the same producer.
    pub sent_duplicates: u64,
    pub sent_malformed_datagrams: u64,
    /// Number of events in malformed datagrams. They are not included in `sent_events`.
    pub events_in_malformed: u64,
    /// Breakdown of `sent_events` by priority, from 0 to 4.
    pub sent_by_priority: [u64; PRIORITY_COUNT],
    /// Number of packets that the sending interface dropped during the run, including those of other processes. `null`
    /// if no interface was given or it no longer exists.
    pub link_dropped: Option<u64>,
    pub rate_datagrams_per_s: f64,
    pub rate_events_per_s: f64,
    /// Size of each datagram. For the traffic of devices, the average.
    pub bytes_per_datagram: usize,
    /// The content that simulated devices sent. Present only with `--devices`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub devices: Option<Totals>,
    /// Number of scheduled datagrams that were not sent because the sender could not keep up.
    pub behind_datagrams: u64,
    /// Counts per flow (queue, connection or CPU).
    pub flows: Vec<Flow>,
    /// Whether a signal stopped the run.
    pub interrupted: bool,
    /// The error that stopped the run early, if any.
    pub failure: Option<String>,
}

/// The results of one flow, which has its own producer number.
#[derive(Clone, Debug, Serialize)]
pub struct Flow {
    /// Name of the queue, connection or CPU.
    pub name: String,
    pub producer: u64,
    /// The next unused sequence number. Every lower number was sent at least once.
    pub next_sequence: u64,
    #[serde(flatten)]
    pub counts: FlowCounts,
}

/// A flow's counters, with the same meaning as in [`Report`].
#[derive(Clone, Copy, Debug, Serialize)]
pub struct FlowCounts {
    pub sent_datagrams: u64,
    pub sent_events: u64,
    pub sent_duplicates: u64,
    /// Number of datagrams whose transmission the kernel has completed. `null` if the generator gets no completions.
    pub completed_datagrams: Option<u64>,
}

/// The result returned by a generator.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    pub flows: Vec<FlowOutcome>,
    pub failure: Option<String>,
}

#[derive(Clone, Debug)]
pub struct FlowOutcome {
    pub name: String,
    pub producer: u64,
    pub next_sequence: u64,
    pub tally: Tally,
    pub completed: Option<u64>,
}

/// Report data that is collected outside the generator.
#[derive(Clone, Copy, Debug)]
pub struct RunInfo {
    pub kind: &'static str,
    pub elapsed: Duration,
    pub bytes_per_datagram: usize,
    pub behind_datagrams: u64,
    pub link_dropped: Option<u64>,
    pub interrupted: bool,
}

impl Report {
    pub fn new(outcome: Outcome, run_info: RunInfo) -> Self {
        let mut sum = Tally::default();
        for flow in &outcome.flows {
            sum += flow.tally;
        }
        let seconds = run_info.elapsed.as_secs_f64();
        let average_bytes = sum.devices.payload_bytes.checked_div(sum.devices.datagrams);
        Self {
            kind: run_info.kind,
            seconds,
            sent_datagrams: sum.datagrams,
            sent_events: sum.events,
            sent_duplicates: sum.duplicates,
            sent_malformed_datagrams: sum.malformed_datagrams,
            events_in_malformed: sum.events_in_malformed,
            sent_by_priority: sum.priorities,
            link_dropped: run_info.link_dropped,
            rate_datagrams_per_s: sum.datagrams as f64 / seconds,
            rate_events_per_s: sum.events as f64 / seconds,
            bytes_per_datagram: average_bytes.map_or(run_info.bytes_per_datagram, |bytes| bytes as usize),
            devices: average_bytes.map(|_| sum.devices),
            behind_datagrams: run_info.behind_datagrams,
            flows: outcome.flows.into_iter().map(Flow::from).collect(),
            interrupted: run_info.interrupted,
            failure: outcome.failure,
        }
    }
}

impl From<FlowOutcome> for Flow {
    fn from(flow: FlowOutcome) -> Self {
        Self {
            name: flow.name,
            producer: flow.producer,
            next_sequence: flow.next_sequence,
            counts: FlowCounts {
                sent_datagrams: flow.tally.datagrams,
                sent_events: flow.tally.events,
                sent_duplicates: flow.tally.duplicates,
                completed_datagrams: flow.completed,
            },
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut text = String::new();
        let gigabits = self.rate_datagrams_per_s * self.bytes_per_datagram as f64 * 8.0 / 1e9;
        writeln!(
            text,
            "{}: {} datagrams in {:.2} s, {:.0} per second ({:.0} events per second, {gigabits:.2} Gbit/s of \
             payload)",
            self.kind, self.sent_datagrams, self.seconds, self.rate_datagrams_per_s, self.rate_events_per_s
        )?;
        writeln!(
            text,
            "  {} events, {} of them duplicates, by priority {:?}; {} malformed datagrams with {} events",
            self.sent_events,
            self.sent_duplicates,
            self.sent_by_priority,
            self.sent_malformed_datagrams,
            self.events_in_malformed
        )?;
        match self.link_dropped {
            Some(dropped) => writeln!(text, "  {dropped} dropped by the link")?,
            None => writeln!(text, "  link drops unknown")?,
        }
        if self.behind_datagrams > 0 {
            writeln!(text, "  {} datagrams short of the requested rate", self.behind_datagrams)?;
        }
        if let Some(failure) = &self.failure {
            writeln!(text, "  stopped early: {failure}")?;
        }
        formatter.write_str(text.trim_end())
    }
}
