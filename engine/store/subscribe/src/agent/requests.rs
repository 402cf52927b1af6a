//! Handles client requests, which create, query and remove subscriptions.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use eventstream_core::frame::Class;
use eventstream_core::tcp_info::since_last_ack;
use eventstream_metrics::Counter;
use eventstream_storage::log::View;
use rustix::event::epoll;
use rustix::net::sockopt;

use super::super::client::{Client, LogFeed, Sub};
use super::super::durable::{Halt, IN_USE, JoinStep, Joining, Key, NO_TOPICS, STANDBY};
use super::super::fan_out::{Kind, wants_logged};
use super::super::filter::MeteredFilter;
use super::super::frames::{self, Acceptance, Count, Refusal};
use super::super::link::{ConnectionKey, Message, NameCommand};
use super::super::matcher::Place;
use super::super::request::{StartFrom, Subscribe};
use super::super::resume;
use super::DeliveryAgent;
use super::permissions::check_permissions;

const LOG_TARGET: &str = "eventstream::subscribe::agent::requests";

/// The fan-out index of a subscription that is not part of any fan-out.
const NO_FAN_OUT: Place = Place::MAX;
/// A client is disconnected when its buffered responses exceed this multiple of the backlog limit.
const RESPONSE_BACKLOG_FACTOR: usize = 2;
/// Time without a TCP ACK after which a client is considered dead. This is checked when another client requests the
/// same durable subscription.
const DEAD_AFTER: Duration = Duration::from_secs(45);
/// Interval between keepalive probes. They make an idle client send ACKs, so that silence indicates a dead client.
const PROBE_EVERY: Duration = Duration::from_secs(15);
/// Number of unanswered keepalive probes after which the connection closes. This takes 15 minutes, like the timeout for
/// unacknowledged data.
const PROBES_MAX: u32 = 60;
/// Maximum number of subscriptions with a `where` filter on one connection.
const FILTERS_MAX: usize = 32;

impl DeliveryAgent {
    /// Handles up to `count_max` pending requests, and returns their number.
    pub(super) fn take_requests(&mut self, count_max: usize) -> usize {
        let mut count = 0;
        while count < count_max {
            let Ok(message) = self.spec.requests.try_recv() else { break };
            // The health check lists the names every second, which must not keep the thread from resting.
            count += usize::from(!matches!(message, Message::Names(NameCommand::List(_))));
            match message {
                Message::Opened { connection, socket, turn } => {
                    let flags = epoll::EventFlags::OUT | epoll::EventFlags::ET;
                    // If this fails, the socket is still retried whenever the agent wakes up for another reason.
                    let _ = epoll::add(&self.epoll, &socket, epoll::EventData::new_u64(connection), flags);
                    let mut client = Client::new(socket, turn);
                    if self.spec.limits.all_backlogs_bytes.is_some() {
                        client.limit_memory(self.now);
                    }
                    keep_alive(client.tcp());
                    self.clients.insert(connection, client);
                }
                Message::Requested { connection, at_byte, request } => self.receive(connection, at_byte, request),
                Message::Announced { connection, notices } => {
                    if let Some(client) = self.clients.get_mut(&connection) {
                        client.notices = notices;
                    }
                }
                Message::Identified { connection, identity } => self.identify(connection, identity),
                Message::Names(command) => self.names.run(command, &self.spec.streams, self.now),
                Message::ShuttingDown => self.is_shutting_down = true,
                Message::Closed { stays: true, .. } => {}
                Message::Closed { connection, .. } => self.close(connection),
            }
        }
        count
    }

    /// Completes a request about a subscription. Only a refusal has not been sent yet.
    pub(super) fn answer(
        &mut self,
        connection: ConnectionKey,
        at_byte: u64,
        about: Option<u32>,
        answered: Result<(), Refusal>,
    ) {
        let Some(client) = self.clients.get_mut(&connection) else { return };
        if let Err(refusal) = answered {
            client.push_control(|out| frames::error(out, about, &refusal, at_byte, false));
            self.counters
                .add(Counter::SUBSCRIPTION_REQUESTS_REFUSED, u64::from(![STANDBY, NO_TOPICS].contains(&refusal.code)));
        }
        // Disconnect a client that keeps sending requests without reading the responses, so that it cannot exhaust
        // memory.
        if client.waiting_control_bytes() > RESPONSE_BACKLOG_FACTOR * self.spec.limits.backlog_bytes + client.runs_bytes
        {
            self.counters.add(Counter::SUBSCRIBERS_DISCONNECTED, u64::from(!client.is_gone()));
            client.disconnect();
        }
        self.list(connection);
    }

