//! Converts the topic configuration to the types that the data path uses.

use std::sync::Arc;

use eventstream_config::{Config, TopicOrder, WINDOWS_MAX, Window};
use eventstream_core::frame::Class;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::{TopicEntry, TopicTableCell, WindowLimits, WindowProfiles};

const _: () = assert!(WINDOWS_MAX <= WindowProfiles::COUNT);

/// The topic table, and the limits that the memory allocated at startup puts on a reload.
pub(crate) struct ReloadableTopics {
    pub table: Arc<TopicTableCell>,
    claiming: [bool; 3],
    has_windows: bool,
}

impl ReloadableTopics {
    pub fn new(config: &Config, table: Arc<TopicTableCell>) -> Self {
        Self { table, claiming: claiming(config), has_windows: config.has_windows() }
    }

    /// Checks that the workers can serve the topics in `config`.
    pub fn check(&self, config: &Config) -> Result<(), String> {
        for (class, wanted) in Class::ALL.iter().zip(claiming(config)) {
            if wanted && !self.claiming[*class as usize] {
                return Err(format!(
                    "enabling deduplication for a {class} topic needs a restart, because no {class} topic used \
                     deduplication at startup"
                ));
            }
        }
        if config.has_windows() && !self.has_windows {
            return Err("enabling windows for a topic needs a restart, because no topic had windows at startup".into());
        }
        Ok(())
    }
}

pub(crate) fn limits(window: Window) -> WindowLimits {
    let Window { max_events, max_bytes, max_time } = window;
    WindowLimits { max_events, max_bytes, max_ns: max_time.as_nanos() as Nanos }
}

/// Returns the topic table entries for the configured topics.
pub(crate) fn topic_entries(config: &Config) -> Vec<TopicEntry> {
    let entry = |topic: &eventstream_config::Topic| TopicEntry {
        name: topic.name.to_string(),
        class: topic.class,
        dedup: topic.dedup.unwrap_or_else(|| config.dedup.classes.contains(&topic.class)),
        strict: topic.order == TopicOrder::Strict,
        window: config.window_of(topic).map(limits),
    };
    config.topics.iter().map(entry).collect()
}

/// Returns whether the workers of each class need access to the deduplication table.
pub(crate) fn claiming(config: &Config) -> [bool; 3] {
    let mut claiming = Class::ALL.map(|class| config.dedup.classes.contains(&class));
    topic_entries(config).iter().filter(|topic| topic.dedup).for_each(|topic| claiming[topic.class as usize] = true);
    // An input with ids is always deduplicated, regardless of the class of its topics.
    for input in config.inputs.iter().filter(|input| input.id.is_some()) {
        let topics = input.topics();
        claiming[config.class_by(input.priority) as usize] = true;
        let named = config.topics.iter().filter(|topic| {
            topic.filter().map_or_else(|| topics.may_have(topic.name.as_bytes()), |filter| topics.may_match(&filter))
        });
        named.for_each(|topic| claiming[topic.class as usize] = true);
    }
    claiming
}
