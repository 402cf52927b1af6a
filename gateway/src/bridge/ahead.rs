//! Reads beyond `max_in_flight` when events that cannot be acked yet have used it up. Either the target refuses their
//! topics, or it is a buffering target that confirms them later.
//!
//! A *pass* reads through a second subscription, and leaves the events of refused topics in the log. It has two steps:
//!
//! 1. For refused topics, it joins the consumer group as a second member with the largest limit. The engine then gives
//!    these events to no other gateway. The first member is kept at its limit, so that the events arrive in order.
//! 2. Beyond that limit, and for a buffering target, it scans the log outside the group. Nothing reserves these events,
//!    so the scan stops when a [`Cursor`] detects another gateway.
//!
//! An event that is rejected during a pass becomes a dead letter only when the group's position reaches it. Events that
//! were read before their topic was refused stay in memory, up to eight times the bridge's limits.
//!
//! - **Thread**: the reader thread.
//! - **Overload**: a pass pauses while the lanes are full.
//! - **Invariant**: once a pass skips an event, it skips all later events on that topic, so topics stay in order.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_client::{
    Endpoint, EventMetadata, EventRef, Handle, LogIds, Position, Start, Subscriber, Subscription,
};
use eventstream_protocol::FOLLOWED_STREAM_SHIFT;
use eventstream_text::throttle::Throttle;
use foldhash::HashSet;

use super::cursor::Cursor;
use super::nodes::subscription;
use super::progress::Progress;
use super::router::Router;
use super::{BUSY_POLL_TIMEOUT, IDLE_PAUSE};
use crate::config::{self, IN_FLIGHT_MAX};
use crate::item::{Events, READ_AHEAD_SUB};
use crate::lane::Refused;
use crate::positions::{PositionSet, position};
use crate::status::Status;
use crate::sync::lock;

/// How long the engine may be unreachable before a second subscription is closed.
const GIVE_UP_AFTER: Duration = Duration::from_secs(1);
/// How long an idle second subscription is left unread. Each look costs a wakeup.
const SCAN_PAUSE: Duration = Duration::from_millis(40);
/// Delay before a failed subscription is opened again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long a second member stays for the events that are being written. The engine then gives them to any gateway.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The engine's longest ack timeout. The second member does not extend the deadlines of the events that it skips.
const ACK_WAIT_MAX_MS: u32 = 86_400_000;
/// Lower bound on the payload bytes that a reader may buffer. With small batches, one blocked topic would otherwise
/// fill the buffer and stall the other topics immediately.
const HELD_BYTES_MIN: usize = 8 << 20;
/// Lower bound for each event in flight. Events beyond the byte limit wait in the socket, where they can time out.
const HELD_BYTES_PER_EVENT: usize = 512;
/// Cap on buffered events from refused topics, as a multiple of the [`Limits`]. Such events accumulate because some are
/// read before the target first refuses their topic.
const REFUSED_FACTOR_MAX: usize = 8;
/// Lower bound on that cap. Also the number of rejections that may await their events' delivery.
const BACKLOG_MAX: usize = 65_536;
/// Minimum number of deliveries that are checked for signs of another gateway.
const RECENT_MIN: usize = 1024;

/// Time after its check within which a reload is applied, unless the engine has refused it.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The fingerprints of the bridges that a reload is about to replace, each with the time of its check.
static SUSPENDED: Mutex<Vec<(u64, Instant)>> = Mutex::new(Vec::new());

/// Keeps only these bridges from reading ahead, because the engine cannot stop a scan at the boundary of their edit.
pub fn suspend_scans(fingerprints: impl IntoIterator<Item = u64>) {
    *lock(&SUSPENDED) = fingerprints.into_iter().map(|it| (it, Instant::now())).collect();
}

/// The number of events, and of payload bytes, that a reader's subscription may fill the lanes with.
#[derive(Clone, Copy)]
pub struct Limits {
    pub count: usize,
    pub bytes: usize,
}

impl Limits {
    pub fn of(config: &config::Bridge) -> Self {
        // Two batches per lane: one in flight and one being filled.
        let (count, bytes) = (config.in_flight(), 2 * config.lanes() * config.batch().bytes);
        Self { count, bytes: bytes.max(HELD_BYTES_MIN.min(config.memory_bytes / 4)).max(count * HELD_BYTES_PER_EVENT) }
    }
}

/// A second subscription.
struct Source {
    subscriber: Subscriber,
    /// The index of the scanned stream, or `None` for the second member, which receives all streams.
    stream: Option<usize>,
    idle_until: Instant,
    /// The events of the last read for which the lanes had no capacity.
    unread: Events,
}

