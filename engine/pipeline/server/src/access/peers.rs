//! Decides what a client may do if the engine has no users.
//!
//! Any process on this host may publish over TCP. Only the [`readers`](super::readers) may see events, so that the ports
//! reveal no more than the files do, or use the gateway, which a proxy could expose. Other hosts and proxies are refused.
//! `access.allow_anonymous` lifts these restrictions.
//!
//! - **Threads**: the TCP agents and the admin port. The user database can be remote, so the agents leave its queries to
//!   a thread that starts on first use.
//! - **Overload**: a connection has at most one query waiting, and is not read until it completes.
//! - **Invariant**: a client whose user is unknown reads nothing. Each refusal names the step that grants access.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};

use eventstream_config::Config;
use eventstream_core::runtime::{confine, lock};
use eventstream_text::throttle::Throttle;

use super::LOG_TARGET;
use super::locality::{Host, Route};
use super::readers::Readers;

/// The settings that admit any client.
const REMEDY: &str = "set access.users_file, or `access.allow_anonymous: true`";

/// Whether a client is admitted. The error is the message for that client.
pub type Verdict = Result<(), String>;

/// A verdict that may still be waiting for the user database.
pub(crate) type PendingVerdict = Arc<OnceLock<Verdict>>;

/// The rule for clients of an engine without users. Shared by all threads that serve clients.
#[derive(Debug)]
pub struct PeerRule {
    /// Whether `access.allow_anonymous` is in effect. Relaxed: it guards no other data.
    is_open: AtomicBool,
    host: Host,
    readers: Readers,
    /// The CPUs for the thread that queries the user database.
    cpus: Vec<u32>,
    queries: Mutex<Option<Sender<(Route, PendingVerdict)>>>,
    refusal_log: Throttle<60>,
}

impl PeerRule {
    pub fn new(config: &Config, control_cpus: &[u32]) -> Self {
        Self {
            is_open: AtomicBool::new(config.access.is_open()),
            host: Host::of_this_process(),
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

    /// Returns whether the client runs on this host.
    pub fn is_local(&self, route: &Route) -> bool {
        self.host.has_client(route)
    }

    /// Decides whether the client may connect and publish.
    pub(crate) fn admit(&self, route: &Route) -> Verdict {
        if self.is_open() {
            return Ok(());
        }
        let refused = match self.is_local(route) {
            true if !route.proxied => return Ok(()),
            true => "requests through a proxy, or for another name than localhost".to_owned(),
            false => route.client.ip().to_canonical().to_string(),
        };
        let served = if self.host.is_user_namespace() { "loopback in its user namespace" } else { "its own host" };
        Err(format!("the engine has no users, so it serves only {served}. To admit {refused}, {REMEDY}"))
    }

    /// Decides whether the client is a reader. It may wait for the user database.
    pub fn admit_reader(&self, route: &Route) -> Verdict {
        self.evident_verdict(route).unwrap_or_else(|| look_up(self.host, self.readers, route))
    }

    /// Like [`admit_reader`](Self::admit_reader), but never waits.
    pub(crate) fn start_admitting_reader(&self, route: &Route) -> PendingVerdict {
        self.evident_verdict(route).map_or_else(|| self.query(*route), |verdict| Arc::new(verdict.into()))
    }

    /// Returns whether the client is a reader, if that can be decided without waiting.
    fn evident_verdict(&self, route: &Route) -> Option<Verdict> {
        let is_privileged = || self.host.evident_account(route).is_some_and(|uid| self.readers.is_privileged(uid));
        let verdict = self.admit(route);
        (verdict.is_err() || self.is_open() || is_privileged()).then_some(verdict)
    }

    fn query(&self, route: Route) -> PendingVerdict {
        let mut queries = lock(&self.queries);
        let sender = queries.get_or_insert_with(|| self.spawn_thread());
        let verdict = PendingVerdict::default();
        if sender.send((route, verdict.clone())).is_err() {
            *queries = None;
            let _ = verdict.set(Err("the engine cannot start a thread to look up the client's user; try again".into()));
        }
        verdict
    }

    /// Starts the thread that queries the user database. If that fails, the returned channel is disconnected.
    fn spawn_thread(&self) -> Sender<(Route, PendingVerdict)> {
        let (sender, queries) = channel::<(Route, PendingVerdict)>();
        let Self { host, readers, .. } = *self;
        let cpus = self.cpus.clone();
        let run = move || {
            // The thread inherits an agent's CPU, where it would only add latency.
            let _ = confine(&cpus);
            for (route, verdict) in queries {
                let _ = verdict.set(look_up(host, readers, &route));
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

/// Decides whether a local client is a reader. It may wait for the user database.
fn look_up(host: Host, readers: Readers, route: &Route) -> Verdict {
    let uid = host.account(route).map_err(|error| {
        format!(
            "the kernel does not show which local user has connected ({error}), so the client may not read events. \
             To admit it, {REMEDY}"
        )
    })?;
    readers.check(uid).map_err(|why| format!("{why}, or {REMEDY}"))
}
