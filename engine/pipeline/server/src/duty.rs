//! The TCP agent's duty cycle: schedules connections, enforces deadlines, and follows the engine's state.
//!
//! A connection that has work is on the ready list, at most once. Ready connections are served round-robin within a
//! byte budget. A connection that ran out of credit or slots is served before newer ones, because otherwise the first
//! ready connection would use up everything in every cycle.
//!
//! Deadlines use no timers. Instead, each housekeeping round checks a bounded number of connections. With very many
//! connections, an idle timeout may therefore fire a few seconds late.

use std::os::fd::{AsFd, BorrowedFd};

use eventstream_core::frame::Class;
use eventstream_core::memory::off_data_path;
use eventstream_core::queue::{ClassSet, Lane};
use eventstream_core::runtime::State;
use eventstream_core::runtime::agent::{Agent, Blocking, Cycle, Wakeups};
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::rest::BLOCK_MAX_NS;
use eventstream_ingest::{Backend, BoxedBackend, IngestAgent, Intake};
use eventstream_metrics::Counter;
use eventstream_subscribe::Message;
use rustix::event::epoll;
use rustix::net::Shutdown;

use super::TcpBackend;
use super::connection::{Connection, Phase};
use super::listener::Listener;
use super::lists::List;
use super::reader::{LINGER_NS, Outcome};

/// Interval at which a busy runner polls epoll for readiness.
const POLL_INTERVAL_NS: Nanos = 50_000;
/// The same while there are no connections, so that only a new one can be waiting.
const ACCEPT_INTERVAL_NS: Nanos = 500_000;
/// Maximum number of connections served per duty cycle.
const CYCLE_SERVES: usize = 128;
/// Maximum number of bytes read per duty cycle. This equals four slots, which is small enough to stay in the L2 cache
/// until the next stage reads the data.
const CYCLE_BYTES: usize = 256 << 10;
/// Maximum number of connections checked per housekeeping round, which takes a few microseconds.
const SWEEP_CONNECTIONS: usize = 1024;
/// The same with short cycles. A round every millisecond covers the default limit of connections in about a second.
const SHORT_SWEEP_CONNECTIONS: usize = 16;
/// Interval for checking whether a class is still full. Polling is needed because epoll cannot report this.
const CLASS_RETRY_NS: Nanos = 100_000;
/// Interval for checking whether a large slot is free. Polling is needed because epoll cannot report this.
const LARGE_RETRY_NS: Nanos = 1_000_000;
/// Interval between checks of the connections' deadlines.
pub(super) const SWEEP_RETRY_NS: Nanos = 10_000_000;
/// Interval for retrying connections that are blocked by a user's rate limit or by the delivery agent's full request
/// queue.
///
/// The delay does not reduce throughput. The user's allowance accumulates in the meantime, and the delivery agent has
/// enough queued work to stay busy.
const RETRY_NS: Nanos = 1_000_000;
/// Number of bytes of reassembly memory that must be free before a connection waiting for that memory is resumed.
const REASSEMBLY_RETRY_BYTES: usize = 64 << 10;

