//! Applies `dedup.scope` to replicated events.
//!
//! The admission agent and the raft thread must derive the same deduplication key from an event. A record does not show
//! whether it came from a client or from an input, so the scope is derived from the topic. If an input assigns IDs, all
//! of its topics share one scope. Every other topic has its own scope.

use std::net::IpAddr;
use std::sync::Arc;

use eventstream_cluster::driver::{Driver, DriverOptions, StartError};
use eventstream_cluster::transport::ForwardedEvents;
use eventstream_cluster::{LoggedId, Records};
use eventstream_config::{Config, InputTopics, TopicPattern};
use eventstream_core::dedup::{IdKey, Scope};
use eventstream_core::user::UserTag;
use eventstream_storage::replicated::EventRecords;

/// Derives the deduplication keys of replicated events.
#[derive(Clone)]
pub struct IdScope {
    scope: Scope,
    /// The topic patterns of the inputs that assign IDs, as configured at startup.
    inputs: Arc<[(TopicPattern, Expansion)]>,
}

/// The topics that a pattern expands to.
enum Expansion {
    /// The pattern's literal parts, split at the placeholder for the sender's address.
    BySource(Vec<String>),
    /// A key can be any text within one level, so only the pattern's ends and its number of slashes are known.
    ByKey(InputTopics, usize),
}

impl Expansion {
    fn has(&self, topic: &[u8]) -> bool {
        match self {
            Self::BySource(parts) => expands_to(parts, topic),
            Self::ByKey(topics, count) => topics.may_have(topic) && slash_count(topic) == *count,
        }
    }
}

fn slash_count(topic: &[u8]) -> usize {
    topic.iter().filter(|byte| **byte == b'/').count()
}

impl IdScope {
    pub fn new(config: &Config) -> Self {
        let inputs = config.inputs.iter().filter(|input| input.id.is_some());
        let inputs = inputs.map(|input| {
            let expansion = match input.key {
                Some(_) => Expansion::ByKey(input.topics(), slash_count(input.topic.as_str().as_bytes())),
                None => Expansion::BySource(input.topic.around_source(input.port(), &input.name)),
            };
            (input.topic.clone(), expansion)
        });
        Self { scope: config.dedup.id_scope(), inputs: inputs.collect() }
    }

    pub fn key(&self, id: [u8; 16], user: UserTag, topic: &[u8]) -> IdKey {
        self.scope.key(id, user, || self.input_of(topic).map_or(topic, |pattern| pattern.as_str().as_bytes()))
    }

    /// Returns the topic pattern of the input that assigns the ids on a topic.
    pub(super) fn input_of(&self, topic: &[u8]) -> Option<&TopicPattern> {
        self.inputs.iter().find(|(_, expansion)| expansion.has(topic)).map(|(pattern, _)| pattern)
    }
}

/// Returns whether `topic` is the result of joining `parts` with an IP address as the separator.
fn expands_to(parts: &[String], topic: &[u8]) -> bool {
    let Some((first, others)) = parts.split_first() else { return false };
    let Some(rest) = topic.strip_prefix(first.as_bytes()) else { return false };
    let spare_bytes = rest.len().saturating_sub(others.iter().map(String::len).sum());
    let Some(source_bytes) = spare_bytes.checked_div(others.len()) else { return rest.is_empty() };
    let source = &rest[..source_bytes];
    let end = others.iter().try_fold(rest, |rest, part| rest.strip_prefix(source)?.strip_prefix(part.as_bytes()));
    end.is_some_and(<[u8]>::is_empty) && str::from_utf8(source).is_ok_and(|source| source.parse::<IpAddr>().is_ok())
}

/// Wraps [`EventRecords`] so that the node sees scoped deduplication keys instead of raw ids.
#[derive(Clone)]
pub struct ScopedRecords {
    pub records: EventRecords,
    pub scope: IdScope,
}

impl ScopedRecords {
    /// Starts the cluster's node. Its generic code runs per event, so it is instantiated in this crate.
    #[inline(never)]
    pub fn start(self, options: DriverOptions) -> Result<(Driver, ForwardedEvents), StartError> {
        Driver::start(options, self)
    }
}

impl Records for ScopedRecords {
    fn place(&self, records: &mut [u8], first: u64, time_ns: u64) {
        self.records.place(records, first, time_ns);
    }

    fn for_each_id(&self, records: &[u8], each: &mut dyn FnMut(LoggedId<'_>)) {
        self.records.for_each_id(records, each);
    }

    fn key(&self, logged: LoggedId<'_>) -> IdKey {
        self.scope.key(logged.id, logged.user, logged.topic)
    }

    fn has_producers(&self, topic: &[u8]) -> bool {
        self.scope.input_of(topic).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_topics_of_an_input_share_a_scope() {
        let scope = |name: &str| {
            let inputs = "[{udp_port: 7, format: datagram, topic: 'feed/{source}', id: {payload: true, scope: topic}}, \
                          {udp_port: 8, format: datagram, topic: 'md/{key}', key: {}, id: payload}]";
            IdScope::new(&Config::parse(&format!("dedup: {{scope: {name}}}\ninputs: {inputs}"), "").unwrap())
        };
        let (global, by_topic) = (scope("global"), scope("topic"));
        for (one, other, is_shared) in [
            ("a", "a", true),
            ("a", "b", false),
            ("feed/10.0.0.1", "feed/fd00::1", true),
            ("feed/10.0.0.1", "feed/mine", false),
            ("md/AAPL", "md/F", true),
            ("md/AAPL", "md/AAPL/best", false),
            ("feed/", "feed/10.0.0.1", false),
        ] {
            let is_same = |scope: &IdScope| {
                scope.key([1; 16], UserTag::NONE, one.as_bytes()) == scope.key([1; 16], UserTag::NONE, other.as_bytes())
            };
            assert_eq!((is_same(&global), is_same(&by_topic)), (true, is_shared), "{one}, {other}");
        }
    }
}
