//! Runs `eventstream dlq` against a running engine, through its control socket.

use std::io::{BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use eventstream_admin::record_line::Row;
use eventstream_admin::{ClusterRequest, Listing, Reply, Request};
use eventstream_replication::{ClusterNodeReport, ClusterOverview};
use eventstream_search::time;
use eventstream_storage::ReplayStatus;
use eventstream_storage::format::LetterQueue;
use serde_json::Value;

use super::{Form, OfEngine, Which};
use crate::progress::Progress;
use crate::{Verdict, printed};

/// Interval between polls of a replay's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a replay waits for connected consumers, to count the events that fail there again.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a request to the engine of a configuration file. The callback receives each dead letter in the response.
pub(super) type Ask = fn(&Request, Option<&Path>, &mut dyn FnMut(Value) -> Result<(), String>) -> Result<Reply, String>;

/// Prints a dead letter, and returns whether it exists.
pub(super) fn show(
    config: Option<&Path>,
    queue: LetterQueue,
    offset: u64,
    form: Form,
    ask: Ask,
) -> Result<bool, String> {
    let request = Request::DlqShow { queue: queue.as_str().to_owned(), offset };
    Ok(ask(&request, config, &mut |letter| form.print(letter, &mut std::io::stdout()))?.value == 1)
}

/// An engine, and the dead letters that a command selects in it.
pub(super) struct RunningEngine<'a> {
    config: Option<&'a Path>,
    which: eventstream_admin::Which,
    ask: Ask,
}

impl<'a> RunningEngine<'a> {
    pub fn new(of: &'a OfEngine, Which { reason, topic, since, until }: &Which, ask: Ask) -> Self {
        let which = eventstream_admin::Which {
            queue: of.queue.map(|queue| queue.as_str().to_owned()),
            reason: reason.as_ref().map(ToString::to_string),
            topic: topic.as_ref().map(ToString::to_string),
            since_ns: since.map(|since| since.time_ns),
            until_ns: until.map(|until| until.time_ns),
        };
        Self { config: of.config.as_deref(), which, ask }
    }

    fn ask(&self, request: Request) -> Result<Value, String> {
        (self.ask)(&request, self.config, &mut |_| Ok(())).map(|reply| reply.value)
    }

    /// Warns about matching dead letters that a command has left out because they are not on disk yet. Returns their
    /// number.
    fn warn_of_unwritten(&self) -> u64 {
        // Counting reads every dead letter, so skip it while the disk works.
        if self.ask(Request::Status).unwrap_or_default()["disk_troubles"].is_null() {
            return 0;
        }
        let stats = self.ask(Request::DlqStats(self.which.clone())).unwrap_or_default();
        let groups = stats.as_array().into_iter().flatten();
        let count: u64 = groups.filter_map(|held| held["waiting_for_disk"].as_u64()).sum();
        if count > 0 {
            eprintln!(
                "{count} matching dead letters were left out: they are only in memory until the disk can be written"
            );
        }
        count
    }

    /// Names the other nodes of a cluster that may have dead letters, because those are not replicated.
    fn name_other_nodes(&self) {
        // An engine that is in no cluster refuses the request.
        let overview = self.ask(Request::Cluster(ClusterRequest::Overview)).unwrap_or_default();
        let overview: ClusterOverview = serde_json::from_value(overview).unwrap_or_default();
        let others = overview.nodes.iter().filter(|other| other.member.node != overview.node);
        for notice in others.filter_map(ClusterNodeReport::dead_letter_notice) {
            eprintln!("eventstream: {notice}; run this command there too");
        }
    }

    pub fn list(&self, form: Form, limit: Option<usize>) -> Result<Verdict, String> {
        let mut out = BufWriter::new(std::io::stdout());
        let limit = limit.map(|limit| limit as u64);
        let listing = Listing { which: self.which.clone(), limit, whole: form != Form::Row };
        (self.ask)(&Request::DlqList(listing), self.config, &mut |letter| {
            if form != Form::Row {
                return form.print(letter, &mut out);
            }
            let row: Row = serde_json::from_value(letter).map_err(|error| error.to_string())?;
            printed(writeln!(out, "{row}"))
        })?;
        printed(out.flush())?;
        self.warn_of_unwritten();
        self.name_other_nodes();
        Ok(Verdict::Whole)
    }

