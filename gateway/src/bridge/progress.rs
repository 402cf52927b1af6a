//! Reports the outcomes of events to the engine, and keeps those that cannot be reported yet.
//!
//! An outcome and its event's delivery can come in either order. A buffering target confirms an event long after it has
//! taken it, and an event that was read ahead is written before the subscription delivers it. The engine also delivers
//! events again after a restart or a timeout, but the lanes get each only once.
//!
//! - **Threads**: the reader passes in deliveries, and the writers pass in outcomes.
//! - **Overload**: an event takes a few bits. Only a rejected one has an entry of its own.
//! - **Invariant**: an event is acked only after the target has confirmed that position in that log, or if the
//!   bridge's `where` leaves it out. All state here may be dropped, at the price of writing events twice.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_client::{Event, EventRef, Handle, LogIds};
use foldhash::HashMap;

use super::selection::Selections;
use crate::config::Bridge;
use crate::item::{Item, READ_AHEAD_SUB};
use crate::policy::Outcomes;
use crate::positions::{LogPosition, PositionSet, position};
use crate::status::Status;
use crate::sync::lock;
use crate::targets::Receipt;

/// Maximum number of ack deadlines that are extended at once, so that the requests fit in the socket buffer.
const EXTEND_BATCH_MAX: usize = 512;
/// Minimum time for which an ack is remembered. A killed engine loses those since its last save.
const ACK_LIFETIME: Duration = Duration::from_secs(5);

pub struct Progress {
    status: Arc<Status>,
    is_buffering: bool,
    /// Whether the target confirms events only on receipts.
    has_receipts: bool,
    in_flight_max: u64,
    /// Only the reader uses it.
    pub selections: Mutex<Selections>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    ids: Arc<LogIds>,
    engine: Option<Handle>,
    /// The events that the lanes have got, until their outcome.
    taken: PositionSet,
    /// The events that the subscription has delivered, until their outcome is reported.
    unacked: PositionSet,
    /// The group's second member, and the events in `taken` that it holds.
    member: Option<Handle>,
    reserved: PositionSet,
    /// Outcomes that are not reported yet.
    stored: PositionSet,
    rejections: HashMap<LogPosition, (Event, String)>,
    /// The latest acks, which the engine may have missed. The first set replaces the second once it is old and
    /// has `max_in_flight` events.
    acked: [PositionSet; 2],
    replaced_at: Option<Instant>,
    /// The latest arrival time of a delivered event, and the same for the earlier connections.
    newest_time_ns: u64,
    earlier_time_ns: u64,
    /// Whether outcomes are kept back, so that the subscription stays at its limit.
    is_withholding: bool,
    /// Whether `stored` can have events that the group has not delivered.
    has_scanned: bool,
}

impl State {
    /// Removes and returns the `positions` whose rejections are not reported yet.
    fn take_rejected(&self, positions: &mut PositionSet) -> PositionSet {
        let candidates = positions.iter().take_while(|_| !self.rejections.is_empty());
        let rejected = candidates.filter(|position| self.rejections.contains_key(position)).collect();
        positions.remove_all(&rejected)
    }

    /// Keeps one copy of each of the `open` events that the lanes do not have yet.
    fn take(&mut self, mut open: PositionSet, events: &mut Vec<EventRef<'_>>) {
        open.remove_all(&self.taken.intersection(&open));
        self.taken.insert_all(&open);
        if open.len() < events.len() as u64 {
            events.retain(|event| open.remove(position(*event)));
        }
    }
}

impl Progress {
    pub fn new(status: Arc<Status>, bridge: &Bridge) -> Self {
        Self {
            status,
            is_buffering: bridge.target.delivery().is_buffering,
            has_receipts: bridge.target.delivery().is_buffering || bridge.target.is_file(),
            in_flight_max: bridge.in_flight() as u64,
            selections: Mutex::new(Selections::new(bridge)),
            state: Mutex::default(),
        }
    }

