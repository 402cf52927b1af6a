//! Brings events to the leader, whichever node that is.
//!
//! - **Threads**: any may give batches of events. The transport's thread sends them, and calls back with the answers.
//! - **Overload**: a batch that finds too many unanswered ones before it comes back to its sender.
//! - **Invariants**: a batch is kept until it is answered. Each leader gets the batches in the order in which they came: after a change of
//!   leader, and after a broken connection, the unanswered ones go first. So an event may be sent twice, and its id decides.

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

use super::call::{open, pause};
use super::connection::HANDSHAKE_TIME;
use super::take::{FORWARDED_AHEAD, take};
use super::wire::forward_answer::Content as Answered;
use super::wire::forward_frame::Content as Frame;
use super::wire::peer_client::PeerClient;
use super::wire::{Answer, Batch, ForwardAnswer, ForwardFrame};
use super::{Arrival, Shared};

/// Batches that are sent and not answered. The leader's program decides how many it handles at a time.
const UNANSWERED_MAX: usize = 256;
/// Batches that wait behind those.
const QUEUE: usize = 256;

type Answers = Pin<Box<dyn Stream<Item = Result<ForwardAnswer, Status>> + Send>>;

struct Waiting {
    events: Bytes,
    arrival: Arrival,
    answer: Box<dyn FnOnce(Bytes) + Send>,
}

/// Takes batches in, from any thread.
#[derive(Clone)]
pub struct Forwarder {
    batches: mpsc::Sender<Waiting>,
    bytes_max: usize,
}

impl Forwarder {
    pub(super) fn start(shared: Arc<Shared>, seed: u64) -> Self {
        let (batches, incoming) = mpsc::channel(QUEUE);
        let bytes_max = shared.message_bytes_max;
        tokio::spawn(run(shared, incoming, Rng::with_seed(seed)));
        Self { batches, bytes_max }
    }

    /// Keeps events until the leader's program has answered them, with the bytes that it chose. Never waits: the events come back if too many wait
    /// already, or if they are more than a message can carry. `answer` must not wait either, and is dropped without a call when the node ends.
    pub fn forward(&self, events: Bytes, arrival: Arrival, answer: Box<dyn FnOnce(Bytes) + Send>) -> Result<(), Bytes> {
        if events.len() > self.bytes_max {
            return Err(events);
        }
        self.batches.try_send(Waiting { events, arrival, answer }).map_err(|refused| refused.into_inner().events)
    }
}

/// Batches that are not answered, oldest first.
#[derive(Default)]
struct Unanswered {
    /// The number of the first in the present call.
    first: u64,
    /// `None`: answered before an older one.
    batches: VecDeque<Option<Waiting>>,
    /// How many of them the present call has sent.
    sent: usize,
}

impl Unanswered {
    /// Numbers what is left anew, for a call that gets all of it.
    fn begin_call(&mut self) {
        self.batches.retain(Option::is_some);
        (self.first, self.sent) = (0, 0);
    }

    fn has_room(&self) -> bool {
        self.batches.len() < UNANSWERED_MAX
    }

    /// Returns the next batch for the call that began at `begun`.
    fn next(&mut self, begun: Instant) -> Option<Batch> {
        let waiting = self.batches.get(self.sent)?.as_ref()?;
        let (events, waited) = (waiting.events.clone(), Some(waiting.arrival.to_wire(begun)));
        self.sent += 1;
        Some(Batch { number: self.first + self.sent as u64 - 1, events, waited })
    }

    /// Takes the batch out that an answer is for. The leader may answer each once.
    fn take(&mut self, number: u64) -> Option<Waiting> {
        let at = usize::try_from(number.checked_sub(self.first)?).ok().filter(|at| *at < self.sent)?;
        let answered = self.batches.get_mut(at)?.take();
        while self.batches.pop_front_if(|first| first.is_none()).is_some() {
            (self.first, self.sent) = (self.first + 1, self.sent - 1);
        }
        answered
    }
}

async fn run(shared: Arc<Shared>, mut incoming: mpsc::Receiver<Waiting>, mut random: Rng) {
    let (mut unanswered, mut leader, mut failures) = (Unanswered::default(), shared.leader.subscribe(), 0);
    loop {
        let Ok(Some(node)) = leader.wait_for(Option::is_some).await.map(|leader| *leader) else { return };
        if let Ok(Ok((frames, answers))) = timeout(HANDSHAKE_TIME, call(&shared, node)).await {
            unanswered.begin_call();
            if serve(&mut unanswered, &mut incoming, &mut leader, frames, answers).await {
                failures = 0;
            }
        }
        // A leader that is new has to apply its log first, and its program refuses until then.
        tokio::select! {
            _ = leader.changed() => failures = 0,
            () = sleep(pause(failures, &mut random)) => failures += 1,
        }
    }
}