impl TcpBackend {
    /// Serves a connection that was popped from the list `from`, then requeues it according to the outcome. Returns the
    /// outcome and the number of bytes processed.
    fn serve(&mut self, index: u32, from: List, intake: &mut Intake) -> (Outcome, usize) {
        let now = self.now;
        let Some(connection) = self.connections.get_mut(index) else { return (Outcome::Idle, 0) };
        connection.start_timed_read();
        let (outcome, bytes) = self.reader.serve(connection, intake, now);
        if connection.waits_for_reassembly_memory
            || connection.large.is_some()
            || matches!(connection.phase, Phase::Closing { .. })
            || connection.acks.waits_for_client()
        {
            self.watch_until = now + LINGER_NS + SWEEP_RETRY_NS;
        }
        if std::mem::take(&mut connection.waits_for_write_lock) {
            self.lists.push(List::WriteLock, index);
        }
        if connection.notices.heartbeat && connection.heartbeat_due.is_none() && !connection.is_unauthenticated() {
            self.heartbeats.start(index, connection, now);
        }
        self.schedule_wait(index, intake);
        self.schedule_hold(index);
        match outcome {
            Outcome::Idle => {}
            Outcome::Again => self.lists.push(List::Ready, index),
            Outcome::NoRoom if from == List::Room && bytes == 0 => self.lists.push_front(List::Room, index),
            Outcome::NoRoom => {
                self.reader.room_is_queued = true;
                self.lists.push(List::Room, index);
            }
            Outcome::NoLarge(class) => {
                self.reader.large_queued.insert(class);
                self.lists.push(List::Large(class), index);
            }
            Outcome::LaneFull(lane) => self.lists.push(List::Full(lane), index),
            Outcome::NoAckRoom => self.lists.push(List::AckRoom, index),
            // Only a connection that made no progress goes to the front, so that one busy client cannot take all the
            // freed capacity.
            Outcome::NoRequestRoom if bytes == 0 => self.lists.push_front(List::Retry, index),
            Outcome::RateLimited | Outcome::NoRequestRoom | Outcome::NoDeadLetterRoom => {
                self.lists.push(List::Retry, index)
            }
            Outcome::Close => self.close(index, intake),
        }
        (outcome, bytes)
    }

    /// Serves each runnable connection at most once. Connections that are waiting for credit or a slot go first, until
    /// one of them blocks again. The ready connections follow. Returns the number of connections that made progress.
    fn serve_ready(&mut self, intake: &mut Intake) -> usize {
        let (mut served, mut bytes) = (0, 0);
        self.reader.large_queued = ClassSet::default();
        Class::ALL.iter().filter(|class| !self.lists.is_empty(List::Large(**class))).for_each(|class| {
            self.reader.large_queued.insert(*class);
        });
        for list in [List::Room, List::Ready] {
            for _ in 0..self.lists.len(list).min(CYCLE_SERVES) {
                if bytes >= CYCLE_BYTES || intake.is_blocked() {
                    return served;
                }
                self.reader.room_is_queued = list == List::Ready && !self.lists.is_empty(List::Room);
                let Some(index) = self.lists.pop(list) else { break };
                let (outcome, count) = self.serve(index, list, intake);
                bytes += count;
                served += usize::from(count > 0 || outcome == Outcome::Close);
                if list == List::Room && outcome == Outcome::NoRoom {
                    break;
                }
            }
        }
        served
    }

    /// Serves the connections that are waiting for a large slot, earliest deadline first. Stops when no remaining
    /// connection can get a slot or has timed out.
    fn serve_waiting(&mut self, intake: &mut Intake) -> usize {
        let mut served = 0;
        self.reader.room_is_queued = !self.lists.is_empty(List::Room);
        while !intake.is_blocked()
            && let Some((class, deadline)) = self.next_for_large()
            && let Some(index) = self.lists.pop(List::Large(class))
        {
            if deadline.is_some() {
                self.reader.large_queued = ClassSet::default();
                self.serve(index, List::Large(class), intake);
                served += 1;
            }
        }
        served
    }

    /// Returns the class and deadline of the next connection in line for a large slot. This is the longest-waiting
    /// connection that can get a slot now or has timed out. The deadline is `None` if that connection has closed or no
    /// longer needs a slot.
    fn next_for_large(&mut self) -> Option<(Class, Option<Nanos>)> {
        let mut next: Option<(Class, Option<Nanos>)> = None;
        for class in Class::ALL {
            let Some(index) = self.lists.front(List::Large(class)) else { continue };
            let deadline = self.connections.get_mut(index).and_then(|connection| connection.large_deadline);
            let is_due = deadline.is_none_or(|deadline| self.now >= deadline) || self.reader.large.may_take(class);
            if is_due && next.is_none_or(|(_, first)| deadline < first) {
                next = Some((class, deadline));
            }
        }
        next
    }

