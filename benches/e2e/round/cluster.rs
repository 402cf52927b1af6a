//! Measurements of three nodes on this machine.

use std::time::{Duration, Instant};

use eventstream_support::load::Sent;
use eventstream_support::{Error, Result, process};

use super::stream::terminate;
use super::{Environment, same_count};
use crate::candidate::Candidate;
use crate::engine::{Engine, free_tcp_port};
use crate::meter::{Meter, Napi, Usage};
use crate::metric::Received;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Environment<'_> {
    /// Returns the parameters of three engines that replicate the load's topic.
    pub(super) fn nodes<'a>(&'a self, candidate: &'a Candidate) -> Result<Vec<Engine<'a>>> {
        let member = |id| Ok(format!("{{id: {id}, address: '127.0.0.1:{}'}}", free_tcp_port()?));
        let members = (1..=3).map(member).collect::<Result<Vec<_>>>()?.join(", ");
        let node = |id| {
            Ok(Engine {
                directory: self.directory.join(format!("node-{id}")),
                cluster: format!("cluster: {{node: {id}, nodes: [{members}]}}"),
                ..self.engine(candidate, free_tcp_port()?)
            })
        };
        (1..=3).map(node).collect()
    }

    /// Waits until all nodes report the same leader, and returns it.
    pub(super) fn leader<'a>(&self, nodes: &'a [Engine<'a>]) -> Result<&'a Engine<'a>> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while process::sleep(POLL_INTERVAL, self.stop) && Instant::now() < deadline {
            let leader_of = |node: &Engine<'_>| Ok(node.status()?["cluster"]["leader"].as_u64());
            if let Some(id) = leader_of(&nodes[0])?
                && nodes[1..]
                    .iter()
                    .map(leader_of)
                    .all(|leader: Result<_>| leader.is_ok_and(|leader| leader == Some(id)))
            {
                return Ok(&nodes[id as usize - 1]);
            }
        }
        Err(Error::failed("timed out waiting for the cluster to elect a leader"))
    }

    /// Runs `load`, which sends datagrams to the first node's `port`, and measures all nodes together.
    pub(super) fn metered_cluster(
        &self,
        candidate: &Candidate,
        port: u16,
        load: impl FnOnce() -> Result<Sent>,
    ) -> Result<(Sent, Option<Usage>, Received)> {
        let mut nodes = self.nodes(candidate)?;
        nodes[0].port = port;
        let receivers = nodes.iter().map(|node| node.start(self.stop)).collect::<Result<Vec<_>>>()?;
        self.leader(&nodes)?;
        let napi = Napi::pin(&self.link.iface, self.cpus.receiver)?;
        let meter = Meter::start(&receivers, Some(&napi), self.stop)?;
        let sent = load()?;
        nodes.iter().try_for_each(|node| node.wait_for_backlog(self.stop))?;
        let mut usage = meter.finish(self.stop)?;
        terminate(receivers)?;
        let events = nodes.iter().map(|node| Ok(node.received()?.events)).sum::<Result<u64>>()?;
        for node in &nodes {
            same_count(events, node.read_back("#")?)?;
            usage.process_seconds += node.compress_last_segment(self.stop)?;
        }
        Ok((sent, Some(usage), Received { events, ..nodes[0].received()? }))
    }
}