    /// Removes and returns the events that the bridge does not select.
    fn take_unselected<'e>(&self, events: &mut Vec<EventRef<'e>>) -> Vec<EventRef<'e>> {
        let is_filtered = !self.status.filters_in_gateway.load(Ordering::Relaxed);
        let mut selections = lock(&self.selections);
        events.extract_if(.., |event| !selections.has(*event, is_filtered)).collect()
    }

    /// Returns the fields in `where` that no event has had.
    pub fn unseen_fields(&self, now: Instant) -> Vec<String> {
        let selections = lock(&self.selections);
        selections.current.selector.iter().flat_map(|selector| selector.condition.watch.overdue(now)).collect()
    }

    fn send_acks(&self, engine: Option<&Handle>, ids: &LogIds, positions: &PositionSet) {
        if let Some(engine) = engine.filter(|_| !positions.is_empty()) {
            self.status.log_report_error(engine.done_at(ids, positions.iter().map(|(_, offset)| offset)));
        }
    }

    /// Acks events that the subscription has delivered.
    fn ack(&self, state: &mut State, positions: &PositionSet) {
        state.unacked.remove_all(positions);
        state.stored.remove_all(positions);
        if state.acked[0].len() >= self.in_flight_max && state.replaced_at.is_none_or(|at| at.elapsed() > ACK_LIFETIME)
        {
            (state.acked[1], state.replaced_at) = (std::mem::take(&mut state.acked[0]), Some(Instant::now()));
        }
        state.acked[0].insert_all(positions);
        self.send_acks(state.engine.as_ref(), &state.ids, positions);
    }

    fn report_rejection(&self, state: &mut State, position: LogPosition) {
        state.unacked.remove(position);
        if let Some(((event, reason), engine)) = state.rejections.remove(&position).zip(state.engine.as_ref())
            && let Some(log) = state.ids.at(position.1)
        {
            // The target may have rejected a copy from before a move, whose number the subscription would ignore.
            let event = Event { sub: READ_AHEAD_SUB, ..event };
            self.status.log_report_error(engine.for_log(log.clone()).reject(&event, &reason));
        }
    }

    /// Starts to track a new connection, and forgets the positions that now refer to other events, or all of them
    /// after a move.
    pub fn switch_to(&self, ids: Arc<LogIds>, engine: Handle) {
        let state = &mut *lock(&self.state);
        let earlier = std::mem::replace(&mut state.ids, ids.clone());
        let is_same = |(_, offset): &LogPosition| ids.has_same_event(&earlier, *offset);
        for set in [&mut state.taken, &mut state.unacked, &mut state.stored].into_iter().chain(&mut state.acked) {
            *set = set.iter().filter(is_same).collect();
        }
        state.rejections.retain(|position, _| is_same(position));
        (state.engine, state.earlier_time_ns) = (Some(engine), state.newest_time_ns);
        if self.is_buffering {
            state.unacked = PositionSet::default();
        }
    }

    /// Takes over the acks of a reader that has stopped.
    pub fn inherit(&self, earlier: &Self) {
        let State { ids, acked, newest_time_ns, .. } = std::mem::take(&mut *lock(&earlier.state));
        *lock(&self.state) =
            State { ids, acked, newest_time_ns, replaced_at: Some(Instant::now()), ..State::default() };
    }

    pub fn set_member(&self, member: Option<Handle>) {
        let state = &mut *lock(&self.state);
        (state.member, state.reserved) = (member, PositionSet::default());
    }

    /// Returns whether the second member holds events that are still being written.
    pub fn has_reserved(&self) -> bool {
        !lock(&self.state).reserved.is_empty()
    }

    /// Handles events that the engine has delivered to the group or durable subscription, and keeps those that must be
    /// written. They `are_reserved` if they came through the second subscription.
    pub fn accept(&self, events: &mut Vec<EventRef<'_>>, are_reserved: bool) {
        let mut finished = PositionSet::of(&self.take_unselected(events));
        let state = &mut *lock(&self.state);
        let is_unacked = |position: &LogPosition| state.acked.iter().all(|acked| !acked.contains(*position));
        self.status.filtered.fetch_add(finished.iter().filter(is_unacked).count() as u64, Ordering::Relaxed);
        // A cluster that was restored from a snapshot gives the same positions to new events.
        let old = events.iter().filter(|it| it.delivery_count > 1 || it.received_time_ns <= state.earlier_time_ns);
        let oldest = state.acked.iter().chain([&state.taken]).filter_map(PositionSet::first).min();
        if old.clone().any(|event| event.delivery_count == 1 && Some(position(*event)) < oldest) {
            // The group has been reset, so the operator wants all events again.
            state.acked = Default::default();
        }
        let old = old.copied().map(position).collect();
        state.acked.iter().for_each(|acked| finished.insert_all(&acked.intersection(&old)));
        state.newest_time_ns = events.iter().map(|it| it.received_time_ns).fold(state.newest_time_ns, u64::max);
        let mut open = PositionSet::of(events);
        finished.insert_all(&state.stored.intersection(&open));
        open.remove_all(&finished);
        let rejected = state.take_rejected(&mut open);
        if are_reserved {
            // Only the first member can reject events, and a scan must still skip those in `stored`.
            state.reserved.insert_all(&open);
            state.unacked.remove_all(&finished);
            self.send_acks(state.member.as_ref(), &state.ids, &finished);
        } else {
            state.reserved.remove_all(&open);
            state.unacked.insert_all(&open);
            rejected.iter().for_each(|position| self.report_rejection(state, position));
            self.ack(state, &finished);
        }
        state.take(open, events);
    }

    /// Keeps those events from a scan of the log that no earlier scan has taken.
    pub fn accept_scanned(&self, events: &mut Vec<EventRef<'_>>) {
        self.take_unselected(events);
        let (state, mut open) = (&mut *lock(&self.state), PositionSet::of(events));
        open.remove_all(&state.stored.intersection(&open));
        state.take_rejected(&mut open);
        state.take(open, events);
        state.has_scanned |= !events.is_empty();
    }

    /// Returns an upper bound of the stored events that a scan has read, and that could not be acked.
    pub fn scanned_unacked_count(&self) -> u64 {
        let state = lock(&self.state);
        if state.has_scanned { state.stored.len() } else { 0 }
    }

    /// Drops the outcomes of events that the subscription has passed without delivering them, because another gateway
    /// got them or they were already acked. The subscription must have caught up with all events that were read ahead.
    pub fn forget_undelivered(&self) {
        let state = &mut *lock(&self.state);
        if state.taken.len() == state.unacked.len() {
            (state.stored, state.rejections, state.has_scanned) = Default::default();
        }
    }

    pub fn has_unreported(&self) -> bool {
        let state = lock(&self.state);
        self.is_buffering && !(state.stored.is_empty() && state.rejections.is_empty())
    }

    pub fn rejection_count(&self) -> usize {
        lock(&self.state).rejections.len()
    }

    /// Returns the number of events that count towards the subscription's `max_in_flight`.
    pub fn in_flight(&self) -> usize {
        lock(&self.state).unacked.len() as usize
    }

    /// Starts or stops keeping outcomes back. Stopping reports them.
    pub fn withhold(&self, is_withholding: bool) {
        let state = &mut *lock(&self.state);
        if std::mem::replace(&mut state.is_withholding, is_withholding) && !is_withholding {
            state.take_rejected(&mut state.unacked.clone()).iter().for_each(|it| self.report_rejection(state, it));
            let withheld = state.stored.intersection(&state.unacked);
            self.ack(state, &withheld);
        }
    }

    /// Extends the ack deadlines of the events that are still held, of those that the previous call has returned.
    pub fn extend_deadlines(&self, previous: &PositionSet) -> PositionSet {
        let state = lock(&self.state);
        let (held, ids) = (state.unacked.clone(), state.ids.clone());
        let Some(engine) = state.engine.clone() else { return held };
        drop(state);
        let offsets = Vec::from_iter(held.intersection(previous).iter().map(|(_, offset)| offset));
        let extend = |some: &[u64]| engine.working_at(&ids, some.iter().copied());
        if let Err(error) = offsets.chunks(EXTEND_BATCH_MAX).try_for_each(extend) {
            tracing::warn!(bridge = self.status.name, %error, "cannot extend the ack deadline of held events");
        }
        held
    }

    /// Acks stored events as far as possible. Returns how many of them were not known to be stored.
    fn settle(&self, Receipt { log, positions }: Receipt) -> u64 {
        let state = &mut *lock(&self.state);
        // Events that the engine's log no longer has are not acked, because other events have their positions.
        let current = positions.iter().filter(|(_, offset)| state.ids.at(*offset) == Some(&log)).collect();
        let new = state.taken.remove_all(&current);
        state.stored.insert_all(&new);
        let reserved = state.reserved.remove_all(&new);
        self.send_acks(state.member.as_ref(), &state.ids, &reserved);
        if !state.is_withholding {
            let delivered = state.unacked.intersection(&new);
            self.ack(state, &delivered);
        }
        positions.len() - current.len() + new.len()
    }
}

