//! The entries of the `topics` list.

use std::collections::{HashMap, HashSet};

use eventstream_protocol::TopicFilter;
use eventstream_settings::{
    Boolean, Item, Kind, Limit, Settings, Shape, Written, convert, list, optional, range, section, settings, string,
};

use super::Config;
use super::batch::{Batch, Window};
use super::document::{Value, shown};
use super::kinds::{check_pattern, topic_filter};
use super::words::{CLASS, Class, PRIORITY, Priority, TopicOrder};

/// Maximum number of distinct window settings, including the defaults in `batch`. The limit exists because the
/// dispatcher passes an index into these settings with each event.
pub const WINDOWS_MAX: usize = 31;

/// Maximum number of entries in the topic table.
pub(crate) const TOPICS_MAX: usize = 1_000_000;
/// Maximum number of filters among them. A new topic is compared with each.
const FILTERS_MAX: usize = 256;

settings! {
    /// Per-topic settings: a fixed class, and optional overrides for deduplication, ordering and windows.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Topic: Serialize {
        /// A topic, or a filter such as `sensor/#`. The first entry that matches applies. Up to 256 can be filters.
        pub name: Box<str> => string("a topic or a filter"), if_missing("is missing; each entry needs a topic name");
        /// The topic's class, either set directly or derived from its priority.
        pub class: Class = Class::Batch => convert(section(), ClassKeys::class, ClassKeys::of), flat;
        /// Whether to deduplicate the topic's events.
        pub dedup: Option<bool> => optional(Boolean), defaults_to("follows `dedup.classes`");
        /// With `relaxed`, later events overtake an event that is waiting for a retry. With `strict`, they wait for it
        /// in the retry queue.
        pub order: TopicOrder = TopicOrder::Relaxed => TopicOrder::WORDS;
        /// Window limits for a topic of the batch class. Omitted limits are those of `batch`. There can be up to 30
        /// different sizes.
        pub window: Option<Window> => optional(section());
    }
}

fn has_wildcard(name: &str) -> bool {
    name.split('/').any(|level| level == "+" || level == "#")
}

impl Topic {
    /// Returns whether the entry's name has a wildcard.
    pub fn is_filter(&self) -> bool {
        has_wildcard(&self.name)
    }

    /// Returns `None` if the entry names a single topic.
    pub fn filter(&self) -> Option<TopicFilter> {
        self.is_filter().then(|| TopicFilter::parse(&self.name).ok()).flatten()
    }

    /// Returns whether the entry matches a topic, or all topics of a filter.
    pub fn covers(&self, pattern: &str) -> bool {
        *self.name == *pattern || self.filter().is_some_and(|filter| covers(&filter, pattern))
    }

    /// Returns whether the entry matches any topic of `filter`.
    pub fn overlaps(&self, filter: &TopicFilter) -> bool {
        self.filter().map_or_else(|| filter.matches(self.name.as_bytes()), |own| own.intersection(filter).is_some())
    }
}

fn covers(filter: &TopicFilter, pattern: &str) -> bool {
    match has_wildcard(pattern) {
        true => TopicFilter::parse(pattern).is_ok_and(|other| filter.covers(&other)),
        false => filter.matches(pattern.as_bytes()),
    }
}

impl Config {
    /// Returns the class of an unlisted topic's event.
    pub fn class_by(&self, priority: Priority) -> Class {
        if self.storage.directory.is_some() { priority.stored_class() } else { priority.class() }
    }

    /// Returns the class of an event on a topic, or on most topics of a filter.
    pub fn class_of(&self, pattern: &str, priority: Priority) -> Class {
        self.topics.iter().find(|entry| entry.covers(pattern)).map_or(self.class_by(priority), |entry| entry.class)
    }
}

settings! {
    /// The two ways to set a topic's class.
    #[derive(Clone)]
    struct ClassKeys {
        /// The topic's class. Exactly one of `class` and `priority` must be set.
        class: Option<Class> => optional(CLASS);
        /// Selects a class by a priority: high and critical mean realtime, and low and medium transactional.
        priority: Option<Priority> => optional(PriorityKind);
    }
    then Self::check;
}

impl ClassKeys {
    fn of(class: &Class) -> Self {
        Self { class: Some(*class), priority: None }
    }

    fn class(self) -> Class {
        self.class.or(self.priority.map(Priority::class)).unwrap_or(Class::Batch)
    }

    fn check(&self, item: &Item<'_>) {
        match (item.has("class"), item.has("priority")) {
            (false, false) => item.key("class").error("is missing; each entry needs a class or a priority"),
            (true, true) => item.key("priority").error("set either class or priority, not both"),
            _ => {}
        }
    }
}

