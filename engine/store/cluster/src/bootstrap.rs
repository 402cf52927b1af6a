//! Cluster bootstrap: the initial members agree on the membership.
//!
//! Every initial member is configured with the same list of nodes and generates a random id for its data directory. It
//! then polls the others until one of them reports a cluster. The node with the lowest id creates the cluster once it
//! has every directory id, so only one initial membership can exist.
//!
//! A node that is added later polls in the same way, until a member reports that the node has been added. Without TLS,
//! the same polls give the nodes the cluster's [`Secret`].
//!
//! - **Thread**: blocks the calling thread. Connections run on a separate thread.
//! - **Invariant**: a node that has lost its directory cannot rejoin as the same member, because the others remember
//!   its old directory id.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use tokio_stream::StreamExt as _;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use crate::Directory;
use crate::format::{IDENTITY_FILE, Identity, Member, State, Tip, seal, unseal};
use crate::log::create;
use crate::random::random_number;
use crate::transport::connection::{PeerAdmission, listen, new_runtime};
use crate::transport::sharing::{Responses, poll};
use crate::transport::wire::peer_server::{Peer, PeerServer};
use crate::transport::wire::{
    ForwardAnswer, ForwardFrame, Founding, Hello, Membership, NodeState, Operation, RaftFrame,
};
use crate::transport::{MemberHosts, PROTOCOL, PeerTls, Secret};

pub use crate::format::FIRST_EPOCH;

pub(crate) const FILE: &str = "founding";
const PAUSE: Duration = Duration::from_millis(250);
/// Interval for checking whether the engine is stopping, which must not wait for an unreachable node.
const CANCEL_INTERVAL: Duration = Duration::from_millis(5);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

pub struct BootstrapOptions {
    /// The node's data directory. Created if it does not exist.
    pub directory: PathBuf,
    pub node: u64,
    /// Addresses of all initial members, including this node, keyed by node id.
    pub nodes: BTreeMap<u64, String>,
    pub listener: TcpListener,
    pub tls: Option<PeerTls>,
}

/// An error that prevented the node's data directory from being initialized.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("cannot create the node's data directory: {0}")]
    Io(#[from] io::Error),
    /// The cluster rejected the node. Retrying will not help.
    #[error("{0}")]
    Refused(String),
    /// The caller cancelled the bootstrap.
    #[error("the node shut down before the cluster was bootstrapped")]
    Cancelled,
}

impl Membership {
    /// Reads the bootstrap state from a node's directory. Until a cluster exists, it contains only the directory id.
    pub(crate) fn read(disk: &Directory) -> io::Result<Option<Self>> {
        match disk.read_all(FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(unseal(&bytes?).and_then(|fields| Self::decode(fields.0).ok())),
        }
    }

    fn write(&self, disk: &mut Directory) -> io::Result<()> {
        disk.create(FILE, 0)?;
        disk.write(FILE, 0, &seal(self.encode_to_vec()))?;
        disk.sync(FILE)?;
        disk.sync_names()
    }
}

/// Initializes the node's directory together with the other initial members, unless it is already initialized. Blocks
/// until every initial member has been reached once, and calls `report` with the reason for waiting.
pub fn bootstrap(
    options: BootstrapOptions,
    is_wanted: &dyn Fn() -> bool,
    report: &mut dyn FnMut(&str),
) -> Result<(), BootstrapError> {
    let BootstrapOptions { directory: directory_path, node, nodes, listener, tls } = options;
    let mut disk = Directory::new(&directory_path)?;
    if disk.length(IDENTITY_FILE).is_ok() {
        return Ok(());
    }
    // Sync the directory id before sending it to any peer, so that it is unchanged after a crash.
    let begun = Membership { cluster: 0, directories: [(node, random_number())].into(), epoch: 0 };
    let known = Membership::read(&disk)?.filter(|known| known.directories.contains_key(&node));
    let known = known.map_or_else(|| begun.write(&mut disk).map(|()| begun), Ok)?;
    let directory = known.directories[&node];
    let founded = if known.cluster == 0 {
        let nodes = nodes.clone().into_iter().collect();
        let ours = Founding { protocol: PROTOCOL, node, directory, nodes, ..Founding::default() };
        let secret = Secret::open(&directory_path, tls.is_some())?.into();
        match agree(&ours, listener, tls, secret, is_wanted, report)? {
            Agreement::Bootstrapped(founded) => {
                founded.write(&mut disk)?;
                founded
            }
            Agreement::Joined(Membership { cluster, epoch, .. }) => {
                // The rest of the state is replicated from the leader.
                return Ok(create(&mut disk, &Identity { cluster, node, epoch, directory }, &State::default())?);
            }
        }
    } else {
        known
    };
    let member = |(id, address): (u64, String)| {
        (id, Member { votes: true, address, directory: founded.directories.get(&id).copied().unwrap_or_default() })
    };
    let members = nodes.into_iter().map(member).collect();
    let first = State { tip: Tip { index: 1, term: 1, ..Tip::default() }, members, ..State::default() };
    create(&mut disk, &Identity { cluster: founded.cluster, node, epoch: founded.epoch, directory }, &first)?;
    Ok(())
}

