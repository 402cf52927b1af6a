//! Window memory, which holds copies of batch events until they are handled together.
//!
//! - **Thread**: its worker's.
//! - **Input**: events from a burst.
//! - **Output**: windows that are full, due, or ready for a retry.
//! - **Overload**: the copies, event entries and windows are all preallocated. If any of them runs out, the window that
//!   is due next closes early. An event that still does not fit is handled in place, as a one-event window.
//! - **Invariant**: every held event is in exactly one list, which belongs to an open window or to a window waiting for
//!   a retry.
//!
//! An event above 64 KiB is also handled in place. Such a window cannot be retried, so a retry makes it a dead letter
//! with the reason `retry_overflow`. Until a window completes, its events are in flight and their ids stay reserved.

use std::sync::Arc;

use eventstream_core::dedup::ClaimToken;
use eventstream_core::frame::Class;
use eventstream_core::memory::{Event, FramePool, Frames, Slab};
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::{SpillPool, WindowLimits, WindowProfiles, topic_word};
use eventstream_metrics::Counter;
use eventstream_storage::format::rows::printed_bytes;

use super::backlog::{Backlog, BacklogSlot};
use super::deadlines::Deadlines;
use super::key_index::{KeyIndex, NONE};
use super::retry::{RetryPolicy, RetrySchedule};
use super::window_view::{Entry, Progress, WindowEventOutcome, WindowView};

/// The inputs for constructing [`Windows`].
pub struct WindowsSpec {
    /// The pool that events are copied into.
    pub spill: SpillPool,
    /// Maximum number of events held at once.
    pub events: usize,
    /// Maximum number of open and waiting windows.
    pub windows: usize,
    pub profiles: Arc<WindowProfiles>,
    pub retry: RetryPolicy,
}

/// A window of events. It is keyed by the topic word (the topic number and flags), with the option flags cleared.
#[derive(Clone, Copy)]
struct Window {
    word: u32,
    first: u32,
    last: u32,
    count: u32,
    bytes: u64,
    limits: WindowLimits,
    /// Whether the handler has run, and the window's events are being completed or dead-lettered.
    is_ending: bool,
}

/// Limits for one-event windows. They apply when a reload has disabled windows for a topic that still has an unfinished
/// window.
const SINGLE: WindowLimits = WindowLimits { max_events: 1, max_bytes: u32::MAX, max_ns: 0 };

/// The latest deadline of an [interrupted](Windows::interrupt) window. It is always in the past.
const INTERRUPTED_NS: Nanos = 1;

const NO_WINDOW: Window =
    Window { word: 0, first: NONE, last: NONE, count: 0, bytes: 0, limits: SINGLE, is_ending: false };

/// The window that became full after an event was appended, and the counter of the limit that it reached.
pub(super) type Full = Option<(u32, Counter)>;

/// All windows of a worker.
pub struct Windows {
    spill: SpillPool,
    /// Event entries. The extra entry at the end is for an event that is handled in place.
    entries: Slab<Entry>,
    free_entry: u32,
    windows: Box<[Window]>,
    free_windows: Vec<u32>,
    /// Open windows, indexed by key.
    open: KeyIndex,
    /// Deadlines of the open windows.
    closing: Deadlines,
    /// Windows waiting for a retry, followed by later windows of the same strictly ordered topic.
    pub(super) waiting: Backlog<u32>,
    profiles: Arc<WindowProfiles>,
    pub(super) retry: RetrySchedule,
    held: usize,
}

const fn key_of(word: u32) -> u32 {
    word & (topic_word::NAMED | topic_word::NUMBER)
}

impl Windows {
    pub fn new(spec: WindowsSpec) -> Self {
        let WindowsSpec { spill, events, windows, profiles, retry } = spec;
        let next = |index: usize| if index + 1 < events { index as u32 + 1 } else { NONE };
        Self {
            spill,
            entries: Slab::from_fn(events + 1, |index| Entry { next: next(index), ..Entry::default() }),
            free_entry: 0,
            windows: vec![NO_WINDOW; windows].into(),
            free_windows: (0..windows as u32).rev().collect(),
            open: KeyIndex::new(windows),
            closing: Deadlines::new(windows),
            waiting: Backlog::new(windows),
            profiles,
            retry: retry.into(),
            held: 0,
        }
    }