    /// Checks that a connection may have a further subscription.
    pub(super) fn check_subscription(&self, connection: ConnectionKey, asked: &Subscribe) -> Result<(), Refusal> {
        let Some(client) = self.clients.get(&connection) else { return Ok(()) };
        check_permissions(client, &asked.filter, asked.kept.as_ref().map(|options| options.name.as_str()))?;
        self.check_memory()?;
        let sub = asked.sub;
        if client.subs.contains_key(&sub) {
            let message = format!(
                "this connection already has a subscription with number {sub}; use another subscription number"
            );
            return Err(Refusal::new("sub_in_use", message));
        }
        let limit = self.spec.limits.subs_per_connection;
        if client.subs.len() >= limit {
            let message = format!(
                "the limit of {limit} subscriptions on this connection (subscriptions.per_connection) has been \
                 reached"
            );
            return Err(Refusal::new("too_many_subscriptions", message));
        }
        if asked.payload_filter.is_some() && client.subs.values().filter(|sub| sub.is_filtered).count() >= FILTERS_MAX {
            let message =
                format!("the limit of {FILTERS_MAX} subscriptions with `where` on this connection has been reached");
            return Err(Refusal::new("too_many_subscriptions", message));
        }
        Ok(())
    }

    /// Opens a subscription without a name.
    pub(super) fn subscribe(
        &mut self,
        connection: ConnectionKey,
        asked: &Subscribe,
        filter: Option<MeteredFilter>,
    ) -> Result<(), Refusal> {
        let sub = asked.sub;
        let is_live = asked.from == StartFrom::Live && asked.stream.is_none();
        let default = if is_live { [true; 3] } else { self.spec.logged };
        let classes = asked.classes.unwrap_or(default);
        let has_log = !self.spec.streams.is_empty();
        if !is_live && !has_log {
            let message = "this engine has no event log (storage.directory is not set), so subscriptions \
                can only receive live events and cannot specify a stream";
            return Err(Refusal::new("no_log", message));
        }
        let lacks_realtime = self.has_realtime_topics.as_ref().is_some_and(|has_any| !has_any.load(Ordering::Relaxed));
        if lacks_realtime && !wants_logged(classes) {
            let message = "no topic is realtime, so this subscription would receive nothing; remove its class, or list \
                the topics with `class: realtime` under `topics`";
            return Err(Refusal::new("no_realtime_topics", message));
        }
        let follows = has_log && wants_logged(classes);
        let (payload_filter, tags_streams) = (asked.payload_filter.clone(), asked.resume.is_some());
        let kind = Kind { sub, filter: asked.filter.clone(), payload_filter, classes, tags_streams };
        let open = || resume::open_cursor(&self.spec.streams, asked, &kind, &self.names);
        let has_cursor = !is_live || (follows && filter.is_some());
        let (mut cursor, starts) = has_cursor.then(open).transpose()?.unzip();
        if let Some(stream) = resume::only_stream(asked)
            && self.names.report_if_moved(asked, stream, &self.spec.streams)
        {
            self.counters.add(Counter::SUBSCRIPTIONS_MISSING_MOVED_TOPICS, 1);
        }
        let fan_out = self.fan_outs.add(kind, filter.as_ref(), connection);
        if let Some(cursor) = &mut cursor {
            cursor.filter = filter;
        }
        self.spec.interest.add(&asked.filter, self.live_classes(classes));
        let feed = match (follows, &cursor) {
            (false, _) => LogFeed::None,
            (true, None) => LogFeed::Tail,
            (true, Some(_)) => LogFeed::Cursor,
        };
        if feed == LogFeed::Tail {
            self.join_tail(fan_out, connection);
        }
        self.cursors.extend(cursor.map(|cursor| ((connection, sub), cursor)));
        self.opened(connection, asked, fan_out, feed);
        let only = resume::only_stream(asked).map(|name| self.names.describe(&self.spec.streams, name, asked));
        let replicated = resume::is_replicated(&self.spec.streams, asked);
        let streams = starts.unwrap_or_default();
        self.accept(connection, &Acceptance { sub, replicated, streams, ..only.unwrap_or_default() });
        Ok(())
    }

