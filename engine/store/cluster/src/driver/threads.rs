//! Threads that exit when their channel closes.

use std::io;
use std::thread::{Builder, JoinHandle};

/// Owns the sender `S` of that channel. Dropping this closes the channel, and waits for the threads.
pub(super) struct Threads<S> {
    pub sender: Option<S>,
    handles: Vec<JoinHandle<()>>,
}

impl<S> Threads<S> {
    pub fn new(sender: S) -> Self {
        Self { sender: Some(sender), handles: Vec::new() }
    }

    pub fn spawn(mut self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        self.handles.push(Builder::new().name(name.into()).spawn(work)?);
        Ok(self)
    }
}

impl<S> Drop for Threads<S> {
    fn drop(&mut self) {
        self.sender = None;
        // The panic hook has already logged any panic.
        self.handles.drain(..).for_each(|thread| drop(thread.join()));
    }
}
