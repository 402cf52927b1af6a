//! An ingest agent's decoders, which turn messages into frames.
//!
//! - **Thread**: the ingest agent's.
//! - **Overload**: a frame that does not fit in the caller's buffer waits here, and decoding pauses.
//! - **Invariant**: only a decoder's first message, its retirement, a full table and the rare outbox entries allocate or
//!   lock.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use eventstream_core::memory::{Peer, off_data_path};
use eventstream_core::runtime::clock::Nanos;
use eventstream_decode::{Aggregation, Counter, Decoder, Dropped, FRAME_HEADER_BYTES, Processor, Step};

use super::exchange::Exchange;
use super::timing::catch_up_ns;
use super::{Content, DecodingHub, InputDecoder, lock, unix_now_ns};
use crate::senders::{Loss, RecentSenders, SenderRun};

/// The decoders that an agent has used.
#[derive(Default)]
pub struct AgentDecoders(Vec<AgentDecoder>);

/// One agent's state for one decoder.
pub struct AgentDecoder {
    pub input: Arc<InputDecoder>,
    pub hub: Arc<DecodingHub>,
    pub processor: Processor,
    exchange: Arc<Exchange>,
    tracks_stalls: bool,
    /// Its times are Unix times.
    recent: RecentSenders,
    peer: Peer,
    /// Unix time at which the current message arrived.
    arrival_ns: i64,
    /// Whether a message has been started and not finished.
    is_busy: bool,
    /// Whether a message has been started since the last housekeeping.
    was_used: bool,
}

impl AgentDecoders {
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Returns the agent's state for `input`, or `None` if the engine no longer exists.
    #[inline]
    pub fn get(&mut self, input: &Arc<InputDecoder>) -> Option<&mut AgentDecoder> {
        let known = self.0.iter().position(|decoder| Arc::ptr_eq(&decoder.input, input));
        let index = known.or_else(|| off_data_path(|| self.add(input)))?;
        self.0.get_mut(index)
    }

    #[cold]
    fn add(&mut self, input: &Arc<InputDecoder>) -> Option<usize> {
        let (hub, exchange) = (input.hub.upgrade()?, Arc::new(Exchange::new()));
        lock(&hub.open_decoders).push(input.clone());
        lock(&hub.new_exchanges).push((input.clone(), exchange.clone()));
        hub.wake_thread();
        let mut processor = Processor::new(&input.plan, &input.state.exporters)
            .with_priority(input.priority as u8)
            .with_rows(hub.keeps_rows.load(Ordering::Relaxed))
            .with_sets(hub.keeps_sets.load(Ordering::Relaxed));
        let now_ns = exchange.created_ns;
        if let Some(since_ns) = hub.queued_since_ns(input, now_ns) {
            processor.set_stall(since_ns..now_ns + catch_up_ns(now_ns.abs_diff(since_ns)) as i64);
        }
        let tracks_stalls =
            input.plan.spec().correct_clocks || input.plan.aggregations().iter().any(Aggregation::has_spread);
        self.0.push(AgentDecoder {
            input: input.clone(),
            hub,
            processor,
            exchange,
            tracks_stalls,
            recent: RecentSenders::default(),
            peer: Peer::NONE,
            arrival_ns: 0,
            is_busy: false,
            was_used: true,
        });
        Some(self.0.len() - 1)
    }

    /// Records whether the agent reads its messages as they arrive. Call this before [`Self::housekeeping`].
    pub fn note_progress(&self, now: Nanos, is_blocked: bool) {
        for AgentDecoder { input, hub, processor, exchange, .. } in &self.0 {
            // Flows that have waited for their template count in a later window than that of their arrival.
            if processor.counts().get(Counter::Released) > 0 {
                input.note_missed(hub.unix_ns(now));
            }
            if !is_blocked || processor.counts().get(Counter::Datagrams) > 0 {
                exchange.stalls.note_reading(now);
            }
        }
    }

    /// Leaves the waiting flows of a retired decoder to the next run or decoder. Returns `false` if there is none.
    #[cold]
    fn pass_on_flows(&mut self, index: usize) -> bool {
        let AgentDecoder { input, hub, .. } = &self.0[index];
        if hub.is_handing_over() {
            return true;
        }
        let latest = lock(&input.state.decoder).upgrade();
        let successor = latest.filter(|next| next.plan.spec().decoder == Decoder::Flow && !next.is_retired(hub));
        successor.is_some_and(|next| self.get(&next).is_some())
    }

    /// Publishes the counts, swaps the requested tables, and releases the retired decoders that are no longer in use.
    pub fn housekeeping(&mut self) {
        for index in (0..self.0.len()).rev() {
            let is_retired = self.0[index].input.is_retired(&self.0[index].hub);
            let has_delayed_flows =
                self.0[index].input.has_delayed_flows() && !(is_retired && off_data_path(|| self.pass_on_flows(index)));
            let decoder = &mut self.0[index];
            if has_delayed_flows
                && !decoder.is_busy
                && (is_retired || decoder.input.state.exporters.has_overdue(unix_now_ns()))
            {
                off_data_path(|| decoder.release_overdue(is_retired));
            }
            let now_ns = if decoder.was_used { decoder.arrival_ns as Nanos } else { Nanos::MAX };
            decoder.recent.flush(now_ns, |run| decoder.input.senders.table.count_run(run, run.last_ns as i64));
            let is_in_use = std::mem::take(&mut decoder.was_used) || decoder.is_busy || has_delayed_flows;
            // A message that finished after the last housekeeping may have started before it.
            decoder.was_used = decoder.is_busy;
            for reason in [Dropped::SeriesLimit, Dropped::ValueLimit] {
                let AgentDecoder { input, processor, .. } = &*decoder;
                if processor.counts().dropped(reason) > 0 {
                    off_data_path(|| input.state.set_largest_sender(reason.name(), processor.largest_sender(reason)));
                }
            }
            decoder.exchange.respond(&mut decoder.processor);
            if is_in_use {
                decoder.input.state.counts.add(&decoder.processor.take_counts());
            } else if is_retired {
                off_data_path(|| {
                    let AgentDecoder { hub, processor, exchange, .. } = self.0.swap_remove(index);
                    exchange.close(processor);
                    hub.wake_thread();
                });
            }
        }
    }
}

