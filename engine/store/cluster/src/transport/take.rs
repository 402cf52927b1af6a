//! Receives events forwarded to the leader and passes them to the application.
//!
//! - **Overload**: batches that the application has not taken apply backpressure to the forwarding node.
//! - **Invariant**: each node's batches reach the application in order and without gaps. Once the application drops a
//!   batch, later batches from the same call are discarded, and the forwarding node resends them all.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;

use super::Notify;
use super::arrival::{Arrival, Transit};
use super::wire::forward_answer::Content as Answered;
use super::wire::forward_frame::Content as Frame;
use super::wire::{Answer, ForwardAnswer, ForwardFrame, Numbering};
use crate::format::Sequence;

/// Capacity of the queue of batches for the application.
pub(crate) const FORWARDED_AHEAD: usize = 16;

type Answers = mpsc::UnboundedSender<Result<ForwardAnswer, Status>>;

/// The state of one node's forwarding call.
struct Call {
    /// Response queue. It is effectively bounded, because the sender limits its unacknowledged batches.
    answers: Answers,
    is_over: AtomicBool,
}

impl Call {
    fn end(&self, why: Status) {
        if !self.is_over.swap(true, Ordering::Relaxed) {
            // The caller may have disconnected.
            let _ = self.answers.send(Err(why));
        }
    }
}

/// A batch of events forwarded to the leader. The application handles and appends the events, and responds once they
/// are replicated. If the batch is dropped without a response, the forwarding node resends it to the current leader.
pub struct Forwarded {
    pub events: Bytes,
    /// The application's description of where the events come from. It is empty if the forwarding node is of 0.6.0.
    pub sources: Bytes,
    pub arrival: Arrival,
    /// The numbers of the events without ids, unless there are none or the forwarding node does not number them.
    pub sequence: Option<Sequence>,
    /// Whether the numbered events have been sent before, and may therefore be in the log.
    pub is_resent: bool,
    number: u64,
    call: Arc<Call>,
    is_answered: bool,
}

impl Forwarded {
    /// Returns whether the batch should still be processed. Returns `false` if an earlier batch from the same call was
    /// dropped or the call has closed. In that case, the forwarding node resends this batch in the correct order.
    pub fn is_wanted(&self) -> bool {
        !self.call.is_over.load(Ordering::Relaxed)
    }

    pub fn answer(mut self, answer: Bytes) {
        self.is_answered = true;
        let content = Some(Answered::Answer(Answer { number: self.number, answer }));
        // If the caller has disconnected, it resends the batch and the events are deduplicated.
        let _ = self.call.answers.send(Ok(ForwardAnswer { content }));
    }
}

impl Drop for Forwarded {
    fn drop(&mut self) {
        if !self.is_answered {
            self.call.end(Status::unavailable("this node is not accepting events at the moment"));
        }
    }
}

/// The receiver for forwarded batches, which the application appends while this node is the leader.
pub struct ForwardedEvents(pub(super) mpsc::Receiver<Forwarded>);

impl ForwardedEvents {
    /// Waits for the next batch. Returns `None` once the node has shut down.
    pub fn recv(&mut self) -> Option<Forwarded> {
        std::iter::from_fn(|| self.0.blocking_recv()).find(Forwarded::is_wanted)
    }

    /// Returns the next batch without blocking, if there is one.
    pub fn try_recv(&mut self) -> Option<Forwarded> {
        std::iter::from_fn(|| self.0.try_recv().ok()).find(Forwarded::is_wanted)
    }
}

/// Receives batches until the caller closes the stream or a batch is dropped.
pub async fn take(
    (program, notify): (mpsc::Sender<Forwarded>, Notify),
    mut frames: impl Stream<Item = Result<ForwardFrame, Status>> + Unpin,
    answers: Answers,
) {
    let call = Arc::new(Call { answers, is_over: AtomicBool::new(false) });
    let (mut expected, mut transit) = (0, Transit::new(Instant::now()));
    while let Some(Ok(frame)) = frames.next().await {
        let Some(Frame::Batch(batch)) = frame.content.filter(|_| !call.is_over.load(Ordering::Relaxed)) else { break };
        if batch.number != expected {
            return call.end(Status::invalid_argument(format!("received batch {}, expected {expected}", batch.number)));
        }
        expected += 1;
        let Some(waited) = batch.waited else {
            return call.end(Status::invalid_argument(format!("batch {} has no arrival time", batch.number)));
        };
        let arrival = transit.arrival(&waited, Instant::now());
        let is_resent = batch.numbering.is_some_and(|numbering| numbering.is_resent);
        let sequence = batch.numbering.map(|numbering| {
            let Numbering { node, run, first, count, acknowledged, .. } = numbering;
            Sequence { node, run, first, count, acknowledged }
        });
        let forwarded = Forwarded {
            events: batch.events,
            sources: batch.sources,
            arrival,
            sequence,
            is_resent,
            number: batch.number,
            call: call.clone(),
            is_answered: false,
        };
        // If the receiver is gone, dropping the batch closes the call.
        let _ = program.send(forwarded).await;
        notify();
    }
    call.end(Status::cancelled("the call has ended"));
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;
    use tokio_stream::wrappers::ReceiverStream;
    use tonic::Code;

    use super::super::wire::Batch;
    use super::*;

    /// Forwards batches with the given sequence numbers, using `handle` in place of the application. Returns the
    /// responses that the forwarding node receives. Each is either an acknowledged sequence number or the status that
    /// closed the call.
    fn bring(numbers: &[u64], handle: impl FnOnce(&mut ForwardedEvents)) -> Vec<Result<u64, Code>> {
        let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let ((frames, incoming), (program, events)) = (mpsc::channel(8), mpsc::channel(8));
        let (answers, mut answered) = mpsc::unbounded_channel();
        let program = (program, Arc::new(|| {}) as Notify);
        runtime.spawn(take(program, ReceiverStream::new(incoming).map(Ok), answers));
        for number in numbers {
            let batch = Batch { number: *number, waited: Some(Default::default()), ..Batch::default() };
            frames.blocking_send(ForwardFrame { content: Some(Frame::Batch(batch)) }).unwrap();
        }
        let mut events = ForwardedEvents(events);
        handle(&mut events);
        drop(frames);
        assert!(events.recv().is_none(), "the application received a batch out of order");
        let heard = std::iter::from_fn(|| answered.blocking_recv()).map(|answer| match answer {
            Ok(ForwardAnswer { content: Some(Answered::Answer(answer)) }) => Ok(answer.number),
            Ok(other) => panic!("{other:?}"),
            Err(status) => Err(status.code()),
        });
        heard.collect()
    }

    #[test]
    fn batches_after_a_dropped_batch_are_discarded() {
        let heard = bring(&[0, 1, 2, 3], |events| {
            events.recv().unwrap().answer(Bytes::new());
            drop(events.recv().unwrap());
        });
        assert_eq!(heard, [Ok(0), Err(Code::Unavailable)]);
    }

    #[test]
    fn out_of_sequence_batch_is_rejected() {
        // The first batch may already be discarded when the application polls for it.
        let heard = bring(&[0, 2], |events| {
            if let Some(first) = events.recv() {
                first.answer(Bytes::new());
            }
        });
        assert!(heard.contains(&Err(Code::InvalidArgument)), "{heard:?}");
    }
}
