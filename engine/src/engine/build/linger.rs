//! Decides how long events that are waiting for the log's next sync may stay in a worker or in a socket.

use super::Context;
use crate::config::{FsyncPolicy, Storage};
use crate::dispatch::TopicTableCell;
use crate::ingest::LogWait;
use crate::runtime::clock::Nanos;
use crate::storage::is_logged;
use crate::topology::Role;

/// Returns how long a worker may buffer records that no client is waiting for.
///
/// A record becomes durable and visible to subscribers only at the next sync, so buffering it until then adds no
/// latency. Buffered records are lost if the process crashes, so the delay is capped.
pub(super) fn length_ns(storage: &Storage, coalescing_ns: Nanos) -> Nanos {
    const LINGER_MAX_NS: Nanos = 5_000_000;
    let policies = storage.streams.iter().map(|stream| &stream.policy).chain([&storage.policy]);
    let limits = policies.map(|policy| match policy.fsync {
        FsyncPolicy::Every if coalescing_ns > 0 => LINGER_MAX_NS.min(policy.fsync_every.as_nanos() as u64),
        FsyncPolicy::Every | FsyncPolicy::Always | FsyncPolicy::Never => 0,
    });
    limits.min().unwrap_or(0)
}

/// Returns the log's wait if `source` may use it: the local log is the first to expose the events, and the workers
/// that feed it run on the source's thread.
pub(super) fn log_wait(context: &Context<'_>, source: &str, topics: &TopicTableCell) -> Option<LogWait> {
    let storage = &context.config.storage;
    let is_only_logged = storage.directory.is_some() && context.replicated.is_none() && !context.has_custom_handlers;
    let workers = context.agents(|role| matches!(role, Role::Worker(class) if is_logged(class)));
    let shares_thread = workers.iter().all(|worker| context.runner(&worker.name) == context.runner(source));
    (is_only_logged && shares_thread).then(|| LogWait {
        linger_ns: length_ns(storage, context.coalescing_ns(source)),
        deadline: context.linger_deadline.clone(),
        has_realtime_topics: topics.has_realtime(),
    })
}