    /// Resumes the connections that were blocked on a full class, if that class now has capacity.
    fn resume_classes(&mut self) {
        self.reader.refresh_progress();
        for lane in Lane::all().filter(|lane| !self.reader.is_full(*lane)) {
            self.lists.transfer(List::Full(lane), List::Ready, CYCLE_SERVES);
        }
    }

    /// Periodically moves the connections on the retry list to the ready list. They return to the retry list if they
    /// are still blocked.
    fn resume_retries(&mut self) {
        if self.lists.is_empty(List::Retry) || self.now < self.retries_due {
            return;
        }
        self.retries_due = self.now + RETRY_NS;
        self.lists.transfer(List::Retry, List::Ready, usize::MAX);
    }

    /// Forwards acks from the agents that complete events to the clients. This continues while the engine is paused.
    /// Returns the number of acks received plus the number of connections served.
    fn acknowledge(&mut self, intake: &mut Intake) -> usize {
        let mut work = 0;
        if self.reader.acks.are_in_flight() {
            let mut link = 0;
            while let Some(ack) = self.reader.acks.next(&mut link) {
                work += 1;
                match self.connections.find_for_ack(ack.connection) {
                    Some((index, connection)) => {
                        self.reader.acks.queue(&mut connection.acks, ack, &mut intake.counters);
                        self.lists.push(List::AcksToSend, index);
                    }
                    None => intake.counters.add(Counter::ACKS_UNDELIVERABLE, 1),
                }
            }
        }
        self.lists.transfer(List::WriteLock, List::AcksToSend, usize::MAX);
        for _ in 0..self.lists.len(List::AcksToSend).min(CYCLE_SERVES) {
            let Some(index) = self.lists.pop(List::AcksToSend) else { break };
            let Some(connection) = self.connections.get_mut(index) else { continue };
            self.reader.flush_acks(connection, intake, self.now);
            if std::mem::take(&mut connection.waits_for_write_lock) {
                self.lists.push(List::WriteLock, index);
                continue;
            }
            connection.last_active = self.now;
            if connection.acks.waits_for_client() {
                self.watch_until = self.now + LINGER_NS + SWEEP_RETRY_NS;
            }
            if connection.held_by_acks || connection.phase != Phase::Open {
                self.lists.push(List::Ready, index);
            }
            work += 1;
        }
        if self.reader.acks.room() > 0 {
            self.lists.transfer(List::AckRoom, List::Ready, CYCLE_SERVES);
        }
        work
    }

    pub(super) fn close(&mut self, index: u32, intake: &mut Intake) {
        // Closing the socket removes it from the epoll set.
        off_data_path(|| {
            if let Some(mut connection) = self.connections.remove(index) {
                if connection.write_lock.is_some() {
                    self.leave_subscriber(&connection);
                }
                self.reader.forget(&mut connection, intake);
            }
        });
    }

    /// Notifies the delivery agent, which holds a duplicate of the socket, that this agent has closed the connection.
    #[cold]
    fn leave_subscriber(&self, connection: &Connection) {
        let _ = epoll::delete(&self.epoll, &connection.socket);
        let stays = self.drain_deadline.is_some();
        if !stays {
            let _ = rustix::net::shutdown(&connection.socket, Shutdown::Both);
        }
        if let Some(subscriptions) = &self.reader.subscriptions {
            subscriptions.send_surely(Message::Closed { connection: connection.number.into(), stays });
        }
    }

    /// Checks the next batch of connections for expired deadlines.
    fn sweep(&mut self, intake: &mut Intake, now: Nanos) {
        let count = self.connections.capacity();
        let is_short = self.has_short_cycles && self.drain_deadline.is_none();
        for _ in 0..count.min(if is_short { SHORT_SWEEP_CONNECTIONS } else { SWEEP_CONNECTIONS }) {
            let index = if (self.sweep_next as usize) < count { self.sweep_next } else { 0 };
            self.sweep_next = index + 1;
            self.check_deadlines(index, intake, now);
        }
    }

