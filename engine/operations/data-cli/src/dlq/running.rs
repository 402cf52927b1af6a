//! Runs `eventstream dlq` against a running engine, through its control socket.

use std::io::{BufWriter, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use eventstream_admin::record_line::Row;
use eventstream_admin::{ClusterRequest, Listing, Request};
use eventstream_replication::{ClusterNodeReport, ClusterOverview};
use eventstream_search::time;
use eventstream_storage::ReplayStatus;
use eventstream_storage::format::LetterQueue;
use serde_json::Value;

use super::{Form, OfEngine, Which, not_held};
use crate::progress::Progress;
use crate::{Verdict, printed};

fn no_letters(_: Value) -> Result<(), String> {
    Ok(())
}

/// Interval between polls of a replay's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a replay waits for connected consumers, to count the events that fail there again.
const GROUPS_TIMEOUT: Duration = Duration::from_secs(2);

fn which(of: &OfEngine, which: &Which) -> eventstream_admin::Which {
    let queue = of.queue.map(|queue| LetterQueue::from(queue).as_str().to_owned());
    let Which { reason, topic, since, until } = which;
    eventstream_admin::Which {
        queue,
        reason: reason.as_ref().map(ToString::to_string),
        topic: topic.as_ref().map(ToString::to_string),
        since_ns: since.map(|since| since.time_ns),
        until_ns: until.map(|until| until.time_ns),
    }
}

/// Sends a request to the engine of a configuration file. The callback receives each dead letter in the response.
pub(super) type Ask = fn(&Request, Option<&Path>, &mut dyn FnMut(Value) -> Result<(), String>) -> Result<Value, String>;

/// Warns about matching dead letters that a command has left out because they are not on disk yet. Returns their
/// number.
fn warn_of_unwritten(of: &OfEngine, matching: &Which, ask: Ask) -> u64 {
    let query = |request: Request| ask(&request, of.config.as_deref(), &mut no_letters).unwrap_or_default();
    // Counting reads every dead letter, so skip it while the disk works.
    if query(Request::Status)["disk_troubles"].is_null() {
        return 0;
    }
    let stats = query(Request::DlqStats(which(of, matching)));
    let count: u64 = stats.as_array().into_iter().flatten().filter_map(|held| held["waiting_for_disk"].as_u64()).sum();
    if count > 0 {
        eprintln!("{count} matching dead letters were left out: they are only in memory until the disk can be written");
    }
    count
}

/// Names the other nodes of a cluster that may have dead letters, because those are not replicated.
pub(super) fn name_other_nodes(config: Option<&Path>, ask: Ask) {
    // An engine that is in no cluster refuses the request.
    let overview = ask(&Request::Cluster(ClusterRequest::Overview), config, &mut no_letters).unwrap_or_default();
    let overview: ClusterOverview = serde_json::from_value(overview).unwrap_or_default();
    let others = overview.nodes.iter().filter(|other| other.member.node != overview.node);
    for notice in others.filter_map(ClusterNodeReport::dead_letter_notice) {
        eprintln!("eventstream: {notice}; run this command there too");
    }
}

pub(super) fn list(
    of: &OfEngine,
    matching: &Which,
    form: Form,
    limit: Option<usize>,
    ask: Ask,
) -> Result<Verdict, String> {
    let mut out = BufWriter::new(std::io::stdout());
    let listing =
        Listing { which: which(of, matching), limit: limit.map(|limit| limit as u64), whole: form != Form::Row };
    ask(&Request::DlqList(listing), of.config.as_deref(), &mut |letter| {
        if form != Form::Row {
            return form.print(letter, &mut out);
        }
        let row: Row = serde_json::from_value(letter).map_err(|error| error.to_string())?;
        printed(writeln!(out, "{row}"))
    })?;
    printed(out.flush())?;
    warn_of_unwritten(of, matching, ask);
    Ok(Verdict::Whole)
}

pub(super) fn show(
    config: Option<&Path>,
    (queue, offset): (LetterQueue, u64),
    form: Form,
    ask: Ask,
) -> Result<Verdict, String> {
    let request = Request::DlqShow { queue: queue.as_str().to_owned(), offset };
    let shown = ask(&request, config, &mut |letter| form.print(letter, &mut std::io::stdout()))?;
    if shown == 1 { Ok(Verdict::Whole) } else { Err(not_held(offset)) }
}

pub(super) fn purge(of: &OfEngine, matching: &Which, ask: Ask) -> Result<Verdict, String> {
    let progress = Progress::show(false, |_, seconds| format!("purging dead letters ({seconds} s)"));
    let purged = ask(&Request::DlqPurge(which(of, matching)), of.config.as_deref(), &mut no_letters)?;
    drop(progress);
    println!("{purged} letters purged");
    warn_of_unwritten(of, matching, ask);
    Ok(Verdict::Whole)
}

/// Returns whether any consumer has both members and unacknowledged events.
fn has_busy_consumer(config: Option<&Path>, ask: Ask) -> bool {
    let listed = ask(&Request::Subscriptions, config, &mut no_letters).unwrap_or_default();
    listed.as_array().into_iter().flatten().any(|it| it["members"].as_u64() > Some(0) && it["lag"].as_u64() > Some(0))
}

/// Starts a replay, waits for all of its events to complete, and prints the outcomes.
pub(super) fn replay(of: &OfEngine, matching: &Which, per_s: Option<u64>, ask: Ask) -> Result<Verdict, String> {
    let config = of.config.as_deref();
    ask(&Request::DlqReplay(eventstream_admin::Replay { which: which(of, matching), per_s }), config, &mut no_letters)?;
    let progress = Progress::shown_unless(false, "dead letters replayed");
    let interrupted =
        |why: &str| format!("the replay was interrupted: {why}; run it again for the remaining dead letters");
    let mut began_ns = None;
    let mut finished_at = None;
    let mut is_settled = false;
    let status = loop {
        let status = ask(&Request::DlqReplayStatus, config, &mut no_letters).map_err(|error| interrupted(&error))?;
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
            is_settled = !is_waiting || !has_busy_consumer(config, ask);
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
    let unwritten = warn_of_unwritten(of, matching, ask);
    if let count @ 1.. = status.without_payload {
        return Err(format!(
            "cannot replay {count} dead letters, because dlq.omit_payloads removed their payloads; delete them with \
             `eventstream dlq purge`, and send the events again"
        ));
    }
    let left = dead_lettered + kept + unwritten;
    if left > 0 {
        eprintln!("eventstream: {left} events are still dead letters; see `eventstream dlq list` and the engine's log");
    }
    Ok(Verdict::of(left > 0))
}

pub(super) fn stats(of: &OfEngine, matching: &Which, json: bool, ask: Ask) -> Result<Verdict, String> {
    let response = ask(&Request::DlqStats(which(of, matching)), of.config.as_deref(), &mut no_letters)?;
    let mut out = std::io::stdout().lock();
    if json {
        printed(writeln!(out, "{response:#}"))?;
        return Ok(Verdict::Whole);
    }
    for held in response.as_array().into_iter().flatten() {
        let text = |key: &str| held[key].as_str().unwrap_or_default();
        let number = |key: &str| held[key].as_u64().unwrap_or_default();
        let (queue, reason, letters, bytes) =
            (text("queue"), text("reason"), number("letters"), number("payload_bytes"));
        let (oldest, newest) = (time::shown(number("oldest_ns")), time::shown(number("newest_ns")));
        printed(writeln!(out, "{queue:<6} {reason:<18} {letters:>10}  {bytes:>12} bytes  {oldest} to {newest}"))?;
        if let waiting @ 1.. = number("waiting_for_disk") {
            printed(writeln!(out, "       of these, {waiting} are only in memory until the disk can be written"))?;
        }
    }
    Ok(Verdict::Whole)
}
