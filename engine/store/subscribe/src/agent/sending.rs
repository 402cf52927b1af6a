//! Moves events from the workers and the log to the subscribers' sockets: encodes them, and then sends, buffers or
//! drops them.

use std::sync::Arc;

use eventstream_core::frame::Class;
use eventstream_metrics::{Counter, Counters};
use eventstream_storage::StorageError;
use eventstream_storage::log::{Gap, View};

use super::super::client::{Client, LogFeed, Written};
use super::super::durable::DeliveryContext;
use super::super::filter::Withheld;
use super::super::frames;
use super::super::link::{ConnectionKey, WAITING_MAX};
use super::super::missed::Missed;
use super::super::reading::Got;
use super::super::request::Slow;
use super::{DISK_RETRY_NS, DeliveryAgent};

const LOG_TARGET: &str = "eventstream::subscribe::agent::sending";

/// Maximum number of batches read from each worker per duty cycle.
const CYCLE_BATCHES: usize = 4;
/// Maximum number of reads from each stream's tail per duty cycle.
const CYCLE_READS: usize = 4;

impl DeliveryAgent {
    /// Delivers records to the durable subscriptions and groups that have capacity. Returns the number of records read.
    pub(super) fn step_durable(&mut self) -> usize {
        let mut count = 0;
        if self.now >= self.disk_retry_at {
            let (room, mut touched) = (self.spec.limits.read_bytes_of(self.names.table.member_count()), Vec::new());
            let mut context = DeliveryContext {
                streams: &self.spec.streams,
                clients: &mut self.clients,
                counters: &mut self.counters,
                room,
                readers: &mut self.memory.readers,
                now: self.now,
                touched: &mut touched,
            };
            let (read, failed) = self.names.step(&mut context);
            count = read;
            touched.into_iter().for_each(|connection| self.list(connection));
            if let Some(error) = failed {
                self.disk_failed(&error);
            }
        }
        self.names.maintain(&self.spec.streams, self.now);
        self.disconnect_evicted();
        count
    }

    /// Reads the workers' live events and sends them. Returns the number of events.
    pub(super) fn take_live(&mut self) -> usize {
        let mut count = 0;
        for index in 0..self.spec.outlets.len() {
            for _ in 0..CYCLE_BATCHES {
                let live = &mut self.spec.outlets[index];
                let Some(batch) = live.full.take() else { break };
                let (class, mut at) = (live.class, 0);
                if !batch.missed().is_empty() {
                    self.note_missed(class, batch.missed());
                }
                while let Some(made) = batch.event(at) {
                    at += made.bytes.len();
                    count += 1;
                    if self.fan_outs.render_live(class, &made) {
                        self.send_fan_outs();
                    }
                }
                self.spec.outlets[index].give_back(batch);
            }
            self.spec.outlets[index].release();
        }
        count
    }

    /// Notifies subscribers of live events that a worker dropped because its queue to this agent was full.
    #[cold]
    fn note_missed(&mut self, class: Class, missed: &Missed) {
        // Send the events that are already encoded first, because they preceded the dropped ones.
        self.send_fan_outs();
        let mut notified = Vec::new();
        for (topic, count) in missed.topics() {
            notified.extend(self.fan_outs.subscribers(Some(topic), class).into_iter().map(|of| (of, count, 0)));
        }
        if missed.others() > 0 {
            let all = self.fan_outs.subscribers(None, class).into_iter();
            notified.extend(all.map(|of| (of, 0, missed.others())));
        }
        for ((connection, sub), count, others) in &notified {
            let Some(client) = self.clients.get_mut(connection) else { continue };
            let Some(sub) = client.subs.get_mut(sub) else { continue };
            sub.dropped += count + others;
            let certain = if sub.is_filtered { 0 } else { *count };
            sub.unreported += certain;
            sub.unreported_unknown += count + others - certain;
        }
        for ((connection, _), ..) in notified {
            // If the socket has no backlog, send the notice now, so that it precedes the following events.
            self.clients.get_mut(&connection).filter(|client| client.waiting_bytes() == 0).map(notify_dropped);
            self.list(connection);
        }
    }

