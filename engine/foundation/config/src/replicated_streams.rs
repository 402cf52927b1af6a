//! Decides which streams are replicated, and which limits they and the raft log have.

use std::ops::RangeInclusive;

use eventstream_core::log_options::MIGRATION_FILE;
use eventstream_protocol::{TopicFilter, Topics};

use crate::{Class, Config, Storage, Stream, StreamPolicy};

/// The size limit of the raft log, which is twice the size of a segment.
const RAFT_LOG_BYTES: RangeInclusive<u64> = 8 << 20..=256 << 20;
/// The default of `cluster.retention_bytes` in 0.6.0.
const MIGRATED_BYTES: u64 = 10 << 30;

impl Config {
    /// Returns the streams of `storage.streams` that have only replicated topics.
    pub fn replicated_streams(&self) -> impl Iterator<Item = &Stream> {
        self.storage.streams.iter().filter(|stream| self.cluster.replicates_stream(stream))
    }

    /// Returns the other streams of `storage.streams`.
    pub fn local_streams(&self) -> impl Iterator<Item = &Stream> {
        self.storage.streams.iter().filter(|stream| !self.cluster.replicates_stream(stream))
    }

    /// Returns whether a stream is `cluster.stream`, or a replicated one of `storage.streams`.
    pub fn is_replicated(&self, stream: &str) -> bool {
        self.cluster.is_on() && *self.cluster.stream == *stream
            || self.replicated_streams().any(|it| *it.name == *stream)
    }

    /// Returns the topics whose events go to the cluster.
    pub fn replicated_topics(&self) -> Topics {
        let exceptions = if self.cluster.spares_realtime() { self.realtime_rules() } else { Vec::new() };
        Topics::new(self.cluster.filters()).after(exceptions)
    }

    /// Returns the entries of `topics` that decide which topics are realtime, each with whether its topics are stored.
    pub(crate) fn realtime_rules(&self) -> Vec<(TopicFilter, bool)> {
        let (mut later_filters, mut rules) = (Vec::new(), Vec::new());
        for topic in self.topics.iter().rev() {
            let is_stored = topic.class != Class::Realtime;
            if !is_stored || later_filters.iter().any(|filter| topic.overlaps(filter)) {
                rules.extend(TopicFilter::parse(&topic.name).map(|filter| (filter, is_stored)));
                later_filters.extend(topic.filter().filter(|_| !is_stored));
            }
        }
        rules.reverse();
        rules
    }

    /// Returns the size above which the raft log is cut.
    pub fn raft_log_bytes(&self) -> u64 {
        (2 * self.storage.segment_bytes).clamp(*RAFT_LOG_BYTES.start(), *RAFT_LOG_BYTES.end())
    }

    /// Returns the value of `storage.retention_bytes` at this node's upgrade from 0.6.0, which may be about to happen.
    /// Returns `None` for a node that has never run that release.
    pub fn retention_bytes_at_upgrade(&self) -> Option<u64> {
        let directory = self.storage.directory.as_ref().filter(|_| self.cluster.is_on())?;
        let saved = std::fs::read_to_string(directory.join("cluster").join(MIGRATION_FILE)).ok();
        let is_due = || directory.join("cluster/identity").exists() && !directory.join("log/@cluster").exists();
        let current = self.storage.policy.retention_bytes;
        saved.map(|text| text.trim().parse().unwrap_or(current)).or_else(|| is_due().then_some(current))
    }

    /// Returns the limits of `cluster.stream`. An upgraded one keeps those of 0.6.0 until the user changes them.
    pub fn main_stream_policy(&self) -> StreamPolicy {
        let mut policy = self.storage.policy.clone();
        if let Some(bytes) = self.retention_bytes_at_upgrade() {
            if self.places.has("storage.retention_bytes") && bytes == policy.retention_bytes {
                policy.retention_bytes = bytes.max(MIGRATED_BYTES);
            }
            let is_default = policy.retention_age == Storage::default().policy.retention_age;
            policy.retention_age.take_if(|_| is_default && !self.places.has("storage.retention_age_ms"));
        }
        StreamPolicy { retention_bytes: self.cluster.retention_bytes.unwrap_or(policy.retention_bytes), ..policy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_without_topics_replicate_every_stored_topic() {
        let replicated = |topics: &str| {
            let text = format!(
                "storage: {{directory: /d}}\ncluster: {{node: 1, nodes: [{{id: 1, address: 'a:1'}}], {topics}}}\n\
                 topics: [{{name: live/kept, class: batch}}, {{name: 'live/#', class: realtime}}, {{name: b, class: realtime}}]"
            );
            let topics = Config::parse(&text, "test").unwrap().replicated_topics();
            ["a", "b", "live/kept", "live/other"].map(|topic| topics.have(topic.as_bytes()))
        };
        assert_eq!(replicated(""), [true, false, true, false]);
        assert_eq!(replicated("topics: ['#']"), [true; 4]);
        assert_eq!(replicated("topics: []"), [false; 4]);
    }

    #[test]
    fn an_upgrade_lowers_no_limit_until_the_user_changes_it() {
        let directory = tempfile::tempdir().unwrap();
        let limits = |storage: &str, cluster: &str| {
            let (path, node) = (directory.path().display(), "node: 1, nodes: [{id: 1, address: 'a:1'}]");
            let text =
                format!("storage: {{directory: {path}, {storage}}}\ncluster: {{topics: [a], {node}, {cluster}}}");
            let policy = Config::parse(&text, "test").unwrap().main_stream_policy();
            (policy.retention_bytes >> 30, policy.retention_age.map(|age| age.as_secs() / 86_400))
        };
        assert_eq!(limits("retention_bytes: 1GiB", ""), (1, Some(7)), "a new cluster");
        assert_eq!(limits("retention_bytes: 1GiB", "retention_bytes: 3GiB"), (3, Some(7)));
        let raft = directory.path().join("cluster");
        std::fs::create_dir(&raft).unwrap();
        std::fs::write(raft.join("identity"), "").unwrap();
        assert_eq!(limits("retention_bytes: 1GiB", ""), (10, None), "before the upgrade");
        std::fs::write(raft.join(MIGRATION_FILE), (1 << 30).to_string()).unwrap();
        assert_eq!(limits("retention_bytes: 1GiB", ""), (10, None), "after the upgrade");
        assert_eq!(limits("retention_bytes: 2GiB, retention_age_ms: 7d", ""), (2, Some(7)));
    }
}
