//! The queue that carries committed events from the raft log to this node's streams.
//!
//! - **Threads**: the raft thread pushes the runs of applied entries, and the catch-up thread those that the log no
//!   longer has. The log writer takes them. Nobody holds the lock during I/O.
//! - **Overload**: the queue is bounded. Further events wait in the raft log, which is cut only behind the streams.
//! - **Invariant**: each stream's steps are consecutive. After a write error, its queued steps are dropped, and the raft
//!   thread starts again from the stream's end.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use eventstream_core::runtime::lock;

use crate::format::{Run, StreamEnds};

/// Size of the queued runs from which no more are accepted.
const QUEUE_BYTES: usize = 8 << 20;

/// A change to a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Append the events that the stream lacks.
    Append(Run),
    /// Continue at `until`, because no node has the events before it.
    Skip { stream: String, until: u64, is_expired: bool },
}

impl Step {
    pub fn stream(&self) -> &str {
        let (Self::Append(Run { stream, .. }) | Self::Skip { stream, .. }) = self;
        stream
    }

    fn bytes(&self) -> usize {
        if let Self::Append(run) = self { run.bytes.len() } else { 0 }
    }
}

/// A node's response to a request for the events from some offset on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Excerpt {
    /// The run may start before that offset.
    Events(Run),
    /// Retention has deleted the events before this offset.
    Expired(u64),
    /// The events before this offset are corrupt or missing.
    Lost(u64),
}

impl Excerpt {
    /// Chooses among the other members' responses for the events before `until`. Gives them up as lost only if all
    /// have responded.
    pub fn best(responses: impl Iterator<Item = Result<Self, String>>, until: u64) -> Result<Self, String> {
        let (mut resumes_at, mut is_expired, mut errors) = (until, false, Vec::new());
        for response in responses {
            match response {
                Ok(Self::Events(run)) => return Ok(Self::Events(run)),
                Ok(Self::Expired(offset)) => (resumes_at, is_expired) = (resumes_at.min(offset), true),
                Ok(Self::Lost(offset)) => resumes_at = resumes_at.min(offset),
                Err(error) => errors.push(error),
            }
        }
        match (is_expired, errors.is_empty()) {
            (true, _) => Ok(Self::Expired(resumes_at)),
            (false, true) => Ok(Self::Lost(resumes_at)),
            (false, false) => Err(errors.join("; ")),
        }
    }
}

/// The offsets up to which one stream has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamProgress {
    pub committed: u64,
    /// The offset from which the raft log has the stream's events, if the stream must get earlier ones from a peer.
    pub needed: u64,
    /// The committed offset at the last time that the stream was being filled from the raft log or a peer.
    pub awaited: u64,
    pub queued: u64,
    /// Readers see the events before this offset.
    pub written: u64,
    pub synced: u64,
    /// The epoch of the last queued run.
    pub epoch: u32,
}

#[derive(Default)]
struct QueueState {
    streams: BTreeMap<String, StreamProgress>,
    steps: VecDeque<Step>,
    bytes: usize,
    was_reset: bool,
    wants_sync: bool,
    is_behind: bool,
    /// Whether a stream was reset since the last [`StreamQueue::set_committed`].
    is_refilling: bool,
    fault: Option<String>,
}

impl QueueState {
    fn stream(&mut self, name: &str) -> &mut StreamProgress {
        if !self.streams.contains_key(name) {
            self.streams.insert(name.to_owned(), StreamProgress::default());
        }
        self.streams.get_mut(name).expect("the stream was just inserted")
    }

    fn push(&mut self, step: Step) {
        self.bytes += step.bytes();
        self.steps.push_back(step);
    }
}

#[derive(Default)]
pub struct StreamQueue {
    state: Mutex<QueueState>,
    wake_writer: Option<Box<dyn Fn() + Send + Sync>>,
}

impl fmt::Debug for StreamQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.lock().streams.fmt(f)
    }
}

impl StreamQueue {
    pub fn new(wake_writer: impl Fn() + Send + Sync + 'static) -> Self {
        Self { state: Mutex::default(), wake_writer: Some(Box::new(wake_writer)) }
    }

    fn lock(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }

    fn wake(&self) {
        self.wake_writer.iter().for_each(|wake| wake());
    }

    pub fn progress(&self, stream: &str) -> StreamProgress {
        self.lock().streams.get(stream).copied().unwrap_or_default()
    }

    pub fn all_progress(&self) -> BTreeMap<String, StreamProgress> {
        self.lock().streams.clone()
    }

    /// Returns whether `offset_of` each stream has reached `ends`.
    pub fn has_reached(&self, ends: &StreamEnds, offset_of: fn(&StreamProgress) -> u64) -> bool {
        let state = self.lock();
        ends.iter().all(|(stream, end)| state.streams.get(stream).map_or(0, offset_of) >= *end)
    }

    pub fn has_room(&self) -> bool {
        self.lock().bytes < QUEUE_BYTES
    }

    /// Queues a run, unless the stream already has it. Returns `false` if events before it are missing.
    pub fn push(&self, run: Run) -> bool {
        let mut state = self.lock();
        let was_reset = state.was_reset;
        let progress = state.stream(&run.stream);
        if run.offsets.start > progress.queued {
            // After a reset, the raft log may still have them. Otherwise, a recovery has left a gap in it.
            progress.needed = if was_reset { progress.needed } else { run.offsets.start };
            return false;
        }
        if run.offsets.end > progress.queued || run.offsets.end == progress.queued && run.epoch > progress.epoch {
            (progress.queued, progress.epoch) = (run.offsets.end, run.epoch);
            state.push(Step::Append(run));
            drop(state);
            self.wake();
        }
        true
    }