    /// Reads new records at the tail of each stream, for all subscriptions that are caught up.
    pub(super) fn read_tails(&mut self) -> usize {
        if self.fan_outs.at_tail() == 0 || self.now < self.disk_retry_at {
            return 0;
        }
        let (mut count, mut gaps) = (0, Vec::new());
        for stream in 0..self.spec.streams.len() {
            for _ in 0..CYCLE_READS {
                let note = |view: &Arc<View>, gap| gaps.push((view.clone(), gap));
                match self.spec.streams.read_tail(stream, &mut self.fan_outs, note) {
                    Ok((read, should_send)) => {
                        count += read;
                        for (view, gap) in gaps.drain(..) {
                            self.notify_gap(&view, gap);
                        }
                        if !should_send {
                            break;
                        }
                        self.send_fan_outs();
                    }
                    Err(error) => {
                        self.disk_failed(&error);
                        break;
                    }
                }
            }
        }
        count
    }

    #[cold]
    pub(super) fn notify_gap(&mut self, view: &View, gap: Gap) {
        self.send_fan_outs();
        let mut notified = Vec::new();
        for (connection, client) in &mut self.clients {
            let subs: Vec<u32> =
                client.subs.iter().filter(|(_, sub)| sub.feed == LogFeed::Tail).map(|(sub, _)| *sub).collect();
            for sub in subs {
                client.push_control(|out| frames::gap(out, sub, &view.stream, view.last_epoch(), gap));
                notified.push(*connection);
            }
        }
        notified.into_iter().for_each(|connection| self.list(connection));
    }

    /// Records a failed read. Logs only the first failure until reads [succeed](Self::disk_works) again.
    #[cold]
    pub(super) fn disk_failed(&mut self, error: &StorageError) {
        if !std::mem::replace(&mut self.disk_fails, true) {
            tracing::error!(target: LOG_TARGET, %error, "event log reads failed; pausing subscribers that read from the event log and retrying");
        }
        self.disk_retry_at = self.now + DISK_RETRY_NS;
    }

    /// Marks the disk as recovered. Called after a cycle that read records without an error.
    #[cold]
    pub(super) fn disk_works(&mut self) {
        self.disk_fails = false;
        tracing::info!(target: LOG_TARGET, "event log reads have recovered; resuming subscribers");
    }

    /// Sends each fan-out's encoded events to its members.
    pub(super) fn send_fan_outs(&mut self) {
        let touched = self.fan_outs.take_touched();
        let (share_bytes, mut matched) = (self.spec.limits.backlog_bytes_of(self.clients.len()), 0);
        let kept_bytes = self.fan_outs.kept_bytes();
        let (mut blocked, mut left_behind) = (Vec::new(), Vec::new());
        for place in &touched {
            let Some(fan_out) = self.fan_outs.get_mut(*place) else { continue };
            let number = fan_out.kind.sub;
            let Withheld { filtered, skipped } =
                fan_out.filter.as_mut().map(|filter| std::mem::take(&mut filter.withheld)).unwrap_or_default();
            for member in &fan_out.members {
                let Some(client) = self.clients.get_mut(&member.connection) else { continue };
                let backlog = if client.is_restricted { share_bytes } else { self.spec.limits.backlog_bytes };
                if fan_out.live.frames > 0 || member.is_at_tail {
                    client.restrict_socket(client.is_restricted);
                }
                if fan_out.live.frames > 0 {
                    matched += u64::from(fan_out.live.frames);
                    let has_room =
                        client.waiting_bytes() + fan_out.live.bytes.len() <= backlog.max(fan_out.live.bytes.len());
                    if has_room {
                        client.send(number, fan_out.live.frames, &fan_out.live.bytes);
                    } else {
                        drop_live(
                            client,
                            number,
                            fan_out.live.frames.into(),
                            Counter::SUBSCRIPTION_DROPPED_SLOW,
                            &mut self.counters,
                        );
                    }
                }
                self.counters.add(Counter::SUBSCRIPTION_FILTERED, filtered);
                if skipped > 0 {
                    matched += skipped;
                    drop_live(client, number, skipped, Counter::SUBSCRIPTION_DROPPED_FILTER_TIME, &mut self.counters);
                }
                if member.is_at_tail && fan_out.logged.frames > 0 {
                    if client.waiting_bytes() > backlog / 2 {
                        left_behind.push((member.connection, number));
                    } else {
                        matched += u64::from(fan_out.logged.frames);
                        client.send(number, fan_out.logged.frames, &fan_out.logged.bytes);
                    }
                }
                self.counters.add(Counter::SUBSCRIPTION_DELIVERED, client.take_delivered());
                if client.waiting_bytes() > 0 || skipped > 0 {
                    blocked.push(member.connection);
                }
            }
            let added_bytes = fan_out.members.len() * (fan_out.live.bytes.len() + fan_out.logged.bytes.len());
            self.memory.added_bytes = self.memory.added_bytes.saturating_add(added_bytes);
            fan_out.live.clear_keeping(kept_bytes);
            fan_out.logged.clear_keeping(kept_bytes);
        }
        self.counters.add(Counter::SUBSCRIPTION_MATCHED, matched);
        self.fan_outs.give_back(touched);
        for (connection, sub) in left_behind {
            self.leave_tail(connection, sub);
        }
        if self.fan_outs.at_tail() == 0 {
            // Close the tail readers, so that the next subscriber starts at the end of the log and not where the last
            // one stopped.
            self.spec.streams.leave();
        }
        self.spec.streams.mark();
        blocked.into_iter().for_each(|connection| self.list(connection));
        self.limit_memory();
    }