fn agree(
    ours: &Founding,
    listener: TcpListener,
    tls: Option<PeerTls>,
    secret: Arc<Secret>,
    is_wanted: &dyn Fn() -> bool,
    report: &mut dyn FnMut(&str),
) -> Result<Agreement, BootstrapError> {
    let runtime = new_runtime()?;
    let own_address = ours.nodes.get(&ours.node).cloned().unwrap_or_default();
    let listed = BTreeSet::from_iter(ours.nodes.values().cloned());
    let hosts = MemberHosts::new(own_address, move || listed.clone());
    let admission = PeerAdmission { node: ours.node, tls: tls.clone(), hosts, secret: secret.clone() };
    let [unproven, proven] = listen(&runtime, listener, admission, Arc::default())?;
    let service = PeerServer::new(BootstrapService { ours: ours.clone(), secret: secret.clone() });
    runtime.spawn(Server::builder().serve_with_incoming(service, unproven.merge(proven)));
    let mut reported = String::new();
    let wait_until = |is_done: &dyn Fn() -> bool| {
        while is_wanted() && !is_done() {
            std::thread::sleep(CANCEL_INTERVAL);
        }
    };
    let agreed = loop {
        let polling = runtime.spawn(poll(tls.clone(), secret.clone(), ours.clone()));
        wait_until(&|| polling.is_finished());
        if !is_wanted() {
            break Err(BootstrapError::Cancelled);
        }
        match next(ours, &runtime.block_on(polling).map_err(io::Error::from)?) {
            BootstrapStep::Agreed(agreed) => break Ok(agreed),
            BootstrapStep::Refused(why) => break Err(BootstrapError::Refused(why)),
            BootstrapStep::Wait(why) => {
                if why != reported {
                    report(&why);
                    reported = why;
                }
                let paused_at = Instant::now();
                wait_until(&|| paused_at.elapsed() >= PAUSE);
            }
        }
    };
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    agreed
}

#[derive(Debug, PartialEq)]
enum Agreement {
    /// The cluster was bootstrapped with these initial members, including this node.
    Bootstrapped(Membership),
    /// This node was added to an existing cluster.
    Joined(Membership),
}

#[derive(Debug, PartialEq)]
enum BootstrapStep {
    Agreed(Agreement),
    Wait(String),
    Refused(String),
}

/// Decides the next bootstrap step from the other nodes' responses.
fn next(ours: &Founding, others: &Responses) -> BootstrapStep {
    let node = ours.node;
    let answers = || others.values().flatten();
    let has_us = |membership: &&Membership| membership.directories.get(&node) == Some(&ours.directory);
    if let Some(founded) = answers().filter_map(|theirs| theirs.founded.as_ref()).find(has_us) {
        return BootstrapStep::Agreed(Agreement::Bootstrapped(founded.clone()));
    }
    if let Some(members) = answers().filter_map(|theirs| theirs.members.as_ref()).find(has_us) {
        return BootstrapStep::Agreed(Agreement::Joined(members.clone()));
    }
    let mut memberships = answers().flat_map(|theirs| theirs.founded.iter().chain(&theirs.members)).peekable();
    if memberships.peek().is_some() {
        let address = ours.nodes.get(&node).map_or("HOST:PORT", String::as_str);
        return if memberships.any(|membership| membership.directories.contains_key(&node)) {
            BootstrapStep::Refused(format!(
                "node {node} is already a member of the cluster, but its original data directory has been lost or \
                 replaced. Check that its disk is mounted. If it is gone, give this host an id that has never been \
                 used, start it, and run `eventstream cluster replace {node} NEW_ID {address}` on another node"
            ))
        } else {
            BootstrapStep::Wait(format!(
                "the cluster already exists and node {node} is not a member: run `eventstream cluster add {node} \
                 {address}` on one of its nodes"
            ))
        };
    }
    for (other, theirs) in others {
        let why = match theirs {
            Err(why) => why.clone(),
            Ok(theirs) if theirs.protocol != ours.protocol => {
                format!("the peer uses protocol {}, but this node uses protocol {}", theirs.protocol, ours.protocol)
            }
            Ok(theirs) if theirs.node != *other => format!("the configured address belongs to node {}", theirs.node),
            Ok(theirs) if theirs.nodes != ours.nodes => "its configuration lists different nodes".to_owned(),
            Ok(_) => continue,
        };
        return BootstrapStep::Wait(format!("node {other}: {why}"));
    }
    match ours.nodes.keys().min() {
        Some(first) if *first != node => {
            BootstrapStep::Wait(format!("node {first} has not bootstrapped the cluster yet"))
        }
        _ => {
            let all = others.values().flatten().chain([ours]);
            BootstrapStep::Agreed(Agreement::Bootstrapped(Membership {
                cluster: random_number(),
                directories: all.map(|theirs| (theirs.node, theirs.directory)).collect(),
                epoch: FIRST_EPOCH,
            }))
        }
    }
}

