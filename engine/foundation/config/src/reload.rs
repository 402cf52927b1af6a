//! Determines which configuration changes a running engine can apply.

use std::collections::HashMap;

use eventstream_protocol::{DEFAULT_STREAM, TopicFilter};
use eventstream_settings::{Settings, Written};

use super::document::{Node, Value};
use super::words::TopicOrder;
use super::{Class, Config, DedupScope, Input, Topic};

/// The keys that differ between two configurations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReloadDiff {
    /// Changed keys that are applied immediately.
    pub live: Vec<String>,
    /// Changed keys that only take effect after a restart. They are listed in the log.
    pub restart: Vec<String>,
}

impl ReloadDiff {
    /// Returns whether no key differs between the two configurations.
    pub fn is_empty(&self) -> bool {
        self.live.is_empty() && self.restart.is_empty()
    }
}

impl Config {
    /// Copies the keys that are declared as live from `new`.
    pub fn apply_live_keys(&mut self, new: &Self) {
        let (storage, retention_bytes) = (self.storage.clone(), self.cluster.retention_bytes);
        let has_same_streams = self.has_same_streams(new);
        self.reload_keys(new);
        // A limit that is meant for other topics, or for another log, must not delete the events that are here.
        if !has_same_streams {
            self.storage.keep_at_least(&storage);
            if self.cluster.is_on() {
                self.cluster.retention_bytes = retention_bytes;
            }
        }
    }

    /// Returns each stream with its topics, in the order in which they are tried. The default stream has none.
    pub fn routes(&self) -> Vec<(&str, &[TopicFilter])> {
        let main = self.cluster.is_on().then_some((&*self.cluster.stream, self.cluster.filters()));
        let replicated = self.replicated_streams().map(|stream| (&*stream.name, &stream.topics[..]));
        let local = self.local_streams().map(|stream| (&*stream.name, &stream.topics[..]));
        replicated.chain(main).chain(local).chain([(DEFAULT_STREAM, &[][..])]).collect()
    }

    /// Returns whether `other` stores every topic in the same directory and stream.
    pub fn has_same_streams(&self, other: &Self) -> bool {
        self.storage.directory == other.storage.directory && self.routes() == other.routes()
    }
}

/// Compares two configurations, and groups the changed keys by whether they need a restart.
pub fn diff_reload(old: &Config, new: &Config) -> ReloadDiff {
    // Compare the topics directly, because they can be far larger than the rest when written out.
    let mut live = Vec::from_iter((old.topics != new.topics).then(|| "topics".to_owned()));
    live.extend((old.bridges != new.bridges || old.gateway != new.gateway).then(|| "bridges".to_owned()));
    let [mut running, new] = [old, new].map(|config| Config {
        topics: Vec::new(),
        xdp: config.xdp_as_configured(),
        tcp: config.tcp_as_configured(),
        udp: config.udp_as_compared_with(new),
        ..config.clone()
    });

    let before = Written::of(&running);
    running.apply_live_keys(&new);
    let after = Written::of(&running);
    live.extend(before.changes(&after));
    let mut restart = after.changes(&Written::of(&new));
    restart.extend(new_id_scopes(old, &new));
    restart.extend((old.application != new.application).then(|| super::application::KEY.to_owned()));
    ReloadDiff { live, restart }
}

/// Returns the `id` keys of the inputs whose replicated topics share a scope only after a restart. A node derives these
/// scopes once, from the topic patterns that it starts with.
fn new_id_scopes(old: &Config, new: &Config) -> Vec<String> {
    let is_known = |input: &Input| old.inputs.iter().any(|old| old.id.is_some() && old.topic == input.topic);
    let is_new = |input: &Input| input.id.is_some() && input.topic.as_str().contains('{') && !is_known(input);
    let inputs = new.inputs.iter().enumerate().filter(|_| old.dedup.scope != Some(DedupScope::Global));
    let inputs = inputs.filter(|(_, input)| is_new(input) && old.cluster.replicates(input));
    inputs.map(|(index, _)| format!("inputs[{index}].id")).collect()
}

/// Returns an error message if `new` changes the class of a topic that uses windows or strict ordering, or
/// whether it is replicated.
///
/// Such a topic's events can stay queued in the old class indefinitely, in a window or behind a retry, so events in the
/// new class would overtake them. Other topics may change class. Their events only wait for retries, during which
/// reordering is already allowed.
pub fn refused_move(old: &Config, new: &Config) -> Option<String> {
    if old.cluster.spares_realtime() && old.realtime_rules() != new.realtime_rules() {
        let why = "the cluster replicates all topics except the realtime ones, so changing those needs a restart";
        return Some(why.to_owned());
    }
    let waits = |topic: &&Topic| topic.order == TopicOrder::Strict || old.window_of(topic).is_some();
    let mut waiting = old.topics.iter().filter(waits).peekable();
    waiting.peek()?;
    let [old_classes, classes] =
        [old, new].map(|it| HashMap::<_, Class>::from_iter(it.topics.iter().map(|topic| (&*topic.name, topic.class))));
    let changed = Vec::from_iter(new.topics.iter().filter(|it| old_classes.get(&*it.name) != Some(&it.class)));
    let filters = Vec::from_iter(new.topics.iter().filter(|topic| topic.is_filter()));
    waiting.find_map(|topic| {
        let Topic { name, class: from, order, .. } = topic;
        let covering = classes.get(&**name).or_else(|| filters.iter().find(|it| it.covers(name)).map(|it| &it.class));
        let to = covering.filter(|to| *to != from).or_else(|| {
            let filter = topic.filter()?;
            changed.iter().find(|it| it.class != *from && it.overlaps(&filter) && !it.covers(name)).map(|it| &it.class)
        })?;
        let (has, without) = match order {
            TopicOrder::Strict => ("uses strict order", "order: relaxed"),
            TopicOrder::Relaxed => ("has windows", "window: {max_events: 1}"),
        };
        Some(format!(
            "topic `{name}` {has} and cannot move from {from} to {to}, because new events would overtake queued \
             ones; first reload with {without}, then move the topic once its queued events have completed. \
             Alternatively, restart the engine"
        ))
    })
}