    /// Moves a slow subscription from the shared tail to its own cursor, so that it does not delay the others.
    #[cold]
    pub(super) fn leave_tail(&mut self, connection: ConnectionKey, sub: u32) {
        let Some(of) = self.clients.get_mut(&connection).and_then(|client| client.subs.get_mut(&sub)) else { return };
        of.feed = LogFeed::Cursor;
        let fan_out = of.fan_out;
        let Some(kind) = self.fan_outs.get_mut(fan_out).map(|fan_out| fan_out.kind.clone()) else { return };
        let cursor = self.spec.streams.cursor_at_sent(&kind);
        self.cursors.insert((connection, sub), cursor);
        self.fan_outs.set_at_tail(fan_out, connection, false);
        self.counters.add(Counter::SUBSCRIPTIONS_FELL_BEHIND, 1);
    }

    /// Advances the subscriptions that have their own cursors. Returns the number of records read.
    pub(super) fn step_cursors(&mut self) -> usize {
        self.has_more = false;
        if self.cursors.is_empty() || self.now < self.disk_retry_at {
            return 0;
        }
        let (mut count, mut caught_up, mut failed) = (0, Vec::new(), None);
        let room = self.spec.limits.read_bytes_of(self.cursors.len());
        for ((connection, sub), cursor) in &mut self.cursors {
            let Some(client) = self.clients.get_mut(connection) else { continue };
            if client.waiting_bytes() > 0 {
                continue;
            }
            let rendered = &mut self.scratch;
            rendered.clear();
            match cursor.step(*sub, &self.spec.streams, room, rendered) {
                Ok((Got::CaughtUp, passed)) => {
                    count += passed;
                    caught_up.push((*connection, *sub));
                }
                Ok((Got::On, passed)) => count += passed,
                Err(error) => failed = Some(error),
            }
            self.memory.readers.charge(&mut cursor.lease, cursor.readers.iter_mut().flatten());
            if let Some(filter) = &mut cursor.filter {
                self.counters.add(Counter::SUBSCRIPTION_FILTERED, std::mem::take(&mut filter.withheld).filtered);
            }
            cursor.report_positions(*sub, &self.spec.streams, self.now, &mut rendered.bytes);
            if rendered.frames == 0 {
                // There are no events, but there may be notices.
                client.push_control(|out| out.extend_from_slice(&rendered.bytes));
            } else {
                self.counters.add(Counter::SUBSCRIPTION_MATCHED, rendered.frames.into());
                client.restrict_socket(true);
                client.send(*sub, rendered.frames, &rendered.bytes);
                self.counters.add(Counter::SUBSCRIPTION_DELIVERED, client.take_delivered());
            }
            if client.waiting_bytes() == 0 {
                self.has_more |= cursor.has_more(&self.spec.streams);
            } else if !client.is_listed {
                client.is_listed = true;
                self.listed.push(*connection);
            }
        }
        for (connection, sub) in caught_up {
            self.catch_up(connection, sub);
        }
        if let Some(error) = failed {
            self.disk_failed(&error);
        }
        count
    }