/// Serves requests from other nodes until the cluster exists.
struct BootstrapService {
    ours: Founding,
    secret: Arc<Secret>,
}

type Nothing<T> = tokio_stream::Empty<Result<T, Status>>;

#[tonic::async_trait]
impl Peer for BootstrapService {
    type RaftStream = Nothing<Hello>;
    type ForwardStream = Nothing<ForwardAnswer>;

    async fn raft(&self, _: Request<Streaming<RaftFrame>>) -> Result<Response<Self::RaftStream>, Status> {
        Err(Status::unavailable("this node is not a cluster member yet"))
    }

    async fn forward(&self, _: Request<Streaming<ForwardFrame>>) -> Result<Response<Self::ForwardStream>, Status> {
        Err(Status::unavailable("this node is not a cluster member yet"))
    }

    async fn found(&self, request: Request<Founding>) -> Result<Response<Founding>, Status> {
        self.secret.respond(request.get_ref(), self.ours.clone()).await.map(Response::new)
    }

    async fn operate(&self, _: Request<Operation>) -> Result<Response<NodeState>, Status> {
        Err(Status::unavailable("this node is not a cluster member yet"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer_state(node: u64) -> Founding {
        let nodes = (1..=3).map(|node| (node, format!("host-{node}:7000"))).collect();
        Founding { protocol: PROTOCOL, node, directory: 10 * node, nodes, ..Founding::default() }
    }

    fn others(node: u64) -> Responses {
        (1..=3).filter(|other| *other != node).map(|other| (other, Ok(peer_state(other)))).collect()
    }

    #[test]
    fn lowest_node_bootstraps_once_all_nodes_respond() {
        let BootstrapStep::Agreed(Agreement::Bootstrapped(founded)) = next(&peer_state(1), &others(1)) else {
            panic!("expected agreement once all nodes have responded")
        };
        assert_eq!(founded.directories, [(1, 10), (2, 20), (3, 30)].into());
        assert_eq!(
            next(&peer_state(2), &others(2)),
            BootstrapStep::Wait("node 1 has not bootstrapped the cluster yet".into())
        );
        let mut missing = others(1);
        missing.insert(3, Err("connection refused".into()));
        assert_eq!(next(&peer_state(1), &missing), BootstrapStep::Wait("node 3: connection refused".into()));
        let mut differing = others(1);
        differing.insert(2, Ok(Founding { nodes: [(2, "host-2:7000".into())].into(), ..peer_state(2) }));
        assert_eq!(
            next(&peer_state(1), &differing),
            BootstrapStep::Wait("node 2: its configuration lists different nodes".into())
        );
    }

    #[test]
    fn membership_requires_the_registered_directory() {
        let founded = Membership { cluster: 7, directories: [(1, 10), (2, 20), (3, 31)].into(), epoch: 1 };
        let members = Membership { directories: [(1, 10), (5, 50)].into(), ..founded.clone() };
        let knows = |node| {
            let mut others = others(node);
            let (founded, members) = (Some(founded.clone()), Some(members.clone()));
            others.insert(1, Ok(Founding { founded, members, ..peer_state(1) }));
            others
        };
        assert_eq!(next(&peer_state(2), &knows(2)), BootstrapStep::Agreed(Agreement::Bootstrapped(founded.clone())));
        assert_eq!(next(&peer_state(5), &knows(5)), BootstrapStep::Agreed(Agreement::Joined(members.clone())));
        assert!(
            matches!(next(&peer_state(3), &knows(3)), BootstrapStep::Refused(why) if why.contains("replace 3 NEW_ID host-3:7000"))
        );
        assert!(matches!(next(&peer_state(4), &knows(4)), BootstrapStep::Wait(why) if why.contains("add 4 HOST:PORT")));
    }
}