/// Returns the lists whose key has no value, as in a file that was cut off there. For [`refused_file`], they are missing.
pub(super) fn valueless_lists(document: &Node<'_>) -> Vec<&'static str> {
    let Value::Map(entries) = &document.value else { return Vec::new() };
    let is_null = |key: &&str| entries.iter().any(|entry| entry.key == *key && matches!(entry.node.value, Value::Null));
    ["topics", "inputs", "bridges"].into_iter().filter(is_null).collect()
}

/// Returns an error message if a reloaded file looks incomplete or truncated, because applying it would remove every
/// topic, input or bridge.
pub fn refused_file(old: &Config, new: &Config) -> Option<String> {
    if new.places.is_empty() {
        return Some("the file is empty or contains only comments; to use the defaults, write `topics: []`".to_owned());
    }
    if old.bridges.file_text().is_some() && !new.places.has("bridges") {
        return Some("the file has no `bridges`, but some are running; to remove them all, write `bridges: []`".into());
    }
    let lists = [("topics", old.topics.len()), ("inputs", old.inputs.len())];
    let (list, removed) = lists.into_iter().find(|(list, count)| *count > 0 && !new.places.has(list))?;
    Some(format!("the file has no `{list}` key, but the engine has {removed}; to remove them all, write `{list}: []`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_is_live_and_the_rest_of_storage_is_not() {
        let config = |keys: &str| Config::parse(&format!("storage: {{{keys}}}"), "test").unwrap();
        let old = config("directory: /a, streams: [{name: s, topics: [s]}]");
        let check = |keys: &str, live: &[&str], restart: &[&str]| {
            let diff = diff_reload(&old, &config(keys));
            let short = |keys: &[String]| {
                let mut keys: Vec<String> = keys.iter().map(|key| key.replace("storage.", "")).collect();
                keys.sort();
                keys
            };
            assert_eq!(short(&diff.live), live, "{keys}");
            assert_eq!(short(&diff.restart), restart, "{keys}");
        };
        check("directory: /a, min_free_bytes: 1, streams: [{name: s, topics: [s]}]", &["min_free_bytes"], &[]);
        check("directory: /a, streams: [{name: s, topics: [s], retention_age_ms: 0}]", &["streams"], &[]);
        check("directory: /a, streams: [{name: s, topics: [t], retention_age_ms: 0}]", &["streams"], &["streams"]);
        check("directory: /a, retention_age_ms: 0, fsync: never", &["retention_age_ms"], &["fsync", "streams"]);
        check("directory: /a, retention_age_ms: 1d", &[], &["retention_age_ms", "streams"]);
        check("directory: /a, streams: [{name: s, topics: [t], retention_bytes: 1GiB}]", &[], &["streams"]);
        check("directory: /b, retention_age_ms: 0", &[], &["directory", "retention_age_ms", "streams"]);
    }

    #[test]
    fn a_change_of_class_is_refused_if_events_would_be_overtaken() {
        let config = |batch: &str, topics: &str| {
            Config::parse(&format!("batch: {{{batch}}}\ntopics: [{topics}]\n"), "test")
                .unwrap_or_else(|error| panic!("{error}"))
        };
        let topic =
            |class: &str, more: &str| format!("{{name: t, class: {class}{more}}}, {{name: u, class: realtime}}");
        let refused = |batch: &str, old: String, new: String| refused_move(&config(batch, &old), &config(batch, &new));
        let strict = topic("transactional", ", order: strict");
        let windows = topic("batch", ", window: {max_events: 5}");
        for (batch, old, new, word) in [
            ("", &strict, topic("realtime", ""), Some("strict order")),
            ("", &strict, topic("batch", ", order: strict"), Some("strict order")),
            ("", &windows, topic("transactional", ""), Some("has windows")),
            ("max_events: 9", &topic("batch", ""), topic("realtime", ""), Some("has windows")),
            ("max_events: 9", &topic("batch", ", window: {max_events: 1}"), topic("realtime", ""), None),
            ("", &strict, topic("transactional", ""), None),
            ("", &windows, topic("batch", ""), None),
            ("", &topic("transactional", ""), topic("realtime", ""), None),
            ("", &strict, "{name: u, class: batch}".to_owned(), None),
        ] {
            let refused = refused(batch, old.clone(), new.clone());
            assert_eq!(refused.is_some(), word.is_some(), "{old} to {new}: {refused:?}");
            assert!(word.is_none_or(|word| refused.unwrap().contains(word)), "{old} to {new}");
        }
    }
}
