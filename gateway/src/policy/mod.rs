//! The failure policy, which is the same for all targets.
//!
//! ```text
//! cause of failure  action
//! the target        hold all of the lane's events, and retry with backoff or after Retry-After
//! a destination     hold the events of the affected topics, and continue with the others
//! the batch size    split the batch, and remember the smaller size
//! an event          find the event by bisection, and dead-letter it if `evidence` shows that the target works
//! ```
//!
//! - **Thread**: the lane's writer thread. The policy never sleeps, but reports when its next retry is due.
//! - **Overload**: held events count towards the bridge's limits, so the engine and the reader pause when a limit is
//!   reached. If the target refuses only some topics, `ahead` continues with the others.
//! - **Invariant**: an event becomes a dead letter only after the target has rejected that particular event.

mod evidence;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashSet;

pub use self::evidence::Evidence;
use crate::item::{HeldItem, Item};
use crate::lane::Batch;
use crate::stop::Stop;
use crate::targets::{Failure, Fault, Receipt, Response, Target};

/// Initial and maximum retry delay. The delay doubles after each retry.
const BACKOFF: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(10)];
/// Number of consecutive rejections after which a lane pauses. The limit doubles with each retry, so that valid events
/// after a long series of invalid ones are eventually reached.
const STREAK_MAX: usize = 16;
/// Approximate size of the fields that a target adds to an event's topic and payload.
const OVERHEAD_BYTES: usize = 256;
/// How long to keep a request size limit that was only inferred from a broken connection, rather than reported by the
/// target.
const GUESS_LIFETIME: Duration = Duration::from_secs(600);