impl Outcomes for Arc<Progress> {
    fn stored(&self, items: &[Item<'_>]) {
        self.status.held_bytes.fetch_sub(items.iter().map(|it| it.event.payload.len() as u64).sum(), Ordering::Relaxed);
        for run in items.chunk_by(|first, next| next.is_from(first.log)).filter(|_| !self.has_receipts) {
            self.status.delivered.fetch_add(run.len() as u64, Ordering::Relaxed);
            self.settle(Receipt { log: run[0].log.clone(), positions: run.iter().map(Item::position).collect() });
        }
    }

    fn flushed(&self, receipt: Receipt) {
        // After a retry, an event can be on two receipts.
        self.status.delivered.fetch_add(self.settle(receipt), Ordering::Relaxed);
    }

    fn rejected(&self, item: &Item<'_>, reason: &str) {
        self.status.held_bytes.fetch_sub(item.event.payload.len() as u64, Ordering::Relaxed);
        let state = &mut *lock(&self.state);
        self.status.note_rejected(item, reason);
        let position = item.position();
        if state.ids.at(item.offset()).is_some_and(|log| item.is_from(log)) && state.taken.remove(position) {
            state.reserved.remove(position);
            state.rejections.insert(position, (EventRef { payload: &[], ..item.event }.to_event(), reason.to_owned()));
            if !state.is_withholding && state.unacked.contains(position) {
                self.report_rejection(state, position);
            }
        }
    }

    fn failed_attempt(&self) {
        self.status.failed_attempts.fetch_add(1, Ordering::Relaxed);
    }

    fn has_stopped(&self, lane: usize) -> bool {
        self.status.lanes[lane].has_stopped()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::item::tests::item_with;

    fn progress(target: &str) -> Arc<Progress> {
        let bridge = format!("{{name: a, filter: a, target: {{syslog: {{address: 'a:1', transport: {target}}}}}}}");
        let config = Config::parse(&format!("engine: {{address: 'a:1'}}\nbridges: [{bridge}]")).unwrap();
        Arc::new(Progress::new(Arc::default(), &config.bridges[0]))
    }

    /// Delivers events that arrived at `time_ns`, and returns the offsets of those that go to the lanes.
    fn deliver(progress: &Progress, offsets: &[u64], time_ns: u64) -> Vec<u64> {
        let event = |offset: &u64| item_with(*offset, "a", b"", |parts| parts.event.received_time_ns = time_ns).event;
        lock(&progress.state).earlier_time_ns = 1;
        let mut events = offsets.iter().map(event).collect();
        progress.accept(&mut events, false);
        events.iter().flat_map(|event| event.offset).collect()
    }

    #[test]
    fn a_redelivery_is_new_only_if_its_position_has_another_event() {
        for transport in ["tcp", "relp"] {
            let progress = progress(transport);
            assert_eq!(deliver(&progress, &[0, 2, 4, 4], 1), [0, 2, 4], "{transport}");
            let stored = lock(&progress.state).taken.remove_all(&PositionSet::from_iter([(3, 0), (3, 2)]));
            progress.ack(&mut lock(&progress.state), &stored);
            assert_eq!((deliver(&progress, &[0, 2, 4, 6], 1), progress.in_flight()), (vec![6], 2), "{transport}");
            assert_eq!(deliver(&progress, &[2], 2), [2], "{transport}: a later event has the position");
            lock(&progress.state).acked[0] = PositionSet::from_iter([(3, 10)]);
            assert_eq!(deliver(&progress, &[1, 10], 1), [1, 10], "{transport}: the group starts over");
        }
    }
}