    /// Records that the streams must reach `ends` before the raft log can continue them.
    pub fn require(&self, ends: StreamEnds) {
        let mut state = self.lock();
        ends.iter().for_each(|(stream, end)| state.stream(stream).needed = *end);
    }

    /// Returns the offsets that a stream must get from another node.
    pub fn missing(&self) -> Option<(String, Range<u64>)> {
        let state = self.lock();
        let (stream, progress) = state.streams.iter().find(|(_, progress)| progress.queued < progress.needed)?;
        Some((stream.clone(), progress.queued..progress.needed))
    }

    /// Returns the response to a request for events that a stream has not written. They are still to come, unless this
    /// node is looking for them too.
    pub fn excerpt_after_end(&self, stream: &str, offset: u64) -> Result<Excerpt, String> {
        let StreamProgress { queued, needed, .. } = self.progress(stream);
        let lost = (queued..needed).contains(&offset).then_some(Excerpt::Lost(needed));
        lost.ok_or_else(|| "the node has not stored these events yet".to_owned())
    }

    /// Queues the other nodes' response for the missing events from `offset` on.
    pub fn supply(&self, stream: &str, offset: u64, excerpt: Excerpt) {
        match excerpt {
            Excerpt::Events(run) => _ = self.push(Run { stream: stream.to_owned(), ..run }),
            Excerpt::Expired(until) | Excerpt::Lost(until) => {
                let mut state = self.lock();
                let StreamProgress { queued, needed, .. } = *state.stream(stream);
                if queued == offset && (offset + 1..=needed).contains(&until) {
                    state.stream(stream).queued = until;
                    let is_expired = matches!(excerpt, Excerpt::Expired(_));
                    state.push(Step::Skip { stream: stream.to_owned(), until, is_expired });
                }
            }
        }
        // The raft log has no copy of these events.
        let is_complete = self.missing().is_none();
        self.lock().wants_sync |= is_complete;
        self.wake();
    }

    /// Records the ends of the applied entries, and whether some of them have not been queued yet.
    pub fn set_committed(&self, ends: &StreamEnds, is_behind: bool) {
        let mut state = self.lock();
        let was_behind = std::mem::replace(&mut state.is_behind, is_behind) | std::mem::take(&mut state.is_refilling);
        for (stream, end) in ends {
            let progress = state.stream(stream);
            progress.committed = *end;
            progress.awaited = if was_behind { *end } else { progress.awaited };
        }
    }

    /// Returns whether readers lack committed events, apart from those that have just been applied.
    pub fn is_behind(&self) -> bool {
        let state = self.lock();
        state.is_behind || state.fault.is_some() || state.streams.values().any(|it| it.written < it.awaited)
    }

    /// Returns why the node cannot serve its streams.
    pub fn fault(&self) -> Option<String> {
        self.lock().fault.clone()
    }

    pub fn set_fault(&self, fault: Option<String>) {
        self.lock().fault = fault;
    }

    /// Returns whether a stream has lost queued steps since the last call.
    pub fn take_reset(&self) -> bool {
        std::mem::take(&mut self.lock().was_reset)
    }

    pub fn request_sync(&self) {
        self.lock().wants_sync = true;
        self.wake();
    }

    /// Takes the queued steps, and whether a sync must follow them.
    pub fn take(&self) -> (VecDeque<Step>, bool) {
        let mut state = self.lock();
        state.bytes = 0;
        (std::mem::take(&mut state.steps), std::mem::take(&mut state.wants_sync))
    }

    /// Reports the end of a stream that has just been opened or has failed, and drops its steps.
    pub fn reset(&self, stream: &str, epoch: u32, end: u64) {
        let mut state = self.lock();
        state.steps.retain(|step| step.stream() != stream);
        state.bytes = state.steps.iter().map(Step::bytes).sum();
        (state.was_reset, state.is_refilling) = (true, true);
        let progress = state.stream(stream);
        (progress.queued, progress.written, progress.synced, progress.epoch) = (end, end, end, epoch);
    }

    pub fn note_written(&self, stream: &str, written: u64, synced: u64) {
        let mut state = self.lock();
        let progress = state.stream(stream);
        (progress.written, progress.synced) = (written, synced);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_lost_only_if_every_member_has_responded() {
        let best = |responses: &[Result<Excerpt, String>]| Excerpt::best(responses.iter().cloned(), 100);
        let (down, events) = (Err("down".to_owned()), Ok(Excerpt::Events(Run::default())));
        assert_eq!(best(&[Ok(Excerpt::Lost(7)), down.clone(), events.clone()]), events);
        assert_eq!(best(&[Ok(Excerpt::Lost(7)), down.clone()]), down);
        assert_eq!(best(&[Ok(Excerpt::Lost(9)), Ok(Excerpt::Lost(7))]), Ok(Excerpt::Lost(7)));
        assert_eq!(best(&[down, Ok(Excerpt::Expired(200))]), Ok(Excerpt::Expired(100)));
        assert_eq!(best(&[]), Ok(Excerpt::Lost(100)));
    }
}