    /// Returns the streams in which new events for a subscription can appear. A bridge follows none.
    pub(super) fn followed_streams(&self, asked: &Subscribe) -> impl Iterator<Item = &Arc<View>> {
        let mut names = self.spec.streams.of_filter(&asked.filter);
        names.retain(|name| !asked.is_batching && asked.stream.as_deref().is_none_or(|only| only == *name));
        names.into_iter().filter_map(|name| self.spec.streams.named(name))
    }

    pub(super) fn opened(&mut self, connection: ConnectionKey, asked: &Subscribe, fan_out: Place, feed: LogFeed) {
        let followed = self.followed_streams(asked).filter(|_| feed != LogFeed::None);
        let _followers = followed.filter_map(|view| view.follow()).collect();
        if let Some(client) = self.clients.get_mut(&connection) {
            self.serial += 1;
            let (serial, sub, slow, is_filtered) = (self.serial, asked.sub, asked.slow, asked.payload_filter.is_some());
            let new = Sub { serial, fan_out, feed, slow, is_filtered, _followers, ..Sub::default() };
            client.subs.insert(sub, new);
        }
        self.counters.add(Counter::SUBSCRIPTIONS_OPENED, 1);
    }

    /// Advances the join of a durable subscription or consumer group.
    pub(super) fn join(
        &mut self,
        connection: ConnectionKey,
        asked: &Subscribe,
        filter: Option<&MeteredFilter>,
        step: &mut JoinStep,
    ) -> Result<(), Halt> {
        let Some(options) = &asked.kept else { return Ok(()) };
        let classes = asked.classes.unwrap_or(self.spec.logged);
        let identity = self.clients.get(&connection).and_then(|client| client.limited_user().cloned());
        let joining =
            Joining { filter, user: identity.as_deref(), ..Joining::new(asked, options, classes, &self.spec.streams) };
        let joined = match self.names.join((connection, asked.sub), joining, step, self.now, &mut self.counters) {
            Ok(joined) => joined,
            Err(Halt::Waiting) => return Err(Halt::Waiting),
            Err(Halt::Refused(refusal)) => {
                let holder =
                    self.names.holder(&joining).filter(|(holder, _)| refusal.code == IN_USE && *holder != connection);
                return match self.evict_holder(holder, &options.name, asked.take_over) {
                    true => self.join(connection, asked, filter, step),
                    false => Err(self.redact(connection, refusal).into()),
                };
            }
        };
        self.opened(connection, asked, NO_FAN_OUT, LogFeed::Durable);
        if let Some((client, ids)) = self.clients.get_mut(&connection).zip(joined.runs) {
            let before_bytes = client.waiting_control_bytes();
            client.push_control(|out| frames::runs(out, asked.sub, &ids));
            client.runs_bytes = client.runs_bytes.max(client.waiting_control_bytes().saturating_sub(before_bytes));
        }
        self.accept(connection, &joined.acceptance);
        Ok(())
    }

    fn accept(&mut self, connection: ConnectionKey, response: &impl serde::Serialize) {
        if let Some(client) = self.clients.get_mut(&connection) {
            client.push_control(|out| frames::ok(out, response));
        }
    }

    /// Closes the connection that holds a durable subscription, if a takeover was requested or its client is dead.
    /// Returns whether it was closed.
    fn evict_holder(&mut self, holder: Option<Key>, name: &str, takes_over: bool) -> bool {
        let Some((connection, sub)) = holder else { return false };
        let Some(client) = self.clients.get_mut(&connection) else { return false };
        let silent = since_last_ack(&client.tcp()).filter(|silent| *silent >= DEAD_AFTER);
        if !takes_over && silent.is_none() {
            return false;
        }
        if takes_over {
            tracing::info!(
                target: LOG_TARGET,
                name,
                "another client is taking over a durable subscription; closing the previous connection"
            );
        } else {
            let seconds = silent.map_or(0, |silent| silent.as_secs());
            tracing::warn!(
                target: LOG_TARGET,
                name,
                seconds,
                "the client of a durable subscription is not acknowledging TCP packets; closing its connection so \
                 that another client can subscribe"
            );
        }
        if client.notices.taken_over {
            client.push_control(|out| frames::taken_over(out, sub, name));
            let _ = client.flush();
        }
        client.disconnect();
        self.remove(connection, sub);
        self.list(connection);
        true
    }