/// Returns the kind of the `topics` list. An entry that no valid event can reach is an error.
pub(super) fn kind(topic_bytes: u16, batch: &Batch) -> impl Kind<Vec<Topic>> {
    let (mut lines, mut windows) = (HashMap::new(), HashSet::from([batch.window]));
    let mut filters: Vec<TopicFilter> = Vec::new();
    let topic = section().with_defaults(Topic { window: Some(batch.window), ..Topic::initial() });
    list(TOPICS_MAX, "topics", topic).each(move |Topic { name, class, window, .. }, item, _| {
        let filter = match has_wildcard(name) {
            true => topic_filter(name).map(Some),
            false => check_name(name, topic_bytes).and_then(|()| check_pattern(name)).map(|()| None),
        };
        match (filter, lines.insert(name.clone(), item.at.line), filters.iter().find(|it| covers(it, name))) {
            (Err(message), ..) => item.key("name").error(message),
            (_, Some(first), _) => item.error(format!("topic `{}` is already listed on line {first}", shown(name))),
            (_, _, Some(earlier)) => item.error(format!(
                "`{}` can never match, because `{}` comes before it and the first match wins; swap them",
                shown(name),
                shown(earlier.as_str())
            )),
            (Ok(Some(_)), ..) if filters.len() == FILTERS_MAX => {
                item.error(format!("too many filters; {FILTERS_MAX} are allowed"));
            }
            (Ok(filter), ..) => filters.extend(filter),
        }
        window.take_if(|_| !item.has("window"));
        let Some(window) = *window else { return };
        batch.check(&item.key("window"), &window);
        if *class != Class::Batch {
            item.key("window").error(format!("only batch topics can have windows, but this topic's class is {class}"));
        }
        if window.is_on() && windows.insert(window) && windows.len() > WINDOWS_MAX {
            let count = WINDOWS_MAX - 1;
            item.error(format!(
                "too many different window settings; {count} are allowed in addition to those in `batch`"
            ));
        }
    })
}

/// The kind of a priority given by name or by its number in the wire format.
struct PriorityKind;

const WIRE_PRIORITY: Limit = range(0, 4, "or the priority's name");

impl Kind<Priority> for PriorityKind {
    fn read(&self, item: &Item<'_>, _: Option<&Priority>) -> Option<Priority> {
        let is_number = match item.value() {
            Value::Text(text) => text.has_variables() && text.starts_with(|c: char| c.is_ascii_digit()),
            other => matches!(other, Value::Integer(_)),
        };
        if is_number { WIRE_PRIORITY.read(item, None).map(Priority::from_wire) } else { PRIORITY.read(item, None) }
    }

    fn write(&self, priority: &Priority) -> Written {
        PRIORITY.write(priority)
    }

    fn shape(&self, _: Option<&Priority>) -> Shape {
        PRIORITY.shape(None).or(WIRE_PRIORITY.shape(None::<&u8>))
    }
}

/// Rejects topic names that the frame parser would reject in a published event.
pub fn check_name(name: &str, topic_bytes: u16) -> Result<(), String> {
    let shown = shown(name);
    if !(1..=usize::from(topic_bytes)).contains(&name.len()) {
        Err(format!(
            "topic `{shown}` is {} bytes long, but the allowed range is 1..={topic_bytes} (limits.topic_bytes)",
            name.len()
        ))
    } else if name.contains('\0') {
        Err(format!("topic `{shown}` contains a NUL byte"))
    } else if has_wildcard(name) {
        Err(format!("topic `{shown}` contains a wildcard, but this key names a single topic"))
    } else if name.starts_with("$esc/") {
        Err(format!("topic `{shown}` starts with `$esc/`, which is reserved for the protocol"))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_match_wins_and_priority_decides_only_without_a_data_directory() {
        let topics = "topics: [{name: a/b, class: batch}, {name: 'a/#', class: realtime}]\n";
        for (more, unlisted) in [("", Class::Realtime), ("storage: {directory: /d}", Class::Transactional)] {
            let config = Config::parse(&format!("{topics}{more}"), "").unwrap();
            let classes = ["a/b", "a/c", "a/+/d", "b"].map(|topic| config.class_of(topic, Priority::Critical));
            assert_eq!(classes, [Class::Batch, Class::Realtime, Class::Realtime, unlisted]);
        }
    }

    #[test]
    fn a_pattern_that_can_never_match_is_an_error() {
        for (text, words) in [
            ("topics: [{name: 'a/*', class: batch}]", "`*` in `a/*` is not a wildcard"),
            ("topics: [{name: 'a.>', class: batch}]", "`>` in `a.>` is not a wildcard"),
            ("topics: [{name: 'a/{source}', class: batch}]", "Use + for that level"),
            ("topics: [{name: 'a/#/b', class: batch}]", "must be the last level"),
            ("topics: [{name: 'a/#', class: batch}, {name: a/b, class: realtime}]", "`a/#` comes before it"),
            ("topics: [{name: '#', class: batch}, {name: a/+, class: realtime}]", "`#` comes before it"),
            ("dlq: {omit_payloads: ['md/{key}']}", "dlq.omit_payloads[0]: `{key}` in `md/{key}`"),
            ("broadcast: [{name: a, filter: 'md/{key}'}]", "broadcast[0].filter: `{key}`"),
            ("cluster: {topics: ['a/*']}", "cluster.topics[0]: `*`"),
            ("storage: {streams: [{name: a, topics: ['$esc/#']}]}", "can never match"),
            ("storage: {streams: [{name: a, topics: ['a/#']}, {name: b, topics: [a/b]}]}", "earlier stream a"),
            (
                "{storage: {directory: /d, streams: [{name: b, topics: [a/b, c]}]}, \
                 cluster: {topics: ['a/#'], node: 1, nodes: [{id: 1, address: 'a:1'}]}}",
                "other topics of this stream are not",
            ),
        ] {
            let error = Config::parse(text, "c.yaml").unwrap_err().to_string();
            assert!(error.starts_with("c.yaml:1:") && error.contains(words), "{text}: {error}");
        }
    }
}
