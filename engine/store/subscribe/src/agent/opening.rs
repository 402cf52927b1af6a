//! Takes a request for a subscription through the steps that may have to wait, without holding up anything else.
//!
//! - **Overload**: a connection opens one subscription at a time. Its later requests wait, so that responses stay in
//!   order. Acks have no response, and do not wait.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;
use eventstream_record::PayloadFilter;

use super::super::client::Client;
use super::super::client_request::ClientRequest;
use super::super::durable::{Halt, JoinStep};
use super::super::filter::{FilterBudget, MeteredFilter};
use super::super::link::ConnectionKey;
use super::super::request::{Refused, StartFrom, Subscribe};
use super::super::sync_wait::{POLL_NS, SyncWait};
use super::DeliveryAgent;
use super::compiling::Compiling;

/// Number of requests that may wait for a subscription, in addition to one per allowed subscription.
const EXTRA_REQUESTS_MAX: usize = 1024;
/// Number of waiting subscriptions that are polled in every cycle. More are polled only as often as it takes to keep that
/// cost.
const CYCLE_OPENINGS: usize = 16;

enum Step {
    /// The `where` filter is being compiled, if there is one.
    Compiling(Option<Compiling>),
    /// The streams' last records are being synced, for a subscription that starts at their ends.
    Syncing(SyncWait),
    Joining(JoinStep),
}

struct Opening {
    at_byte: u64,
    asked: Box<Subscribe>,
    step: Step,
    filter: Option<MeteredFilter>,
    later_requests: VecDeque<(u64, Result<ClientRequest, Refused>)>,
}

#[derive(Default)]
pub(super) struct Openings {
    waiting: HashMap<ConnectionKey, Opening>,
    next_poll: Nanos,
}

impl Openings {
    pub fn due(&self) -> Option<Nanos> {
        (!self.waiting.is_empty()).then_some(self.next_poll)
    }
}

impl DeliveryAgent {
    /// Handles a request, or defers it until the connection's earlier subscription is open.
    pub(super) fn receive(&mut self, connection: ConnectionKey, at_byte: u64, request: Result<ClientRequest, Refused>) {
        let Some(client) = self.clients.get_mut(&connection) else { return };
        if !matches!(request, Ok(ClientRequest::Respond(..)))
            && let Some(opening) = self.openings.waiting.get_mut(&connection)
        {
            if opening.later_requests.len() < self.spec.limits.subs_per_connection + EXTRA_REQUESTS_MAX {
                opening.later_requests.push_back((at_byte, request));
            } else {
                self.counters.add(Counter::SUBSCRIBERS_DISCONNECTED, u64::from(!client.is_gone()));
                client.disconnect();
            }
            return;
        }
        let about = request.as_ref().map_or_else(|(sub, _)| *sub, |request| Some(request.sub()));
        let result = match request {
            Ok(ClientRequest::Subscribe(asked)) => {
                let step = Step::Compiling(asked.payload_filter.as_ref().map(|text| self.compiler.start(text)));
                self.advance(
                    connection,
                    Opening { at_byte, asked, step, filter: None, later_requests: VecDeque::new() },
                );
                return;
            }
            Ok(ClientRequest::Unsubscribe(sub)) => self.unsubscribe(connection, sub),
            Ok(ClientRequest::Count(sub)) => self.count(connection, sub),
            // A subscription that is not open yet has delivered nothing to respond to.
            Ok(ClientRequest::Respond(sub, _))
                if !client.subs.contains_key(&sub) && self.openings.waiting.contains_key(&connection) =>
            {
                Ok(())
            }
            Ok(ClientRequest::Respond(sub, response)) => {
                let is_member = self.names.table.respond((connection, sub), response, self.now);
                self.member_result(connection, sub, is_member)
            }
            Ok(ClientRequest::Bridge { sub, report }) => {
                let is_member = self.names.table.note_bridge((connection, sub), *report);
                self.member_result(connection, sub, is_member)
            }
            Ok(ClientRequest::Search(request)) => self.start_search(connection, &request),
            Err((_, refusal)) => Err(refusal),
        };
        self.answer(connection, at_byte, about, result);
    }

    /// Advances the subscriptions that are waiting. Returns the number of those that have completed.
    pub(super) fn advance_openings(&mut self) -> usize {
        let count = self.openings.waiting.len();
        if count == 0 || (count > CYCLE_OPENINGS && self.now < self.openings.next_poll) {
            return 0;
        }
        self.openings.next_poll = self.now + POLL_NS * (1 + count / (8 * CYCLE_OPENINGS)) as Nanos;
        let mut completed = 0;
        for connection in Vec::from_iter(self.openings.waiting.keys().copied()) {
            let Some(opening) = self.openings.waiting.remove(&connection) else { continue };
            completed += usize::from(self.advance(connection, opening));
        }
        completed
    }

    /// Returns whether the request has been answered.
    fn advance(&mut self, connection: ConnectionKey, mut opening: Opening) -> bool {
        let result = match self.open(connection, &mut opening) {
            Ok(()) => Ok(()),
            Err(Halt::Refused(refusal)) => Err(refusal),
            Err(Halt::Waiting) => {
                self.openings.waiting.insert(connection, opening);
                return false;
            }
        };
        if let (Err(_), Step::Joining(step)) = (&result, &opening.step) {
            self.names.cancel_join((connection, opening.asked.sub), step);
        }
        self.answer(connection, opening.at_byte, Some(opening.asked.sub), result);
        opening.later_requests.into_iter().for_each(|(at_byte, request)| self.receive(connection, at_byte, request));
        true
    }

    fn open(
        &mut self,
        connection: ConnectionKey,
        Opening { asked, step, filter, .. }: &mut Opening,
    ) -> Result<(), Halt> {
        loop {
            // The client's permissions can change while it waits.
            self.check_subscription(connection, asked)?;
            *step = match step {
                Step::Compiling(compiling) => {
                    let compiled =
                        compiling.as_ref().map(|it| it.poll().ok_or(Halt::Waiting)).transpose()?.transpose()?;
                    let client = self.clients.get_mut(&connection);
                    *filter =
                        compiled.zip(client).map(|(compiled, client)| meter(compiled, client, &self.filter_budget));
                    let starts_at_end = matches!(asked.from, StartFrom::Live | StartFrom::Latest);
                    Step::Syncing(SyncWait::of(self.followed_streams(asked).filter(|_| starts_at_end), self.now))
                }
                Step::Syncing(wait) if !wait.is_over(self.now) => return Err(Halt::Waiting),
                Step::Syncing(_) if asked.kept.is_some() => Step::Joining(JoinStep::New),
                Step::Syncing(_) => return Ok(self.subscribe(connection, asked, filter.take())?),
                Step::Joining(step) => return self.join(connection, asked, filter.as_ref(), step),
            }
        }
    }

    pub(super) fn cancel_opening(&mut self, connection: ConnectionKey) {
        if let Some(Opening { asked, step: Step::Joining(step), .. }) = self.openings.waiting.remove(&connection) {
            self.names.cancel_join((connection, asked.sub), &step);
        }
    }
}

/// Charges a filter to its connection's share of the time for filters.
fn meter(filter: PayloadFilter, client: &mut Client, budget: &FilterBudget) -> MeteredFilter {
    let share = client.filter_share.upgrade().unwrap_or_else(|| budget.share());
    client.filter_share = Arc::downgrade(&share);
    MeteredFilter::new(filter, share)
}
