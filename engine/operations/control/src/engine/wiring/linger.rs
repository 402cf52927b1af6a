//! Decides how long events that are waiting for the log's next sync may stay in a worker or in the kernel.

use eventstream_config::{Config, FsyncPolicy, Storage};
use eventstream_core::runtime::clock::Nanos;
use eventstream_ingest::LogWait;
use eventstream_storage::is_logged;

use super::{Context, PlacedAgent};
use crate::topology::Role;

/// The longest wait in the kernel. A crash can lose these messages.
const LONG_WAIT_MAX_NS: Nanos = 100_000_000;

/// Returns how long a worker may buffer records that no client is waiting for.
///
/// A record becomes durable and visible to subscribers only at the next sync, so buffering it until then adds no
/// latency. Buffered records are lost if the process crashes, so the delay is capped.
pub(super) fn length_ns(storage: &Storage, coalescing_ns: Nanos) -> Nanos {
    const LINGER_MAX_NS: Nanos = 5_000_000;
    sync_interval_ns(storage, coalescing_ns).min(LINGER_MAX_NS)
}

/// Returns the same while no subscriber follows the log.
pub(super) fn long_length_ns(storage: &Storage, coalescing_ns: Nanos) -> Nanos {
    eventstream_storage::LONG_LINGER_NS.min(sync_interval_ns(storage, coalescing_ns) / 2)
}

/// Returns the shortest sync interval, or 0 if any records must not wait.
fn sync_interval_ns(storage: &Storage, coalescing_ns: Nanos) -> Nanos {
    let limits = storage.policies().map(|(_, policy)| match policy.fsync {
        FsyncPolicy::Every if coalescing_ns > 0 => policy.fsync_every.as_nanos() as u64,
        FsyncPolicy::Every | FsyncPolicy::Always | FsyncPolicy::Never => 0,
    });
    limits.min().unwrap_or(0)
}

/// Returns the long wait of a logged input, or 0 if it must be read as often as a worker flushes.
fn long_wait_ns(config: &Config, coalescing_ns: Nanos) -> Nanos {
    // A sender has one allowance for all ports. Datagrams that are read after its newer ones would count as a burst.
    if config.udp.rate_per_source > 0 {
        return 0;
    }
    LONG_WAIT_MAX_NS.min(sync_interval_ns(&config.storage, coalescing_ns) / 2)
}

/// Returns the log's wait if the workers that log the events of `source` run on its thread.
pub(super) fn log_wait(context: &Context<'_>, source: &PlacedAgent) -> Option<LogWait> {
    let workers = context.agents(|role| matches!(role, Role::Worker(class) if is_logged(class)));
    let are_local =
        context.run.plan.shards > 0 || workers.iter().all(|worker| worker.runner_index == source.runner_index);
    are_local.then(|| LogWait {
        linger_ns: length_ns(&context.config.storage, source.coalescing_ns),
        long_ns: long_wait_ns(context.config, source.coalescing_ns),
        deadline: source.linger_deadline.clone(),
        follower_count: context.follower_count.clone(),
        has_realtime_topics: context.topics.has_realtime(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_wait_for_half_a_sync_interval_unless_senders_have_a_rate_limit() {
        for (sync_ms, rate, wait_ms) in [(50, 0, 25), (1000, 0, 100), (200, 2000, 0)] {
            let text =
                format!("storage: {{directory: /a, fsync_every_ms: {sync_ms}}}\nudp: {{rate_per_source: {rate}}}");
            assert_eq!(long_wait_ns(&Config::parse(&text, "").unwrap(), 1), wait_ms * 1_000_000, "{text}");
        }
    }
}