impl AgentDecoder {
    /// Starts a message. The previous one must have reached [`Step::Done`].
    #[inline]
    pub fn start(&mut self, peer: Peer, unix_ns: i64) {
        (self.peer, self.arrival_ns, self.is_busy, self.was_used) = (peer, unix_ns, true, true);
        self.recent.prefetch(u128::from_le_bytes(peer.address));
        self.processor.start(peer.address, peer.port, unix_ns);
    }

    /// Like [`start`](Self::start), for a datagram that was read at `now` on the engine's clock.
    #[inline]
    pub fn start_datagram(&mut self, peer: Peer, now: Nanos) {
        if self.tracks_stalls
            && let Some(stall) = self.exchange.stalls.note_message(now)
        {
            self.processor.set_stall(self.hub.unix_ns(stall.start)..self.hub.unix_ns(stall.end));
        }
        self.start(peer, self.hub.unix_ns(now));
    }

    /// Decodes `message`, and writes its events to `buffer` as frames. Returns their total size.
    #[inline]
    pub fn fill(&mut self, message: &[u8], buffer: &mut [u8]) -> (usize, Step) {
        let before = self.record_counts();
        let (bytes, step) = self.processor.fill(message, buffer);
        self.count_sender(message, before, step);
        if let Step::Done(error) = step {
            self.is_busy = false;
            if let Some(reason) = error {
                self.input.sample(&self.hub, message, self.peer, reason);
            }
        }
        (bytes, step)
    }

    /// Returns the numbers of decoded and of shed records since the last housekeeping.
    #[inline]
    fn record_counts(&self) -> (u64, u64) {
        (self.processor.counts().get(Counter::Decoded), self.processor.counts().dropped(Dropped::Overload))
    }

    /// Attributes one call of [`fill`](Self::fill) to the sender. `before` are the earlier record counts.
    #[inline]
    fn count_sender(&mut self, message: &[u8], before: (u64, u64), step: Step) {
        let ((decoded, shed), messages) = (self.record_counts(), u64::from(matches!(step, Step::Done(_))));
        let senders = &self.input.senders.table;
        if matches!(step, Step::Done(None)) && (decoded, shed) == (before.0 + 1, before.1) {
            let address = u128::from_le_bytes(self.peer.address);
            let run = SenderRun { address, last_ns: self.arrival_ns as Nanos, count: 1, input: 0 };
            if self.recent.extend(run) {
                return;
            }
            // The first message after a flush goes to the shared table, which may want a sample.
            self.recent.insert(SenderRun { count: 0, ..run }, |old| senders.count_run(old, old.last_ns as i64));
        }
        let Some(slot) = senders.count(&self.peer.address, messages, decoded - before.0, self.arrival_ns) else {
            return;
        };
        slot.lose(Loss::Shed, shed - before.1);
        match step {
            Step::Done(None) if slot.wants_sample() => {
                std::hint::cold_path();
                slot.put_sample(self.processor.sample_sender(message));
            }
            Step::Done(Some(_)) => slot.lose(Loss::Undecodable, 1),
            _ => {}
        }
    }

    /// Attributes a datagram without a message, which was read at `now` on the engine's clock, to its sender.
    #[cold]
    pub fn count_empty(&self, peer: &Peer, now: Nanos) {
        self.input.senders.table.count_invalid(&peer.address, self.hub.unix_ns(now));
    }

    /// Sends the event that caused [`Step::Full`] through the outbox, because it exceeds all of the agent's slots. Returns
    /// `false` if it must wait.
    #[cold]
    pub fn divert(&mut self) -> bool {
        let outbox = &self.hub.outbox;
        let Some((topic, payload)) = outbox.has_capacity().then(|| self.processor.take_pending()).flatten() else {
            return false;
        };
        off_data_path(|| outbox.push_event(Content::Record, self.peer, self.input.priority, topic, payload));
        true
    }

    /// Sends the flows that have waited long enough for their sampling rate through the outbox, as far as it has
    /// capacity. If this `is_last`, none waits longer.
    #[cold]
    fn release_overdue(&mut self, is_last: bool) {
        let (outbox, priority) = (&self.hub.outbox, self.input.priority);
        let push = |(address, port), topic: &[u8], payload: &[u8]| {
            outbox.push_event(Content::Record, Peer { address, port }, priority, topic, payload);
        };
        let now_ns = unix_now_ns();
        self.processor.set_time(now_ns);
        while outbox.has_capacity() && self.processor.release_overdue(if is_last { i64::MAX } else { now_ns }, push) {
            // The flows may count in a later window than that of their arrival.
            self.input.note_missed(unix_now_ns());
        }
    }

    /// Returns an upper bound on the size of the frame for a syslog or JSON message. Escaping turns a byte into at
    /// most six.
    pub fn frame_bytes_max(&self, message_bytes: usize) -> usize {
        FRAME_HEADER_BYTES + self.input.plan.spec().event_bytes_max.min(6 * message_bytes + 1024)
    }
}
