//! Says in plain words what is wrong. Each rule looks for one cause, and names it only when its signs are there.

use serde::Serialize;

use super::stages::{CONNECTIONS_REFUSED, LINES_REFUSED, NOT_ALLOWED, SOURCE_OVER_RATE, SOURCE_REFUSED};
use super::{Consumer, Ingest, Loss, Overview, cluster, network};
use crate::admin::display::short;
use crate::metrics::Report;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Events are lost or held up.
    Problem,
    /// Nothing is lost yet.
    Warning,
}

/// One thing that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// What is wrong, in a few words.
    pub title: String,
    /// The signs.
    pub detail: String,
    /// What helps.
    pub remedy: String,
}

/// A link this full in percent is no longer a burst: workers take less than comes.
const FULL_LINK: f64 = 50.0;
/// A queue or sender with this share of the load stands out, where there are several.
const LARGE_SHARE: f64 = 0.6;
/// Load below which shares say nothing.
const SLIGHT_PER_S: f64 = 1_000.0;
/// A consumer that does nothing for this long, with events in its hands, hangs.
const HUNG_S: f64 = 5.0;

pub(super) fn of(overview: &Overview, report: &Report) -> Vec<Finding> {
    let mut found = Vec::new();
    found.extend(state(&overview.state));
    found.extend(overview.disk_troubles.iter().map(|trouble| {
        let what = if trouble.disk_full { "The disk is full" } else { "The disk fails" };
        let detail = format!("{}: {}. Publishers that wait for the log stand still.", trouble.what, trouble.error);
        problem(what.to_owned(), detail, "Make room on the disk of storage.directory; the engine goes on by itself.")
    }));
    found.extend(overview.cluster.iter().flat_map(cluster::findings));
    // Workers that wait for the disk are not slow.
    if overview.disk_troubles.is_empty() {
        found.extend(slow_workers(overview));
    }
    found.extend(hot_queue(&overview.ingest));
    found.extend(network_losses(overview));
    found.extend(refused_sources(overview));
    found.extend(flooding_sender(overview));
    found.extend(overview.consumers.iter().filter_map(hung_consumer));
    found.extend(rejected(overview));
    found.extend(network::findings(report));
    found.sort_by_key(|finding| finding.severity);
    found
}

pub(super) fn problem(title: String, detail: String, remedy: &str) -> Finding {
    Finding { severity: Severity::Problem, title, detail, remedy: remedy.to_owned() }
}

pub(super) fn warning(title: String, detail: String, remedy: &str) -> Finding {
    Finding { severity: Severity::Warning, ..problem(title, detail, remedy) }
}

fn state(state: &str) -> Option<Finding> {
    let finding = match state {
        "paused" => warning(
            "The engine is paused".into(),
            "It takes nothing in.".into(),
            "`eventstream state set running` lets it go on.",
        ),
        "draining" => warning("The engine is ending".into(), "It finishes what it has taken in.".into(), ""),
        "dropping" | "emergency" => problem(
            "Overload: events of low priority are shed".into(),
            format!(
                "The state is {state}. What is shed goes to the dead letters as far as dlq.shed_bytes_per_s allows."
            ),
            "It ends by itself when the load falls. Faster handlers or more CPUs raise the limit.",
        ),
        _ => return None,
    };
    Some(finding)
}

/// Where a worker has a thread of its own its link fills. On a shared thread its time is what the others lack.
fn slow_workers(overview: &Overview) -> Option<Finding> {
    const REMEDY: &str =
        "The handler takes longer than events leave it. Make it faster, or give its class more workers.";
    let handlers = overview.threads.iter().find(|thread| thread.busy_percent > 95.0 && thread.work_percent > 60.0);
    if let Some(thread) = handlers {
        let detail =
            format!("Thread {} is busy all the time, {:.0} % of it in handlers.", thread.name, thread.work_percent);
        return Some(problem("A handler is too slow".into(), detail, REMEDY));
    }
    let is_worker = |name: &str| !name.starts_with("ingest") && !name.ends_with("dead-letter");
    let to_workers = overview.links.iter().filter(|link| is_worker(&link.name));
    let fullest = to_workers.max_by(|one, other| one.percent.total_cmp(&other.percent))?;
    let overflow = overview.stages.iter().flat_map(|stage| &stage.losses).find(|loss| loss.reason == "link_full");
    let lost_per_s = overflow.map_or(0.0, |loss| loss.per_s);
    if fullest.percent < FULL_LINK && lost_per_s == 0.0 {
        return None;
    }
    let worker = fullest.name.split(" -> ").last().unwrap_or_default();
    let lost =
        if lost_per_s > 0.0 { format!(" {} events/s become dead letters.", short(lost_per_s)) } else { String::new() };
    let detail = format!("The queue to {worker} is {:.0} % full.{lost}", fullest.percent);
    Some(problem("A handler is too slow".into(), detail, REMEDY))
}

