//! Live subscriptions shared by many callers, so that each event is received from the engine and serialized only once.
//!
//! One task per feed reads from the engine, and broadcasts chunks of text without waiting for any caller. A caller that
//! lags skips to the oldest buffered chunk, and receives a notice with the number of missed events. Events dropped by
//! the engine are reported in the same way.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use eventstream_client::{Class, Delivery, Subscription};
use tokio::sync::OnceCell;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::broadcast::{Receiver, Sender};

use super::Engine;
use super::upstream::Upstream;
use crate::serve::caller::{Caller, Token};
use crate::serve::problem::Problem;
use crate::serve::text;
use crate::sync::lock;

/// Number of chunks buffered for the slowest caller. Together with the chunk size below, this matches the engine's
/// buffer for one client.
const TEXTS: usize = 64;
const TEXT_BYTES: usize = 64 << 10;
/// How often a feed checks whether it still has listeners.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The selection of events for a feed. Callers with the same token and selection share one feed.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Topics {
    pub filter: String,
    /// The `where` filter.
    pub payload_filter: Option<String>,
    pub classes: Vec<Class>,
}

impl Topics {
    pub fn subscription(&self) -> Subscription {
        let all = Subscription::new(&self.filter).classes(&self.classes);
        self.payload_filter.iter().fold(all, |all, text| all.where_(text))
    }
}

type Key = (Option<Token>, Topics);

#[derive(Default)]
pub struct Feeds(Mutex<HashMap<Key, Arc<OnceCell<Arc<Feed>>>>>);

struct Feed(Mutex<State>);

struct State {
    /// The broadcast sender, or `None` once the feed has closed.
    sender: Option<Sender<Text>>,
    /// Sequence number of the next event.
    next: u64,
}

#[derive(Clone)]
struct Text {
    /// Sequence number of the first event in this chunk.
    first: u64,
    count: u64,
    blocks: Bytes,
    /// The status of the error that closed the feed. Set only in the last chunk.
    ending: Option<StatusCode>,
}

/// One caller's cursor into a feed.
pub struct Listener {
    receiver: Receiver<Text>,
    next: u64,
    /// The status of the error that closed the feed.
    pub ending: Option<StatusCode>,
}

impl Feeds {
    fn remove(&self, key: &Key, cell: &Arc<OnceCell<Arc<Feed>>>) {
        let mut feeds = lock(&self.0);
        if feeds.get(key).is_some_and(|known| Arc::ptr_eq(known, cell)) {
            feeds.remove(key);
        }
    }
}

impl Engine {
    /// Joins the feed for these topics, starting it if necessary.
    pub async fn listen(self: &Arc<Self>, caller: &Caller, topics: Topics) -> Result<Listener, Problem> {
        self.admit(caller).await?;
        let key = (caller.token.clone(), topics);
        loop {
            let cell = lock(&self.feeds.0).entry(key.clone()).or_default().clone();
            let begun = cell.get_or_try_init(|| async {
                let upstream = self.subscribe(caller, key.1.subscription()).await?;
                let feed = Arc::new(Feed(Mutex::new(State { sender: Some(Sender::new(TEXTS)), next: 0 })));
                let (engine, of_feed, key, cell) = (self.clone(), feed.clone(), key.clone(), Arc::downgrade(&cell));
                tokio::spawn(async move {
                    of_feed.read(upstream).await;
                    if let Some(cell) = cell.upgrade() {
                        engine.feeds.remove(&key, &cell);
                    }
                });
                Ok::<_, Problem>(feed)
            });
            match begun.await {
                Ok(feed) => match feed.listener() {
                    Some(listener) => return Ok(listener),
                    None => self.feeds.remove(&key, &cell),
                },
                Err(error) => {
                    self.feeds.remove(&key, &cell);
                    return Err(error);
                }
            }
        }
    }
}

impl Feed {
    fn listener(&self) -> Option<Listener> {
        let state = lock(&self.0);
        let receiver = state.sender.as_ref()?.subscribe();
        Some(Listener { receiver, next: state.next, ending: None })
    }

