//! Fetches events from the streams of other nodes: those that this node's log no longer has, and those for a repair.
//!
//! - **Thread**: `cluster-fetch` fills the streams' queue. A repair blocks its caller's thread.
//! - **Overload**: each request covers a bounded number of bytes, and the next one waits for space in the queue.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;

use super::repair::Repairer;
use super::{Handle, Request};
use crate::format::{MAIN_STREAM, Run};
use crate::transport::wire::operation::What;
use crate::transport::wire::{NodeState, ReadStream, StreamRead};
use crate::{Excerpt, Role, StreamQueue};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const FULL_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a leader that cannot serve its streams offers its role to another node.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(10);

/// Serves another node's request for a part of a stream. It may block on the disk.
pub type StreamReader = Arc<dyn Fn(&ReadStream) -> Result<StreamRead, String> + Send + Sync>;

impl From<Excerpt> for StreamRead {
    fn from(excerpt: Excerpt) -> Self {
        match excerpt {
            Excerpt::Events(Run { epoch, offsets, salt, bytes, .. }) => {
                Self { first: offsets.start, next: offsets.end, epoch, salt, events: bytes, ..Self::default() }
            }
            Excerpt::Expired(next) => Self { next, is_expired: true, ..Self::default() },
            Excerpt::Lost(next) => Self { next, ..Self::default() },
        }
    }
}

impl From<StreamRead> for Excerpt {
    fn from(StreamRead { first, next, epoch, salt, events, is_expired, .. }: StreamRead) -> Self {
        match (events.is_empty(), is_expired) {
            (true, true) => Self::Expired(next),
            (true, false) => Self::Lost(next),
            (false, _) => Self::Events(Run {
                epoch,
                offsets: first..next,
                encoded_offset: first,
                salt,
                bytes: events,
                ..Run::default()
            }),
        }
    }
}

impl Handle {
    /// Asks the other members in turn for the first events of `offsets`. Blocks until they respond or time out.
    pub fn fetch(&self, stream: &str, offsets: Range<u64>) -> Result<Excerpt, String> {
        let status = self.status();
        if status.members.is_empty() {
            return Err("this node does not know the other members yet".to_owned());
        }
        let request = ReadStream { stream: stream.to_owned(), from: offsets.start, ..ReadStream::default() };
        let mut others = Vec::from_iter(status.members.keys().filter(|node| **node != status.node));
        others.sort_by_key(|node| !status.peers.iter().any(|it| it.link.node == **node && it.link.is_connected));
        let asked =
            others.into_iter().flat_map(|node| self.operator.ask(&[*node], Some(What::ReadStream(request.clone()))));
        let responses = asked.map(|(node, response)| match response {
            Ok(NodeState { stream_read: Some(read), .. }) => Ok(Excerpt::from(read)),
            // A node of 0.6.0 has only the events in its log, which raft sends.
            Ok(_) => Ok(Excerpt::Expired(offsets.end)),
            Err(objection) => Err(format!("node {node}: {objection}")),
        });
        // Each node's upgrade starts with the events that its log has retained, so earlier ones are not lost.
        let is_start = offsets.start == 0 && !status.is_upgraded;
        let as_expired = |excerpt| match excerpt {
            Excerpt::Lost(until) if is_start => Excerpt::Expired(until),
            other => other,
        };
        Excerpt::best(responses.map(|response| response.map(as_expired)), offsets.end).map(as_expired)
    }
}

impl Repairer {
    pub(super) fn catch_up(&self, handle: &Handle, queue: &StreamQueue) {
        let (mut pause, mut logged) = (Duration::ZERO, None);
        let mut hands_over_at = Instant::now();
        while self.stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            if queue.fault().is_some() && handle.status().role == Role::Leader && Instant::now() >= hands_over_at {
                hands_over_at = Instant::now() + HAND_OVER_INTERVAL;
                let _ = handle.ask(Request::HandOver);
            }
            let Some((stream, offsets)) = queue.missing() else {
                if logged.take().is_some() {
                    tracing::info!(target: super::repair::LOG_TARGET, "this node's streams have caught up");
                }
                pause = POLL_INTERVAL;
                continue;
            };
            pause = FULL_INTERVAL;
            if !queue.has_room() {
                continue;
            }
            let fetched = handle.fetch(&stream, offsets.clone());
            let text = fetched.as_ref().err().cloned().unwrap_or_default();
            if !matches!(fetched, Ok(Excerpt::Expired(_))) && logged.replace(text.clone()).as_ref() != Some(&text) {
                let stream = if stream == MAIN_STREAM { "cluster.stream" } else { &stream };
                tracing::warn!(
                    target: super::repair::LOG_TARGET, stream, from = offsets.start, until = offsets.end, error = text,
                    "fetching events that the raft log no longer has from another node"
                );
                if matches!(fetched, Ok(Excerpt::Events(_))) {
                    // Durable subscriptions wait for the leader's streams.
                    let _ = handle.ask(Request::HandOver);
                }
            }
            pause = if fetched.is_ok() { Duration::ZERO } else { RETRY_INTERVAL };
            fetched.into_iter().for_each(|excerpt| queue.supply(&stream, offsets.start, excerpt));
        }
    }
}