fn hot_queue(ingest: &[Ingest]) -> Option<Finding> {
    let queues: Vec<&Ingest> = ingest.iter().filter(|agent| !agent.mode.is_empty()).collect();
    let total: f64 = queues.iter().map(|queue| queue.datagrams_per_s).sum();
    let hot = queues.iter().max_by(|one, other| one.datagrams_per_s.total_cmp(&other.datagrams_per_s))?;
    let share = hot.datagrams_per_s / total.max(1.0);
    // Of two queues one has more than half by chance.
    let stands_out = share > LARGE_SHARE.max(1.5 / queues.len() as f64);
    if queues.len() < 2 || total < SLIGHT_PER_S || !stands_out {
        return None;
    }
    let title = format!("One NIC queue is hot: {}", hot.name);
    let detail = format!(
        "It gets {:.0} % of the datagrams, and its thread is {:.0} % busy; {} other queues have little to do.",
        share * 100.0,
        hot.busy_percent,
        queues.len() - 1
    );
    let remedy = "The NIC hashes few flows. Spread them by ports (`ethtool -N IFACE rx-flow-hash udp4 sdfn`), or have senders use several.";
    Some(if hot.dropped_per_s > 0.0 { problem(title, detail, remedy) } else { warning(title, detail, remedy) })
}

/// Losses of datagrams that the configuration or an operator asks for.
const DELIBERATE: [&str; 4] = ["filtered", "refused", SOURCE_REFUSED, SOURCE_OVER_RATE];

/// What `udp.allow` and `udp.rate_per_source` keep away: an attack, or a sender that was forgotten.
fn refused_sources(overview: &Overview) -> Vec<Finding> {
    let losses = overview.stages.first().into_iter().flat_map(|stage| &stage.losses);
    let finding = |loss: &Loss| {
        let (title, remedy) = match loss.reason.as_str() {
            SOURCE_REFUSED => (
                "Datagrams come from networks that may not send",
                "If the senders are yours, add their networks to udp.allow, or to `allow` of the input.",
            ),
            SOURCE_OVER_RATE => (
                "Senders exceed udp.rate_per_source",
                "See what they send, and why; or raise the rate, and udp.burst_per_source for bursts.",
            ),
            _ => return None,
        };
        let detail = format!("{} datagrams/s are dropped. The log names a sender.", short(loss.per_s));
        (loss.per_s > 0.0).then(|| warning(title.to_owned(), detail, remedy))
    };
    losses.filter_map(finding).collect()
}

fn network_losses(overview: &Overview) -> Option<Finding> {
    let received = overview.stages.first()?;
    let now = |loss: &&Loss| loss.per_s > 0.0 && !DELIBERATE.contains(&loss.reason.as_str());
    let worst = received.losses.iter().filter(now).max_by(|one, other| one.per_s.total_cmp(&other.per_s))?;
    let busiest = overview.threads.iter().max_by(|one, other| one.busy_percent.total_cmp(&other.busy_percent));
    let busiest =
        busiest.map(|thread| format!(" The busiest thread, {}, is {:.0} % busy.", thread.name, thread.busy_percent));
    let detail = format!("{} datagrams/s end as {}.{}", short(worst.per_s), worst.reason, busiest.unwrap_or_default());
    let remedy = "More comes in than the engine takes. Give it more CPUs and NIC queues, or larger buffers.";
    Some(problem("Datagrams are lost before the engine reads them".into(), detail, remedy))
}

