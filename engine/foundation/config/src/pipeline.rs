//! Pipeline settings: queues, workers, retries, spill pools, deduplication, gap tracking and dead letters.

use std::time::Duration;

use eventstream_core::dedup::Scope;
use eventstream_protocol::TopicFilter;
use eventstream_settings::{Boolean, Limit, list, nullable, power_of_two, range, settings};

use super::kinds::topic_filters;
use super::words::{CLASS, Class, DedupScope};

const WORKERS: Limit = range(1, 16, "workers");
const MEMORY: Limit = range(64 << 10, 64 << 30, "bytes");
const DISK: Limit = range(1 << 20, 1 << 50, "bytes");

settings! {
    /// Capacities of the queues between pipeline stages, in events.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Queues: Default, Serialize {
        /// Capacity of the ring from each ingest agent to its dispatcher.
        // An ingest agent claims up to 256 cells at once. Two claims must fit, or producers would wait for each other.
        pub mpsc_depth: u32 = 65_536 => power_of_two(512, 1 << 22, "events");
        /// Capacity of each ring from a dispatcher to a worker. Half of this number is divided among the TCP agents as
        /// credits, which limit the TCP events in flight. Each agent needs at least 8 credits, and one class can hold a
        /// quarter of an agent's credits.
        pub spsc_depth: u32 = 16_384 => power_of_two(64, 1 << 20, "events");
    }
}

settings! {
    /// The number of workers in each class, and their stall timeout.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Workers: Default, Serialize {
        /// Realtime workers handle events immediately, and do not retry them or write them to the event log.
        pub realtime: u32 = 1 => WORKERS;
        /// Transactional workers deduplicate events, handle them with retries, and write them to the event log.
        pub transactional: u32 = 1 => WORKERS;
        /// Batch workers handle events singly or in windows, with retries, and write them to the event log.
        pub batch: u32 = 1 => WORKERS;
        /// A worker counts as stalled if it has events but completes none for this long.
        pub stall as "stall_ms": Duration = Duration::from_millis(1000) => range(10, 600_000, "ms");
    }
}

impl Workers {
    /// Returns the number of workers configured for `class`.
    pub const fn count(&self, class: Class) -> u32 {
        match class {
            Class::Realtime => self.realtime,
            Class::Transactional => self.transactional,
            Class::Batch => self.batch,
        }
    }
}

settings! {
    /// Retry policy of the transactional and batch workers.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Retry: Default, Serialize {
        /// Maximum number of handler calls per event, including the first. If they all fail, the event is
        /// dead-lettered.
        pub max_attempts: u32 = 3 => range(1, 100, "attempts");
        /// Delay before the first retry. It doubles with each further retry.
        pub backoff_initial as "backoff_initial_ms": Duration = Duration::from_millis(10) => range(1, 60_000, "ms");
        /// Maximum delay between attempts.
        pub backoff_max as "backoff_max_ms": Duration = Duration::from_millis(1000) => range(1, 3_600_000, "ms");
        /// Maximum number of events per worker that are waiting for a retry, or are held behind one by strict order.
        /// Further events are dead-lettered as retry_overflow.
        pub queue_depth: u32 = 1024 => power_of_two(16, 65_536, "events");
    }
}

settings! {
    /// Spill pool settings. Each class has a spill pool, into which events are copied when their worker has reached its
    /// quota of frame pool slots.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Spill: Default, Serialize {
        /// Size of each class's spill pool, at least twice limits.frame_bytes.
        pub bytes_per_class: u64 = 4 << 20 => range(64 << 10, 4 << 30, "bytes");
    }
}

settings! {
    /// Settings for deduplication by event id. Events without an id are never duplicates.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Dedup: Default, Serialize {
        /// How long an id is remembered. It is forgotten at most an eighth of this time later.
        pub window as "window_ms": Duration = Duration::from_millis(60_000) => range(1, 86_400_000, "ms");
        /// Maximum number of ids that follow no counter, such as UUIDs, and separately of producers that count. By
        /// default, the former may take a quarter of the memory. At the limit, the oldest ids are forgotten early.
        pub capacity: Option<u32> => nullable(range(1024, u32::MAX as u64, "ids"));
        /// Classes whose events are deduplicated. A topic's own `dedup` setting takes precedence.
        pub classes: Vec<Class> = vec![Class::Transactional, Class::Batch] => list(3, "classes", CLASS).unique("");
        /// Scope in which a client's event ids must be unique. topic, or null: for each user and topic. global: across
        /// all of them, so that one user can suppress another's events. Inputs have their own scope.
        pub scope: Option<DedupScope> => nullable(DedupScope::WORDS);
    }
}

impl Dedup {
    /// Returns whether each class is deduplicated by default. This applies to topics that are not listed in `topics`.
    pub fn by_class(&self) -> [bool; 3] {
        Class::ALL.map(|class| self.classes.contains(&class))
    }

    /// Returns the scope in effect.
    pub fn id_scope(&self) -> Scope {
        match self.scope {
            Some(DedupScope::Global) => Scope::Global,
            None | Some(DedupScope::Topic) => Scope::Topic,
        }
    }
}

settings! {
    /// Settings for detecting missing, late and repeated events from producers whose ids contain a sequence number.
    #[derive(Clone, Debug, PartialEq)]
    pub struct GapTracking: Default, Serialize {
        /// Whether ids are a producer's number and a counter. The engine then reports gaps, and recognizes a UDP device
        /// that has rebooted. Ids that are no counters report no loss. See docs/feeds.md.
        pub enabled: bool = false => Boolean;
        /// Maximum number of producers to track. By default, they may take a sixteenth of the memory. At the limit, the
        /// engine forgets those that have been silent longest.
        pub producers: Option<u32> => nullable(range(64, u32::MAX as u64, "producers"));
    }
}

settings! {
    /// Dead letter queue settings. Failed and shed events have separate limits, so a flood of shed events cannot evict
    /// failed events.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Dlq: Default, Serialize {
        /// Memory for events that were rejected or ran out of retries. Used if storage.directory is not set.
        pub failed_memory_bytes: u64 = 8 << 20 => MEMORY;
        /// Memory for events that were shed in an overload state, or because their worker had no capacity. Used if
        /// storage.directory is not set.
        pub shed_memory_bytes: u64 = 8 << 20 => MEMORY;
        /// Disk space for failed events if storage.directory is set, including a reserve for when the disk is full. At
        /// least eight times limits.frame_bytes.
        pub failed_disk_bytes: u64 = 1 << 30 => DISK;
        /// Disk space for shed events, with the same rules as failed_disk_bytes.
        pub shed_disk_bytes: u64 = 1 << 30 => DISK;
        /// Maximum rate at which shed events are stored. Events beyond this rate are counted as lost, because copying
        /// them would use the CPU time that shedding is meant to save.
        pub shed_bytes_per_s: u64 = 64 << 20 => range(0, 64 << 30, "bytes/s");
        /// Filters for the topics whose dead letters are stored without payloads, and so cannot be replayed. They also
        /// cover the undecodable messages of each input that can produce such a topic.
        pub omit_payloads: Vec<TopicFilter> => topic_filters(), live;
    }
}