/// Calls the leader, which may be this node.
async fn call(shared: &Arc<Shared>, node: u64) -> Result<(mpsc::Sender<ForwardFrame>, Answers), String> {
    let (frames, outgoing) = mpsc::channel(FORWARDED_AHEAD);
    let outgoing = ReceiverStream::new(outgoing);
    if node == shared.hello.node {
        let (answers, answered) = mpsc::unbounded_channel();
        tokio::spawn(take(shared.program(), outgoing.map(Ok), answers));
        return Ok((frames, Box::pin(UnboundedReceiverStream::new(answered))));
    }
    let address = shared.members.load().get(&node).map(|member| member.address.clone());
    let channel = open(shared.tls.clone(), &address.ok_or("the leader is no member yet")?).await?;
    // There is room for it.
    let _ = frames.try_send(ForwardFrame { content: Some(Frame::Hello(shared.hello.clone())) });
    let called = PeerClient::new(channel).forward(outgoing).await.map_err(|status| status.to_string())?;
    let mut answers = called.into_inner();
    match answers.message().await.map_err(|status| status.to_string())?.and_then(|answer| answer.content) {
        Some(Answered::Hello(theirs)) => shared.check(node, &theirs)?,
        _ => return Err("it answers without a Hello".into()),
    }
    Ok((frames, Box::pin(answers)))
}

/// Sends batches and takes answers until the call ends or another node leads. Tells whether anything was answered.
async fn serve(
    unanswered: &mut Unanswered,
    incoming: &mut mpsc::Receiver<Waiting>,
    leader: &mut watch::Receiver<Option<u64>>,
    frames: mpsc::Sender<ForwardFrame>,
    mut answers: Answers,
) -> bool {
    let (mut has_answered, begun) = (false, Instant::now());
    loop {
        let has_more = unanswered.sent < unanswered.batches.len();
        tokio::select! {
            _ = leader.changed() => return has_answered,
            answer = answers.next() => match answer {
                Some(Ok(ForwardAnswer { content: Some(Answered::Answer(Answer { number, answer })) })) => {
                    if let Some(waiting) = unanswered.take(number) {
                        (waiting.answer)(answer);
                        has_answered = true;
                    }
                }
                _ => return has_answered,
            },
            place = frames.reserve(), if has_more => match (place, unanswered.next(begun)) {
                (Ok(place), Some(batch)) => place.send(ForwardFrame { content: Some(Frame::Batch(batch)) }),
                _ => return has_answered,
            },
            Some(batch) = incoming.recv(), if unanswered.has_room() => unanswered.batches.push_back(Some(batch)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(name: &'static str) -> Option<Waiting> {
        let arrival = Arrival { at: Instant::now(), log_time_ns: 0 };
        Some(Waiting { events: Bytes::from_static(name.as_bytes()), arrival, answer: Box::new(|_| {}) })
    }

    fn send_all(unanswered: &mut Unanswered) -> Vec<(u64, Bytes)> {
        std::iter::from_fn(|| unanswered.next(Instant::now())).map(|batch| (batch.number, batch.events)).collect()
    }

    #[test]
    fn a_new_leader_gets_what_is_unanswered_first_and_in_order() {
        let mut unanswered = Unanswered::default();
        unanswered.batches.extend(["a", "b", "c", "d"].map(waiting));
        unanswered.begin_call();
        assert_eq!(send_all(&mut unanswered), [(0, "a".into()), (1, "b".into()), (2, "c".into()), (3, "d".into())]);
        // Answers may come in any order, and each counts once.
        assert!(unanswered.take(2).is_some() && unanswered.take(2).is_none() && unanswered.take(4).is_none());
        assert!(unanswered.take(0).is_some() && unanswered.take(0).is_none());
        unanswered.batches.push_back(waiting("e"));
        assert_eq!(send_all(&mut unanswered), [(4, "e".into())]);

        unanswered.begin_call();
        unanswered.batches.push_back(waiting("f"));
        let expected = ["b", "d", "e", "f"].map(Bytes::from);
        assert_eq!(send_all(&mut unanswered), (0..).zip(expected).collect::<Vec<_>>());
        (0..4).for_each(|number| assert!(unanswered.take(number).is_some()));
        assert!(unanswered.batches.is_empty());
    }
}
