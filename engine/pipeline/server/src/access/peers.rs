//! Decides what a client may do if the engine has no users.
//!
//! Any process on this host may publish. If events are stored, only the [`readers`](super::readers) may subscribe or
//! search, so that the ports reveal no more than the files do. Other hosts and proxies are refused.
//! `access.allow_anonymous` lifts both restrictions.
//!
//! - **Threads**: the TCP agents and the admin port. The user database can be remote, so the agents leave its queries to
//!   a thread that starts on first use.
//! - **Overload**: a connection has at most one query waiting, and is not read until it completes.
//! - **Invariant**: a client whose user is unknown reads nothing. Each refusal names the step that grants access.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};

use eventstream_config::Config;
use eventstream_core::runtime::{confine, lock};
use eventstream_nic::{describe, tcp_owner};
use eventstream_text::throttle::Throttle;

use super::LOG_TARGET;
use super::readers::Readers;

/// The settings that admit any client.
const REMEDY: &str = "set access.users_file, or `access.allow_anonymous: true`";

/// Whether a client is admitted. The error is the message for that client.
pub type Verdict = Result<(), String>;

/// A verdict that may still be waiting for the user database.
pub(crate) type PendingVerdict = Arc<OnceLock<Verdict>>;

/// A client's TCP connection to the engine, or to a gateway in front of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct Route {
    pub client: SocketAddr,
    pub server: SocketAddr,
    /// Whether the client is a reverse proxy, whose own clients are unknown.
    #[serde(default)]
    pub proxied: bool,
}

impl Route {
    /// Returns the route of an accepted socket. A client that has already reset it has an unspecified address.
    pub fn of(socket: impl std::os::fd::AsFd) -> Self {
        let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
        let address = |found: Option<_>| found.and_then(|found| SocketAddr::try_from(found).ok()).unwrap_or(unknown);
        let client = address(rustix::net::getpeername(&socket).ok().flatten());
        Self { client, server: address(rustix::net::getsockname(&socket).ok()), proxied: false }
    }

    /// Returns whether the client runs on this host. Its source address is then the one that it connected to, unless one
    /// of them is on loopback.
    pub fn is_local(&self) -> bool {
        let [client, server] = [self.client, self.server].map(|end| end.ip().to_canonical());
        client.is_loopback() || server.is_loopback() || (client == server && !client.is_unspecified())
    }
}

/// The rule for clients of an engine without users. Shared by all threads that serve clients.
#[derive(Debug)]
pub struct PeerRule {
    /// Whether `access.allow_anonymous` is set. Relaxed: it guards no other data.
    is_open: AtomicBool,
    stores_events: bool,
    readers: Readers,
    /// The CPUs for the thread that queries the user database.
    cpus: Vec<u32>,
    queries: Mutex<Option<Sender<(u32, PendingVerdict)>>>,
    refusal_log: Throttle<60>,
}

impl PeerRule {
    pub fn new(config: &Config, control_cpus: &[u32]) -> Self {
        Self {
            is_open: AtomicBool::new(config.access.allow_anonymous == Some(true)),
            stores_events: config.storage.directory.is_some(),
            readers: Readers::of_this_process(),
            cpus: control_cpus.to_vec(),
            queries: Mutex::default(),
            refusal_log: Throttle::default(),
        }
    }

    /// Admits every client from now on.
    pub fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
    }

    pub fn is_open(&self) -> bool {
        self.is_open.load(Ordering::Relaxed)
    }

    /// Decides whether the client may connect and publish.
    pub(crate) fn admit(&self, route: &Route) -> Verdict {
        let client = route.client.ip().to_canonical();
        let refused = match route.is_local() {
            _ if self.is_open() => return Ok(()),
            true if !route.proxied => return Ok(()),
            true => "requests through a proxy, or for another name than localhost".to_owned(),
            false => client.to_string(),
        };
        Err(format!("the engine has no users, so it serves only its own host. To admit {refused}, {REMEDY}"))
    }

    /// Decides whether the client may read events. It may wait for the user database.
    pub fn admit_reader(&self, route: &Route) -> Verdict {
        self.doubtful_user(route)?.map_or(Ok(()), |uid| judge(self.readers, uid))
    }

    /// Like [`admit_reader`](Self::admit_reader), but never waits.
    pub(crate) fn start_admitting_reader(&self, route: &Route) -> PendingVerdict {
        match self.doubtful_user(route) {
            Ok(Some(uid)) => self.query(uid),
            decided => Arc::new(decided.map(drop).into()),
        }
    }

    /// Returns the client's user if the verdict depends on the user database, or `None` if the client may read.
    fn doubtful_user(&self, route: &Route) -> Result<Option<u32>, String> {
        self.admit(route)?;
        if self.is_open() || !self.stores_events {
            return Ok(None);
        }
        let uid = tcp_owner(route.client, route.server).map_err(|error| {
            let error = describe(&error);
            format!(
                "the kernel does not report which local user has connected ({error}), so the client may not read \
                 events. Load the module tcp_diag, or {REMEDY}"
            )
        })?;
        Ok(Some(uid).filter(|uid| !self.readers.is_privileged(*uid)))
    }

    fn query(&self, uid: u32) -> PendingVerdict {
        let mut queries = lock(&self.queries);
        let sender = queries.get_or_insert_with(|| self.spawn_thread());
        let verdict = PendingVerdict::default();
        if sender.send((uid, verdict.clone())).is_err() {
            *queries = None;
            let _ = verdict.set(Err("the engine cannot start a thread to look up the client's user; try again".into()));
        }
        verdict
    }

    /// Starts the thread that queries the user database. If that fails, the returned channel is disconnected.
    fn spawn_thread(&self) -> Sender<(u32, PendingVerdict)> {
        let (sender, queries) = channel::<(u32, PendingVerdict)>();
        let readers = self.readers;
        let cpus = self.cpus.clone();
        let run = move || {
            // The thread inherits an agent's CPU, where it would only add latency.
            let _ = confine(&cpus);
            for (uid, verdict) in queries {
                let _ = verdict.set(judge(readers, uid));
            }
        };
        let _ = std::thread::Builder::new().name("readers".into()).spawn(run);
        sender
    }

    /// Logs a refusal, at most once per minute.
    pub(crate) fn log_refusal(&self, why: &str) {
        if let Some(since_last_message) = self.refusal_log.allows_with_count() {
            tracing::warn!(target: LOG_TARGET, since_last_message, "refused a client: {why}");
        }
    }
}

fn judge(readers: Readers, uid: u32) -> Verdict {
    readers.check(uid).map_err(|why| format!("{why}, or {REMEDY}"))
}
