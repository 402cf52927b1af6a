//! Answers of the cluster's threads to an agent.

use std::sync::mpsc::{Receiver, Sender, channel};

use crate::runtime::waker::Waker;

/// Where answers arrive, each with its key.
pub struct Answers<K, T> {
    sender: Sender<(K, Option<T>)>,
    pub receiver: Receiver<(K, Option<T>)>,
    waker: Waker,
}

impl<K, T> Answers<K, T> {
    /// `waker` is that of the agent's runner.
    pub fn new(waker: Waker) -> Self {
        let (sender, receiver) = channel();
        Self { sender, receiver, waker }
    }

    /// Expects one answer.
    pub fn promise(&self, key: K) -> Promise<K, T> {
        Promise { sender: self.sender.clone(), key: Some(key), waker: self.waker.clone() }
    }
}

/// Gives one answer. Dropped, it gives `None`: the node has ended, or took no request.
pub struct Promise<K, T> {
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
            // The agent may have ended.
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
