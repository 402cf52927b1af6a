//! Forwards events to the current leader.
//!
//! - **Threads**: any thread may submit batches. The transport thread sends them and runs the response callbacks.
//! - **Overload**: if too many batches are unacknowledged, a new batch is returned to the caller.
//! - **Invariants**: a batch is kept until it is acknowledged. Each leader receives batches in submission order: after
//!   a leader change or a reconnect, the unacknowledged batches are sent first. An event may therefore be sent twice,
//!   and is deduplicated by its id or, if it has none, by the number that it is given here.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use fastrand::Rng;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

use super::call::pause;
use super::connection::HANDSHAKE_TIMEOUT;
use super::take::{FORWARDED_AHEAD, take};
use super::wire::forward_answer::Content as Answered;
use super::wire::forward_frame::Content as Frame;
use super::wire::peer_client::PeerClient;
use super::wire::{Answer, Batch, ForwardAnswer, ForwardFrame, Numbering};
use super::{Arrival, TransportState};
use crate::random::random_number;

/// Maximum number of unacknowledged batches. The application on the leader decides how many it handles at a time.
const UNACKNOWLEDGED_MAX: usize = 256;
/// Capacity of the queue of unsent batches. Unacknowledged batches are counted separately.
const QUEUE: usize = 256;

type Answers = Pin<Box<dyn Stream<Item = Result<ForwardAnswer, Status>> + Send>>;

struct PendingBatch {
    events: Bytes,
    sources: Bytes,
    numbering: Numbering,
    arrival: Arrival,
    answer: Box<dyn FnOnce(Bytes) + Send>,
}

/// A handle for forwarding batches to the leader from any thread.
#[derive(Clone)]
pub struct Forwarder {
    batches: mpsc::Sender<PendingBatch>,
    bytes_max: usize,
}

impl Forwarder {
    pub(super) fn start(shared: Arc<TransportState>, seed: u64) -> Self {
        let (batches, incoming) = mpsc::channel(QUEUE);
        let bytes_max = super::MESSAGE_BYTES_MAX;
        tokio::spawn(run(shared, incoming, Rng::with_seed(seed)));
        Self { batches, bytes_max }
    }

    /// Queues events for the leader, and calls `answer` with the leader's application-defined response. `without_id`
    /// is the number of events that have no id, and `sources` is passed on as [`Forwarded::sources`](super::Forwarded).
    ///
    /// Never blocks. Returns the events if the queue is full or they exceed the maximum message size. `answer` must not
    /// block either, and is dropped without being called if the node shuts down.
    pub fn forward(
        &self,
        events: Bytes,
        sources: Bytes,
        without_id: u32,
        arrival: Arrival,
        answer: Box<dyn FnOnce(Bytes) + Send>,
    ) -> Result<(), Bytes> {
        if events.len() + sources.len() > self.bytes_max {
            return Err(events);
        }
        let batch = PendingBatch {
            events,
            sources,
            numbering: Numbering { count: without_id, ..Numbering::default() },
            arrival,
            answer,
        };
        self.batches.try_send(batch).map_err(|refused| refused.into_inner().events)
    }
}

/// Unacknowledged batches, oldest first.
#[derive(Default)]
struct Unacknowledged {
    /// Sequence number of the first batch within the current call.
    first: u64,
    /// Pending batches. `None` marks a batch that was acknowledged out of order.
    batches: VecDeque<Option<PendingBatch>>,
    /// Number of those marks. They take no capacity, so that a batch with a retry does not stop the later ones.
    overtaking: usize,
    /// Number of pending batches already sent in the current call.
    sent: usize,
    /// This node, its run, and the number of its next event without an id.
    numbering: Numbering,
}

impl Unacknowledged {
    /// Renumbers the remaining batches from zero, so that a new call resends all of them.
    fn begin_call(&mut self) {
        self.batches.retain(Option::is_some);
        (self.first, self.sent, self.overtaking) = (0, 0, 0);
    }

