//! Starts the searches that TCP clients request, and writes their results to the sockets.
//!
//! A search runs and encodes its frames on its own thread. This agent only checks permissions and copies chunks.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_client::{Event, Search, SearchError, SearchItem};
use eventstream_core::frame::{FrameHeader, LENGTH_BYTES, encode};
use eventstream_core::runtime::waker::Waker;
use eventstream_protocol::control::{FOUND, SEARCH_SUB};
use eventstream_search::{Form, Job, Results, Searches};
use eventstream_storage::TopicFilter;

use super::super::client::Client;
use super::super::frames::{self, Origin, Refusal};
use super::super::link::ConnectionKey;
use super::DeliveryAgent;
use super::permissions::check_permissions;

/// The searches of the agent's clients.
#[derive(Default)]
pub(super) struct ClientSearches {
    /// The search service, and the waker of this agent.
    service: Option<(Arc<Searches>, Waker)>,
    running: HashMap<ConnectionKey, (TopicFilter, Results)>,
}

impl ClientSearches {
    /// Returns the reason why the client may no longer continue its search, if there is one.
    pub(super) fn refusal(&self, connection: ConnectionKey, client: &Client) -> Option<(u32, Refusal)> {
        let (filter, _) = self.running.get(&connection)?;
        Some((SEARCH_SUB, check_permissions(client, filter, None).err()?))
    }

    /// Cancels the connection's search, if it has one.
    pub(super) fn cancel(&mut self, connection: ConnectionKey) {
        self.running.remove(&connection);
    }
}

impl DeliveryAgent {
    /// Enables searches. `waker` wakes this agent's runner.
    pub fn with_searches(mut self, searches: Arc<Searches>, waker: Waker) -> Self {
        searches.set_stored_until(self.names.layouts.stored_until(&self.spec.streams));
        self.searches.service = Some((searches, waker));
        self
    }

    pub(super) fn start_search(&mut self, connection: ConnectionKey, request: &[u8]) -> Result<(), Refusal> {
        let (Some(client), Some((service, waker))) = (self.clients.get(&connection), &self.searches.service) else {
            return Err(Refusal::new("unsupported", "this engine does not support searches"));
        };
        let search: Search = serde_json::from_slice(request)
            .map_err(|error| Refusal::new("bad_request", format!("$esc/search: {error}")))?;
        let filter = TopicFilter::parse(&search.filter)
            .map_err(|rule| Refusal::new("bad_filter", format!("topic filter: {rule}")))?;
        check_permissions(client, &filter, None)?;
        if self.searches.running.contains_key(&connection) {
            return Err(Refusal::new("sub_in_use", "this connection already has a search; wait until it finishes"));
        }
        let user = client.limited_user().map(|user| user.name().to_owned());
        let (outbox, results) = service.outbox(append_frame, Some(waker.clone()));
        service.start(Job { search, topics: vec![filter.clone()], user, form: Form::Plain }, None, outbox);
        self.searches.running.insert(connection, (filter, results));
        Ok(())
    }

    /// Moves one chunk of each search to its client, unless the client has unsent output. Returns the number of chunks.
    pub(super) fn step_searches(&mut self) -> usize {
        let mut touched = Vec::new();
        self.searches.running.retain(|connection, (_, results)| {
            let Some(client) = self.clients.get_mut(connection).filter(|client| !client.is_gone()) else {
                return false;
            };
            // A subscription on the same connection must not starve the search, so a little backlog is allowed.
            let has_capacity = client.waiting_bytes() < self.spec.limits.backlog_bytes / 16;
            let Some(chunk) = has_capacity.then(|| results.try_recv().ok()).flatten() else { return true };
            client.restrict_socket(true);
            client.push_control(|out| out.extend_from_slice(&chunk.bytes));
            touched.push(*connection);
            !chunk.is_last
        });
        touched.iter().for_each(|connection| self.list(*connection));
        touched.len()
    }
}

fn append_frame(out: &mut Vec<u8>, item: Result<SearchItem, SearchError>) {
    match item {
        Ok(SearchItem::Event(event)) => append_event(out, &event),
        Ok(item) => frames::control(out, FOUND.as_bytes(), &item),
        Err(error) => {
            let (code, message) = eventstream_search::code_and_message(error);
            let error =
                serde_json::json!({"code": code, "message": message, "at_byte": 0, "sub": SEARCH_SUB, "fatal": false});
            frames::control(out, eventstream_protocol::control::ERROR.as_bytes(), &error);
        }
    }
}

fn append_event(out: &mut Vec<u8>, event: &Event) {
    let header = FrameHeader { id: event.id, sent_time_ns: event.sent_time_ns, ..FrameHeader::new(event.priority) };
    let mut frame = Vec::new();
    encode(&mut frame, &header, event.topic.as_bytes(), &event.payload);
    let offset = event.offset.unwrap_or(frames::NO_OFFSET);
    let origin = Origin { class: event.class, epoch: event.epoch, offset, received_ns: event.received_time_ns };
    frames::event(out, SEARCH_SUB, 1, &origin, &frame[LENGTH_BYTES..]);
}
