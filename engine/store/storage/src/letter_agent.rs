//! The agent that writes dead letters to disk. It replaces the in-memory dead letter agent if a data directory is
//! configured.
//!
//! - **Thread**: the log writer's runner, which blocks on disk I/O.
//! - **In**: dead letters from every agent that produces them.
//! - **Out**: records in two queues, failed and shed. Once a dead letter is durable, its claim is settled and its event
//!   is acknowledged if the sender requested that. When it is evicted, its claim is released.
//! - **Overload**: while the disk is slow, dead letters wait in their links. While writes fail, they are held in a
//!   bounded buffer. Once that is half full, senders are signaled to count further dead letters as lost. The other half
//!   absorbs those already in the links, so that a failed disk never pins frames.
//! - **Invariant**: held at start + received = replayed + purged + evicted + held.

pub(crate) mod control;
mod restart;
mod unsettled;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_core::acks::{AckSender, AckStatus, is_replay};
use eventstream_core::clock::{Nanos, unix_now};
use eventstream_core::counters::{Counter, Counters};
use eventstream_core::dead_letter::{DeadLetter, DeadLetterGauges, Refusing};
use eventstream_core::dedup::{ClaimToken, DedupTable, Scope};
use eventstream_core::fault::{self, Stage};
use eventstream_core::frame::LENGTH_BYTES;
use eventstream_core::memory::{Event, Frames, Releaser, off_data_path};
use eventstream_core::queue::spsc;
use eventstream_core::runtime::agent::{Agent, AgentKind, Blocking, Cycle};
use eventstream_core::runtime::{DrainStatus, State, StateCell};
use eventstream_core::user::UserTag;

use self::control::LetterCommands;
use self::unsettled::{PendingAck, Unsettled};
use super::consumer_letters::ConsumerLetterReceiver;
use super::disk_status::DiskTroubles;
use super::format::rows::FramePrinter;
use super::format::{LetterQueue, rejection_text};
use super::letters::{Letter, LetterCounts, Letters};
use super::log::{PROMPT_SYNC_NS, Refused};
use super::replay::{Queues, ReplaySource, Replayer, Replays};
use super::spool::Spool;

const LOG_TARGET: &str = "eventstream::storage::letter_agent";

/// Maximum number of dead letters taken from one link per duty cycle.
const BURST: usize = 256;
const RETENTION_INTERVAL_NS: Nanos = 1_000_000_000;

/// The parts needed to construct a [`LetterAgent`].
pub struct LetterAgentSpec {
    pub links: Vec<spsc::Consumer<DeadLetter>>,
    /// Receives dead letters from consumer groups.
    pub consumers: Option<ConsumerLetterReceiver>,
    pub failed: Letters,
    pub shed: Letters,
    pub frames: Frames,
    pub refusing: Refusing,
    /// The deduplication table, which holds the claims on event ids.
    pub claims: Option<Arc<DedupTable>>,
    /// Sends acks to clients that requested them.
    pub acks: AckSender,
    pub frame_bytes: usize,
    /// The input through which replayed dead letters re-enter the engine, paired with the status that reports when this
    /// input has drained.
    pub replay: Option<(ReplaySource, DrainStatus)>,
    pub replays: Replays,
    pub state: StateCell,
    pub commands: Option<LetterCommands>,
}

/// The agent that writes dead letters to disk, replays them and purges them.
pub struct LetterAgent {
    spec: LetterAgentSpec,
    releaser: Releaser,
    replayer: Option<Replayer>,
    /// Dead letters awaiting durability, indexed by queue.
    unsettled: [Unsettled; 2],
    counters: Counters,
    gauges: Arc<DeadLetterGauges>,
    /// Scratch buffer for one frame, including its length prefix.
    frame: Vec<u8>,
    printer: FramePrinter,
    /// For each link, the number of flows in its first dead letter that are already appended.
    kept_counts: Vec<u32>,
    /// Number of dead letters that were too large for a segment.
    refused: u64,
    segments_begun: u64,
    retained_at: Nanos,
    now: Nanos,
    writable: bool,
    /// Whether everything that was received is durable and acknowledged.
    is_settled: bool,
    /// Whether a warning about the missing reserve segment has been logged.
    lacks_reserve: bool,
    disk_errors: DiskTroubles,
    spool: Option<Spool>,
}