#[derive(Default)]
struct Pass {
    sources: Vec<Source>,
    skipped_topics: HashSet<String>,
    skipped_count: usize,
    /// Whether the pass has reached its second step.
    is_scanning: bool,
    /// Whether a scan has begun before a boundary.
    is_wide: bool,
    /// The deadline for the last writes, once the pass is over.
    close_at: Option<Instant>,
}

pub struct ReadAhead<'a> {
    config: &'a config::Bridge,
    pub endpoint: &'a Endpoint,
    status: &'a Status,
    progress: &'a Progress,
    limits: Limits,
    /// Number of deliveries that a cursor remembers.
    recent_max: usize,
    ids: Arc<LogIds>,
    stream: String,
    /// One cursor for each stream. There are several if the topics have moved.
    cursors: Vec<Cursor>,
    pass: Option<Pass>,
    retry_at: Instant,
    sharing_log: Throttle<600>,
}

fn stream_index(event: EventRef<'_>) -> usize {
    (position(event).1 >> FOLLOWED_STREAM_SHIFT) as usize
}

fn cursor_of<'c>(cursors: &'c mut Vec<Cursor>, event: EventRef<'_>) -> &'c mut Cursor {
    let index = stream_index(event);
    if cursors.len() <= index {
        cursors.resize_with(index + 1, Cursor::default);
    }
    &mut cursors[index]
}

impl<'a> ReadAhead<'a> {
    pub fn new(config: &'a config::Bridge, endpoint: &'a Endpoint, status: &'a Status, progress: &'a Progress) -> Self {
        let (ids, stream, cursors, pass, sharing_log) = Default::default();
        let (limits, retry_at) = (Limits::of(config), Instant::now());
        let recent_max = if config.is_exclusive() { 0 } else { RECENT_MIN.max(2 * limits.count) };
        Self {
            config,
            endpoint,
            status,
            progress,
            limits,
            recent_max,
            ids,
            stream,
            cursors,
            pass,
            retry_at,
            sharing_log,
        }
    }

    /// Adopts the subscription's new log ids. Drops all state if its positions may now refer to other events.
    pub fn switch_to(&mut self, ids: Arc<LogIds>, stream: String, engine: Handle) {
        if let Some(from) = self.ids.log().filter(|from| Some(*from) != ids.log()) {
            tracing::warn!(
                bridge = self.config.name,
                from,
                to = ids.log(),
                "the engine has a different event log, either because it is another node or because its data \
                 directory was replaced; the bridge will resume from the group's position in the new log, or from \
                 `start` if the group has no position"
            );
        }
        let newest = self.cursors.iter().filter_map(Cursor::newest).max();
        let continues = ids.continues(&self.ids, newest.map(|(_, offset)| offset));
        self.progress.switch_to(ids.clone(), engine);
        self.close();
        self.cursors.retain(|_| continues);
        self.cursors.iter_mut().for_each(Cursor::note_reconnected);
        (self.ids, self.stream, self.retry_at) = (ids, stream, Instant::now());
    }

