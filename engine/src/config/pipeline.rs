//! Pipeline settings: queues, workers, retries, spill pools, deduplication, gap tracking and dead letters.

use std::time::Duration;

use serde::Serialize;

use super::document::Value;
use super::limit::{Limit, power_of_two, range};
use super::millis;
use super::reader::{Section, word};
use super::words::Class;
use super::words::DedupScope;
use crate::dedup::Scope;

/// Capacities of the queues between pipeline stages, in events.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Queues {
    /// Capacity of each ingest agent's section of its dispatcher's MPSC queue.
    pub mpsc_depth: u32,
    /// Capacity of each SPSC ring from a dispatcher to a worker.
    pub spsc_depth: u32,
}

impl Default for Queues {
    fn default() -> Self {
        // At low occupancy, depths from 2 Ki to 64 Ki performed the same on one machine, and differed by up to 8 % on
        // another with smaller caches. The defaults exceed the size of the frame pools, so a class is limited by its
        // share of the pool rather than by a ring.
        Self { mpsc_depth: 65_536, spsc_depth: 16_384 }
    }
}

impl Queues {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            // An ingest agent claims up to 256 cells at once. Two claims must fit, or producers would wait for each
            // other.
            mpsc_depth: s.integer("mpsc_depth", power_of_two(512, 1 << 22, "events"), d.mpsc_depth),
            spsc_depth: s.integer("spsc_depth", power_of_two(64, 1 << 20, "events"), d.spsc_depth),
        }
    }
}

/// The number of workers in each class, and their stall timeout.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Workers {
    /// Number of realtime workers, which neither retry events nor write them to the event log.
    pub realtime: u32,
    /// Number of transactional workers, which handle events one at a time, with retries.
    pub transactional: u32,
    /// Number of batch workers, which handle events one at a time or in windows, with retries.
    pub batch: u32,
    /// Time after which a worker that has pending events but completes none is considered stalled.
    #[serde(rename = "stall_ms", serialize_with = "millis")]
    pub stall: Duration,
}

impl Default for Workers {
    fn default() -> Self {
        Self { realtime: 1, transactional: 1, batch: 1, stall: Duration::from_millis(1000) }
    }
}

impl Workers {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        const COUNT: Limit = range(1, 16, "workers");
        let d = Self::default();
        Self {
            realtime: s.integer("realtime", COUNT, d.realtime),
            transactional: s.integer("transactional", COUNT, d.transactional),
            batch: s.integer("batch", COUNT, d.batch),
            stall: s.millis("stall_ms", range(10, 600_000, "ms"), d.stall),
        }
    }

    /// Returns the number of workers configured for `class`.
    pub const fn count(&self, class: Class) -> u32 {
        match class {
            Class::Realtime => self.realtime,
            Class::Transactional => self.transactional,
            Class::Batch => self.batch,
        }
    }
}

/// Retry policy of the transactional and batch workers.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Retry {
    /// Maximum number of handler calls per event, including the first attempt.
    pub max_attempts: u32,
    /// Delay before the first retry. The delay doubles for each further retry.
    #[serde(rename = "backoff_initial_ms", serialize_with = "millis")]
    pub backoff_initial: Duration,
    /// Maximum delay between two attempts.
    #[serde(rename = "backoff_max_ms", serialize_with = "millis")]
    pub backoff_max: Duration,
    /// Maximum number of events per worker that can be waiting for a retry.
    pub queue_depth: u32,
}

impl Default for Retry {
    fn default() -> Self {
        Self {
            max_attempts: 3,
            backoff_initial: Duration::from_millis(10),
            backoff_max: Duration::from_millis(1000),
            queue_depth: 1024,
        }
    }
}

impl Retry {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            max_attempts: s.integer("max_attempts", range(1, 100, "attempts"), d.max_attempts),
            backoff_initial: s.millis("backoff_initial_ms", range(1, 60_000, "ms"), d.backoff_initial),
            backoff_max: s.millis("backoff_max_ms", range(1, 3_600_000, "ms"), d.backoff_max),
            queue_depth: s.integer("queue_depth", power_of_two(16, 65_536, "events"), d.queue_depth),
        }
    }
}

/// Spill pool settings. Each class has a spill pool, into which events are copied when their worker has reached its
/// quota of frame pool slots.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Spill {
    /// Size of each class's spill pool in bytes. Must hold at least two frames of `limits.frame_bytes`.
    pub bytes_per_class: u64,
}

impl Default for Spill {
    fn default() -> Self {
        Self { bytes_per_class: 4 << 20 }
    }
}

impl Spill {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self { bytes_per_class: s.integer("bytes_per_class", range(64 << 10, 4 << 30, "bytes"), d.bytes_per_class) }
    }
}

