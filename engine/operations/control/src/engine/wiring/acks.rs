//! Creates the rings from each agent that completes events to each agent that waits for acks.

use eventstream_core::acks::{Ack, AckLink, AckSender, AcksWanted};
use eventstream_core::frame::Class;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::waker::Waker;
use eventstream_server::AckInlet;
use eventstream_storage::REPLAYED_MAX;

use super::cluster::IN_FLIGHT_MAX;
use super::{Context, PlacedAgent};
use crate::topology::{Role, ack_link_depth};

/// Both ends of all ack rings, by owner. Each field is moved to the step that builds its owner.
pub(super) struct AckRings<'a> {
    pub tcp: Vec<(&'a PlacedAgent, AckInlet)>,
    pub dispatchers: Vec<(&'a PlacedAgent, AckSender)>,
    pub workers: Vec<(&'a PlacedAgent, Class, AckSender)>,
    pub letters: LetterAcks,
    pub cluster: ClusterAcks,
}

/// The ends of the agent that writes dead letters to disk and replays them.
pub(super) struct LetterAcks {
    pub sender: AckSender,
    pub replayed: Vec<spsc::Consumer<Ack>>,
    pub wanted: AcksWanted,
}

/// The ends of the replication pipeline's agents.
pub(super) struct ClusterAcks {
    pub forwarding: AckSender,
    pub worker: Option<AckLink>,
    pub admission: Vec<spsc::Consumer<Ack>>,
}

fn link(consumers: &mut Vec<spsc::Consumer<Ack>>, depth: usize, waker: Option<Waker>) -> AckLink {
    let (ring, consumer) = spsc::ring(depth);
    consumers.push(consumer);
    AckLink { ring, waker }
}

impl<'a> AckRings<'a> {
    pub fn new(context: &'a Context<'_>, has_cluster: bool) -> Self {
        let (wanted, depth) = (AcksWanted::default(), ack_link_depth(context.config) as usize);
        let has_disk = context.run.data_directory.is_some();
        let inlet = |agent| (agent, AckInlet { links: Vec::new(), wanted: wanted.clone(), depth });
        let mut tcp: Vec<_> = context.agents(|role| role == Role::Tcp).into_iter().map(inlet).collect();
        let (mut replayed, mut admission) = (Vec::new(), Vec::new());
        // `from` is `None` for an agent that is not on a data thread.
        let mut to_tcp = |from: Option<&PlacedAgent>| {
            let waker = |to: &PlacedAgent| from.map_or_else(|| Some(to.waker()), |from| to.waker_for(from));
            let links = tcp.iter_mut().map(|(to, inlet)| {
                from.is_none_or(|from| context.has_link(from, to)).then(|| link(&mut inlet.links, depth, waker(to)))
            });
            AckSender::to_some(links.collect(), wanted.clone())
        };
        let (log, cluster) = (&context.log_runner.waker, &context.cluster_runner.waker);
        let mut to_replay = || has_disk.then(|| link(&mut replayed, REPLAYED_MAX, Some(log.clone())));
        let mut to_admission =
            || has_cluster.then(|| link(&mut admission, IN_FLIGHT_MAX as usize, Some(cluster.clone())));
        let (mut dispatchers, mut workers) = (Vec::new(), Vec::new());
        for agent in context.agents(|role| matches!(role, Role::Dispatcher | Role::Worker(_))) {
            // Dead letters are replayed on the first shard.
            let gets_replays = context.run.plan.shards == 0 || agent.index == 0;
            let sender = to_tcp(Some(agent)).with_replay(gets_replays.then(&mut to_replay).flatten());
            match agent.role {
                Role::Worker(class) => workers.push((agent, class, sender)),
                _ => dispatchers.push((agent, sender)),
            }
        }
        let worker = to_admission();
        let sender = if has_disk { to_tcp(None).with_forwarded(to_admission()) } else { AckSender::none() };
        // The cluster's ring must come last, because TCP agents identify it by its position.
        let forwarding = if has_cluster { to_tcp(None).with_replay(to_replay()) } else { AckSender::none() };
        let letters = LetterAcks { sender, replayed, wanted };
        Self { tcp, dispatchers, workers, letters, cluster: ClusterAcks { forwarding, worker, admission } }
    }
}