impl LetterAgent {
    pub fn new(mut spec: LetterAgentSpec) -> Self {
        let gauges = Arc::new(DeadLetterGauges::default());
        let held_at_start = spec.failed.counts().held_at_start + spec.shed.counts().held_at_start;
        gauges.held_at_start.store(held_at_start, Ordering::Release);
        let replays = spec.replays.clone();
        let replayer = spec.replay.take().map(|(source, drain)| Replayer::new(source, replays, drain));
        let this = Self {
            releaser: Releaser::new(spec.frames.clone()),
            replayer,
            unsettled: Default::default(),
            counters: Counters::default(),
            gauges,
            printer: FramePrinter::default(),
            kept_counts: vec![0; spec.links.len()],
            frame: Vec::with_capacity(LENGTH_BYTES + spec.frame_bytes),
            refused: 0,
            segments_begun: 0,
            retained_at: 0,
            now: 0,
            writable: true,
            is_settled: false,
            lacks_reserve: false,
            disk_errors: DiskTroubles::default(),
            spool: None,
            spec,
        };
        this.publish_held();
        this
    }

    /// Sets the registry in which the agent records disk errors.
    pub fn with_troubles(self, disk_errors: DiskTroubles) -> Self {
        Self { disk_errors, ..self }
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    pub fn gauges(&self) -> Arc<DeadLetterGauges> {
        self.gauges.clone()
    }

    fn publish_held(&self) {
        self.gauges.held_failed.store(self.spec.failed.held(), Ordering::Release);
        self.gauges.held_shed.store(self.spec.shed.held(), Ordering::Release);
    }

    fn queues(&mut self) -> [&mut Letters; 2] {
        [&mut self.spec.failed, &mut self.spec.shed]
    }

    /// Appends incoming dead letters until the buffers are full. Returns the number taken.
    fn receive(&mut self) -> usize {
        let (time_ns, mut count) = (unix_now(), 0);
        for link in 0..self.spec.links.len() {
            let available = self.spec.links[link].available(BURST);
            if available == 0 {
                continue;
            }
            let end = self.spec.links[link].sequence() + available as u64;
            while self.spec.links[link].sequence() < end {
                let place = if fault::drops(Stage::DeadLetter) { None } else { self.keep_next(link, time_ns) };
                if let Some(Err(Refused::Full)) = place {
                    break;
                }
                count += 1;
                let has_more = |letter: &DeadLetter| u32::from(self.kept_counts[link] < letter.event.extra_count());
                if self.spec.links[link].take_extra(1, has_more) > 0 {
                    self.kept_counts[link] += 1;
                    continue;
                }
                self.kept_counts[link] = 0;
                let Some(letter) = self.spec.links[link].take() else { break };
                if let Some(place) = place {
                    self.await_disk(&letter.event, (letter.ack_status(), letter.token), place.ok());
                }
                self.releaser.release(letter.event);
            }
            // Release the frames before the ring slots, so that an empty link implies that its frames have been
            // returned.
            self.releaser.flush();
            self.spec.links[link].release();
            self.gauges.shed_received_percent.store(self.spec.shed.received_percent(), Ordering::Relaxed);
        }
        if let Some(consumers) = &mut self.spec.consumers {
            let (taken, refused) = consumers.receive(&mut self.spec.failed, time_ns);
            self.refused += refused;
            count += taken;
            self.replayer.iter_mut().for_each(|replayer| replayer.count_failed_again(consumers));
        }
        count
    }

    /// Appends the next dead letter from a link, if there is one. Returns its queue and offset.
    fn keep_next(&mut self, link: usize, time_ns: u64) -> Option<Result<(LetterQueue, u64), Refused>> {
        let LetterAgentSpec { links, failed, shed, frames, claims, .. } = &mut self.spec;
        let DeadLetter { event, class, reason, rejection, .. } = links[link].peek(0..1).next()?;
        self.frame.clear();
        self.printer.push_frame(frames.bytes(event), self.kept_counts[link] as usize, &mut self.frame);
        // The wall clock is read once per cycle. Subtract the event's age on the engine's monotonic clock.
        let arrival_ns = time_ns.saturating_sub(self.now.saturating_sub(frames.arrival_ns(event)));
        let number = is_replay(event.connection()).then(|| frames.ordinal(event));
        let was = number.and_then(|number| self.replayer.as_ref()?.was(number));
        let arrival_ns = was.map_or(arrival_ns, |(_, arrival_ns)| arrival_ns);
        let letter =
            Letter { class: *class, reason: *reason, arrival_ns, user: frames.user(event), frame: &self.frame };
        let queue = if reason.is_shed() { LetterQueue::Shed } else { LetterQueue::Failed };
        let letters = if reason.is_shed() { shed } else { failed };
        let rejection = rejection.map(rejection_text).filter(|text| !text.is_empty());
        let appended = letters.append(&letter, (None, rejection.as_deref()), time_ns, was.map(|(was, _)| was));
        match &appended {
            Ok(position) => {
                if let (Some(number), Some(replayer)) = (number, &mut self.replayer) {
                    replayer.stored_again(number, queue, position.offset);
                }
                let was_claimed = was.is_some_and(|(was, _)| was.queue == LetterQueue::Failed);
                if let (LetterQueue::Shed, true, Some(claims)) = (queue, was_claimed, claims) {
                    let view = frames.view(event);
                    release_claim(claims, view.id(), letter.user, view.topic_bytes());
                }
            }
            // Counts as evicted. Configuration validation normally rules this out.
            Err(Refused::TooLarge) => self.refused += 1,
            Err(Refused::Full) => {}
        }
        Some(appended.map(|position| (queue, position.offset)))
    }

    /// Defers an event's completion until its dead letter is durable. If the dead letter was not stored, the event
    /// completes immediately. Does nothing for replayed events, which have already been acknowledged.
    fn await_disk(
        &mut self,
        event: &Event,
        (status, token): (AckStatus, Option<ClaimToken>),
        place: Option<(LetterQueue, u64)>,
    ) {
        if is_replay(event.connection()) {
            return;
        }
        let LetterAgentSpec { acks, frames, claims, .. } = &mut self.spec;
        let waiting = PendingAck { status, token, request: acks.request(event, frames) };
        match place {
            Some((queue, offset)) => self.unsettled[queue as usize].push(offset, waiting),
            None => waiting.settle(true, claims.as_deref(), acks),
        }
    }

    /// Writes buffered dead letters, and syncs if a sync is due.
    fn flush(&mut self) {
        let (now, mut writable, mut refusing, mut failure) = (self.now, true, false, None);
        let is_draining = self.spec.state.get() == State::Draining;
        let awaited_offsets = self.unsettled.each_ref().map(|unsettled| unsettled.awaited_offset);
        let is_followed = self.replayer.as_ref().is_some_and(Replayer::is_busy)
            || self.spec.consumers.as_ref().is_some_and(ConsumerLetterReceiver::is_waiting);
        for (letters, awaited_offset) in self.queues().into_iter().zip(awaited_offsets) {
            let mut flushed = letters.write(now);
            if is_draining || awaited_offset > letters.log().durable_offset() {
                letters.expedite_sync(now);
            } else if is_followed {
                letters.expedite_sync(now + PROMPT_SYNC_NS);
            }
            if flushed.is_ok() && letters.due(now).is_some_and(|due| due <= now) {
                flushed = letters.sync(now);
            }
            failure = flushed.err().or(failure);
            writable &= letters.log().writable();
            refusing |= !letters.log().writable() && letters.is_half_full();
        }
        if let Some(error) = failure
            && self.disk_errors.failed("dead letters", &error)
        {
            tracing::error!(
                target: LOG_TARGET, %error,
                "dead letter write failed; retrying, and keeping dead letters in memory until the buffer is full"
            );
        }
        if writable && !self.writable {
            self.disk_errors.works("dead letters");
            tracing::info!(target: LOG_TARGET, "dead letter writes have recovered");
        }
        if let Some(consumers) = &mut self.spec.consumers {
            consumers.notify_durable(self.spec.failed.log().durable_offset());
        }
        self.writable = writable;
        self.spec.refusing.set(refusing);
    }

    /// Applies retention to both queues, and releases the claims of the evicted dead letters.
    fn retain(&mut self) {
        let LetterAgentSpec { failed, shed, claims, .. } = &mut self.spec;
        let now = self.now;
        let release = |letter: &super::format::RecordView<'_>| {
            if let Some(claims) = claims {
                release_claim(claims, letter.event().id(), letter.user, letter.event().topic_bytes());
            }
        };
        // Shed events have no claims to release.
        let retained = [failed.retain(now, release), shed.retain(now, |_| {})];
        for (queue, retained) in LetterQueue::ALL.into_iter().zip(retained) {
            let queue = queue.as_str();
            if let Some(error) = self.disk_errors.note(&format!("room for {queue} dead letters"), retained) {
                tracing::warn!(
                    target: LOG_TARGET, %queue, %error,
                    "cannot reserve disk space for dead letters or delete the oldest ones; retrying every second"
                );
            }
        }
        let lacks_reserve = failed.log().lacks_reserve() || shed.log().lacks_reserve();
        if lacks_reserve && !self.lacks_reserve {
            tracing::warn!(
                target: LOG_TARGET,
                "too little free disk space to reserve a segment for dead letters; new dead letters cannot be \
                 stored if the disk fills up. Free up space, or lower dlq.failed_disk_bytes and \
                 dlq.shed_disk_bytes"
            );
        }
        self.lacks_reserve = lacks_reserve;
    }