    /// Moves a subscription that has caught up from its own cursor to the shared tail.
    pub(super) fn catch_up(&mut self, connection: ConnectionKey, sub: u32) {
        if self.cursors.get(&(connection, sub)).is_none_or(|cursor| cursor.is_ahead(&self.spec.streams)) {
            return;
        }
        let Some(of) = self.clients.get_mut(&connection).and_then(|client| client.subs.get_mut(&sub)) else { return };
        of.feed = LogFeed::Tail;
        let fan_out = of.fan_out;
        // If no subscription is at the tail yet, the shared reader continues from this cursor.
        if let Some(cursor) = self.cursors.remove(&(connection, sub)) {
            self.spec.streams.follow_from(cursor);
        }
        self.fan_outs.set_at_tail(fan_out, connection, true);
    }

    /// Writes to the connections whose sockets may be writable again. Returns the number of connections tried.
    pub(super) fn flush_clients(&mut self) -> usize {
        self.poll_readiness();
        self.waits_for_write_lock = false;
        let mut listed = std::mem::take(&mut self.listed);
        let count = listed.len();
        let mut gone = Vec::new();
        listed.retain(|connection| {
            let Some(client) = self.clients.get_mut(connection) else { return false };
            let written = client.flush();
            self.counters.add(Counter::SUBSCRIPTION_DELIVERED, client.take_delivered());
            client.is_listed = written == Written::Locked;
            match written {
                Written::All => notify_dropped(client),
                Written::Blocked => {}
                Written::Locked => self.waits_for_write_lock = true,
                Written::Gone => gone.push(*connection),
            }
            client.is_listed |= client.waiting_bytes() > 0 && written == Written::All;
            client.is_listed
        });
        self.listed.append(&mut listed);
        if !gone.is_empty() {
            // The TCP agent shuts a socket down once it has queued the client's last acknowledgements. They need the
            // subscriptions.
            self.take_requests(WAITING_MAX);
        }
        // Remove the subscriptions of failed sockets now. The TCP agent reports later that the connections have closed.
        for connection in gone {
            let waiting = self.clients.get_mut(&connection).map_or(0, Client::give_up);
            self.counters.add(Counter::SUBSCRIPTION_DROPPED_GONE, waiting);
            self.remove_all(connection);
        }
        count
    }
}

/// Applies the slow-subscriber policy. Drops the events, and also disconnects the subscriber if it chose that policy.
#[cold]
fn drop_live(client: &mut Client, sub: u32, frames: u64, reason: Counter, counters: &mut Counters) {
    counters.add(reason, frames);
    let Some(of) = client.subs.get_mut(&sub) else { return };
    of.dropped += frames;
    if reason == Counter::SUBSCRIPTION_DROPPED_SLOW {
        of.unreported += frames;
    } else {
        of.unreported_unknown += frames;
    }
    if of.slow == Slow::Disconnect && !client.is_gone() {
        counters.add(Counter::SUBSCRIBERS_DISCONNECTED, 1);
        client.disconnect();
    }
}

/// Sends a notice of the dropped events to a subscriber that has resumed reading.
fn notify_dropped(client: &mut Client) {
    let mut unreported = Vec::new();
    for (number, sub) in client.subs.iter_mut().filter(|(_, sub)| sub.unreported + sub.unreported_unknown > 0) {
        let (count, others) = (std::mem::take(&mut sub.unreported), std::mem::take(&mut sub.unreported_unknown));
        unreported.push((*number, count + others, others > 0));
    }
    for (sub, count, at_most) in unreported {
        client.push_control(|out| frames::dropped(out, sub, count, at_most));
    }
}
