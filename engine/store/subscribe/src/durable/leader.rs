//! Calls the cluster's leader. While this node leads, it keeps the [registry](eventstream_names::registry), answers the
//! calls of all nodes, and appends the registry's entries to the cluster's log.

use std::hash::{BuildHasher as _, RandomState};

use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::waker::Waker;
use eventstream_names::SavedPosition;
use eventstream_names::calls::{Call, Destination, Reply};
use eventstream_names::registry::{self, Entries, ReplicatedStreams, Tenure};
use eventstream_replica::format::{FORMER_IDS_KEY, log_ids};

use super::cursor::position_at;
use super::{Done, LOG_TARGET, Outstanding, no_such_stream};
use crate::reading::Streams;

/// Time after which a new leader requests the log's entries again.
const LOAD_NS: Nanos = 500_000_000;
/// Time for which saves may fail before that is logged. They do fail while the leadership changes.
const FAILING_NS: Nanos = 5_000_000_000;

pub(super) type Registry = registry::Registry<Done<Reply>>;

/// The delivery agent's access to the cluster. No function waits.
pub trait ClusterLink: Send {
    /// Returns the ID of the cluster's log, which is the same on all nodes.
    fn log_id(&self) -> Option<u64>;
    /// Returns the end that a stream had in this node's copy of the log when the engine started.
    fn end_at_startup(&self, key: &str) -> u64;
    /// Returns whether this node has a change of the replicated streams that waits for the other nodes.
    fn is_moving_topics(&self) -> bool;
    /// Returns the current term if this node is the leader, and has applied everything that earlier leaders committed.
    fn term(&self) -> Option<u64>;
    /// Provides the log's entries, and the term in which this node may change them.
    fn load(&self, done: Done<(u64, Entries)>);
    /// Appends entries in their order, and completes once a majority has them all.
    fn save(&self, term: u64, entries: Entries, done: Done<()>);
    /// Sends a request to the leader's delivery agent.
    fn call_leader(&self, request: Vec<u8>, done: Done<Vec<u8>>);
    /// Returns the next request that another node's delivery agent has sent to this node.
    fn take_call(&self) -> Option<(Vec<u8>, Done<Vec<u8>>)>;
}

enum Role {
    Following,
    Loading(Outstanding<(u64, Entries)>),
    Leading { registry: Box<Registry>, saving: Option<Outstanding<()>>, failing_since: Option<Nanos> },
}

pub(super) struct Leader {
    link: Box<dyn ClusterLink>,
    pub waker: Waker,
    role: Role,
}

impl ReplicatedStreams for Streams {
    fn end_offset(&self, stream: &str) -> u64 {
        self.named(stream).map_or(0, |view| view.end_offset())
    }

    fn position_at(&self, stream: &str, place: Destination) -> Result<SavedPosition, String> {
        position_at(self.named(stream).ok_or_else(|| no_such_stream(stream).message)?, place)
    }
}

pub(super) fn random_number() -> u64 {
    RandomState::new().hash_one(0u8)
}

impl Leader {
    pub fn new(link: Box<dyn ClusterLink>, waker: Waker) -> Self {
        Self { link, waker, role: Role::Following }
    }

    /// Returns whether this node is the leader right now.
    pub fn leads(&self) -> bool {
        self.link.term().is_some()
    }

    /// Returns whether this node was a follower at the last [`refresh`](Self::refresh).
    pub const fn follows(&self) -> bool {
        matches!(self.role, Role::Following)
    }

    pub fn registry(&self) -> Option<&Registry> {
        if let Role::Leading { registry, .. } = &self.role { Some(registry) } else { None }
    }

    pub fn registry_mut(&mut self) -> Option<&mut Registry> {
        if let Role::Leading { registry, .. } = &mut self.role { Some(registry) } else { None }
    }

    pub fn end_at_startup(&self, key: &str) -> u64 {
        self.link.end_at_startup(key)
    }

    pub fn is_moving_topics(&self) -> bool {
        self.link.is_moving_topics()
    }

    pub fn identity(&self) -> Option<String> {
        self.link.log_id().map(|id| format!("{id:016x}"))
    }

