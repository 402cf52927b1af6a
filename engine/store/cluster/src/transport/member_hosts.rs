//! Decides which hosts a port without TLS serves: those of the cluster's members, and loopback.
//!
//! - **Thread**: the transport thread.
//! - **Overload**: a few connections at a time may wait for a lookup, and lookups are paced. Any others are refused,
//!   unless their address is listed or was found recently.
//!
//! Host names are resolved when an unknown address connects, because a pod's address changes with each restart. If that
//! does not explain the address, the other nodes are asked for their members: a node that was added while this one was
//! down may be the leader, and this node learns of it only from that leader.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::net::lookup_host;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::PROTOCOL;
use super::call::ask_founding;
use super::wire::Founding;

/// Time for which a found address is served without another lookup.
const VALID_FOR: Duration = Duration::from_secs(10);
/// Minimum time between the starts of two lookups.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(250);
/// Time allowed for one name or one node. It is below the handshake timeout of the node that waits.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of connections that wait for a lookup. A node opens three at once.
const WAITING_MAX: usize = 32;

pub struct MemberHosts {
    own_address: String,
    /// Returns the addresses of the configured nodes and the current members, as `host:port`.
    listed: Box<dyn Fn() -> BTreeSet<String> + Send + Sync>,
    resolved: Lookup,
    reported: Lookup,
    waiting: Semaphore,
}

impl MemberHosts {
    pub fn new(own_address: String, listed: impl Fn() -> BTreeSet<String> + Send + Sync + 'static) -> Self {
        Self {
            own_address,
            listed: Box::new(listed),
            resolved: Lookup::default(),
            reported: Lookup::default(),
            waiting: Semaphore::new(WAITING_MAX),
        }
    }

    /// Returns whether a connection from `host` may be served.
    pub async fn admits(&self, host: IpAddr) -> bool {
        let listed = (self.listed)();
        let is_host = |address: &String| address.parse().is_ok_and(|it: SocketAddr| it.ip().to_canonical() == host);
        if host.is_loopback() || listed.iter().any(is_host) || self.resolved.has(host) || self.reported.has(host) {
            return true;
        }
        let Ok(_permit) = self.waiting.try_acquire() else { return false };
        self.resolved.finds(host, resolve(listed.clone())).await || self.reported.finds(host, self.ask(listed)).await
    }

    /// Returns the hosts of the members that the `nodes` know.
    async fn ask(&self, nodes: BTreeSet<String>) -> BTreeSet<IpAddr> {
        let ask = |address: String| {
            let ours = Founding { protocol: PROTOCOL, ..Founding::default() };
            timeout(LOOKUP_TIMEOUT, ask_founding(None, self.own_address.clone(), address, ours))
        };
        let asked = JoinSet::from_iter(nodes.into_iter().filter(|node| *node != self.own_address).map(ask));
        let replies = asked.join_all().await.into_iter().flatten().flatten();
        resolve(replies.filter(|reply| reply.members.is_some()).flat_map(|it| it.nodes.into_values()).collect()).await
    }
}

async fn resolve(addresses: BTreeSet<String>) -> BTreeSet<IpAddr> {
    let lookups =
        JoinSet::from_iter(addresses.into_iter().map(|address| timeout(LOOKUP_TIMEOUT, lookup_host(address))));
    let found = lookups.join_all().await.into_iter().flatten().flatten().flatten();
    found.map(|address| address.ip().to_canonical()).collect()
}

/// The latest result of one way to find hosts.
#[derive(Default)]
struct Lookup {
    /// The hosts, and the time at which their lookup started.
    latest: ArcSwapOption<(BTreeSet<IpAddr>, Instant)>,
    running: Mutex<()>,
}

impl Lookup {
    fn has(&self, host: IpAddr) -> bool {
        self.latest.load().as_deref().is_some_and(|(hosts, at)| hosts.contains(&host) && at.elapsed() < VALID_FOR)
    }

    /// Returns whether `host` is found. Concurrent callers share one lookup, which starts after they have called.
    async fn finds(&self, host: IpAddr, lookup: impl Future<Output = BTreeSet<IpAddr>>) -> bool {
        let called_at = Instant::now();
        let _running = self.running.lock().await;
        let last_at = self.latest.load().as_deref().map(|(_, at)| *at);
        if !self.has(host) && last_at.is_none_or(|at| at < called_at) {
            sleep_until(last_at.map_or(called_at, |at| at + LOOKUP_INTERVAL)).await;
            let started_at = Instant::now();
            self.latest.store(Some((lookup.await, started_at).into()));
        }
        self.has(host)
    }
}