    /// Returns the size of the entries for `events` events, in bytes.
    pub const fn bytes(events: usize) -> usize {
        Slab::<Entry>::bytes(events + 1)
    }

    pub fn pool(&self) -> &FramePool {
        self.spill.pool()
    }

    /// Returns the number of events held.
    pub(super) fn held(&self) -> usize {
        self.held
    }

    /// Returns when the next window is due to close or be retried, or [`Nanos::MAX`] if there is none.
    pub(super) fn next_due_ns(&self) -> Nanos {
        self.closing.first_ns().min(self.waiting.next_due_ns())
    }

    /// Returns whether this topic's events go into a window. This is the case if the topic is configured for windows or
    /// still has an unfinished window.
    #[inline]
    pub(super) fn gathers(&self, word: u32) -> bool {
        word & topic_word::WINDOW != 0
            || !self.open.is_empty() && self.open.find(key_of(word)).is_some()
            || self.is_blocked(word)
    }

    /// Returns whether this is a strictly ordered topic with a window waiting for a retry.
    pub(super) fn is_blocked(&self, word: u32) -> bool {
        topic_word::strict_key(word).is_some_and(|_| self.waiting.has_key(key_of(word)))
    }

    /// Returns the open window for the event's topic, if the event would exceed that window's limits.
    pub(super) fn outgrown_by(&self, event: &Event, frames: &Frames) -> Option<u32> {
        let window = self.open.find(key_of(event.topic()))?;
        let Window { bytes, limits, .. } = self.windows[window as usize];
        let fits = self.spill.can_hold(event)
            && bytes + printed_bytes(frames.bytes(event)) as u64 <= u64::from(limits.max_bytes);
        (!fits).then_some(window)
    }

    /// Returns whether the event is small enough to be copied into window memory.
    pub(super) fn can_hold(&self, event: &Event) -> bool {
        self.spill.can_hold(event)
    }

