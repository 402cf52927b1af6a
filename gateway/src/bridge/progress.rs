//! Reports the outcomes of events to the engine, and keeps those that cannot be reported yet.
//!
//! An outcome and its event's delivery can come in either order. A buffering target confirms an event long after it has
//! taken it, and an event that was read ahead is written before the subscription delivers it.
//!
//! - **Threads**: the reader passes in deliveries, and the writers pass in outcomes.
//! - **Overload**: an event that awaits its delivery takes a few bits, plus the reason if it was rejected.
//! - **Invariant**: an event is acked only after the target has confirmed that position in that log, or if the
//!   bridge's `where` leaves it out. All state here may be dropped, at the price of writing events twice.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use eventstream_client::{Event, EventMetadata, EventRef, Handle, LogIds};
use foldhash::HashMap;

use super::selection::Selections;
use crate::config::Bridge;
use crate::item::Item;
use crate::policy::Outcomes;
use crate::positions::{LogPosition, PositionSet, position};
use crate::status::{Status, lock};
use crate::targets::Receipt;

/// Maximum number of ack deadlines that are extended at once, so that the requests fit in the socket buffer.
const EXTEND_BATCH_MAX: usize = 512;

pub struct Progress {
    status: Arc<Status>,
    is_buffering: bool,
    /// Only the reader uses it.
    pub selections: Mutex<Selections>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    ids: Arc<LogIds>,
    engine: Option<Handle>,
    /// Events without an outcome that the subscription has not delivered. For a buffering target, all events without
    /// an outcome.
    taken: PositionSet,
    /// The group's second member, and the events in `taken` that it holds.
    member: Option<Handle>,
    reserved: PositionSet,
    /// Delivered events that have left their lanes but are not acked, by offset.
    unacked: HashMap<u64, Unacked>,
    /// Outcomes that are not reported yet.
    stored: PositionSet,
    rejections: HashMap<LogPosition, String>,
    /// Events that a buffering target has stored since the last socket read began. The client library filters out the
    /// redeliveries of those that were acked earlier.
    just_flushed: PositionSet,
    /// Whether outcomes are kept back, so that the subscription stays at its limit.
    is_withholding: bool,
    /// Whether `stored` can have events that the group has not delivered.
    has_scanned: bool,
}

struct Unacked {
    topic: Box<str>,
    metadata: EventMetadata,
    was_seen_by_keeper: bool,
}

impl Unacked {
    fn event(&self) -> EventRef<'_> {
        EventRef { topic: &self.topic, payload: &[], metadata: &self.metadata }
    }
}

impl State {
    fn has(&self, item: &Item<'_>) -> bool {
        self.ids.at(item.offset()).is_some_and(|log| item.is_from(log))
    }

    fn keep_unacked(&mut self, event: EventRef<'_>) {
        let unacked = Unacked { topic: event.topic.into(), metadata: *event.metadata, was_seen_by_keeper: false };
        self.unacked.insert(position(event).1, unacked);
    }
}

impl Progress {
    pub fn new(status: Arc<Status>, bridge: &Bridge) -> Self {
        let selections = Mutex::new(Selections::new(bridge));
        Self { status, is_buffering: bridge.target.is_buffering(), selections, state: Mutex::default() }
    }

