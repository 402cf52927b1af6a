//! Smaller default buffer sizes for an engine that has a memory limit.

use eventstream_settings::Findings;

use super::{Config, rules};

const MIB: u64 = 1 << 20;
/// Default size of the backlog, and of the UMEM of all NIC queues together.
pub(super) const BUDGET_BYTES: u64 = 256 * MIB;
/// Minimum size of the backlog.
pub(super) const BACKLOG_BYTES_MIN: u64 = 2 * MIB;
/// Each of these two budgets is at most one part in this many of the memory limit.
pub(super) const BUDGET_SHARE: u64 = 8;
/// All searches together may use one part in this many of the memory limit.
const SEARCHES_SHARE: u64 = 8;
/// Memory that a search uses for reading the log and sending its result, in addition to `search.memory_bytes`.
const SEARCH_BUFFER_BYTES: u64 = 2 * MIB;
/// The same for the backlogs of all subscribers. A backlog's buffer can be twice as large as its content.
const BACKLOGS_SHARE: u64 = 16;

/// A function that halves one buffer size and returns the new value, or `None` if the size is already at its minimum.
type Halve = fn(&mut Config) -> Option<u64>;

/// The buffer size keys that account for most of the engine's memory use.
const BUFFERS: &[(&str, Halve)] = &[
    ("udp.slots", |config| halve(&mut config.udp.slots, 128)),
    ("tcp.slots", |config| halve(&mut config.tcp.slots, 64)),
    ("tcp.large_slots", |config| halve(&mut config.tcp.large_slots, 3)),
    ("tcp.carry_bytes", |config| halve(&mut config.tcp.carry_bytes, 2 * MIB)),
    ("queues.mpsc_depth", |config| halve(&mut config.queues.mpsc_depth, 16_384)),
    ("queues.spsc_depth", |config| halve(&mut config.queues.spsc_depth, 4096)),
    ("spill.bytes_per_class", |config| halve(&mut config.spill.bytes_per_class, 2 * MIB)),
    ("dlq.failed_memory_bytes", |config| halve(&mut config.dlq.failed_memory_bytes, 2 * MIB)),
    ("dlq.shed_memory_bytes", |config| halve(&mut config.dlq.shed_memory_bytes, 2 * MIB)),
    ("storage.buffer_bytes", |config| halve(&mut config.storage.buffer_bytes, 4 * MIB)),
    ("subscriptions.backlog_bytes", |config| halve(&mut config.subscriptions.backlog_bytes, 1 << 20)),
    ("cluster.buffer_bytes", |config| halve(&mut config.cluster.buffer_bytes, 8 * MIB)),
];

fn halve<T: Copy + Ord + From<u8> + Into<u64> + std::ops::Div<Output = T>>(size: &mut T, min: T) -> Option<u64> {
    (*size > min).then(|| {
        *size = min.max(*size / T::from(2));
        (*size).into()
    })
}

impl Config {
    /// Halves the default buffer sizes `halvings` times, and adds a warning that lists the affected keys. Limits
    /// searches and subscribers' backlogs to a share of `limit_bytes`, unless that is zero.
    ///
    /// Sizes that are set in the file are left unchanged. No size is reduced below the minimum that the rest of the
    /// configuration requires.
    pub fn shrink_default_buffers(&mut self, halvings: u32, limit_bytes: u64) {
        // No rule relates topics to these sizes, and the list can be very long to clone.
        let topics = std::mem::take(&mut self.topics);
        let mut lowered = Vec::new();
        for (key, halve) in BUFFERS {
            let size = (0..halvings).map_while(|_| self.try_halve(key, *halve)).last();
            lowered.extend(size.map(|size| format!("{key}: {size}")));
        }
        self.topics = topics;
        self.places.memory_limit_bytes = Some(limit_bytes).filter(|limit| *limit > 0);
        if !self.places.has("control.backlog_bytes") {
            self.control.backlog_bytes = self.budget_bytes().max(BACKLOG_BYTES_MIN);
        }
        if limit_bytes > 0 && !self.places.has("search.memory_bytes") {
            let share_bytes = limit_bytes / SEARCHES_SHARE / u64::from(self.search.concurrent.max(1));
            self.search.memory_bytes =
                self.search.memory_bytes.min(share_bytes.saturating_sub(SEARCH_BUFFER_BYTES).max(MIB));
        }
        self.warn_of_reduced_defaults(limit_bytes, &lowered);
    }

