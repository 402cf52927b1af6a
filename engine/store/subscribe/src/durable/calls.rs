//! Requests from one node's delivery agent to the leader's. Each is a JSON value, whose shape identifies its kind.

use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use eventstream_core::runtime::clock::Nanos;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::from_slice;

use super::DurableConsumers;
use super::shared::Cluster;
use crate::reading::Streams;

const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) type CallResult = Result<Vec<u8>, String>;

/// The request whose response the agent polls for, if there is one, and its subject.
#[derive(Default)]
pub(super) struct PolledCall<T>(Option<(T, Receiver<CallResult>)>);

impl<T> PolledCall<T> {
    pub fn start(&mut self, cluster: &Cluster, request: &impl Serialize, subject: T) {
        self.0 = Some((subject, cluster.positions.call_leader(encode(request))));
    }

    pub fn is_pending(&self) -> bool {
        self.0.is_some()
    }

    /// Returns the subject and the result, once the request has completed.
    pub fn poll(&mut self) -> Option<(T, CallResult)> {
        let result = match self.0.as_ref()?.1.try_recv() {
            Err(TryRecvError::Empty) => return None,
            received => received.unwrap_or_else(|_| Err("there is no leader".to_owned())),
        };
        self.0.take().map(|(subject, _)| (subject, result))
    }
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).unwrap_or_default()
}

impl DurableConsumers {
    /// Sends a request to the leader, and waits for the response.
    pub(super) fn call_leader<T: DeserializeOwned + Default>(&self, request: &impl Serialize) -> Result<T, String> {
        let Some(cluster) = &self.cluster else { return Ok(T::default()) };
        let call = cluster.positions.call_leader(encode(request));
        let response = call.recv_timeout(LEADER_TIMEOUT).map_err(|_| "no leader responds".to_owned())??;
        from_slice(&response).map_err(|error| error.to_string())
    }

    /// Handles the next request from another node's delivery agent.
    pub(super) fn serve_other_nodes(&mut self, streams: &Streams, now: Nanos) {
        if let Some((request, respond)) = self.cluster.as_ref().and_then(|cluster| cluster.positions.take_call()) {
            respond(self.serve_call(&request, streams, now));
        }
    }

    fn serve_call(&mut self, request: &[u8], streams: &Streams, now: Nanos) -> CallResult {
        if let Ok(query) = from_slice(request) {
            Ok(encode(&self.is_unused(query)))
        } else if !self.is_leader() {
            Err("the node is not the leader".to_owned())
        } else if let Ok(adoptions) = from_slice(request) {
            self.adopt_all(adoptions, streams, now)
        } else if let Ok(take_back) = from_slice(request) {
            Ok(encode(&self.run_take_back(&take_back)?))
        } else if let Ok(claims) = from_slice(request) {
            Ok(encode(&self.answer_claims(claims, now)?))
        } else if let Ok(query) = from_slice(request) {
            Ok(encode(&self.replicated_owners(query)))
        } else if let Ok(query) = from_slice(request) {
            Ok(encode(&self.leased_start(query)))
        } else if let Ok(seek) = from_slice(request) {
            Ok(encode(&self.seek_replicated(&seek, streams, now)?))
        } else {
            let records = from_slice(request).map_err(|error| error.to_string())?;
            Ok(encode(&self.reopen_all(records, streams, now)?))
        }
    }
}
