//! Acks events and closes a subscription, from any thread.

use std::borrow::Cow;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use super::{Handle, READ_BYTES, SubscriberState};
use crate::connection::Connection;
use crate::error::Error;
use crate::logs::LogIds;
use crate::types::Event;

/// Maximum time that an ack is delayed so that it can be batched with others.
const ACK_DELAY: Duration = Duration::from_millis(1);
/// Maximum time to wait for an unresponsive engine when closing a subscription.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Handle {
    /// Returns a handle that is bound to one log. `log` is the value that [`Subscriber::log`](super::Subscriber::log)
    /// returned when the events were delivered, or that of [`LogIds::at`](crate::LogIds::at) if the subscription has
    /// requested the runs.
    ///
    /// The handle's `done`, `reject`, `retry` and `working` do nothing while the subscription is reading a different
    /// log, where the same offsets refer to different events. You need this only for events that you construct
    /// yourself. Events delivered by the subscriber get the same protection with any handle.
    pub fn for_log(&self, log: Arc<str>) -> Self {
        Self { inner: self.inner.clone(), log: Some(log) }
    }

    /// Acks events on a durable or group subscription, so that the engine does not redeliver them.
    pub fn done(&self, events: &[&Event]) -> Result<(), Error> {
        let Some((mut shared, events)) = self.lock_in_log(events) else { return Ok(()) };
        shared.state.done(&events)?;
        self.send_acks(shared);
        Ok(())
    }

    /// Acks the events that have these offsets under `ids`. Unlike after [`done`](Self::done), they are delivered again
    /// if the ack is lost.
    #[doc(hidden)]
    pub fn done_at(&self, ids: &LogIds, offsets: impl Iterator<Item = u64>) -> Result<(), Error> {
        let mut shared = self.lock();
        let offsets = shared.current(ids, offsets);
        shared.state.done_at(&offsets)?;
        self.send_acks(shared);
        Ok(())
    }

    /// Like [`working`](Self::working), for the events that have these offsets under `ids`.
    #[doc(hidden)]
    pub fn working_at(&self, ids: &LogIds, offsets: impl Iterator<Item = u64>) -> Result<(), Error> {
        let mut shared = self.lock();
        let offsets = shared.current(ids, offsets);
        shared.state.working_at(&offsets)?;
        shared.send();
        Ok(())
    }

    fn send_acks(&self, mut shared: MutexGuard<'_, SubscriberState>) {
        if shared.state.should_flush_acks() || !self.has_sender(&mut shared) {
            shared.send();
        } else {
            self.inner.has_changed.wake(shared);
        }
    }

    /// Rejects an event that cannot be processed. It becomes a dead letter, which can be replayed.
    pub fn reject(&self, event: &Event, reason: &str) -> Result<(), Error> {
        let Some((mut shared, _)) = self.lock_in_log(&[event]) else { return Ok(()) };
        shared.state.reject(event, reason)?;
        shared.send();
        Ok(())
    }

    /// See [`Subscriber::retry`](super::Subscriber::retry).
    pub fn retry(&self, event: &Event, delay: Duration) -> Result<(), Error> {
        let Some((mut shared, _)) = self.lock_in_log(&[event]) else { return Ok(()) };
        shared.state.retry(event, delay)?;
        shared.send();
        Ok(())
    }

    /// Restarts the `ack_wait_ms` timer for events that need more time.
    pub fn working(&self, events: &[&Event]) -> Result<(), Error> {
        let Some((mut shared, events)) = self.lock_in_log(events) else { return Ok(()) };
        shared.state.working(&events)?;
        shared.send();
        Ok(())
    }

    /// Sends the state of the gateway's bridge, if the engine is connected.
    #[doc(hidden)]
    pub fn report_bridge(&self, state: &serde_json::Value) -> Result<(), Error> {
        let mut shared = self.lock();
        shared.state.report_bridge(state)?;
        shared.send();
        Ok(())
    }

    /// Returns whether the subscription is active on a connection. Returns false while the subscriber is reconnecting.
    pub fn is_subscribed(&self) -> bool {
        let shared = self.lock();
        !shared.is_closed && shared.state.is_granted()
    }

    /// Closes the subscription, even while another thread is iterating over it. A durable subscription keeps its
    /// position.
    pub fn close(&self) {
        let mut shared = self.lock();
        shared.is_closed = true;
        let (stream, last) = (shared.stream.take(), shared.state.take_output());
        let is_kept_by_engine = shared.state.is_kept_by_engine();
        self.inner.has_changed.wake(shared);
        if let Some(stream) = stream {
            if is_kept_by_engine {
                // Flush the final acks, or the engine will redeliver those events.
                let _ = finish(&stream, &last);
            }
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Starts the thread that flushes acks, if necessary. Returns whether the thread is running.
    fn has_sender(&self, shared: &mut SubscriberState) -> bool {
        if !shared.has_sender {
            let handle = self.clone();
            let sender = thread::Builder::new().name("eventstream-done".into());
            shared.has_sender = sender.spawn(move || handle.flush_acks_periodically()).is_ok();
        }
        shared.has_sender
    }

    /// Periodically sends pending acks. Acks are also sent when a batch fills up and before each read.
    fn flush_acks_periodically(&self) {
        loop {
            let is_idle = |shared: &SubscriberState| !shared.is_closed && !shared.state.has_pending_acks();
            if self.inner.has_changed.wait_while(self.lock(), is_idle).is_closed {
                return;
            }
            thread::sleep(ACK_DELAY);
            self.lock().send();
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, SubscriberState> {
        self.inner.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state. If this handle is bound to a log, keeps only the events whose offsets still belong to that log,
    /// and returns `None` if there are none.
    fn lock_in_log<'l, 'e>(
        &self,
        events: &'l [&'e Event],
    ) -> Option<(MutexGuard<'_, SubscriberState>, Cow<'l, [&'e Event]>)> {
        let shared = self.lock();
        let Some(log) = &self.log else { return Some((shared, events.into())) };
        let mut events = events.to_vec();
        events.retain(|event| shared.state.log_ids().at(event.offset.unwrap_or_default()) == Some(log));
        (!events.is_empty()).then(|| (shared, events.into()))
    }

    pub(super) fn sleep(&self, duration: Duration) {
        drop(self.inner.has_changed.wait_while_for(self.lock(), duration, |shared| !shared.is_closed));
    }
}

impl SubscriberState {
    /// Returns those `offsets` that refer to the same events on the current connection as under `ids`.
    fn current(&self, ids: &LogIds, offsets: impl Iterator<Item = u64>) -> Vec<u64> {
        let current = self.state.log_ids();
        offsets.filter(|offset| self.state.is_granted() && current.has_same_event(ids, *offset)).collect()
    }
}

/// Sends the final bytes and waits for the engine to close the connection. Closing a socket with unread data resets the
/// connection, which could discard bytes that the engine has not read yet.
fn finish(mut stream: &Connection, last: &[u8]) -> std::io::Result<()> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    stream.set_write_timeout(Some(CLOSE_TIMEOUT))?;
    stream.write_all(last)?;
    stream.shutdown(Shutdown::Write)?;
    let mut unread = vec![0; READ_BYTES];
    while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
        stream.set_read_timeout(Some(left))?;
        match stream.read(&mut unread) {
            Ok(0) => break,
            Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
