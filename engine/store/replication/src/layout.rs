//! The assignment of replicated topics to streams, on which the nodes agree through the raft log.

use eventstream_cluster::format::MAIN_STREAM;
use eventstream_config::Config;
use eventstream_protocol::TopicFilter;

/// The named streams with their topics, in the order in which they are tried.
#[derive(Default)]
pub struct Layout(Vec<(String, Vec<TopicFilter>)>);

impl Layout {
    /// Returns the layout of a configuration, as JSON.
    pub fn encode(config: &Config) -> Vec<u8> {
        let streams = config.replicated_streams();
        let streams =
            streams.map(|stream| (&stream.name, Vec::from_iter(stream.topics.iter().map(TopicFilter::as_str))));
        serde_json::to_vec(&Vec::from_iter(streams)).expect("lists of strings are valid JSON")
    }

    pub(crate) fn decode(json: &[u8]) -> Self {
        let streams: Vec<(String, Vec<String>)> = serde_json::from_slice(json).unwrap_or_default();
        let filters = |texts: Vec<String>| texts.iter().filter_map(|text| TopicFilter::parse(text).ok()).collect();
        Self(streams.into_iter().map(|(name, topics)| (name, filters(topics))).collect())
    }

    /// Returns the raft log's name for the stream of a topic.
    pub(crate) fn stream_of(&self, topic: &[u8]) -> &str {
        let named = self.0.iter().find(|(_, filters)| filters.iter().any(|filter| filter.matches(topic)));
        named.map_or(MAIN_STREAM, |(name, _)| name)
    }
}