    /// Records events from the bridge's own subscription.
    pub fn note_delivered(&mut self, events: &[EventRef<'_>]) {
        if self.pass.is_none() && self.has_caught_up() && events.is_empty() {
            self.progress.forget_undelivered();
        }
        for run in events.chunk_by(|first, next| stream_index(*first) == stream_index(*next)) {
            cursor_of(&mut self.cursors, run[0]).note_delivered(run, false, self.recent_max);
        }
        let passed_count = self.cursors.iter_mut().map(Cursor::take_passed_count).sum();
        if !self.config.is_exclusive() {
            self.status.possible_duplicates.fetch_add(passed_count, Ordering::Relaxed);
        }
    }

    fn has_caught_up(&self) -> bool {
        self.cursors.iter().all(Cursor::has_caught_up)
    }

    /// Ends the pass. The engine takes back the skipped events before the subscription gets capacity for newer ones.
    pub fn close(&mut self) {
        if let Some(pass) = self.pass.take() {
            self.progress.set_member(None);
            drop(pass);
            self.cursors.iter_mut().for_each(Cursor::end_pass);
            self.progress.withhold(false);
        }
    }

    /// Passes on the events of one step, if reading ahead is needed. Returns how soon the next step is due, if at all.
    ///
    /// A bridge that `is_removed` must not pass its boundary, at which the engine stops only the group.
    pub fn read(&mut self, is_removed: bool, router: &mut Router<'_>) -> Option<Duration> {
        let refused = Refused::of(&self.status.lanes);
        let is_enabled = self.config.read_ahead || self.config.is_exclusive();
        let is_allowed = is_enabled && !is_removed && self.status.is_subscribed();
        let capacity = if self.config.target.delivery().is_buffering {
            self.buffering_capacity()
        } else {
            self.refused_capacity(&refused)
        };
        // Start a new pass if a skipped topic has recovered, even though another topic may still block the group.
        let is_over = self.pass.as_ref().is_some_and(|pass| {
            pass.close_at.is_some() || pass.skipped_topics.iter().any(|topic| !refused.has_topic(topic))
        });
        let Some(capacity) = capacity.filter(|_| is_allowed && !is_over) else {
            let close_at = *self.pass.as_mut()?.close_at.get_or_insert_with(|| Instant::now() + DRAIN_TIMEOUT);
            if !self.progress.has_reserved() || Instant::now() >= close_at {
                self.close();
            }
            return Some(BUSY_POLL_TIMEOUT);
        };
        if lock(&SUSPENDED)
            .iter()
            .any(|(it, at)| *it == self.config.origin.fingerprint && at.elapsed() < RELOAD_TIMEOUT)
        {
            return Some(IDLE_PAUSE);
        }
        if capacity == 0 || self.progress.rejection_count() > BACKLOG_MAX {
            return Some(if self.status.is_failing() && refused.count == 0 { IDLE_PAUSE } else { BUSY_POLL_TIMEOUT });
        }
        let mut pass = self.pass.take().unwrap_or_default();
        let opened = self.open(&mut pass, &refused);
        let read = self.read_sources(&mut pass, &refused, router, capacity);
        self.pass = Some(pass);
        if read.is_err() {
            self.close();
        }
        let is_busy = opened.and(read).unwrap_or_else(|error| {
            self.retry_at = Instant::now() + RETRY_DELAY;
            tracing::warn!(bridge = self.config.name, error, "cannot read beyond max_in_flight, so events are delayed");
            false
        });
        Some(if is_busy { Duration::ZERO } else { SCAN_PAUSE })
    }

    fn held_bytes(&self) -> usize {
        self.status.held_bytes.load(Ordering::Relaxed) as usize
    }

    /// Returns how many events a buffering target can take, or `None` if the subscription itself can deliver them.
    fn buffering_capacity(&self) -> Option<usize> {
        let is_needed =
            (self.pass.is_some() && !self.has_caught_up()) || self.progress.in_flight() >= self.limits.count;
        // Half of the bytes are left to the subscription, which must be read in order to send acks.
        let is_full = self.status.is_failing() || 2 * self.held_bytes() > self.limits.bytes;
        let count_max = if is_full { 0 } else { 8 * self.config.lanes() * self.config.batch().events };
        is_needed.then(|| count_max.saturating_sub(self.status.lanes.iter().map(|lane| lane.len()).sum()))
    }

    /// Returns how many events of other topics the lanes can take, or `None` unless refused events have half of a limit
    /// and that limit has been reached.
    fn refused_capacity(&self, refused: &Refused) -> Option<usize> {
        let (Limits { count: count_max, bytes: bytes_max }, bytes) = (self.limits, self.held_bytes());
        let count = self.status.unsettled() as usize;
        let is_blocking = 2 * refused.count >= count_max || 2 * refused.payload_bytes >= bytes_max;
        let is_full = refused.count > BACKLOG_MAX.max(REFUSED_FACTOR_MAX * count_max)
            || refused.payload_bytes > REFUSED_FACTOR_MAX * bytes_max
            || bytes > bytes_max + refused.payload_bytes;
        let capacity = if is_full { 0 } else { (count_max + refused.count).saturating_sub(count) };
        (is_blocking && (self.pass.is_some() || count >= count_max || bytes > bytes_max)).then_some(capacity)
    }

    /// Opens the subscriptions that the current step of the pass lacks.
    fn open(&mut self, pass: &mut Pass, refused: &Refused) -> Result<(), String> {
        let is_shared = self.cursors.iter().any(Cursor::is_shared);
        if is_shared {
            pass.sources.retain(|source| source.stream.is_none());
            if pass.is_scanning && self.sharing_log.allows() {
                tracing::warn!(
                    bridge = self.config.name,
                    "another gateway is in the same group, so this one stops reading ahead to avoid duplicates"
                );
            }
        }
        if !pass.is_scanning && !self.config.target.delivery().is_buffering {
            self.progress.withhold(true);
            // A subscription that has stopped at the byte limit has unread events, which a second member would miss.
            let is_at_count_limit = self.progress.in_flight() >= self.limits.count;
            pass.is_scanning = match pass.sources.is_empty() {
                true => !is_at_count_limit && self.held_bytes() > self.limits.bytes,
                false => pass.skipped_count + refused.count + self.progress.rejection_count() >= IN_FLIGHT_MAX,
            };
            if pass.sources.is_empty() && is_at_count_limit {
                let member = subscription(self.config, self.status).max_in_flight(IN_FLIGHT_MAX as u32);
                let joined = self.connect(pass, None, member.ack_wait_ms(ACK_WAIT_MAX_MS).max_deliveries(0));
                // Without a second member, only a scan of the log can pass the held events.
                pass.is_scanning = joined.is_err();
                self.progress.set_member(pass.sources.first().map(|source| source.subscriber.handle()));
            }
            return Ok(());
        }
        pass.is_scanning = true;
        let mut result = Ok(());
        for (index, cursor) in self.cursors.iter().enumerate().filter(|_| !is_shared) {
            let is_open = pass.sources.iter().any(|source| source.stream == Some(index));
            if let Some((epoch, offset)) = cursor.scan_start().filter(|_| !is_open) {
                let start = Start::At(Position { stream: self.stream.clone(), epoch, offset });
                let selection = self.config.selection(self.status.filters_in_gateway.load(Ordering::Relaxed));
                let wide = lock(&self.progress.selections).covering_filter(offset);
                pass.is_wide |= wide.is_some();
                let selection = wide.map_or(selection, |filter| Subscription::new(&filter));
                // Like the bridge's own subscription, this one must not make the engine sync more often.
                let selection = selection.start(start).hold_ms(1);
                // A failure affects only its own stream, which may have been deleted.
                result = result.and(self.connect(pass, Some(index), selection));
            }
        }
        result
    }

    fn connect(&self, pass: &mut Pass, stream: Option<usize>, subscription: Subscription) -> Result<(), String> {
        if Instant::now() >= self.retry_at {
            let subscriber = Subscriber::connect(self.endpoint, subscription, Some(GIVE_UP_AFTER));
            let subscriber = subscriber.map_err(|error| error.to_string())?;
            pass.sources.push(Source { subscriber, stream, idle_until: Instant::now(), unread: Events::default() });
        }
        Ok(())
    }

    /// Reads once from each socket, and passes on up to `capacity` events. Returns whether any data arrived.
    fn read_sources(
        &mut self,
        pass: &mut Pass,
        refused: &Refused,
        router: &mut Router<'_>,
        mut capacity: usize,
    ) -> Result<bool, String> {
        let mut is_busy = false;
        for Source { subscriber, stream, idle_until, unread } in &mut pass.sources {
            if stream.is_some() != pass.is_scanning || Instant::now() < *idle_until {
                continue;
            }
            if unread.is_empty() {
                // The events will be acked through the first subscription, where this number has another meaning.
                let mut keep = |event: EventRef<'_>| {
                    unread.push(EventRef { metadata: &EventMetadata { sub: READ_AHEAD_SUB, ..*event }, ..event })
                };
                // The bridge's own subscription reports gaps when it reaches them.
                subscriber.read_within(BUSY_POLL_TIMEOUT, &mut keep).map_err(|error| error.to_string())?;
            }
            if unread.is_empty() {
                *idle_until = Instant::now() + SCAN_PAUSE;
                continue;
            }
            if !subscriber.log_ids().has_same_source(&self.ids) {
                return Err("the engine has restarted, or has a different event log".to_owned());
            }
            is_busy = true;
            let mut new = Vec::new();
            let mut read_count = 0;
            for event in unread.iter() {
                if new.len() >= capacity {
                    break;
                }
                read_count += 1;
                // The group does not deliver the other events of a wide scan, which is no sign of another gateway.
                if stream.is_some() && pass.is_wide && !lock(&self.progress.selections).has(event, false) {
                    continue;
                }
                let cursor = cursor_of(&mut self.cursors, event);
                if stream.is_none() {
                    cursor.note_delivered(&[event], true, self.recent_max);
                } else if !cursor.check(position(event)) || cursor.is_shared() {
                    continue;
                }
                let refused_route = match &mut router.shapers {
                    _ if self.config.target.delivery().is_buffering => None,
                    Some(shapers) => shapers.find_route(event, |route| refused.has_topic(route)),
                    None => refused.has_topic(event.topic).then(|| event.topic.to_owned()),
                };
                if let Some(route) = refused_route {
                    pass.skipped_topics.insert(route);
                    pass.skipped_count += 1;
                } else {
                    new.push(event);
                }
            }
            if stream.is_none() {
                self.progress.accept(&mut new, true);
            } else {
                self.progress.accept_scanned(&mut new);
                for run in new.chunk_by(|first, next| stream_index(*first) == stream_index(*next)) {
                    cursor_of(&mut self.cursors, run[0]).note_scanned(&PositionSet::of(run));
                }
            }
            capacity -= new.len();
            router.push(new, &self.ids, &self.stream)?;
            unread.remove_first(read_count);
        }
        Ok(is_busy)
    }
}