    pub fn purge(&self) -> Result<Verdict, String> {
        let progress = Progress::show(false, |_, seconds| format!("purging dead letters ({seconds} s)"));
        let purged = self.ask(Request::DlqPurge(self.which.clone()))?;
        drop(progress);
        println!("{purged} letters purged");
        self.warn_of_unwritten();
        self.name_other_nodes();
        Ok(Verdict::Whole)
    }

    /// Returns whether any consumer has both members and unacknowledged events.
    fn has_busy_consumer(&self) -> bool {
        let listed = self.ask(Request::Subscriptions).unwrap_or_default();
        let mut consumers = listed.as_array().into_iter().flatten();
        consumers.any(|it| it["members"].as_u64() > Some(0) && it["lag"].as_u64() > Some(0))
    }

    /// Starts a replay, waits for all of its events to complete, and prints the outcomes.
    pub fn replay(&self, per_s: Option<u64>) -> Result<Verdict, String> {
        self.ask(Request::DlqReplay(eventstream_admin::Replay { which: self.which.clone(), per_s }))?;
        let progress = Progress::shown_unless(false, "dead letters replayed");
        let interrupted =
            |why: &str| format!("the replay was interrupted: {why}; run it again for the remaining dead letters");
        let mut began_ns = None;
        let mut finished_at = None;
        let mut is_settled = false;
        let status = loop {
            let status = self.ask(Request::DlqReplayStatus).map_err(|error| interrupted(&error))?;
            let status: ReplayStatus = serde_json::from_value(status).map_err(|error| error.to_string())?;
            if status.began_ns == 0 || *began_ns.get_or_insert(status.began_ns) != status.began_ns {
                return Err(interrupted("the engine has restarted, or has begun another replay"));
            }
            if is_settled {
                break status;
            }
            if !status.running {
                let is_waiting =
                    status.returned > 0 && finished_at.get_or_insert_with(Instant::now).elapsed() < GROUPS_TIMEOUT;
                is_settled = !is_waiting || !self.has_busy_consumer();
            }
            progress.set(status.replayed);
            if !is_settled {
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        drop(progress);
        let ReplayStatus { replayed, processed, duplicate, dead_lettered, kept, returned, .. } = status;
        let to_groups = if returned > 0 { format!("; {returned} returned to their groups") } else { String::new() };
        println!(
            "{replayed} letters replayed: {processed} processed, {duplicate} duplicates, {dead_lettered} failed \
             again; {kept} kept{to_groups}"
        );
        if status.is_interrupted {
            return Err(interrupted("the engine is shutting down, or cannot read a queue (see its log)"));
        }
        let unwritten = self.warn_of_unwritten();
        if let count @ 1.. = status.without_payload {
            return Err(format!(
                "cannot replay {count} dead letters, because dlq.omit_payloads removed their payloads; delete them \
                 with `eventstream dlq purge`, and send the events again"
            ));
        }
        let left = dead_lettered + kept + unwritten;
        if left > 0 {
            eprintln!(
                "eventstream: {left} events are still dead letters; see `eventstream dlq list` and the engine's log"
            );
        }
        self.name_other_nodes();
        Ok(Verdict::of(left > 0))
    }

    pub fn stats(&self, json: bool) -> Result<Verdict, String> {
        let response = self.ask(Request::DlqStats(self.which.clone()))?;
        let mut out = std::io::stdout().lock();
        printed(if json { writeln!(out, "{response:#}") } else { write_stats(&mut out, &response) })?;
        self.name_other_nodes();
        Ok(Verdict::Whole)
    }
}

fn write_stats(out: &mut impl Write, response: &Value) -> std::io::Result<()> {
    for held in response.as_array().into_iter().flatten() {
        let text = |key: &str| held[key].as_str().unwrap_or_default();
        let number = |key: &str| held[key].as_u64().unwrap_or_default();
        let (queue, reason, letters, bytes) =
            (text("queue"), text("reason"), number("letters"), number("payload_bytes"));
        let (oldest, newest) = (time::shown(number("oldest_ns")), time::shown(number("newest_ns")));
        writeln!(out, "{queue:<6} {reason:<18} {letters:>10}  {bytes:>12} bytes  {oldest} to {newest}")?;
        if let waiting @ 1.. = number("waiting_for_disk") {
            writeln!(out, "       of these, {waiting} are only in memory until the disk can be written")?;
        }
    }
    Ok(())
}