    fn check_deadlines(&mut self, index: u32, intake: &mut Intake, now: Nanos) {
        let has_turn = self.lists.has(List::Ready, index) || self.lists.has(List::Room, index);
        let Some(connection) = self.connections.get_mut(index) else { return };
        if let Phase::Closing { deadline, .. } = connection.phase {
            let deadline = deadline.min(self.drain_deadline.unwrap_or(Nanos::MAX));
            self.watch_until = self.watch_until.max(deadline);
            if now >= deadline {
                self.close(index, intake);
            }
            return;
        }
        let owes =
            connection.phase == Phase::Finishing || connection.acks.is_outstanding() || connection.origin.is_some();
        if owes && self.drain_deadline.is_some_and(|deadline| now >= deadline) {
            return self.close(index, intake);
        }
        if self.state == State::Paused {
            return;
        }
        if connection.phase == Phase::Open && connection.gate.as_ref().is_some_and(|gate| gate.is_late(now)) {
            let why = "the client did not authenticate within the timeout (access.auth_timeout_ms)";
            self.reader.refuse_unauthenticated(connection, intake, now, why);
            self.lists.push(List::Ready, index);
            return;
        }
        if connection.acks.waits_for_client() || self.drain_deadline.is_some() {
            self.watch_until = now + LINGER_NS;
        }
        if connection.acks.is_late(now) {
            self.reader.acks_unread(connection, intake, now);
            self.lists.push(List::Ready, index);
            return;
        }
        if connection.waits_for_reassembly_memory {
            self.watch_until = now + LINGER_NS;
            if self.reader.reassembly.can_hold(&connection.partial, connection.partial.len() + REASSEMBLY_RETRY_BYTES) {
                connection.waits_for_reassembly_memory = false;
                connection.readable = true;
                self.lists.push(List::Ready, index);
            }
            return;
        }
        if connection.large.is_some() {
            self.watch_until = now + LINGER_NS;
            if connection.is_large_late(now) {
                // More data may have arrived in the meantime, so let the reader read before it gives up.
                connection.readable = true;
                self.lists.push(List::Ready, index);
                return;
            }
        }
        // A connection that is waiting for the engine does not count as idle.
        let waits = has_turn
            || self.lists.has(List::Retry, index)
            || connection.write_lock.is_some()
            || connection.large_deadline.is_some()
            || connection.waits_for.is_some()
            || connection.acks.is_outstanding();
        let silent = now.saturating_sub(connection.last_active);
        if !waits && self.idle_timeout_ns.is_some_and(|timeout| silent >= timeout) {
            self.reader.expire(connection, intake, now);
            self.lists.push(List::Ready, index);
        }
    }
}

impl BoxedBackend for TcpBackend {
    #[inline(never)]
    fn boxed(agent: IngestAgent<Self>) -> Box<dyn Agent> {
        Box::new(agent)
    }
}

impl Backend for TcpBackend {
    fn receive(&mut self, intake: &mut Intake, state: State, cycle: &Cycle) -> usize {
        self.now = cycle.now;
        let interval_ns = if self.connections.is_empty() { ACCEPT_INTERVAL_NS } else { POLL_INTERVAL_NS };
        if !cycle.busy || cycle.now.saturating_sub(self.last_poll) >= interval_ns {
            self.poll_readiness();
        }
        self.send_heartbeats(intake);
        let mut work = self.acknowledge(intake);
        self.reader.is_paused = state == State::Paused && self.restart.wanted.is_none();
        self.resume_retries();
        if self.reader.is_paused {
            return work + self.serve_ready(intake);
        }
        work += self.accept(intake) + self.empty_inbox(intake);
        self.resume_classes();
        self.resume_waiting();
        self.expire_holds();
        work += self.serve_waiting(intake);
        work += self.serve_ready(intake);
        if self.reader.take_published() {
            intake.wake();
        }
        if self.drained() {
            self.reader.close_slot(intake, None);
        }
        work
    }

    fn start(&mut self, intake: &mut Intake) {
        self.changes.take().into_iter().for_each(|change| self.change(change, intake));
        self.reader.start(intake);
    }