fn flooding_sender(overview: &Overview) -> Option<Finding> {
    let traffic = &overview.traffic;
    let largest = traffic.senders.first()?;
    let share = largest.events_per_s / traffic.events_per_s.max(1.0);
    if traffic.sender_count < 3 || largest.events_per_s < SLIGHT_PER_S || share < LARGE_SHARE {
        return None;
    }
    let title = format!("One sender floods the engine: {}", largest.name);
    let detail = format!(
        "{} events/s come from it, {:.0} % of all; {} others share the rest.",
        short(largest.events_per_s),
        share * 100.0,
        traffic.sender_count - 1
    );
    Some(warning(title, detail, "See what that host sends, and why."))
}

fn hung_consumer(consumer: &Consumer) -> Option<Finding> {
    let Consumer { name, kind, members, late_members, lag, in_flight, stands_for_s, .. } = consumer;
    // Events that a hanging member never acknowledges become dead letters, so its lag may fall to zero.
    let lag = lag.filter(|lag| *lag > 0 || *late_members > 0)?;
    let behind = format!("{lag} events wait");
    if *members == 0 {
        let title = format!("Nobody reads the {kind} {name}");
        return Some(warning(
            title,
            format!("{behind}."),
            "Start its consumer, or delete it with `eventstream subscriptions delete`.",
        ));
    }
    let hangs = *late_members > 0 || (*in_flight > 0 && *stands_for_s >= HUNG_S);
    let remedy = "Look at that client: it holds events and acknowledges none.";
    hangs.then(|| {
        let late = (*late_members).max(1);
        let detail =
            format!("{late} of {members} clients acknowledge nothing; {behind}, {in_flight} are with clients.");
        problem(format!("A consumer hangs: {kind} {name}"), detail, remedy)
    })
}

/// What senders and handlers get wrong.
fn rejected(overview: &Overview) -> Vec<Finding> {
    let losses = |place: usize| overview.stages.get(place).into_iter().flat_map(|stage| &stage.losses);
    let of = |losses: &mut dyn Iterator<Item = &Loss>| {
        let now: Vec<&Loss> = losses.filter(|loss| loss.per_s > 0.0).collect();
        let reasons: Vec<&str> = now.iter().map(|loss| loss.reason.as_str()).collect();
        (now.iter().map(|loss| loss.per_s).sum::<f64>(), reasons.join(", "))
    };
    let mut found = Vec::new();
    let (refused, _) = of(&mut losses(1).filter(|loss| loss.reason == NOT_ALLOWED));
    if refused > 0.0 {
        let detail = format!("{} events/s are refused. The log names a user and a topic.", short(refused));
        let remedy = "Correct the client, or give its user the right to publish there.";
        found.push(warning("Clients publish what they may not".into(), detail, remedy));
    }
    let is_of_input = |loss: &Loss| [LINES_REFUSED, CONNECTIONS_REFUSED].contains(&loss.reason.as_str());
    let (refused, why) = of(&mut losses(1).filter(|loss| is_of_input(loss)));
    if refused > 0.0 {
        let detail = format!("{}/s: {why}.", short(refused));
        let remedy = "The log has the input, a sender and the reason.";
        found.push(warning("A TCP input refuses messages or connections".into(), detail, remedy));
    }
    let (malformed, why) = of(&mut losses(1).filter(|loss| loss.reason != NOT_ALLOWED && !is_of_input(loss)));
    if malformed > 0.0 {
        let detail = format!("{}/s are not valid: {why}.", short(malformed));
        found.push(warning(
            "Malformed data arrives".into(),
            detail,
            "Look at what the senders send; the ledger's reasons name the rule.",
        ));
    }
    let by_handlers = ["rejected", "retries_exhausted", "handler_panic", "retry_overflow"];
    let (failed, why) = of(&mut losses(3).filter(|loss| by_handlers.contains(&loss.reason.as_str())));
    if failed > 0.0 {
        let detail = format!("{} events/s become dead letters: {why}.", short(failed));
        found.push(problem(
            "The handler fails".into(),
            detail,
            "`eventstream dlq list` shows them; `dlq replay` sends them again.",
        ));
    }
    found
}
