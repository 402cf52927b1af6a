//! What an operator asks of nodes, on any of them.
//!
//! - **Thread**: the caller's, which waits, but not for long; each call has a task and a connection of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::Shared;
use super::call::open;
use super::connection::HANDSHAKE_TIME;
use super::hello::PROTOCOL;
use super::wire::operation::What;
use super::wire::peer_client::PeerClient;
use super::wire::{Founding, Membership, NodeState, Operation};
use crate::format::Members;

/// An answer takes longer only without a majority.
const ANSWER_TIME: Duration = Duration::from_secs(3);

/// As it goes over the network.
pub type Operated = Result<NodeState, Status>;

/// Why a node has not done what an operator wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Objection {
    /// Another try may succeed.
    Later(String),
    Refused(String),
}

impl From<Status> for Objection {
    fn from(status: Status) -> Self {
        let why = status.message().to_owned();
        match status.code() {
            Code::FailedPrecondition | Code::InvalidArgument => Self::Refused(why),
            _ => Self::Later(why),
        }
    }
}

/// Asks this node. Dropped without an answer, it has too much to do, or is ending.
pub type Operate = Box<dyn Fn(Option<What>, oneshot::Sender<Operated>) + Send + Sync>;

/// Asks nodes on behalf of an operator.
#[derive(Clone)]
pub struct Operator {
    pub(super) runtime: Handle,
    pub(super) shared: Arc<Shared>,
}

impl Operator {
    pub(super) fn new(runtime: Handle, shared: Arc<Shared>) -> Self {
        Self { runtime, shared }
    }

    /// Asks members at the same time, this node included, and waits for all of them.
    pub fn ask(&self, nodes: &[u64], what: Option<What>) -> Vec<(u64, Result<NodeState, Objection>)> {
        let begin = |node: &u64| {
            let (shared, node, what) = (self.shared.clone(), *node, what.clone());
            (node, self.runtime.spawn(async move { shared.ask(node, what).await }))
        };
        let asked: Vec<_> = nodes.iter().map(begin).collect();
        let wait = |(node, answer): (u64, JoinHandle<Operated>)| {
            let ended = |_| Err(Status::unavailable("this node is ending"));
            (node, self.runtime.block_on(answer).unwrap_or_else(ended).map_err(Objection::from))
        };
        asked.into_iter().map(wait).collect()
    }

    /// Makes this node call members at these addresses, instead of those that they had when they joined.
    pub fn set_addresses(&self, addresses: BTreeMap<u64, String>) {
        self.shared.addresses.store(Arc::new(addresses));
    }

    /// Returns the address that was set for a node, if any.
    pub fn address_of(&self, node: u64) -> Option<String> {
        self.shared.addresses.load().get(&node).cloned()
    }

    /// The number of the directory of a node that waits to be added. On failure it says why, for an operator.
    pub fn newcomer(&self, node: u64, address: &str) -> Result<u64, String> {
        let (shared, address) = (self.shared.clone(), address.to_owned());
        let asked = self.runtime.spawn(async move {
            let asking = shared.ask_newcomer(node, &address);
            timeout(ANSWER_TIME, asking).await.unwrap_or_else(|_| Err(format!("{address} does not answer")))
        });
        self.runtime.block_on(asked).unwrap_or_else(|_| Err("this node is ending".into()))
    }
}

impl Shared {
    pub(super) async fn ask(&self, node: u64, what: Option<What>) -> Operated {
        let asking = async {
            if node == self.hello.node {
                return self.operate(what).await;
            }
            let address = self.members.load().get(&node).map(|member| member.address.clone());
            let address = address.ok_or_else(|| Status::failed_precondition(format!("node {node} is not a member")))?;
            let connecting = timeout(HANDSHAKE_TIME, open(self.tls.clone(), &address)).await;
            let channel = connecting.map_err(|_| Status::unavailable(format!("{address} does not answer")))?;
            // The entries for a repair may exceed their size limit by one entry.
            let client = PeerClient::new(channel.map_err(Status::unavailable)?);
            let mut client = client.max_decoding_message_size(2 * self.message_bytes_max);
            let operation = Operation { hello: Some(self.hello.clone()), what };
            client.operate(operation).await.map(Response::into_inner)
        };
        timeout(ANSWER_TIME, asking).await.unwrap_or_else(|_| Err(Status::unavailable("there is no answer in time")))
    }

    /// Asks the raft thread.
    pub(super) async fn operate(&self, what: Option<What>) -> Operated {
        let (answer, answered) = oneshot::channel();
        match what {
            Some(What::ProgramRequest(request)) => self.program_calls.push(request, answer),
            what => (self.operate)(what, answer),
        }
        answered.await.unwrap_or_else(|_| Err(Status::unavailable("the node has too much to do, or is ending")))
    }

    async fn ask_newcomer(&self, node: u64, address: &str) -> Result<u64, String> {
        let channel = open(self.tls.clone(), address).await.map_err(|why| format!("{address}: {why}"))?;
        let ours = Founding { protocol: PROTOCOL, node: self.hello.node, ..Founding::default() };
        let asked = PeerClient::new(channel).found(ours).await;
        let theirs = asked.map(Response::into_inner).map_err(|status| status.message().to_owned())?;
        if theirs.node != node {
            return Err(format!("{address} leads to node {}: set cluster.node to {node} there", theirs.node));
        }
        if theirs.protocol != self.hello.protocol {
            return Err(format!("node {node} speaks protocol {}: run the same version on all nodes", theirs.protocol));
        }
        // Until then a node has no members to tell of.
        if theirs.members.is_some_and(|members| members.cluster != self.hello.cluster) {
            return Err(format!(
                "node {node} belongs to another cluster: list the nodes of this one in its cluster.nodes, and let it begin with an empty data directory"
            ));
        }
        Ok(theirs.directory)
    }

    /// As a node that is not a member is told of it.
    pub(super) fn membership(&self, members: &Members) -> Membership {
        let directories = members.iter().map(|(id, member)| (*id, member.directory)).collect();
        Membership { cluster: self.hello.cluster, directories, epoch: self.hello.epoch }
    }
}