    fn push(&mut self, mut batch: PendingBatch) {
        batch.numbering = Numbering { count: batch.numbering.count, ..self.numbering };
        self.numbering.first += u64::from(batch.numbering.count);
        self.batches.push_back(Some(batch));
    }

    fn has_room(&self) -> bool {
        self.batches.len() - self.overtaking < UNACKNOWLEDGED_MAX
    }

    /// Returns the next batch for the call that began at `begun`.
    fn next(&mut self, begun: Instant) -> Option<Batch> {
        let acknowledged = self.batches.iter().flatten().next()?.numbering.first;
        let waiting = self.batches.get_mut(self.sent)?.as_mut()?;
        let numbering = (waiting.numbering.count > 0).then_some(Numbering { acknowledged, ..waiting.numbering });
        waiting.numbering.is_resent = true;
        let (events, waited) = (waiting.events.clone(), Some(waiting.arrival.to_wire(begun)));
        let sources = waiting.sources.clone();
        self.sent += 1;
        Some(Batch { number: self.first + self.sent as u64 - 1, events, waited, numbering, sources })
    }

    /// Removes the batch with the given sequence number. Returns `None` if it was not sent or is already acknowledged.
    fn take(&mut self, number: u64) -> Option<PendingBatch> {
        let at = usize::try_from(number.checked_sub(self.first)?).ok().filter(|at| *at < self.sent)?;
        let answered = self.batches.get_mut(at)?.take();
        self.overtaking += usize::from(answered.is_some());
        while self.batches.pop_front_if(|first| first.is_none()).is_some() {
            (self.first, self.sent, self.overtaking) = (self.first + 1, self.sent - 1, self.overtaking - 1);
        }
        answered
    }
}

async fn run(shared: Arc<TransportState>, mut incoming: mpsc::Receiver<PendingBatch>, mut random: Rng) {
    let (mut unacknowledged, mut leader, mut failures) = (Unacknowledged::default(), shared.leader.subscribe(), 0);
    unacknowledged.numbering = Numbering { node: shared.hello.node, run: random_number(), ..Numbering::default() };
    loop {
        let Ok(Some(node)) = leader.wait_for(Option::is_some).await.map(|leader| *leader) else { return };
        if let Ok(Ok((frames, answers))) = timeout(HANDSHAKE_TIMEOUT, call(&shared, node)).await {
            unacknowledged.begin_call();
            if serve(&mut unacknowledged, &mut incoming, &mut leader, frames, answers).await {
                failures = 0;
            }
        }
        // Back off, because a new leader rejects batches until it has applied its log.
        tokio::select! {
            _ = leader.changed() => failures = 0,
            () = sleep(pause(failures, &mut random)) => failures += 1,
        }
    }
}

/// Opens a forwarding call to the leader, which may be this node.
async fn call(shared: &Arc<TransportState>, node: u64) -> Result<(mpsc::Sender<ForwardFrame>, Answers), String> {
    let (frames, outgoing) = mpsc::channel(FORWARDED_AHEAD);
    let outgoing = ReceiverStream::new(outgoing);
    if node == shared.hello.node {
        let (answers, answered) = mpsc::unbounded_channel();
        tokio::spawn(take(shared.program(), outgoing.map(Ok), answers));
        return Ok((frames, Box::pin(UnboundedReceiverStream::new(answered))));
    }
    let address = shared.members.load().get(&node).map(|member| member.address.clone());
    let (channel, is_proven) =
        shared.open(node, &address.ok_or("the leader is not a known cluster member yet")?).await?;
    // The channel is empty, so this cannot fail.
    let _ = frames.try_send(ForwardFrame { content: Some(Frame::Hello(shared.hello.clone())) });
    let called = PeerClient::new(channel).forward(outgoing).await.map_err(|status| status.to_string())?;
    let mut answers = called.into_inner();
    match answers.message().await.map_err(|status| status.to_string())?.and_then(|answer| answer.content) {
        Some(Answered::Hello(theirs)) => shared.check(node, &theirs, is_proven)?,
        _ => return Err("the leader's response has no Hello message".into()),
    }
    Ok((frames, Box::pin(answers)))
}

