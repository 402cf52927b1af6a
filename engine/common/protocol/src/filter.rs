//! Topic filters with wildcards.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

/// An MQTT-style topic filter.
///
/// Levels are separated by slashes. `+` matches exactly one level, and a trailing `#` matches zero or more levels. A
/// wildcard in the first level does not match topics that start with `$`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize), serde(transparent))]
pub struct TopicFilter(Box<str>);

impl fmt::Display for TopicFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TopicFilter {
    /// Parses a filter. On failure, returns a description of the violated rule.
    pub fn parse(text: &str) -> Result<Self, &'static str> {
        if text.is_empty() {
            return Err("a filter must not be empty");
        }
        if text.len() > usize::from(u16::MAX) || text.contains('\0') {
            return Err("a filter must be at most 65535 bytes long and must not contain NUL");
        }
        let mut levels = text.split('/').peekable();
        while let Some(level) = levels.next() {
            if level.contains('#') && (level != "#" || levels.peek().is_some()) {
                return Err("`#` must be an entire level, and must be the last level");
            }
            if level.contains('+') && level != "+" {
                return Err("`+` must be an entire level");
            }
        }
        Ok(Self(text.into()))
    }

    /// Returns the filter as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the filter matches `topic`.
    pub fn matches(&self, topic: &[u8]) -> bool {
        if topic.first() == Some(&b'$') && self.0.starts_with(['+', '#']) {
            return false;
        }
        // Most filters are a prefix and `#`, and most topics that a subscriber sees match.
        if self.0.strip_suffix('#').is_some_and(|prefix| topic.starts_with(prefix.as_bytes()) && prefix.ends_with('/'))
        {
            return true;
        }
        let mut levels = topic.split(|byte| *byte == b'/');
        for wanted in self.0.as_bytes().split(|byte| *byte == b'/') {
            match (wanted, levels.next()) {
                (b"#", _) => return true,
                (b"+", Some(_)) => {}
                (wanted, Some(level)) if wanted == level => {}
                _ => return false,
            }
        }
        levels.next().is_none()
    }

    fn begins_with_wildcard(&self) -> bool {
        self.0.starts_with(['+', '#'])
    }

    /// Returns whether this filter matches every topic that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        if self.begins_with_wildcard() && other.0.starts_with('$') {
            return false;
        }
        let (mut ours, mut theirs) = (self.0.split('/'), other.0.split('/'));
        loop {
            match (ours.next(), theirs.next()) {
                (Some("#"), _) | (None, None) => return true,
                (Some("+"), Some(level)) if level != "#" => {}
                (Some(our), Some(their)) if our == their => {}
                _ => return false,
            }
        }
    }

    /// Returns a filter for the topics that both filters match, or `None` if there are no such topics.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let (mut ours, mut theirs) = (self.0.split('/'), other.0.split('/'));
        let mut levels = Vec::new();
        loop {
            match (ours.next(), theirs.next()) {
                (None, None) => break,
                (Some("#"), next) => {
                    levels.extend(next.into_iter().chain(theirs));
                    break;
                }
                (next, Some("#")) => {
                    levels.extend(next.into_iter().chain(ours));
                    break;
                }
                (Some("+"), Some(level)) | (Some(level), Some("+")) => levels.push(level),
                (Some(our), Some(their)) if our == their => levels.push(our),
                _ => return None,
            }
        }
        let is_hidden = levels.first().is_some_and(|level| level.starts_with('$'))
            && (self.begins_with_wildcard() || other.begins_with_wildcard());
        (!is_hidden).then(|| Self(levels.join("/").into()))
    }

    /// Returns the levels before the first wildcard, or `None` if the first level is a wildcard.
    pub fn literal_prefix(&self) -> Option<&str> {
        let mut end = 0usize;
        for level in self.0.split('/') {
            if level == "+" || level == "#" {
                return end.checked_sub(1).map(|end| &self.0[..end]);
            }
            end += level.len() + 1;
        }
        Some(&self.0)
    }
}

/// The topics that match any of some filters, such as the replicated ones.
#[derive(Clone, Debug)]
pub struct Topics {
    /// The rules for single topics, which take precedence.
    names: Arc<HashMap<Vec<u8>, bool>>,
    /// The first matching filter says whether a topic is in the set.
    filters: Arc<[(TopicFilter, bool)]>,
}