    /// Disconnects the members that their names have sent away.
    pub(super) fn disconnect_evicted(&mut self) {
        for ((connection, sub), reason) in std::mem::take(&mut self.names.table.evicted) {
            if let Some(client) = self.clients.get_mut(&connection) {
                client.push_control(|out| frames::error(out, Some(sub), &reason, 0, true));
                let _ = client.flush();
                client.disconnect();
            }
            self.remove(connection, sub);
            self.list(connection);
        }
    }

    /// Returns the result of a `done`, `reject`, `retry` or `working` request. These are valid only for durable
    /// subscriptions and consumer groups.
    pub(super) fn member_result(&self, connection: ConnectionKey, sub: u32, is_durable: bool) -> Result<(), Refusal> {
        let is_known = || self.clients.get(&connection).is_some_and(|client| client.subs.contains_key(&sub));
        match is_durable {
            true => Ok(()),
            false if is_known() => Err(no_position(sub)),
            false => Err(no_such_sub(sub)),
        }
    }

    /// Returns the subset of `classes` that is not logged. Events of these classes come directly from the workers.
    pub(super) fn live_classes(&self, classes: [bool; 3]) -> impl Iterator<Item = Class> + use<> {
        let has_log = !self.spec.streams.is_empty();
        let logged = self.spec.logged;
        Class::ALL.into_iter().filter(move |class| classes[*class as usize] && !(has_log && logged[*class as usize]))
    }

    pub(super) fn join_tail(&mut self, fan_out: u32, connection: ConnectionKey) {
        self.spec.streams.follow();
        self.fan_outs.set_at_tail(fan_out, connection, true);
    }

    pub(super) fn unsubscribe(&mut self, connection: ConnectionKey, sub: u32) -> Result<(), Refusal> {
        if !self.remove(connection, sub) {
            return Err(no_such_sub(sub));
        }
        self.accept(connection, &serde_json::json!({"sub": sub}));
        Ok(())
    }

    /// Removes a subscription, and returns whether it existed. Output that is already buffered is still sent.
    pub(super) fn remove(&mut self, connection: ConnectionKey, sub: u32) -> bool {
        let Some(gone) = self.clients.get_mut(&connection).and_then(|client| client.subs.remove(&sub)) else {
            return false;
        };
        self.cursors.remove(&(connection, sub));
        self.names.table.leave((connection, sub), !self.is_shutting_down);
        if let Some(fan_out) = self.fan_outs.get_mut(gone.fan_out) {
            let (filter, classes) = (fan_out.kind.filter.clone(), fan_out.kind.classes);
            self.spec.interest.remove(&filter, self.live_classes(classes));
        }
        self.fan_outs.remove(gone.fan_out, connection);
        if self.fan_outs.at_tail() == 0 {
            self.spec.streams.leave();
        }
        self.counters.add(Counter::SUBSCRIPTIONS_CLOSED, 1);
        true
    }

    pub(super) fn remove_all(&mut self, connection: ConnectionKey) {
        let subs = self.clients.get(&connection).into_iter().flat_map(|client| client.subs.keys().copied());
        Vec::from_iter(subs).into_iter().for_each(|sub| _ = self.remove(connection, sub));
    }

    pub(super) fn count(&mut self, connection: ConnectionKey, sub: u32) -> Result<(), Refusal> {
        let client = self.clients.get_mut(&connection).ok_or_else(|| no_such_sub(sub))?;
        let &Sub { delivered, dropped, waiting, .. } = client.subs.get(&sub).ok_or_else(|| no_such_sub(sub))?;
        client.push_control(|out| frames::ok(out, &Count { sub, delivered, dropped, waiting }));
        Ok(())
    }
}

/// Enables TCP keepalive. This fails harmlessly for the socket pairs of in-process subscribers, which do not need it.
fn keep_alive(socket: BorrowedFd<'_>) {
    let _ = sockopt::set_socket_keepalive(socket, true)
        .and_then(|()| sockopt::set_tcp_keepidle(socket, PROBE_EVERY))
        .and_then(|()| sockopt::set_tcp_keepintvl(socket, PROBE_EVERY))
        .and_then(|()| sockopt::set_tcp_keepcnt(socket, PROBES_MAX));
}

fn no_such_sub(sub: u32) -> Refusal {
    Refusal::new("no_such_sub", format!("this connection has no subscription {sub}"))
}

fn no_position(sub: u32) -> Refusal {
    Refusal::new(
        "bad_request",
        format!("subscription {sub} is neither durable nor part of a group, so its events cannot be acknowledged"),
    )
}