    /// Advances the current replay and processes the outcomes of its events.
    fn replay(&mut self) -> usize {
        let LetterAgentSpec { failed, shed, consumers, .. } = &mut self.spec;
        let Some(replayer) = self.replayer.as_mut().filter(|replayer| replayer.is_busy()) else { return 0 };
        replayer.step(&mut Queues { failed, shed }, consumers.as_ref(), &mut self.counters, (self.now, unix_now()))
    }

    fn has_nothing_in_progress(&self) -> bool {
        let is_flushed = |letters: &Letters| letters.log().pending_bytes() == 0 && letters.due(self.now).is_none();
        let is_replaying = self.replayer.as_ref().is_some_and(Replayer::is_busy);
        self.writable && !is_replaying && is_flushed(&self.spec.failed) && is_flushed(&self.spec.shed)
    }

    fn retain_if_due(&mut self) {
        let begun = self.queues().map(|letters| letters.log().counts().segments_begun).iter().sum();
        if begun != self.segments_begun || self.now.saturating_sub(self.retained_at) >= RETENTION_INTERVAL_NS {
            (self.segments_begun, self.retained_at) = (begun, self.now);
            self.retain();
        }
    }

    fn publish_counts(&mut self) {
        let [failed, shed] = self.queues().map(|letters| letters.counts());
        let sum = |of: fn(&LetterCounts) -> u64| of(&failed) + of(&shed);
        let doubled = u64::from(fault::doubles(Stage::DeadLetter));
        self.counters.set(Counter::DEAD_LETTERS_RECEIVED, sum(|counts| counts.received) + self.refused + doubled);
        self.counters.set(Counter::DEAD_LETTERS_EVICTED, sum(|counts| counts.evicted) + self.refused);
        self.counters.set(Counter::DEAD_LETTERS_REPLAYED, sum(|counts| counts.replayed));
        self.counters.set(Counter::DEAD_LETTERS_PURGED, sum(|counts| counts.purged));
        self.publish_held();
        self.counters.flush();
    }
}