    pub(super) fn warn_of_reduced_defaults(&mut self, limit_bytes: u64, lowered: &[String]) {
        if !lowered.is_empty() {
            self.places.warnings.push(format!(
                "the cgroup's memory limit is {} MiB, so these defaults were reduced: {}. Set a key explicitly to \
                 override its default",
                limit_bytes / MIB,
                lowered.join(", ")
            ));
        }
    }

    /// Adds a warning that the buffers, at their smallest defaults, need `needed_bytes` when they are all full.
    pub fn warn_of_excess_memory(&mut self, needed_bytes: u64) {
        self.places.warnings.push(format!(
            "the engine needs {} MiB if all of its buffers fill up, which exceeds the cgroup's memory limit; the \
             kernel may then kill it. Raise the limit, or lower limits.frame_bytes, the limits that inputs set, or the \
             size of lookup tables",
            needed_bytes.div_ceil(MIB)
        ));
    }

    /// Returns the default size of the backlog, and of the UMEM of all NIC queues together.
    pub(crate) fn budget_bytes(&self) -> u64 {
        self.share_of_limit(BUDGET_SHARE, BUDGET_BYTES)
    }

    /// Returns the limit for the backlogs of all subscribers together, if there is one.
    pub fn all_backlogs_bytes(&self) -> Option<u64> {
        let limit_bytes = self.places.memory_limit_bytes.filter(|_| !self.places.has("subscriptions.backlog_bytes"));
        limit_bytes.map(|limit| limit / BACKLOGS_SHARE)
    }

    /// Returns `bytes`, or one part in `parts` of the memory limit if that is less.
    pub fn share_of_limit(&self, parts: u64, bytes: u64) -> u64 {
        self.places.memory_limit_bytes.map_or(bytes, |limit| bytes.min(limit / parts))
    }

    fn try_halve(&mut self, key: &str, halve: Halve) -> Option<u64> {
        if self.places.has(key) {
            return None;
        }
        let (mut smaller, findings) = (self.clone(), Findings::default());
        let size = halve(&mut smaller)?;
        rules::check(&smaller, &findings);
        findings.is_clean().then(|| {
            *self = smaller;
            size
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shrunk(text: &str) -> Config {
        let mut config = Config::parse(text, "c.yaml").unwrap();
        config.shrink_default_buffers(3, 128 * MIB);
        config.validate().unwrap();
        config
    }

    #[test]
    fn defaults_shrink_and_configured_sizes_stay() {
        let config = shrunk("tcp: {slots: 256}");
        assert_eq!((config.tcp.slots, config.udp.slots), (256, 128));
        let warning = config.warnings().join("\n");
        assert!(warning.contains("128 MiB") && warning.contains("udp.slots: 128"), "{warning}");
        assert!(!warning.contains("tcp.slots"), "{warning}");
    }

    #[test]
    fn searches_and_backlogs_get_a_share_of_the_limit_unless_they_are_configured() {
        let limits = |config: Config| (config.search.memory_bytes, config.all_backlogs_bytes());
        assert_eq!(limits(shrunk("search: {concurrent: 2}")), (6 * MIB, Some(8 * MIB)));
        let configured = "search: {memory_bytes: 64MiB}\nsubscriptions: {backlog_bytes: 4MiB}";
        assert_eq!(limits(shrunk(configured)), (64 * MIB, None));
        let mut unlimited = Config::default();
        unlimited.shrink_default_buffers(0, 0);
        assert_eq!(limits(unlimited), (128 * MIB, None));
    }

    #[test]
    fn sizes_stay_large_enough_for_other_keys() {
        let config = shrunk("udp: {batch: 128}\nlimits: {frame_bytes: 2MiB}");
        assert_eq!((config.udp.slots, config.spill.bytes_per_class), (256, 4 * MIB));
    }
}
