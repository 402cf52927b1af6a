//! Founding a cluster: its first members agree on the list of members.
//!
//! Each first member knows the same list of nodes, and makes up a number for its data directory. Then it asks the others until one of them
//! knows of a cluster. The node with the lowest id founds it once all have told their numbers, so there is never more than one list of members.
//!
//! A node that is added later waits in the same way, until a member says that the cluster has it.
//!
//! - **Thread**: the caller's, which waits; connections have a thread of their own.
//! - **Invariant**: a node that has lost its directory since does not come back as the same member: the others know its former number.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use prost::Message as _;
use tokio::runtime::Builder;
use tokio::time::timeout;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use crate::disk::{Disk, FileDisk, read_all};
use crate::format::{IDENTITY_FILE, Identity, Member, State, Tip, seal, unseal};
use crate::log::create;
use crate::transport::call::open;
use crate::transport::connection::{HANDSHAKE_TIME, listen};
use crate::transport::wire::peer_client::PeerClient;
use crate::transport::wire::peer_server::{Peer, PeerServer};
use crate::transport::wire::{
    ForwardAnswer, ForwardFrame, Founding, Hello, Membership, NodeState, Operation, RaftFrame,
};
use crate::transport::{PROTOCOL, PeerTls};

pub use crate::format::FIRST_EPOCH;

pub(crate) const FILE: &str = "founding";
const PAUSE: Duration = Duration::from_millis(250);
const END_TIME: Duration = Duration::from_millis(100);

pub struct FoundingOptions {
    /// Made if it is missing.
    pub directory: PathBuf,
    pub node: u64,
    /// Addresses of all first members by id, this node included.
    pub nodes: BTreeMap<u64, String>,
    pub listener: TcpListener,
    pub tls: Option<PeerTls>,
}

/// Why there is no directory of a member.
#[derive(Debug)]
pub enum FoundingError {
    Io(io::Error),
    /// Trying again does not help.
    Refused(String),
    /// The caller does not want it any more.
    Cancelled,
}

impl fmt::Display for FoundingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Io(error) => write!(f, "cannot make the node's data directory: {error}"),
            Self::Refused(why) => f.write_str(why),
            Self::Cancelled => f.write_str("the node ended before there was a cluster"),
        }
    }
}

impl std::error::Error for FoundingError {}

impl From<io::Error> for FoundingError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl Membership {
    /// What a node's directory has of the founding. Without a cluster, it is only the number of the directory.
    pub(crate) fn read(disk: &dyn Disk) -> io::Result<Option<Self>> {
        match read_all(disk, FILE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(unseal(&bytes?).and_then(|fields| Self::decode(fields.0).ok())),
        }
    }

    fn write(&self, disk: &mut dyn Disk) -> io::Result<()> {
        disk.create(FILE, 0)?;
        disk.write(FILE, 0, &seal(self.encode_to_vec()))?;
        disk.sync(FILE)?;
        disk.sync_names()
    }
}

pub(crate) fn random_number() -> u64 {
    RandomState::new().hash_one(0u8).max(1)
}