    /// Returns the first offset and the log id of each range of a replicated stream.
    pub fn log_ids(&self, key: &str) -> Option<Vec<(u64, String)>> {
        let former = self.registry()?.entry(FORMER_IDS_KEY).unwrap_or_default();
        Some(log_ids(&String::from_utf8_lossy(former), self.identity()?, key))
    }

    /// Takes up or drops the registry if the leadership has changed. Returns `false` while it is loading.
    pub fn refresh(&mut self, streams: &Streams, now: Nanos) -> bool {
        match (&self.role, self.link.term()) {
            (_, None) => self.role = Role::Following,
            (Role::Loading(_), _) => {}
            (Role::Leading { registry, .. }, Some(term)) if registry.term() == term => {}
            _ => {
                let (loading, done) = Outstanding::until(now + LOAD_NS, &self.waker);
                self.link.load(done);
                self.role = Role::Loading(loading);
            }
        }
        self.poll(streams, now);
        !matches!(self.role, Role::Loading(_))
    }

    /// Sends a call to the leader, which may be this node.
    pub fn call(&mut self, call: Call, deadline: Nanos, streams: &Streams, now: Nanos) -> Outstanding<Reply> {
        let (reply, done) = Outstanding::until(deadline, &self.waker);
        if let Some(registry) = self.registry_mut() {
            registry.handle(done, call, streams, now);
            self.poll(streams, now);
        } else {
            let decode = |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|error| error.to_string());
            let request = serde_json::to_vec(&call).unwrap_or_default();
            self.link.call_leader(request, Box::new(move |response| done(response.and_then(decode))));
        }
        reply
    }

    /// Handles the calls of other nodes. They wait while the registry is loading.
    pub fn serve_calls(&mut self, streams: &Streams, now: Nanos) {
        while !matches!(self.role, Role::Loading(_))
            && let Some((request, respond)) = self.link.take_call()
        {
            match (self.registry_mut(), serde_json::from_slice(&request)) {
                (None, _) => respond(Err("the node is not the leader".to_owned())),
                (_, Err(_)) => respond(Err("the leader runs another version; finish the upgrade".to_owned())),
                (Some(registry), Ok(call)) => {
                    let encode = |reply: Reply| serde_json::to_vec(&reply).unwrap_or_default();
                    registry.handle(Box::new(move |reply| respond(reply.map(encode))), call, streams, now);
                }
            }
        }
    }

    /// Advances the loading and the saving, and releases the replies that are ready. Returns whether a load has ended.
    pub fn poll(&mut self, streams: &Streams, now: Nanos) -> bool {
        let loaded = if let Role::Loading(loading) = &mut self.role { loading.poll(now) } else { None };
        let has_loaded = loaded.is_some();
        if let Some(loaded) = loaded {
            self.role = loaded.map_or(Role::Following, |(term, entries)| {
                let first_stream = streams.main_replicated().to_owned();
                let tenure = Tenure { log: self.link.log_id().unwrap_or(0), term, seed: random_number(), first_stream };
                Role::Leading {
                    registry: Box::new(Registry::load(tenure, entries, now)),
                    saving: None,
                    failing_since: None,
                }
            });
        }
        let Role::Leading { registry, saving, failing_since } = &mut self.role else { return has_loaded };
        registry.tick(now);
        if let Some(result) = saving.as_mut().and_then(|saving| saving.poll(now)) {
            *saving = None;
            registry.saved(result.is_ok(), now);
            *failing_since = result.is_err().then(|| failing_since.unwrap_or(now));
            if let Err(error) = result
                && failing_since.is_some_and(|since| now.saturating_sub(since) > FAILING_NS)
            {
                *failing_since = Some(Nanos::MAX);
                tracing::error!(target: LOG_TARGET, %error, "cannot save subscription positions in the cluster's log; retrying");
            }
        }
        if let Some(entries) = registry.take_batch(now) {
            let (result, done) = Outstanding::until(Nanos::MAX, &self.waker);
            self.link.save(registry.term(), entries, done);
            *saving = Some(result);
        }
        registry.take_replies().into_iter().for_each(|(done, reply)| done(reply));
        has_loaded
    }
}
