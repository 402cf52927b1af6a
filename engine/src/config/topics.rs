//! The entries of the `topics` list.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use super::batch::{Batch, Window};
use super::document::{Value, shown};
use super::limit::range;
use super::reader::{Section, integer, word};
use super::words::{Class, Priority, TopicOrder, Word};

/// Maximum number of distinct window settings, including the defaults in `batch`. The limit exists because the
/// dispatcher passes an index into these settings with each event.
pub const WINDOWS_MAX: usize = 31;

/// Maximum number of entries in the topic table.
pub const TOPICS_MAX: usize = 1_000_000;

/// Per-topic settings: a fixed class, and optional overrides for deduplication, ordering and windows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Topic {
    /// Exact name of the topic, without wildcards.
    pub name: Box<str>,
    /// The topic's class, either set directly or derived from its priority.
    pub class: Class,
    /// Whether to deduplicate the topic's events. With `None`, `dedup.classes` decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedup: Option<bool>,
    /// Whether later events of the topic may overtake an event that is waiting for a retry.
    pub order: TopicOrder,
    /// Window limits for this topic. With `None`, the limits in `batch` apply.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub window: Option<Window>,
}

/// Reads the `topics` list. Names longer than `topic_bytes` are rejected, because no valid event could match them.
pub(super) fn read(s: &mut Section<'_, '_>, topic_bytes: u16, batch: &Batch) -> Vec<Topic> {
    let mut lines: HashMap<Box<str>, u32> = HashMap::new();
    let mut windows = HashSet::from([batch.window]);
    let topics = s.list("topics", TOPICS_MAX, "topics", |item| {
        let topic = item.section(|s| read_topic(s, topic_bytes, batch))??;
        if let Some(first) = lines.insert(topic.name.clone(), item.at.line) {
            item.error(format!("topic `{}` is already listed on line {first}", shown(&topic.name)));
        }
        if topic.window.is_some_and(|window| window.is_on() && windows.insert(window)) && windows.len() > WINDOWS_MAX {
            let count = WINDOWS_MAX - 1;
            item.error(format!(
                "too many different window settings; {count} are allowed in addition to those in `batch`"
            ));
        }
        Some(topic)
    });
    topics.unwrap_or_default()
}

fn read_topic(s: &mut Section<'_, '_>, topic_bytes: u16, batch: &Batch) -> Option<Topic> {
    let name = s.value(
        "name",
        None,
        || "text".to_owned(),
        |value| match value {
            Value::Text(name) => check_name(name, topic_bytes).map(|()| Some(Box::from(name.as_ref()))),
            other => Err(format!("expected the name of a topic, found {other} (quote it to use it as a string)")),
        },
    );
    if !s.has("name") {
        s.error("name", "is missing; each entry needs a topic name");
    }
    let class = s.value("class", None, Class::allowed, |value| word(value).map(Some));
    let priority = s.value("priority", None, Priority::allowed, |value| priority(value).map(Some));
    match (s.has("class"), s.has("priority")) {
        (false, false) => s.error("class", "is missing; each entry needs a class or a priority"),
        (true, true) => s.error("priority", "set either class or priority, not both"),
        _ => {}
    }
    let dedup = s.optional_boolean("dedup");
    let order = s.word("order", TopicOrder::Relaxed);
    let has_window = s.has("window");
    let window = Some(s.section("window", |s| batch.read_topic(s))).filter(|_| has_window);
    let class = class.or(priority.map(Priority::class))?;
    if window.is_some() && class != Class::Batch {
        s.error("window", format!("only batch topics can have windows, but this topic's class is {class}"));
    }
    Some(Topic { name: name?, class, dedup, order, window })
}

/// Parses a priority given by name or by its number in the wire format.
fn priority(value: &Value<'_>) -> Result<Priority, String> {
    let is_number = match value {
        Value::Text(text) => text.has_variables() && text.starts_with(|c: char| c.is_ascii_digit()),
        other => matches!(other, Value::Integer(_)),
    };
    if !is_number {
        return word(value);
    }
    let wire = integer(value, range(0, 4, "or the priority's name"))?;
    Ok(Priority::from_wire(u8::try_from(wire).unwrap_or(u8::MAX)))
}

/// Rejects topic names that the frame parser would reject in a published event.
pub(super) fn check_name(name: &str, topic_bytes: u16) -> Result<(), String> {
    let shown = shown(name);
    if !(1..=usize::from(topic_bytes)).contains(&name.len()) {
        Err(format!(
            "topic `{shown}` is {} bytes long, but the allowed range is 1..={topic_bytes} (limits.topic_bytes)",
            name.len()
        ))
    } else if name.contains('\0') {
        Err(format!("topic `{shown}` contains a NUL byte"))
    } else if name.split('/').any(|level| level == "+" || level == "#") {
        Err(format!("topic `{shown}` contains a wildcard; each entry must name a single topic"))
    } else if name.starts_with("$esc/") {
        Err(format!("topic `{shown}` starts with `$esc/`, which is reserved for the protocol"))
    } else {
        Ok(())
    }
}