impl Topics {
    /// Creates the set of the topics that match any of `filters`.
    pub fn new(filters: &[TopicFilter]) -> Self {
        Self { names: Arc::default(), filters: filters.iter().map(|filter| (filter.clone(), true)).collect() }
    }

    /// Puts rules before the filters. Each says whether its topics are in the set.
    pub fn after(self, rules: Vec<(TopicFilter, bool)>) -> Self {
        let is_name = |(filter, _): &(TopicFilter, bool)| filter.literal_prefix() == Some(filter.as_str());
        let (names, filters): (Vec<_>, Vec<_>) = rules.into_iter().partition(is_name);
        let names = names.into_iter().map(|(name, is_in)| (name.as_str().into(), is_in));
        Self { names: Arc::new(names.collect()), filters: [&filters[..], &self.filters].concat().into() }
    }

    /// Returns whether `topic` is in the set.
    pub fn have(&self, topic: &[u8]) -> bool {
        let by_filter = || self.filters.iter().find(|(filter, _)| filter.matches(topic)).map(|(_, is_in)| is_in);
        self.names.get(topic).or_else(by_filter) == Some(&true)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn matches(filter: &str, topic: &str) -> bool {
        TopicFilter::parse(filter).unwrap().matches(topic.as_bytes())
    }

    #[test]
    fn filters_match_as_in_mqtt() {
        for (filter, topic) in [
            ("a", "a"),
            ("a/b", "a/b"),
            ("+", "a"),
            ("a/+", "a/b"),
            ("a/+", "a/"),
            ("+/b", "a/b"),
            ("#", "a/b/c"),
            ("a/#", "a"),
            ("a/#", "a/b/c"),
            ("a/+/c", "a/b/c"),
            ("/a", "/a"),
            ("+/+", "/a"),
            ("$x/#", "$x/a"),
            ("$x", "$x"),
        ] {
            assert!(matches(filter, topic), "{filter} {topic}");
        }
        for (filter, topic) in [
            ("a", "b"),
            ("a", "a/b"),
            ("a/b", "a"),
            ("+", "a/b"),
            ("a/+", "a"),
            ("a/+", "a/b/c"),
            ("a/#", "ab"),
            ("+", "/a"),
            ("#", "$x"),
            ("+", "$x"),
            ("+/a", "$x/a"),
            ("#", "$esc/hello"),
            ("a/+/c", "a/b/d"),
        ] {
            assert!(!matches(filter, topic), "{filter} {topic}");
        }
        for refused in ["", "a#", "#/a", "a/#/b", "a+", "a/b+/c", "a\0"] {
            assert!(TopicFilter::parse(refused).is_err(), "{refused}");
        }
    }

    #[test]
    fn a_filter_covers_narrower_filters() {
        let covers =
            |one: &str, other: &str| TopicFilter::parse(one).unwrap().covers(&TopicFilter::parse(other).unwrap());
        for (one, other) in [("#", "a/+"), ("a/#", "a"), ("a/#", "a/+/b/#"), ("+/b", "a/b"), ("$x/#", "$x/+")] {
            assert!(covers(one, other) && !covers(other, one), "{one} {other}");
        }
        for (one, other) in [("#", "$x"), ("+/b", "a/+"), ("a/+", "a/#"), ("a", "b")] {
            assert!(!covers(one, other), "{one} {other}");
        }
    }

    proptest! {
        #[test]
        fn covers_and_intersection_agree_with_matching(
            filters in prop::array::uniform2("([ab+]|\\$s)(/[ab+]?){0,3}(/#)?|#"),
            topics in prop::collection::vec("([ab]|\\$s)(/[ab]?){0,3}", 1..30),
        ) {
            let [one, other] = filters.map(|text| TopicFilter::parse(&text).unwrap());
            let both = one.intersection(&other);
            for topic in &topics {
                let (by_one, by_other) = (one.matches(topic.as_bytes()), other.matches(topic.as_bytes()));
                let by_both = both.as_ref().is_some_and(|both| both.matches(topic.as_bytes()));
                prop_assert_eq!(by_both, by_one && by_other, "{} {} {:?} {}", &one, &other, &both, topic);
                prop_assert!(by_one || !by_other || !one.covers(&other), "{} {} {}", &one, &other, topic);
            }
        }
    }
}