    fn state_changed(&mut self, intake: &mut Intake, state: State) {
        // Connections that a restart closes are read despite a pause.
        let state = if state == State::Paused && self.restart.wanted.is_some() { State::Running } else { state };
        if !state.takes_in() {
            off_data_path(|| drop(self.end_waits()));
        }
        match (self.state, state) {
            (State::Draining, _) => {}
            (_, State::Draining) => self.start_draining(intake),
            (State::Paused, State::Paused) => {}
            (_, State::Paused) => self.paused_at = self.now,
            (State::Paused, _) => self.resume(),
            _ => {}
        }
        self.state = state;
    }

    fn drained(&self) -> bool {
        // Also wait for the acks of closed connections, because the ledger counts them.
        self.listener.is_none()
            && self.inbox.is_none()
            && self.connections.is_empty()
            && !self.reader.acks.are_in_flight()
    }

    fn housekeeping(&mut self, intake: &mut Intake, now: Nanos) {
        let changes = off_data_path(|| self.changes.take());
        off_data_path(|| changes.into_iter().for_each(|change| self.change(change, intake)));
        self.follow_restart(intake, now);
        self.follow_access(intake);
        self.reader.housekeeping(intake, now);
        self.sweep(intake, now);
        self.reader.framer.housekeeping(now, intake.is_blocked());
    }

    fn end(&mut self, intake: &mut Intake) {
        off_data_path(|| self.restart.passed_bytes.clear());
        self.reader.close_slot(intake, None);
        for index in 0..self.connections.capacity() {
            if let Some(mut connection) = self.connections.remove(index as u32) {
                self.reader.release(&mut connection);
                self.reader.acks.give_up(&mut connection.acks, &mut intake.counters);
            }
        }
    }

    fn blocking(&self) -> Blocking {
        let lines = self.line_listeners.iter().flatten().filter_map(|known| known.listener.due());
        let due = self.listener.as_ref().and_then(Listener::due).into_iter().chain(lines).min();
        let until = |delay| Blocking::Until(self.now + delay);
        if !self.lists.is_empty(List::AcksToSend) || self.has_short_cycles && self.heartbeats.are_due(self.now) {
            return Blocking::Forbidden;
        }
        if self.state == State::Paused {
            let is_polling = [List::Room, List::Retry].iter().any(|list| !self.lists.is_empty(*list));
            return match self.lists.is_empty(List::Ready) {
                false => Blocking::Forbidden,
                true if is_polling || self.now < self.watch_until => until(SWEEP_RETRY_NS),
                true => Blocking::Allowed,
            };
        }
        if !self.lists.is_empty(List::Ready)
            || !self.lists.is_empty(List::Room)
            || self.is_inbox_ready
            || due.is_some_and(|due| due <= self.now)
        {
            return Blocking::Forbidden;
        }
        if !self.lists.is_empty(List::WriteLock) {
            return until(CLASS_RETRY_NS);
        }
        if !self.lists.is_empty(List::Retry) {
            return until(RETRY_NS);
        }
        if Lane::all().any(|lane| !self.lists.is_empty(List::Full(lane))) {
            return until(CLASS_RETRY_NS);
        }
        if Class::ALL.iter().any(|class| !self.lists.is_empty(List::Large(*class))) {
            return until(LARGE_RETRY_NS);
        }
        let for_deadlines = match due {
            Some(due) => Blocking::Until(due),
            None if self.now < self.watch_until => until(SWEEP_RETRY_NS),
            // A sweep of this many connections takes several rounds, so a rest would delay their timeouts.
            None if self.connections.capacity() > SWEEP_CONNECTIONS => until(BLOCK_MAX_NS),
            None => Blocking::Allowed,
        };
        let timers = [self.next_timed_read(), self.next_hold_deadline];
        timers.into_iter().flatten().map(Blocking::Until).fold(for_deadlines, Blocking::min)
    }
}

impl Wakeups for TcpBackend {
    fn woken(&mut self, now: Nanos, ready: u32) {
        self.last_poll = if ready == 0 { now } else { 0 };
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        vec![self.epoll.as_fd()]
    }
}