    /// Broadcasts events until the engine connection closes or no listeners remain.
    async fn read(&self, mut upstream: Upstream) {
        let mut idle_checks = tokio::time::interval(IDLE_CHECK_INTERVAL);
        idle_checks.reset();
        loop {
            let mut delivery = tokio::select! {
                delivery = upstream.next() => delivery.map(Some),
                _ = idle_checks.tick() => match self.close_if_unused() {
                    true => return,
                    false => continue,
                },
            };
            let (mut blocks, mut count) = (Vec::new(), 0);
            while let Ok(Some(one)) = &delivery {
                match one {
                    Delivery::Dropped(missing) => {
                        lock(&self.0).send(std::mem::take(&mut blocks), std::mem::take(&mut count));
                        lock(&self.0).skip(*missing);
                    }
                    one => text::append(&mut blocks, one),
                }
                count += u64::from(matches!(one, Delivery::Event(_)));
                delivery = Ok(if blocks.len() < TEXT_BYTES { upstream.ready() } else { None });
            }
            if let Err(problem) = delivery {
                text::append_problem(&mut blocks, &problem);
                let mut state = lock(&self.0);
                let last = Text { first: state.next, count, blocks: blocks.into(), ending: Some(problem.status) };
                // Sending fails only if there are no listeners.
                let _ = state.sender.take().map(|sender| sender.send(last));
                return;
            }
            lock(&self.0).send(blocks, count);
        }
    }

    fn close_if_unused(&self) -> bool {
        let mut state = lock(&self.0);
        let is_unused = state.sender.as_ref().is_none_or(|sender| sender.receiver_count() == 0);
        if is_unused {
            state.sender = None;
        }
        is_unused
    }
}

impl State {
    fn send(&mut self, blocks: Vec<u8>, count: u64) {
        if let Some(sender) = self.sender.as_ref().filter(|_| !blocks.is_empty()) {
            // Sending fails only if there are no listeners.
            let _ = sender.send(Text { first: self.next, count, blocks: blocks.into(), ending: None });
        }
        self.next += count;
    }

    /// Records that the engine dropped `missing` events.
    fn skip(&mut self, missing: u64) {
        self.next += missing;
        if let Some(sender) = &self.sender {
            let _ = sender.send(Text { first: self.next, count: 0, blocks: Bytes::new(), ending: None });
        }
    }
}

impl Listener {
    /// Returns the next chunk of text, or `None` once the feed has closed.
    pub async fn next(&mut self) -> Option<Bytes> {
        loop {
            let text = match self.receiver.recv().await {
                Ok(text) => text,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return None,
            };
            let missing = text.first.saturating_sub(self.next);
            (self.next, self.ending) = (text.first + text.count, text.ending);
            if missing == 0 {
                return Some(text.blocks);
            }
            let mut blocks = Vec::new();
            text::append(&mut blocks, &Delivery::Dropped(missing));
            blocks.extend_from_slice(&text.blocks);
            return Some(blocks.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listeners_get_every_event_or_a_dropped_count() {
        let mut state = State { sender: Some(Sender::new(TEXTS)), next: 7 };
        let listen = |state: &State| Listener {
            receiver: state.sender.as_ref().unwrap().subscribe(),
            next: state.next,
            ending: None,
        };
        let (mut slow, mut quick) = (listen(&state), listen(&state));
        for number in 0..200_u64 {
            state.send(format!("data: {number}\n\n").into_bytes(), 1);
            assert_eq!(quick.next().await.unwrap(), format!("data: {number}\n\n"));
        }
        let first = slow.next().await.unwrap();
        assert_eq!(first, format!("event: notice\ndata: {{\"dropped\":{}}}\n\ndata: {}\n\n", 200 - TEXTS, 200 - TEXTS));
        state.skip(3);
        state.sender = None;
        assert_eq!(quick.next().await.unwrap(), "event: notice\ndata: {\"dropped\":3}\n\n");
        assert_eq!(quick.next().await, None);
    }
}