impl Agent for LetterAgent {
    fn name(&self) -> &str {
        "dead-letter"
    }

    fn kind(&self) -> AgentKind {
        AgentKind::FileStage
    }

    fn duty_cycle(&mut self, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        // As in the log writer, opening and closing files is allowed here, because this thread blocks on the disk
        // anyway.
        off_data_path(|| {
            let mut work = self.receive_inherited() + self.run_command();
            work += self.receive();
            work += self.replay();
            // Most wakeups are meant for the log writer. Each would pay for the cache misses of two idle queues.
            if work > 0 || !self.is_settled || self.now >= self.retained_at + RETENTION_INTERVAL_NS {
                self.flush();
                self.settle();
                self.retain_if_due();
                self.is_settled = self.has_nothing_in_progress();
            }
            work
        })
    }

    fn housekeeping(&mut self, _now: Nanos) {
        if let Some(replayer) = &mut self.replayer {
            replayer.housekeeping();
        }
        self.publish_counts();
    }

    fn blocking(&self) -> Blocking {
        let due = |letters: &Letters| letters.due(self.now);
        let replay = self.replayer.as_ref().and_then(|replayer| replayer.due_ns(self.now));
        match due(&self.spec.failed).into_iter().chain(due(&self.spec.shed)).chain(replay).min() {
            Some(due) => Blocking::Until(due),
            None => Blocking::Allowed,
        }
    }

    fn close(&mut self) {
        let now = self.now;
        self.receive();
        for letters in self.queues() {
            // Any error is reported when the queue is closed below.
            let _ = letters.write(now).and_then(|()| letters.sync(now));
        }
        let LetterAgentSpec { failed, shed, consumers, .. } = &mut self.spec;
        let close =
            |replayer: &mut Replayer| replayer.close(&mut Queues { failed, shed }, consumers.as_ref(), unix_now());
        let is_replay_complete = self.replayer.as_mut().is_none_or(close);
        if !self.close_queues() || !is_replay_complete {
            self.spec.replays.cut_short();
        }
    }
}

/// Releases the deduplication claim of a dead letter that is leaving the failed queue, so that its event id can be
/// claimed again. The dead letter is either being removed or moving to the shed queue.
fn release_claim(claims: &DedupTable, id: Option<[u8; 16]>, user: UserTag, topic: &[u8]) {
    for key in id.into_iter().flat_map(|id| Scope::all_keys(id, user, topic)) {
        claims.release_dead_letter(&key);
    }
}

#[cfg(test)]
mod tests;
