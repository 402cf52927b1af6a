//! Takes events in that nodes bring to this one as the leader, and hands them to the program.
//!
//! - **Overload**: what the program has not taken yet stays with the node that brings it, which stops sending.
//! - **Invariant**: from each node, batches reach the program in order and without a gap. Once the program has given one up, those behind it in the
//!   same call are not wanted any more: their node brings all of them again.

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
use super::wire::{Answer, ForwardAnswer, ForwardFrame};

/// Batches on their way to the program.
pub const FORWARDED_AHEAD: usize = 16;

type Answers = mpsc::UnboundedSender<Result<ForwardAnswer, Status>>;

/// One node's call, until it ends.
struct Call {
    /// A node has a bounded number of unanswered batches, and so has this queue.
    answers: Answers,
    is_over: AtomicBool,
}

impl Call {
    fn end(&self, why: Status) {
        if !self.is_over.swap(true, Ordering::Relaxed) {
            // The caller may be gone.
            let _ = self.answers.send(Err(why));
        }
    }
}

/// Events for the leader. The program handles and logs them, and answers once they are replicated. Dropped without an answer, they are given
/// up: the node that brought them brings them again, to whichever node leads then.
pub struct Forwarded {
    pub events: Bytes,
    /// `None` if the node is of a version that does not report it.
    pub arrival: Option<Arrival>,
    number: u64,
    call: Arc<Call>,
    is_answered: bool,
}

impl Forwarded {
    /// False once an earlier batch of the same node was given up, or the node has ended the call. It brings this one again, and behind the earlier
    /// one.
    pub fn is_wanted(&self) -> bool {
        !self.call.is_over.load(Ordering::Relaxed)
    }

    pub fn answer(mut self, answer: Bytes) {
        self.is_answered = true;
        let content = Some(Answered::Answer(Answer { number: self.number, answer }));
        // The caller may be gone. Then it asks again, and the ids tell that the events are logged.
        let _ = self.call.answers.send(Ok(ForwardAnswer { content }));
    }
}

impl Drop for Forwarded {
    fn drop(&mut self) {
        if !self.is_answered {
            self.call.end(Status::unavailable("this node logs no events at present"));
        }
    }
}

/// What the program gets to log while its node leads.
pub struct ForwardedEvents(pub(super) mpsc::Receiver<Forwarded>);

impl ForwardedEvents {
    /// Waits for the next batch. `None`: the node has ended.
    pub fn recv(&mut self) -> Option<Forwarded> {
        loop {
            let next = self.0.blocking_recv()?;
            if next.is_wanted() {
                return Some(next);
            }
        }
    }

    /// The next batch, if there is one.
    pub fn try_recv(&mut self) -> Option<Forwarded> {
        loop {
            let next = self.0.try_recv().ok()?;
            if next.is_wanted() {
                return Some(next);
            }
        }
    }
}

/// Takes batches until the caller ends, or one is given up.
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
            return call.end(Status::invalid_argument(format!("batch {} came instead of {expected}", batch.number)));
        }
        expected += 1;
        let arrival = batch.waited.map(|waited| transit.arrival(&waited, Instant::now()));
        let forwarded =
            Forwarded { events: batch.events, arrival, number: batch.number, call: call.clone(), is_answered: false };
        // One that the program does not take any more gives itself up.
        let _ = program.send(forwarded).await;
        notify();
    }
    call.end(Status::cancelled("the call is over"));
}

#[cfg(test)]
mod tests {
    use tokio::runtime::Builder;
    use tokio_stream::wrappers::ReceiverStream;
    use tonic::Code;

    use super::super::wire::Batch;
    use super::*;

    /// Brings batches with these numbers. `handle` is the program. Gives what the caller hears: the number of an answer, or how the call ended.
    fn bring(numbers: &[u64], handle: impl FnOnce(&mut ForwardedEvents)) -> Vec<Result<u64, Code>> {
        let runtime = Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let ((frames, incoming), (program, events)) = (mpsc::channel(8), mpsc::channel(8));
        let (answers, mut answered) = mpsc::unbounded_channel();
        let program = (program, Arc::new(|| {}) as Notify);
        runtime.spawn(take(program, ReceiverStream::new(incoming).map(Ok), answers));
        for number in numbers {
            let batch = Batch { number: *number, events: Bytes::new(), waited: None };
            frames.blocking_send(ForwardFrame { content: Some(Frame::Batch(batch)) }).unwrap();
        }
        let mut events = ForwardedEvents(events);
        handle(&mut events);
        drop(frames);
        assert!(events.recv().is_none(), "the program gets a batch that is not its turn");
        let heard = std::iter::from_fn(|| answered.blocking_recv()).map(|answer| match answer {
            Ok(ForwardAnswer { content: Some(Answered::Answer(answer)) }) => Ok(answer.number),
            Ok(other) => panic!("{other:?}"),
            Err(status) => Err(status.code()),
        });
        heard.collect()
    }

    #[test]
    fn behind_a_batch_that_was_given_up_nothing_reaches_the_program() {
        let heard = bring(&[0, 1, 2, 3], |events| {
            events.recv().unwrap().answer(Bytes::new());
            drop(events.recv().unwrap());
        });
        assert_eq!(heard, [Ok(0), Err(Code::Unavailable)]);
    }

    #[test]
    fn only_the_next_number_is_taken() {
        // The first one may be void by the time at which the program looks.
        let heard = bring(&[0, 2], |events| {
            if let Some(first) = events.recv() {
                first.answer(Bytes::new());
            }
        });
        assert!(heard.contains(&Err(Code::InvalidArgument)), "{heard:?}");
    }
}
