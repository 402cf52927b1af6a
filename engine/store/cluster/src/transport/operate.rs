//! Operator requests, which can be sent from any node to any other.
//!
//! - **Thread**: blocks the calling thread for a bounded time. Each request has its own task and connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::call::ask_founding;
use super::connection::HANDSHAKE_TIMEOUT;
use super::hello::PROTOCOL;
use super::wire::operation::What;
use super::wire::peer_client::PeerClient;
use super::wire::{Founding, Membership, NodeState, Operation};
use super::{ProgramCall, TransportState};
use crate::format::Members;

/// Request timeout. A response takes longer than this only if there is no quorum.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of an operator request, in its wire format.
pub type Operated = Result<NodeState, Status>;

/// The reason why an operator request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub enum Objection {
    /// The failure is temporary, so retrying may succeed.
    Later(String),
    Refused(String),
    /// The node's log is closed until it has been repaired, or its disk works again.
    OutOfService(String),
}

/// Returns the wire format of [`Objection::OutOfService`].
pub(crate) fn out_of_service(cause: &str) -> Status {
    Status::data_loss(format!("out of service: {cause}"))
}

impl From<Status> for Objection {
    fn from(status: Status) -> Self {
        let why = status.message().to_owned();
        match status.code() {
            Code::FailedPrecondition | Code::InvalidArgument => Self::Refused(why),
            Code::DataLoss => Self::OutOfService(why),
            _ => Self::Later(why),
        }
    }
}

/// Callback that submits an operator request to this node. The response sender is dropped if the node is overloaded or
/// shutting down.
pub type Operate = Box<dyn Fn(Option<What>, oneshot::Sender<Operated>) + Send + Sync>;

/// Sends operator requests to nodes.
#[derive(Clone)]
pub struct Operator {
    pub(super) runtime: Handle,
    pub(super) shared: Arc<TransportState>,
}

impl Operator {
    /// Sends a request to all of `nodes` concurrently, and waits for every response. `nodes` may include this node.
    pub fn ask(&self, nodes: &[u64], what: Option<What>) -> Vec<(u64, Result<NodeState, Objection>)> {
        let begin = |node: &u64| {
            let (shared, node, what) = (self.shared.clone(), *node, what.clone());
            (node, self.runtime.spawn(async move { shared.ask(node, what).await }))
        };
        let asked: Vec<_> = nodes.iter().map(begin).collect();
        let wait = |(node, answer): (u64, JoinHandle<Operated>)| {
            let ended = |_| Err(Status::unavailable("this node is shutting down"));
            (node, self.runtime.block_on(answer).unwrap_or_else(ended).map_err(Objection::from))
        };
        asked.into_iter().map(wait).collect()
    }

    /// Overrides the addresses that were recorded when the members joined.
    pub fn set_addresses(&self, addresses: BTreeMap<u64, String>) {
        self.shared.addresses.store(Arc::new(addresses));
    }

    /// Returns the address that was set for a node, if any.
    pub fn address_of(&self, node: u64) -> Option<String> {
        self.shared.addresses.load().get(&node).cloned()
    }

    /// Fetches the directory id of a node that is waiting to be added, and gives it the cluster's secret. The error is a
    /// message for the operator.
    pub fn newcomer(&self, node: u64, address: &str) -> Result<u64, String> {
        let (shared, address) = (self.shared.clone(), address.to_owned());
        let asked = self.runtime.spawn(async move {
            let asking = shared.ask_newcomer(node, &address);
            timeout(REQUEST_TIMEOUT, asking).await.unwrap_or_else(|_| Err(format!("{address} is not responding")))
        });
        self.runtime.block_on(asked).unwrap_or_else(|_| Err("this node is shutting down".into()))
    }
}

impl TransportState {
    pub(super) async fn ask(&self, node: u64, what: Option<What>) -> Operated {
        let asking = async {
            if node == self.hello.node {
                return self.operate(what).await;
            }
            let address = self.members.load().get(&node).map(|member| member.address.clone());
            let address = address.ok_or_else(|| Status::failed_precondition(format!("node {node} is not a member")))?;
            let connecting = timeout(HANDSHAKE_TIMEOUT, self.open(node, &address)).await;
            let opened = connecting.map_err(|_| Status::unavailable(format!("{address} is not responding")))?;
            let (channel, is_proven) = opened.map_err(Status::unavailable)?;
            self.check_proof(node, is_proven).map_err(Status::unavailable)?;
            // The entries for a repair may exceed their size limit by one entry.
            let mut client = PeerClient::new(channel).max_decoding_message_size(2 * super::MESSAGE_BYTES_MAX);
            let operation = Operation { hello: Some(self.hello.clone()), what };
            client.operate(operation).await.map(Response::into_inner)
        };
        timeout(REQUEST_TIMEOUT, asking).await.unwrap_or_else(|_| Err(Status::unavailable("the request timed out")))
    }

    /// Runs a request on this node.
    pub(super) async fn operate(&self, what: Option<What>) -> Operated {
        let (answer, answered) = oneshot::channel();
        match what {
            // If the queue is full, the response channel is dropped.
            Some(What::ProgramRequest(request)) => _ = self.program_calls.try_send(ProgramCall { request, answer }),
            Some(What::ProgramNote(_)) => {
                return Ok(NodeState { program_response: self.program_note.load().slice(..), ..NodeState::default() });
            }
            what => (self.operate)(what, answer),
        }
        let state = answered.await.map_err(|_| Status::unavailable("the node is overloaded or shutting down"))??;
        Ok(NodeState { dead_letters: self.count_dead_letters.get().and_then(|count| count()), ..state })
    }

    async fn ask_newcomer(&self, node: u64, address: &str) -> Result<u64, String> {
        let ours = Founding { protocol: PROTOCOL, node: self.hello.node, ..Founding::default() };
        let asked = ask_founding(self.tls.clone(), self.hello.address.clone(), address.to_owned(), ours.clone()).await;
        let theirs = asked.map_err(|why| format!("{address}: {why}"))?;
        if theirs.node != node {
            return Err(format!("{address} belongs to node {}: set cluster.node to {node} on that host", theirs.node));
        }
        if theirs.protocol != self.hello.protocol {
            return Err(format!("node {node} uses protocol {}: run the same version on all nodes", theirs.protocol));
        }
        // A node reports members only if it already belongs to a cluster.
        if theirs.members.is_some_and(|members| members.cluster != self.hello.cluster) {
            return Err(format!(
                "node {node} belongs to another cluster: set cluster.nodes on that node to this cluster's nodes, \
                 and start it with an empty data directory"
            ));
        }
        self.give_secret(address, &ours, theirs.directory).await.map_err(|why| format!("node {node}: {why}"))?;
        Ok(theirs.directory)
    }

    /// Returns the membership in the format sent to nodes that are not members.
    pub(super) fn membership(&self, members: &Members) -> Membership {
        let directories = members.iter().map(|(id, member)| (*id, member.directory)).collect();
        Membership { cluster: self.hello.cluster, directories, epoch: self.hello.epoch }
    }
}