/// Makes the node's directory, if it is not a member's yet, together with the other first members. Waits until all of them have been there once.
/// `say` is told why it waits.
pub fn found(
    options: FoundingOptions,
    is_wanted: &dyn Fn() -> bool,
    say: &mut dyn FnMut(&str),
) -> Result<(), FoundingError> {
    let FoundingOptions { directory, node, nodes, listener, tls } = options;
    let mut disk = FileDisk::new(&directory)?;
    if disk.length(IDENTITY_FILE).is_ok() {
        return Ok(());
    }
    // The number is durable before anybody hears of it: after a crash it is still this directory's.
    let begun = Membership { cluster: 0, directories: [(node, random_number())].into(), epoch: 0 };
    let known = Membership::read(&disk)?.filter(|known| known.directories.contains_key(&node));
    let known = known.map_or_else(|| begun.write(&mut disk).map(|()| begun), Ok)?;
    let directory = known.directories[&node];
    let founded = if known.cluster == 0 {
        let nodes = nodes.clone().into_iter().collect();
        let ours = Founding { protocol: PROTOCOL, node, directory, nodes, ..Founding::default() };
        match agree(&ours, listener, tls, is_wanted, say)? {
            Agreed::Founded(founded) => {
                founded.write(&mut disk)?;
                founded
            }
            Agreed::Joined(Membership { cluster, epoch, .. }) => {
                // Everything else comes from the leader.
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
    is_wanted: &dyn Fn() -> bool,
    say: &mut dyn FnMut(&str),
) -> Result<Agreed, FoundingError> {
    let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("cluster-net").enable_all().build()?;
    let connections = listen(&runtime, listener, tls.clone(), Arc::default())?;
    runtime.spawn(Server::builder().serve_with_incoming(PeerServer::new(Founder(ours.clone())), connections));
    let mut said = String::new();
    let agreed = loop {
        if !is_wanted() {
            break Err(FoundingError::Cancelled);
        }
        let others = ours.nodes.iter().filter(|(node, _)| **node != ours.node);
        let ask = |(node, address): (&u64, &String)| {
            let asking = ask(address.clone(), tls.clone(), ours.clone());
            (*node, runtime.spawn(async { timeout(HANDSHAKE_TIME, asking).await }))
        };
        let asked: Vec<_> = others.map(ask).collect();
        let answers = asked.into_iter().map(|(node, asked)| {
            let answer = match runtime.block_on(asked) {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => Err("it does not answer".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            (node, answer)
        });
        match next(ours, &answers.collect()) {
            Next::Agreed(agreed) => break Ok(agreed),
            Next::Refused(why) => break Err(FoundingError::Refused(why)),
            Next::Wait(why) => {
                if why != said {
                    say(&why);
                    said = why;
                }
                std::thread::sleep(PAUSE);
            }
        }
    };
    runtime.shutdown_timeout(END_TIME);
    agreed
}

async fn ask(address: String, tls: Option<PeerTls>, ours: Founding) -> Result<Founding, String> {
    let called = PeerClient::new(open(tls, &address).await?).found(ours).await;
    called.map(Response::into_inner).map_err(|status| status.to_string())
}

#[derive(Debug, PartialEq)]
enum Agreed {
    /// With these first members, of which this node is one.
    Founded(Membership),
    /// The cluster has this node now.
    Joined(Membership),
}

#[derive(Debug, PartialEq)]
enum Next {
    Agreed(Agreed),
    Wait(String),
    Refused(String),
}

/// What a node does once it has asked the others.
fn next(ours: &Founding, others: &BTreeMap<u64, Result<Founding, String>>) -> Next {
    let node = ours.node;
    let answers = || others.values().flatten();
    let has_us = |membership: &&Membership| membership.directories.get(&node) == Some(&ours.directory);
    if let Some(founded) = answers().filter_map(|theirs| theirs.founded.as_ref()).find(has_us) {
        return Next::Agreed(Agreed::Founded(founded.clone()));
    }
    if let Some(members) = answers().filter_map(|theirs| theirs.members.as_ref()).find(has_us) {
        return Next::Agreed(Agreed::Joined(members.clone()));
    }
    let mut memberships = answers().flat_map(|theirs| theirs.founded.iter().chain(&theirs.members)).peekable();
    if memberships.peek().is_some() {
        let address = ours.nodes.get(&node).map_or("HOST:PORT", String::as_str);
        return if memberships.any(|membership| membership.directories.contains_key(&node)) {
            Next::Refused(format!(
                "node {node} is a member of the cluster with another data directory, which is lost or replaced. Give this host an id that was never used, start it, and run `eventstream cluster replace {node} NEW_ID {address}` on another node"
            ))
        } else {
            Next::Wait(format!(
                "there is a cluster without node {node}: run `eventstream cluster add {node} {address}` on one of its nodes"
            ))
        };
    }
    for (other, theirs) in others {
        let why = match theirs {
            Err(why) => why.clone(),
            Ok(theirs) if theirs.protocol != ours.protocol => {
                format!("it speaks protocol {} and this node {}", theirs.protocol, ours.protocol)
            }
            Ok(theirs) if theirs.node != *other => format!("its address leads to node {}", theirs.node),
            Ok(theirs) if theirs.nodes != ours.nodes => "its configuration lists other nodes".to_owned(),
            Ok(_) => continue,
        };
        return Next::Wait(format!("node {other}: {why}"));
    }
    match ours.nodes.keys().min() {
        Some(first) if *first != node => Next::Wait(format!("node {first} is to found the cluster")),
        _ => {
            let all = others.values().flatten().chain([ours]);
            Next::Agreed(Agreed::Founded(Membership {
                cluster: random_number(),
                directories: all.map(|theirs| (theirs.node, theirs.directory)).collect(),
                epoch: FIRST_EPOCH,
            }))
        }
    }
}

/// Answers other nodes while there is no cluster.
struct Founder(Founding);

type Nothing<T> = tokio_stream::Empty<Result<T, Status>>;

#[tonic::async_trait]
impl Peer for Founder {
    type RaftStream = Nothing<Hello>;
    type ForwardStream = Nothing<ForwardAnswer>;

    async fn raft(&self, _: Request<Streaming<RaftFrame>>) -> Result<Response<Self::RaftStream>, Status> {
        Err(Status::unavailable("this node is no member yet"))
    }

    async fn forward(&self, _: Request<Streaming<ForwardFrame>>) -> Result<Response<Self::ForwardStream>, Status> {
        Err(Status::unavailable("this node is no member yet"))
    }

    async fn found(&self, _: Request<Founding>) -> Result<Response<Founding>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn operate(&self, _: Request<Operation>) -> Result<Response<NodeState>, Status> {
        Err(Status::unavailable("this node is no member yet"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn founding(node: u64) -> Founding {
        let nodes = (1..=3).map(|node| (node, format!("host-{node}:7000"))).collect();
        Founding { protocol: PROTOCOL, node, directory: 10 * node, nodes, ..Founding::default() }
    }

    fn others(node: u64) -> BTreeMap<u64, Result<Founding, String>> {
        (1..=3).filter(|other| *other != node).map(|other| (other, Ok(founding(other)))).collect()
    }

    #[test]
    fn the_first_node_founds_once_all_have_told_their_numbers() {
        let Next::Agreed(Agreed::Founded(founded)) = next(&founding(1), &others(1)) else { panic!("all are there") };
        assert_eq!(founded.directories, [(1, 10), (2, 20), (3, 30)].into());
        assert_eq!(next(&founding(2), &others(2)), Next::Wait("node 1 is to found the cluster".into()));
        let mut missing = others(1);
        missing.insert(3, Err("connection refused".into()));
        assert_eq!(next(&founding(1), &missing), Next::Wait("node 3: connection refused".into()));
        let mut differing = others(1);
        differing.insert(2, Ok(Founding { nodes: [(2, "host-2:7000".into())].into(), ..founding(2) }));
        assert_eq!(next(&founding(1), &differing), Next::Wait("node 2: its configuration lists other nodes".into()));
    }

    #[test]
    fn only_the_directory_that_was_counted_in_is_a_member() {
        let founded = Membership { cluster: 7, directories: [(1, 10), (2, 20), (3, 31)].into(), epoch: 1 };
        let members = Membership { directories: [(1, 10), (5, 50)].into(), ..founded.clone() };
        let knows = |node| {
            let mut others = others(node);
            let (founded, members) = (Some(founded.clone()), Some(members.clone()));
            others.insert(1, Ok(Founding { founded, members, ..founding(1) }));
            others
        };
        assert_eq!(next(&founding(2), &knows(2)), Next::Agreed(Agreed::Founded(founded.clone())));
        assert_eq!(next(&founding(5), &knows(5)), Next::Agreed(Agreed::Joined(members.clone())));
        assert!(
            matches!(next(&founding(3), &knows(3)), Next::Refused(why) if why.contains("replace 3 NEW_ID host-3:7000"))
        );
        assert!(matches!(next(&founding(4), &knows(4)), Next::Wait(why) if why.contains("add 4 HOST:PORT")));
    }
}