/// Sends batches and receives responses until the call closes or the leader changes. Returns whether any batch was
/// acknowledged.
async fn serve(
    unacknowledged: &mut Unacknowledged,
    incoming: &mut mpsc::Receiver<PendingBatch>,
    leader: &mut watch::Receiver<Option<u64>>,
    frames: mpsc::Sender<ForwardFrame>,
    mut answers: Answers,
) -> bool {
    let (mut has_answered, begun) = (false, Instant::now());
    loop {
        let has_more = unacknowledged.sent < unacknowledged.batches.len();
        tokio::select! {
            _ = leader.changed() => return has_answered,
            answer = answers.next() => match answer {
                Some(Ok(ForwardAnswer { content: Some(Answered::Answer(Answer { number, answer })) })) => {
                    if let Some(waiting) = unacknowledged.take(number) {
                        (waiting.answer)(answer);
                        has_answered = true;
                    }
                }
                _ => return has_answered,
            },
            place = frames.reserve(), if has_more => match (place, unacknowledged.next(begun)) {
                (Ok(place), Some(batch)) => place.send(ForwardFrame { content: Some(Frame::Batch(batch)) }),
                _ => return has_answered,
            },
            Some(batch) = incoming.recv(), if unacknowledged.has_room() => unacknowledged.push(batch),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(name: &'static str) -> Option<PendingBatch> {
        let arrival = Arrival { at: Instant::now(), log_time_ns: 0, is_first_delivery: true };
        let (events, numbering) =
            (Bytes::from_static(name.as_bytes()), Numbering { count: 10, ..Numbering::default() });
        Some(PendingBatch { events, sources: Bytes::new(), numbering, arrival, answer: Box::new(|_| {}) })
    }

    fn send_all(unacknowledged: &mut Unacknowledged) -> Vec<(u64, Bytes)> {
        std::iter::from_fn(|| unacknowledged.next(Instant::now())).map(|batch| (batch.number, batch.events)).collect()
    }

    #[test]
    fn resent_events_keep_their_numbers() {
        let mut unacknowledged = Unacknowledged::default();
        ["a", "b", "c"].into_iter().filter_map(waiting).for_each(|batch| unacknowledged.push(batch));
        send_all(&mut unacknowledged);
        assert!(unacknowledged.take(0).is_some() && unacknowledged.take(2).is_some());
        unacknowledged.begin_call();
        unacknowledged.push(waiting("d").unwrap());
        let sent = [(); 2].map(|()| unacknowledged.next(Instant::now()).unwrap().numbering.unwrap());
        assert_eq!(sent.map(|one| (one.first, one.acknowledged, one.is_resent)), [(10, 10, true), (30, 10, false)]);
    }

    #[test]
    fn unacknowledged_batches_are_resent_first_and_in_order() {
        let mut unacknowledged = Unacknowledged::default();
        unacknowledged.batches.extend(["a", "b", "c", "d"].map(waiting));
        unacknowledged.begin_call();
        assert_eq!(send_all(&mut unacknowledged), [(0, "a".into()), (1, "b".into()), (2, "c".into()), (3, "d".into())]);
        // Responses may arrive in any order, and repeated ones are ignored.
        assert!(
            unacknowledged.take(2).is_some() && unacknowledged.take(2).is_none() && unacknowledged.take(4).is_none()
        );
        assert!(unacknowledged.take(0).is_some() && unacknowledged.take(0).is_none());
        unacknowledged.batches.push_back(waiting("e"));
        assert_eq!(send_all(&mut unacknowledged), [(4, "e".into())]);

        unacknowledged.begin_call();
        unacknowledged.batches.push_back(waiting("f"));
        let expected = ["b", "d", "e", "f"].map(Bytes::from);
        assert_eq!(send_all(&mut unacknowledged), (0..).zip(expected).collect::<Vec<_>>());
        (0..4).for_each(|number| assert!(unacknowledged.take(number).is_some()));
        assert!(unacknowledged.batches.is_empty());
    }
}