    /// Removes and returns the events that the bridge does not select.
    fn take_unselected<'e>(&self, events: &mut Vec<EventRef<'e>>) -> Vec<EventRef<'e>> {
        let is_filtered = !self.status.filters_in_gateway.load(Ordering::Relaxed);
        let mut selections = lock(&self.selections);
        events.extract_if(.., |event| !selections.has(*event, is_filtered)).collect()
    }

    /// Returns the fields in `where` that no event has had.
    pub fn unseen_fields(&self, now: Instant) -> Vec<String> {
        lock(&self.selections)
            .current
            .selector
            .iter()
            .flat_map(|selector| selector.condition.watch.overdue(now))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn ack(&self, engine: Option<&Handle>, events: &[EventRef<'_>]) {
        if let Some(engine) = engine.filter(|_| !events.is_empty()) {
            self.status.log_report_error(engine.ack(events));
        }
    }

    fn reject(&self, state: &State, event: EventRef<'_>, reason: &str) {
        if let Some(engine) = &state.engine {
            self.status.log_report_error(engine.reject(&event.to_event(), reason));
        }
    }

    /// Starts to track a new connection. Unless it `continues` the log, positions may now refer to other events.
    pub fn switch_to(&self, ids: Arc<LogIds>, engine: Handle, continues: bool) {
        let state = &mut *self.lock();
        if !continues {
            *state = State::default();
        }
        (state.ids, state.engine) = (ids, Some(engine));
        state.unacked.clear();
    }

    pub fn set_member(&self, member: Option<Handle>) {
        let state = &mut *self.lock();
        (state.member, state.reserved) = (member, PositionSet::default());
    }

    /// Returns whether the second member holds events that are still being written.
    pub fn has_reserved(&self) -> bool {
        !self.lock().reserved.is_empty()
    }

    /// Forgets the recently stored events. Must be called before each read from the engine's socket.
    pub fn forget_stored(&self) {
        self.lock().just_flushed = PositionSet::default();
        self.status.lanes.iter().for_each(|lane| lane.forget_stored());
    }

    /// Handles events that the engine has delivered to the group or durable subscription, and keeps those that must be
    /// written. They `are_reserved` if they came through the second subscription.
    pub fn accept(&self, events: &mut Vec<EventRef<'_>>, are_reserved: bool) {
        let unselected = self.take_unselected(events);
        self.status.filtered.fetch_add(unselected.len() as u64, Ordering::Relaxed);
        let (state, mut stored) = (&mut *self.lock(), Vec::new());
        events.retain(|&event| {
            let position = position(event);
            if state.stored.remove(position) || (event.delivery_count > 1 && state.just_flushed.contains(position)) {
                state.unacked.remove(&position.1);
                stored.push(event);
                false
            } else if are_reserved {
                // Only the connection that holds an event can reject it, so a rejection waits for its redelivery.
                if state.rejections.contains_key(&position) {
                    return false;
                }
                state.reserved.insert(position);
                state.taken.insert(position)
            } else if let Some(reason) = state.rejections.remove(&position) {
                state.unacked.remove(&position.1);
                self.reject(state, event, &reason);
                false
            } else if self.is_buffering {
                state.keep_unacked(event);
                state.taken.insert(position)
            } else {
                state.reserved.remove(position);
                !state.taken.remove(position)
            }
        });
        self.ack(
            if are_reserved { &state.member } else { &state.engine }.as_ref(),
            &[&stored[..], &unselected].concat(),
        );
        if are_reserved {
            // A scan must still skip them.
            stored.into_iter().for_each(|event| _ = state.stored.insert(position(event)));
        }
        if self.is_buffering {
            // `taken` has already filtered the redeliveries, and each event in it needs an outcome from the lane.
            self.status.lanes.iter().for_each(|lane| lane.forget_stored());
        }
    }

    /// Keeps those events from a scan of the log that no earlier scan has taken.
    pub fn accept_scanned(&self, events: &mut Vec<EventRef<'_>>) {
        self.take_unselected(events);
        let state = &mut *self.lock();
        events.retain(|&event| {
            let position = position(event);
            !state.stored.contains(position)
                && !state.rejections.contains_key(&position)
                && state.taken.insert(position)
        });
        state.has_scanned |= !events.is_empty();
    }

    /// Returns an upper bound of the stored events that a scan has read, and that could not be acked.
    pub fn scanned_unacked_count(&self) -> u64 {
        let state = self.lock();
        if state.has_scanned { state.stored.len() } else { 0 }
    }

    /// Drops the outcomes of events that the subscription has passed without delivering them, because another gateway
    /// got them or they were already acked. The subscription must have caught up with all events that were read ahead.
    pub fn forget_undelivered(&self) {
        let state = &mut *self.lock();
        if state.taken.is_empty() && state.unacked.is_empty() {
            (state.stored, state.rejections, state.has_scanned) = Default::default();
        }
    }

    pub fn has_unreported(&self) -> bool {
        let state = self.lock();
        self.is_buffering && !(state.stored.is_empty() && state.rejections.is_empty())
    }

    pub fn rejection_count(&self) -> usize {
        self.lock().rejections.len()
    }

    /// Returns the number of events that count towards the subscription's `max_in_flight`.
    pub fn in_flight(&self) -> usize {
        let state = self.lock();
        let in_lanes = if self.is_buffering { 0 } else { self.status.unsettled().saturating_sub(state.taken.len()) };
        in_lanes as usize + state.unacked.len()
    }

    /// Starts or stops keeping outcomes back. Stopping reports them.
    pub fn withhold(&self, is_withholding: bool) {
        let state = &mut *self.lock();
        if std::mem::replace(&mut state.is_withholding, is_withholding) && !is_withholding {
            self.report_unacked(state);
        }
    }

    fn report_unacked(&self, state: &mut State) {
        let State { unacked, stored, rejections, .. } = state;
        let settled = Vec::from_iter(unacked.extract_if(|_, unacked| {
            stored.remove(position(unacked.event())) || rejections.contains_key(&position(unacked.event()))
        }));
        let mut events = Vec::from_iter(settled.iter().map(|(_, unacked)| unacked.event()));
        events.retain(|&event| {
            let reason = state.rejections.remove(&position(event));
            reason.inspect(|reason| self.reject(state, event, reason)).is_none()
        });
        self.ack(state.engine.as_ref(), &events);
    }

    /// Extends the ack deadlines of the events that were already held at the previous call.
    pub fn extend_deadlines(&self) {
        let mut state = self.lock();
        let Some(engine) = state.engine.clone() else { return };
        let long_unacked = state.unacked.values_mut().filter_map(|unacked| {
            std::mem::replace(&mut unacked.was_seen_by_keeper, true).then(|| unacked.event().to_event())
        });
        let mut held: Vec<Event> = long_unacked.collect();
        let ids = state.ids.clone();
        drop(state);
        // For a buffering target, `unacked` includes the events in the lanes.
        for lane in self.status.lanes.iter().filter(|_| !self.is_buffering) {
            lane.held_long(|log, event| {
                held.extend((ids.at(position(event).1) == Some(log)).then(|| event.to_event()))
            });
        }
        let events = Vec::from_iter(&held);
        if let Err(error) = events.chunks(EXTEND_BATCH_MAX).try_for_each(|some| engine.working(some)) {
            tracing::warn!(bridge = self.status.name, %error, "cannot extend the ack deadline of held events");
        }
    }
}

impl Outcomes for Arc<Progress> {
    fn stored(&self, items: &[Item<'_>]) {
        items.iter().for_each(|item| item.mark_stored());
        self.status
            .held_bytes
            .fetch_sub(items.iter().map(|item| item.event.payload.len() as u64).sum(), Ordering::Relaxed);
        if self.is_buffering {
            return;
        }
        let (state, mut events, mut reserved) = (&mut *self.lock(), Vec::with_capacity(items.len()), Vec::new());
        self.status.delivered.fetch_add(items.len() as u64, Ordering::Relaxed);
        for item in items {
            // Events that the engine's log no longer has are not acked, because other events have their positions.
            if !state.has(item) {
                continue;
            }
            if state.taken.remove(item.position()) {
                state.stored.insert(item.position());
                reserved.extend(state.reserved.remove(item.position()).then_some(item.event));
            } else if state.is_withholding {
                state.stored.insert(item.position());
                state.keep_unacked(item.event);
            } else {
                events.push(item.event);
            }
        }
        self.ack(state.engine.as_ref(), &events);
        self.ack(state.member.as_ref(), &reserved);
    }

    fn flushed(&self, mut receipt: Receipt) {
        let state = &mut *self.lock();
        let count = receipt.positions.len();
        receipt.positions.retain(|offset| state.ids.at(offset) == Some(&receipt.log));
        // After a retry, an event can be on two receipts.
        let new_count = count - receipt.positions.len() + state.taken.remove_all(&receipt.positions);
        self.status.delivered.fetch_add(new_count, Ordering::Relaxed);
        state.stored.insert_all(&receipt.positions);
        state.just_flushed.insert_all(&receipt.positions);
        self.report_unacked(state);
    }

    fn rejected(&self, item: &Item<'_>, reason: &str) {
        item.mark_rejected();
        self.status.held_bytes.fetch_sub(item.event.payload.len() as u64, Ordering::Relaxed);
        let state = &mut *self.lock();
        self.status.note_rejected(item, reason);
        if !state.has(item) {
            return;
        }
        state.reserved.remove(item.position());
        if !state.taken.remove(item.position()) && !self.is_buffering {
            state.keep_unacked(item.event);
        }
        match if state.is_withholding { None } else { state.unacked.remove(&item.offset()) } {
            Some(unacked) => self.reject(state, unacked.event(), reason),
            None => _ = state.rejections.insert(item.position(), reason.to_owned()),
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

    #[test]
    fn a_redelivery_that_was_read_before_its_ack_is_not_new() {
        let bridge = "{name: a, filter: a, target: {syslog: {address: 'a:1', transport: tcp}}}";
        let config = Config::parse(&format!("engine: {{address: 'a:1'}}\nbridges: [{bridge}]")).unwrap();
        let progress = Progress::new(Arc::default(), &config.bridges[0]);
        let items = [0, 1].map(|offset| item_with(offset, "a", b"", |parts| parts.event.delivery_count = 2));
        progress.lock().just_flushed.insert(items[0].position());
        let mut events = Vec::from_iter(items.map(|item| item.event));
        progress.accept(&mut events, false);
        assert_eq!(Vec::from_iter(events.into_iter().map(position)), [items[1].position()]);
    }
}