/// Settings for deduplication by event id. Events without an id are never duplicates.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Dedup {
    /// How long an id is kept, unless the table fills up first.
    #[serde(rename = "window_ms", serialize_with = "millis")]
    pub window: Duration,
    /// Maximum number of ids in the deduplication table.
    pub capacity: u32,
    /// Classes whose events are deduplicated. Individual topics can override this.
    pub classes: Vec<Class>,
    /// Scope of client-supplied ids. If `None`, the scope is global, and a warning is issued if users are configured.
    pub scope: Option<DedupScope>,
}

impl Default for Dedup {
    fn default() -> Self {
        Self {
            window: Duration::from_millis(60_000),
            capacity: 1 << 20,
            classes: vec![Class::Transactional],
            scope: None,
        }
    }
}

impl Dedup {
    /// Returns whether each class is deduplicated by default. This applies to topics that are not listed in `topics`.
    pub fn by_class(&self) -> [bool; 3] {
        Class::ALL.map(|class| self.classes.contains(&class))
    }

    /// Returns the scope in effect.
    pub(crate) fn id_scope(&self) -> Scope {
        match self.scope {
            None | Some(DedupScope::Global) => Scope::Global,
            Some(DedupScope::Topic) => Scope::Topic,
        }
    }

    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            window: s.millis("window_ms", range(1, 86_400_000, "ms"), d.window),
            capacity: s.integer("capacity", power_of_two(1024, 1 << 28, "ids"), d.capacity),
            classes: read_classes(s).unwrap_or(d.classes),
            scope: s.value(
                "scope",
                None,
                || "null | global | topic".to_owned(),
                |value| match value {
                    Value::Null => Ok(None),
                    other => word(other).map(Some),
                },
            ),
        }
    }
}

fn read_classes(s: &mut Section<'_, '_>) -> Option<Vec<Class>> {
    let mut classes = Vec::new();
    s.list("classes", 3, "classes", |item| {
        match word(item.value) {
            Err(message) => item.error(message),
            Ok(class) if classes.contains(&class) => item.error(format!("{class} is listed twice")),
            Ok(class) => classes.push(class),
        }
        Some(())
    })?;
    Some(classes)
}

/// Settings for detecting missing, late and repeated events from producers whose ids contain a sequence number.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct GapTracking {
    /// Whether gaps are tracked. Requires ids made of an 8-byte producer number and an 8-byte sequence number.
    pub enabled: bool,
    /// Maximum number of producers tracked at once. If no entry is free, an older producer is evicted.
    pub producers: u32,
}

impl Default for GapTracking {
    fn default() -> Self {
        Self { enabled: false, producers: 4096 }
    }
}

impl GapTracking {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            enabled: s.boolean("enabled", d.enabled),
            producers: s.integer("producers", power_of_two(64, 1 << 20, "producers"), d.producers),
        }
    }
}

/// Dead letter queue settings. Failed and shed events have separate limits, so a flood of shed events cannot evict
/// failed events.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Dlq {
    /// Memory limit for failed events in bytes, used when `storage.directory` is not set. At the limit, the oldest
    /// events are evicted.
    pub failed_memory_bytes: u64,
    /// Memory limit for shed events in bytes, used when `storage.directory` is not set. At the limit, the oldest events
    /// are evicted.
    pub shed_memory_bytes: u64,
    /// Disk space for failed events in bytes, used instead of `failed_memory_bytes` when `storage.directory` is set.
    pub failed_disk_bytes: u64,
    /// Disk space for shed events in bytes, used instead of `shed_memory_bytes` when `storage.directory` is set.
    pub shed_disk_bytes: u64,
    /// Maximum rate at which shed events are stored, in bytes per second. Events above this rate are counted as lost.
    pub shed_bytes_per_s: u64,
}

impl Default for Dlq {
    fn default() -> Self {
        Self {
            failed_memory_bytes: 8 << 20,
            shed_memory_bytes: 8 << 20,
            failed_disk_bytes: 1 << 30,
            shed_disk_bytes: 1 << 30,
            shed_bytes_per_s: 64 << 20,
        }
    }
}

impl Dlq {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        const MEMORY: Limit = range(64 << 10, 64 << 30, "bytes");
        const DISK: Limit = range(1 << 20, 1 << 50, "bytes");
        let d = Self::default();
        Self {
            failed_memory_bytes: s.integer("failed_memory_bytes", MEMORY, d.failed_memory_bytes),
            shed_memory_bytes: s.integer("shed_memory_bytes", MEMORY, d.shed_memory_bytes),
            failed_disk_bytes: s.integer("failed_disk_bytes", DISK, d.failed_disk_bytes),
            shed_disk_bytes: s.integer("shed_disk_bytes", DISK, d.shed_disk_bytes),
            shed_bytes_per_s: s.integer("shed_bytes_per_s", range(0, 64 << 30, "bytes/s"), d.shed_bytes_per_s),
        }
    }
}