    /// Returns how many of these events are sure to fit, even if each needs a slot and a window of its own.
    pub(super) fn fits<'a>(&mut self, events: impl Iterator<Item = &'a Event>) -> usize {
        if self.pool().free() < self.pool().slots() / 2 {
            self.spill.housekeeping();
        }
        let mut room = 0..self.pool().free().min(self.free_windows.len()).min(self.entries.len() - 1 - self.held);
        events.take_while(|event| !self.gathers(event.topic()) || self.can_hold(event) && room.next().is_some()).count()
    }

    /// Copies an event into its topic's window, and reports whether the window is now full.
    ///
    /// If there is no capacity, gives the deduplication token back as the error. The caller always keeps the original
    /// event.
    pub(super) fn append(
        &mut self,
        event: &Event,
        token: Option<ClaimToken>,
        now: Nanos,
        frames: &Frames,
    ) -> Result<Full, Option<ClaimToken>> {
        let word = event.topic();
        let found = self.open.find(key_of(word));
        if self.free_entry == NONE || found.is_none() && self.free_windows.is_empty() {
            return Err(token);
        }
        let Some(copy) = self.spill.copy(event, frames) else { return Err(token) };
        let Some(number) = found.or_else(|| self.open(word, now)) else { return Err(token) };
        let entry = self.free_entry;
        self.free_entry = self.entries[entry as usize].next;
        let length = printed_bytes(frames.bytes(event)) as u64;
        self.entries[entry as usize] = Entry { event: Some(copy), token, next: NONE, ..Entry::default() };
        self.link(number, entry);
        self.held += 1;
        let window = &mut self.windows[number as usize];
        window.bytes += length;
        let cause = match (window.count >= window.limits.max_events, window.bytes >= window.limits.max_bytes.into()) {
            (true, _) => Counter::WINDOWS_CLOSED_BY_COUNT,
            (_, true) => Counter::WINDOWS_CLOSED_BY_BYTES,
            _ => return Ok(None),
        };
        Ok(Some((number, cause)))
    }

    fn link(&mut self, window: u32, entry: u32) {
        let window = &mut self.windows[window as usize];
        if window.count == 0 {
            window.first = entry;
        } else {
            self.entries[window.last as usize].next = entry;
        }
        window.last = entry;
        window.count += 1;
    }

    fn open(&mut self, word: u32, now: Nanos) -> Option<u32> {
        let window = self.free_windows.pop()?;
        let limits = self.profiles.limits(word).unwrap_or(SINGLE);
        self.windows[window as usize] = Window { word, limits, ..NO_WINDOW };
        self.open.insert(key_of(word), window);
        self.closing.insert(window, now.saturating_add(limits.max_ns));
        Some(window)
    }

    /// Returns the open window with the earliest deadline.
    pub(super) fn next_open(&self) -> Option<u32> {
        self.closing.first()
    }

    /// Returns an open window that is due at `now`.
    pub(super) fn next_due_open(&self, now: Nanos) -> Option<u32> {
        self.closing.first().filter(|_| self.closing.first_ns() <= now)
    }

    /// Closes a window to new events. If it must wait behind an earlier window, queues it and returns `false`.
    pub(super) fn close(&mut self, window: u32) -> bool {
        self.open.remove(window);
        self.closing.remove(window);
        let blocked = self.is_blocked(self.windows[window as usize].word);
        if blocked {
            self.wait(window, None, Nanos::MAX);
        }
        !blocked
    }

    pub(super) fn count(&self, window: u32) -> u32 {
        self.windows[window as usize].count
    }

    pub(super) fn is_done(&self, entry: u32) -> bool {
        self.entries[entry as usize].outcome.get() == WindowEventOutcome::Done
    }

    pub(super) fn is_ending(&self, window: u32) -> bool {
        self.windows[window as usize].is_ending
    }

    pub(super) fn view<'a>(
        &'a self,
        window: u32,
        frames: &'a Frames,
        class: Class,
        progress: &'a Progress<'a>,
    ) -> WindowView<'a> {
        let Window { first, word, .. } = self.windows[window as usize];
        WindowView::new(frames, &self.entries, first, word, class, progress)
    }

    /// Returns a one-event window view for an event that did not fit in window memory.
    pub(super) fn single_view<'a>(
        &'a mut self,
        event: Event,
        frames: &'a Frames,
        class: Class,
        progress: &'a Progress<'a>,
    ) -> WindowView<'a> {
        let (word, place) = (event.topic(), self.entries.len() - 1);
        self.entries[place] = Entry { event: Some(event), next: NONE, ..Entry::default() };
        WindowView::new(frames, &self.entries, place as u32, word, class, progress)
    }

    /// Takes back the event passed to `single_view`, with its outcome.
    pub(super) fn take_single(&mut self, of_window: WindowEventOutcome) -> Option<(Event, WindowEventOutcome)> {
        let place = self.entries.len() - 1;
        let entry = std::mem::take(&mut self.entries[place]);
        let outcome = entry.outcome_or(of_window);
        entry.event.map(|event| (event, outcome))
    }

    /// Records a handler panic, and returns whether any events are still pending.
    ///
    /// If the handler was processing a single event, only that event is marked as failed. Otherwise, all pending events
    /// are marked.
    pub(super) fn mark_panicked(&mut self, window: u32, progress: &Progress<'_>) -> bool {
        let current = progress.current.take();
        self.for_each(window, |number, entry| {
            if entry.outcome.get() == WindowEventOutcome::Pending && current.is_none_or(|current| current == number) {
                entry.outcome.set(WindowEventOutcome::Panicked);
            }
        });
        let mut is_left = false;
        self.for_each(window, |_, entry| is_left |= entry.outcome.get() == WindowEventOutcome::Pending);
        is_left
    }

    /// Applies the handler's window outcome to every pending event, and marks the window as [ending](Self::is_ending).
    /// Returns the number of events that requested a retry.
    pub(super) fn apply_outcome(&mut self, window: u32, answer: WindowEventOutcome, progress: &Progress<'_>) -> u64 {
        let (max_attempts, stopped) = (self.retry.policy.max_attempts, progress.stopped.get());
        let mut retries = 0;
        self.for_each(window, |_, entry| {
            if entry.outcome.get() == WindowEventOutcome::Pending && !stopped {
                entry.outcome.set(answer);
                entry.attempts.set(entry.attempts.get() + u32::from(answer == WindowEventOutcome::Retry));
            }
            if entry.outcome.get() == WindowEventOutcome::Retry {
                retries += 1;
                if entry.attempts.get() >= max_attempts {
                    entry.outcome.set(WindowEventOutcome::Exhausted);
                }
            }
        });
        self.windows[window as usize].is_ending = true;
        retries
    }

    fn for_each(&self, window: u32, mut each: impl FnMut(u32, &Entry)) {
        let mut number = self.windows[window as usize].first;
        while number != NONE {
            let entry = &self.entries[number as usize];
            each(number, entry);
            number = entry.next;
        }
    }

    /// Removes and returns the next event in the window that has a final outcome, or returns `None` if there is none.
    ///
    /// `kept` is a cursor. The search starts after it, and advances it past events that are still pending or will be
    /// retried.
    pub(super) fn take_ended(
        &mut self,
        window: u32,
        kept: &mut u32,
    ) -> Option<(Event, Option<ClaimToken>, WindowEventOutcome)> {
        loop {
            let after = |kept: u32| if kept == NONE { None } else { Some(kept) };
            let number = match after(*kept) {
                Some(kept) => self.entries[kept as usize].next,
                None => self.windows[window as usize].first,
            };
            let entry = self.entries.get(number as usize)?;
            let outcome = entry.outcome_or(WindowEventOutcome::Pending);
            let next = entry.next;
            if matches!(outcome, WindowEventOutcome::Pending | WindowEventOutcome::Retry) {
                *kept = number;
                continue;
            }
            match after(*kept) {
                Some(kept) => self.entries[kept as usize].next = next,
                None => self.windows[window as usize].first = next,
            }
            let of = &mut self.windows[window as usize];
            of.count -= 1;
            if next == NONE {
                of.last = *kept;
            }
            self.held -= 1;
            let entry = std::mem::take(&mut self.entries[number as usize]);
            self.entries[number as usize].next = std::mem::replace(&mut self.free_entry, number);
            return entry.event.map(|event| (event, entry.token, outcome));
        }
    }

    /// Frees the window if it is empty, and otherwise schedules a retry. `place` is its existing backlog slot, if any.
    pub(super) fn end(&mut self, window: u32, place: Option<BacklogSlot>, now: Nanos) {
        let Window { first, count, .. } = self.windows[window as usize];
        if count == 0 {
            self.free_windows.push(window); // never reallocates: the capacity is the number of windows
            return if let Some(place) = place {
                self.waiting.end(place, now)
            };
        }
        self.for_each(window, |_, entry| entry.outcome.set(WindowEventOutcome::Pending));
        self.windows[window as usize].is_ending = false;
        // If the first remaining event has not been attempted yet, run it immediately.
        let due_ns = match self.entries[first as usize].attempts.get() {
            0 => now,
            attempts => self.retry.due_ns(attempts, now),
        };
        self.wait(window, place, due_ns);
    }

    /// Queues a window whose events could not all be completed, ahead of all retries. One that has waited before stays
    /// first, so that such windows complete in order.
    pub(super) fn interrupt(&mut self, window: u32, place: Option<BacklogSlot>) {
        let due_ns = if place.is_some() { 0 } else { INTERRUPTED_NS };
        self.wait(window, place, due_ns);
    }

    #[inline]
    pub(super) fn has_interrupted(&self) -> bool {
        self.waiting.next_due_ns() <= INTERRUPTED_NS
    }

    fn wait(&mut self, window: u32, place: Option<BacklogSlot>, due_ns: Nanos) {
        let word = self.windows[window as usize].word;
        let key = topic_word::strict_key(word).map(|_| key_of(word));
        match place {
            Some(place) => self.waiting.put_back(place, window, due_ns),
            None => {
                let pushed = self.waiting.push(key, window, due_ns);
                debug_assert!(pushed.is_ok(), "the backlog has capacity for every window");
            }
        }
    }

    pub(super) fn housekeeping(&mut self) {
        self.spill.housekeeping();
        if self.waiting.len() == 0 {
            self.retry.last_due_ns = 0;
        }
    }
}
