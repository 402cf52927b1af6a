//! One-shot replies from the cluster's threads to an agent.

use std::sync::mpsc::{Receiver, Sender, channel};

use eventstream_core::runtime::waker::Waker;

/// A channel that receives replies, each tagged with its key.
pub(crate) struct Answers<K, T> {
    sender: Sender<(K, Option<T>)>,
    pub receiver: Receiver<(K, Option<T>)>,
    waker: Waker,
}

impl<K, T> Answers<K, T> {
    /// Creates the channel. `waker` wakes the agent's runner when a reply arrives.
    pub fn new(waker: Waker) -> Self {
        let (sender, receiver) = channel();
        Self { sender, receiver, waker }
    }

    /// Creates the sender for one reply, tagged with `key`.
    pub fn promise(&self, key: K) -> Promise<K, T> {
        Promise { sender: self.sender.clone(), key: Some(key), waker: self.waker.clone() }
    }
}

/// The sender for a single reply. If it is dropped without replying, it sends `None`, which means that the node has
/// stopped or did not accept the request.
pub(crate) struct Promise<K, T> {
    sender: Sender<(K, Option<T>)>,
    key: Option<K>,
    waker: Waker,
}

impl<K, T> Promise<K, T> {
    pub fn keep(mut self, answer: T) {
        self.send(Some(answer));
    }

    fn send(&mut self, answer: Option<T>) {
        if let Some(key) = self.key.take() {
            // Ignore the error, because the agent may have stopped.
            let _ = self.sender.send((key, answer));
            self.waker.wake();
        }
    }
}

impl<K, T> Drop for Promise<K, T> {
    fn drop(&mut self) {
        self.send(None);
    }
}