/// Receives the final outcome of each event.
pub trait Outcomes {
    fn stored(&self, items: &[Item<'_>]);
    /// Records that a buffering target has stored events. For such a target, `stored` only means that they are
    /// buffered.
    fn flushed(&self, _: Receipt) {}
    fn rejected(&self, item: &Item<'_>, reason: &str);
    /// Records a failed attempt to write events that will be retried.
    fn failed_attempt(&self);
    /// Returns whether the bridge is stopping, so that a lane must begin no further request.
    fn has_stopped(&self, lane: usize) -> bool;
}

/// An event that the target has rejected, but that has not been dead-lettered yet.
struct Suspect {
    held: HeldItem,
    failure: Failure,
    /// Whether the event will be dead-lettered if the target rejects it once more.
    is_final_attempt: bool,
}

#[derive(Clone, Copy)]
struct SizeLimit {
    bytes: usize,
    expires: Option<Instant>,
}

const UNLIMITED: SizeLimit = SizeLimit { bytes: usize::MAX, expires: None };

pub struct Policy<O> {
    pub target: Box<dyn Target>,
    outcomes: O,
    lane: usize,
    batch: Batch,
    evidence: Arc<Evidence>,
    /// Events to send at the next retry.
    waiting: Vec<HeldItem>,
    /// The request that the next retry repeats first, if the target needs identical retries.
    interrupted: Vec<HeldItem>,
    /// The [routes](crate::template::Route) whose events wait for the next retry.
    blocked: HashSet<String>,
    /// Whether all events wait for the next retry.
    is_paused: bool,
    /// The reason that events are being held.
    hold_reason: Option<String>,
    suspects: Vec<Suspect>,
    /// Time of the oldest unresolved rejection.
    rejecting_since: Option<Instant>,
    /// Number of events rejected since the last successful write. The lane pauses when this reaches `streak_max`.
    streak: usize,
    streak_max: usize,
    /// Round-robin counter for resending rejected events. Each retry resends the oldest event and one other, which this
    /// counter selects.
    retest_count: usize,
    limit: SizeLimit,
    /// The request size limit that was in effect at the last successful write. If lowering the limit does not help, the
    /// lane reverts to this value.
    proven_limit: SizeLimit,
    backoff: Duration,
    retry_at: Option<Instant>,
}

fn weight(item: &Item<'_>) -> usize {
    OVERHEAD_BYTES + item.event.topic.len() + item.event.payload.len()
}

impl<O: Outcomes> Policy<O> {
    pub fn new(target: Box<dyn Target>, outcomes: O, lane: usize, batch: Batch, evidence: Arc<Evidence>) -> Self {
        Self {
            target,
            outcomes,
            lane,
            batch,
            evidence,
            waiting: Vec::new(),
            interrupted: Vec::new(),
            blocked: HashSet::default(),
            is_paused: false,
            hold_reason: None,
            suspects: Vec::new(),
            rejecting_since: None,
            streak: 0,
            streak_max: STREAK_MAX,
            retest_count: 0,
            limit: UNLIMITED,
            proven_limit: UNLIMITED,
            backoff: BACKOFF[0],
            retry_at: None,
        }
    }

    /// Returns when [`deliver`](Self::deliver) must be called again, even without new events.
    pub fn retry_at(&self) -> Option<Instant> {
        let flush_at = self.target.flush_at().filter(|_| !self.is_unavailable());
        self.retry_at.into_iter().chain(flush_at).min()
    }

    /// Returns whether a buffering target has more to send or store, which should precede the next batch.
    pub fn is_flush_due(&self) -> bool {
        !self.is_unavailable() && self.target.flush_at().is_some_and(|due| due <= Instant::now())
    }

    pub fn held(&self) -> impl Iterator<Item = &HeldItem> + Clone {
        self.waiting.iter().chain(&self.interrupted).chain(self.suspects.iter().map(|suspect| &suspect.held))
    }

    fn is_unavailable(&self) -> bool {
        self.is_paused && self.hold_reason.is_some()
    }

    /// Returns the last rejection, if the rejected events could not be dead-lettered promptly.
    fn overdue_rejection(&self) -> Option<&Failure> {
        let is_overdue = self.is_paused || self.rejecting_since.is_some_and(|since| since.elapsed() >= evidence::GRACE);
        self.suspects.last().filter(|_| is_overdue).map(|suspect| &suspect.failure)
    }

    /// Returns why events are held, unless the target has only called a small share of them invalid.
    pub fn hold_reason(&self) -> Option<String> {
        let is_outage = |failure: &&Failure| {
            !matches!(failure.fault, Fault::Content | Fault::Event)
                || self.rejecting_since.is_none_or(|since| !self.evidence.are_small_share(self.waiting.len(), since))
        };
        self.hold_reason.clone().or_else(|| {
            let reason = &self.overdue_rejection().filter(is_outage)?.reason;
            Some(format!(
                "the target rejects nearly all events, so the events are held for retry instead of being \
                 dead-lettered: {reason}"
            ))
        })
    }

    /// Returns whether the target is available but refuses the held events, in which case it may still accept other
    /// topics.
    pub fn is_refusing_topics(&self) -> bool {
        !self.is_unavailable() && (self.hold_reason.is_some() || self.overdue_rejection().is_some())
    }

    /// Sends new events. If a retry is due at `now`, the held events are sent first.
    pub fn deliver(&mut self, items: &[Item<'_>], now: Instant) {
        let is_due = self.retry_at.take_if(|retry_at| *retry_at <= now).is_some();
        if is_due {
            self.resume();
        }
        if !self.interrupted.is_empty() && self.may_send() {
            let request = std::mem::take(&mut self.interrupted);
            self.request(&Vec::from_iter(request.iter().map(HeldItem::item)));
        }
        self.flush(Some(now));
        // If the target has recovered, resend the rejected events first to keep their topics in order.
        let has_recovered = (is_due || self.streak > 0) && self.retest();
        if has_recovered {
            self.resume();
            self.waiting.extend(self.suspects.drain(..).map(|suspect| suspect.held));
        }
        if is_due || has_recovered {
            let waiting = std::mem::take(&mut self.waiting);
            let mut held = Vec::from_iter(waiting.iter().map(HeldItem::item));
            held.sort_by_key(Item::position);
            self.send(&held);
        }
        self.send(items);
        self.resolve_suspects();
        if self.proven_limit.expires.is_some_and(|expires| expires <= now) {
            self.proven_limit = UNLIMITED;
        }
        self.limit = self.proven_limit;
        self.schedule_retry();
    }

    /// Completes what the target has begun to send, and drops all other events, which stay in the log. Returns whether
    /// a receiver has stalled, and may still confirm some at the next call.
    pub fn finish(&mut self, stop: &Arc<Stop>) -> bool {
        let begun = self.target.stop(stop);
        let waiting = std::mem::take(&mut self.waiting);
        let items = Vec::from_iter(waiting.iter().map(HeldItem::item).filter(|item| begun.contains(item.position())));
        self.resume();
        if !items.is_empty() {
            self.request(&items);
        }
        self.flush(None);
        self.is_unavailable() && !begun.is_empty()
    }

    /// Makes a buffering target store what is due at `now`. `None` stores everything, even during a backoff. A failure
    /// pauses the lane, so that the buffers stop growing.
    fn flush(&mut self, now: Option<Instant>) {
        while self.target.flush_at().is_some_and(|due| now.is_none_or(|now| due <= now && !self.is_unavailable())) {
            match self.target.flush() {
                Ok(receipt) => receipt.into_iter().for_each(|receipt| self.outcomes.flushed(receipt)),
                Err(failure) => {
                    (self.is_paused, self.hold_reason) = (true, Some(failure.reason));
                    return;
                }
            }
        }
    }

    fn resume(&mut self) {
        self.blocked.clear();
        (self.is_paused, self.hold_reason, self.streak_max) = (false, None, STREAK_MAX.max(2 * self.streak));
    }

    fn schedule_retry(&mut self) {
        let has_failed_flush = self.is_unavailable() && self.target.flush_at().is_some();
        if self.waiting.is_empty() && self.interrupted.is_empty() && self.suspects.is_empty() && !has_failed_flush {
            self.resume();
            (self.retry_at, self.backoff) = (None, BACKOFF[0]);
        } else if self.retry_at.is_none() {
            self.outcomes.failed_attempt();
            self.retry_at = Some(self.evidence.not_before().max(Instant::now() + self.backoff));
            self.backoff = (2 * self.backoff).min(BACKOFF[1]);
        }
    }

    /// Returns whether the lane may send now.
    fn may_send(&mut self) -> bool {
        if !self.is_paused && Instant::now() < self.evidence.not_before() {
            (self.is_paused, self.hold_reason) =
                (true, Some("waiting for the target's Retry-After delay to elapse".to_owned()));
        }
        !self.is_paused && !self.outcomes.has_stopped(self.lane)
    }

    /// Sends events in as many requests as the limits require, or holds them.
    fn send(&mut self, mut items: &[Item<'_>]) {
        while !items.is_empty() {
            if self.streak >= self.streak_max || !self.may_send() {
                self.is_paused = true;
                return self.waiting.extend(items.iter().map(Item::hold));
            }
            let (request, rest) = items.split_at(self.fitting(items));
            items = rest;
            if self.blocked.is_empty() || self.target.orders_destinations() {
                self.request(request);
            } else {
                let (held, free): (Vec<_>, Vec<_>) =
                    request.iter().copied().partition(|item| self.blocked.contains(item.route().key));
                self.waiting.extend(held.iter().map(Item::hold));
                if !free.is_empty() {
                    self.request(&free);
                }
            }
            // After an outage, the held events can be more than a buffering target may take at once.
            while !items.is_empty() && self.is_flush_due() && !self.outcomes.has_stopped(self.lane) {
                self.flush(Some(Instant::now()));
            }
        }
    }

    /// Returns how many events from the start of `items` fit in one request. The result is at least 1.
    fn fitting(&self, items: &[Item<'_>]) -> usize {
        let (mut payloads, mut weights) = (0, 0);
        let fits = |item: &&Item<'_>| {
            (payloads, weights) = (payloads + item.event.payload.len(), weights + weight(item));
            payloads <= self.batch.bytes && weights <= self.limit.bytes
        };
        self.target.fitting(&items[..items.iter().take(self.batch.events).take_while(fits).count()]).max(1)
    }

    fn request(&mut self, items: &[Item<'_>]) {
        match self.target.send(items) {
            Response::Stored => self.store(items),
            Response::Failed(failure) => match (items, failure.fault) {
                ([first, ..], Fault::Target { .. }) if self.target.needs_identical_retries() => {
                    self.interrupted = items.iter().map(Item::hold).collect();
                    self.block(first, failure);
                }
                ([item], _) => self.hold(item, failure),
                (_, Fault::Target { .. }) => {
                    self.waiting.extend(items.iter().map(Item::hold));
                    self.block(&items[0], failure);
                }
                (_, fault) => self.split(items, fault),
            },
            Response::Each(results) => self.handle_results(items, results),
        }
    }

    /// Handles a response with one result for each event.
    fn handle_results(&mut self, items: &[Item<'_>], results: Vec<Result<(), Failure>>) {
        if results.iter().all(Result::is_ok) {
            return self.store(items);
        }
        let (mut stored, mut invalid, mut to_split, mut split_fault) =
            (Vec::new(), Vec::new(), Vec::new(), Fault::Content);
        for (item, result) in items.iter().zip(results) {
            let Err(failure) = result else {
                stored.push(*item);
                continue;
            };
            match failure.fault {
                Fault::Event => invalid.push((item, failure)),
                Fault::Size | Fault::Content if items.len() > 1 => {
                    to_split.push(*item);
                    split_fault = failure.fault;
                }
                _ => self.hold(item, failure),
            }
        }
        // Other events stored by the same request prove that the target works.
        let is_proven = !stored.is_empty() && stored.len() >= self.evidence.price(invalid.len());
        for (item, failure) in invalid {
            if is_proven { self.outcomes.rejected(item, &failure.reason) } else { self.hold(item, failure) }
        }
        if !stored.is_empty() {
            self.store(&stored);
        }
        if !to_split.is_empty() {
            self.split(&to_split, split_fault);
        }
    }

    fn store(&mut self, items: &[Item<'_>]) {
        self.outcomes.stored(items);
        self.evidence.note_stored(self.lane, items.len());
        (self.streak, self.streak_max, self.proven_limit) = (0, STREAK_MAX, self.limit);
        if self.retry_at.is_none() {
            self.backoff = BACKOFF[0];
        }
    }

    /// Splits a request that failed because of its size or content, and sends both halves.
    fn split(&mut self, items: &[Item<'_>], fault: Fault) {
        if matches!(fault, Fault::Size | Fault::Disconnected) {
            let bytes = self.limit.bytes.min(items.iter().map(weight).sum::<usize>() / 2);
            self.limit =
                SizeLimit { bytes, expires: (fault == Fault::Disconnected).then(|| Instant::now() + GUESS_LIFETIME) };
        }
        if fault != Fault::Destination {
            self.note_rejection();
        }
        let (first, second) = items.split_at(items.len() / 2);
        self.send(first);
        self.send(second);
    }

    /// Holds one event that was not stored.
    fn hold(&mut self, item: &Item<'_>, failure: Failure) {
        if matches!(failure.fault, Fault::Target { .. } | Fault::Destination) {
            self.waiting.push(item.hold());
            self.block(item, failure);
        } else {
            self.note_rejection();
            self.streak += 1;
            self.suspects.push(Suspect { held: item.hold(), failure, is_final_attempt: false });
        }
    }

    /// Pauses the whole lane, or only the event's topic, until the next retry.
    fn block(&mut self, item: &Item<'_>, failure: Failure) {
        if let Fault::Target { retry_after } = failure.fault {
            self.evidence.postpone(retry_after.unwrap_or_default());
            (self.is_paused, self.hold_reason) = (true, Some(failure.reason));
        } else {
            self.blocked.insert(item.route().key.to_owned());
            self.hold_reason.get_or_insert(failure.reason);
        }
    }

    fn note_rejection(&mut self) {
        if self.rejecting_since.is_none() {
            self.rejecting_since = Some(Instant::now());
            self.evidence.note_first_rejection(self.lane);
        }
    }

    /// Resends a rejected event on its own. Returns whether it was stored, or `None` if the target is unavailable.
    fn resend(&mut self, suspect: &mut Suspect) -> Option<bool> {
        if !self.may_send() || self.blocked.contains(suspect.held.item().route().key) {
            return None;
        }
        let alone = &[suspect.held.item()];
        let failure = match self.target.send(alone) {
            Response::Stored => None,
            Response::Failed(failure) => Some(failure),
            Response::Each(results) => results.into_iter().find_map(Result::err),
        };
        match failure {
            None => {
                self.store(alone);
                Some(true)
            }
            Some(failure) if matches!(failure.fault, Fault::Target { .. } | Fault::Destination) => {
                self.block(&suspect.held.item(), failure);
                None
            }
            Some(failure) => {
                suspect.failure = failure;
                Some(false)
            }
        }
    }

    /// Resends up to two rejected events, and returns whether the target stored one of them. The oldest event may be
    /// genuinely invalid, so the others are also tried in rotation.
    fn retest(&mut self) -> bool {
        let mut suspects = std::mem::take(&mut self.suspects);
        self.retest_count += 1;
        let other = (suspects.len() > 1).then(|| 1 + self.retest_count % (suspects.len() - 1));
        let mut candidates = (!suspects.is_empty()).then_some(0).into_iter().chain(other);
        let stored = candidates.find(|index| self.resend(&mut suspects[*index]) == Some(true));
        if let Some(index) = stored {
            suspects.remove(index);
        }
        self.suspects = suspects;
        stored.is_some()
    }

    /// Dead-letters the rejected events if the target is known to be working. Each event is resent first, and is only
    /// dead-lettered if the target rejects it again.
    fn resolve_suspects(&mut self) {
        let Some(since) = self.rejecting_since else { return };
        let count = self.suspects.iter().filter(|suspect| !suspect.is_final_attempt).count();
        self.evidence.note_suspects(self.lane, count);
        if count > 0 && (self.evidence.spend(self.lane, count, since) || self.are_isolated(since)) {
            self.evidence.note_suspects(self.lane, 0);
            self.suspects.iter_mut().for_each(|suspect| suspect.is_final_attempt = true);
        }
        // A pause with no `hold_reason` was caused by the rejection streak, and must not block the confirming resend.
        let was_paused = self.is_paused;
        self.is_paused &= self.hold_reason.is_some();
        for mut suspect in std::mem::take(&mut self.suspects) {
            match suspect.is_final_attempt.then(|| self.resend(&mut suspect)).flatten() {
                Some(true) => {}
                Some(false) => {
                    self.outcomes.rejected(&suspect.held.item(), &suspect.failure.reason);
                    self.backoff = BACKOFF[0];
                }
                None => self.suspects.push(suspect),
            }
        }
        self.is_paused |= was_paused;
        if self.suspects.is_empty() {
            self.rejecting_since = None;
        }
    }

    /// Returns whether the rejections are probably caused by a few invalid events. This check is for low-traffic
    /// bridges, which may have no successful writes to show that the target works.
    fn are_isolated(&mut self, since: Instant) -> bool {
        if since.elapsed() < evidence::GRACE || !self.evidence.are_few() || !self.may_send() {
            return false;
        }
        // If the response did not blame the events, require the target to accept an empty request.
        let is_unclear =
            self.suspects.iter().any(|suspect| matches!(suspect.failure.fault, Fault::Unclear | Fault::Disconnected));
        if is_unclear && self.target.send(&[]) != Response::Stored {
            return false;
        }
        self.evidence.note_unexplained(self.lane);
        true
    }
}
