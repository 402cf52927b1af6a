//! Finds the subscriptions that match a topic, without checking each filter.
//!
//! Filters without wildcards are stored in a hash map, and the others in a trie of topic levels. Results are cached
//! until the subscriptions change, because topics repeat and consecutive events usually share one.

use std::collections::HashMap;
use std::sync::Arc;

use eventstream_storage::TopicFilter;

/// Maximum number of topics in the result cache.
const CACHE_MAX: usize = 1 << 16;

/// An index into a table that the matcher's owner keeps.
pub type Place = u32;

#[derive(Default)]
struct Node {
    levels: HashMap<Box<[u8]>, u32>,
    /// The child node for the `+` wildcard.
    any: Option<u32>,
    /// The filters that end at this node.
    ends: Vec<Place>,
    /// The filters that have a final `#` after this node.
    rests: Vec<Place>,
}

impl Node {
    fn is_empty(&self) -> bool {
        self.levels.is_empty() && self.any.is_none() && self.ends.is_empty() && self.rests.is_empty()
    }
}

pub(crate) struct Matcher {
    exact: HashMap<Box<[u8]>, Vec<Place>>,
    /// The trie's nodes. The root is at index 0.
    nodes: Vec<Node>,
    free: Vec<u32>,
    cache: HashMap<Box<[u8]>, Arc<[Place]>>,
    /// The most recent lookup, cached because consecutive events usually share a topic.
    last: Option<Lookup>,
}

/// A topic and the filters that match it.
type Lookup = (Box<[u8]>, Arc<[Place]>);

impl Default for Matcher {
    fn default() -> Self {
        let nodes = vec![Node::default()];
        Self { exact: HashMap::new(), nodes, free: Vec::new(), cache: HashMap::new(), last: None }
    }
}

fn is_wild(level: &[u8]) -> bool {
    level == b"+" || level == b"#"
}

impl Matcher {
    pub fn add(&mut self, filter: &TopicFilter, place: Place) {
        self.clear_cache();
        let text = filter.as_str().as_bytes();
        if !text.split(|byte| *byte == b'/').any(is_wild) {
            self.exact.entry(text.into()).or_default().push(place);
            return;
        }
        let mut at = 0;
        for level in text.split(|byte| *byte == b'/') {
            if level == b"#" {
                self.nodes[at as usize].rests.push(place);
                return;
            }
            at = self.child(at, level);
        }
        self.nodes[at as usize].ends.push(place);
    }

    fn child(&mut self, at: u32, level: &[u8]) -> u32 {
        let node = &self.nodes[at as usize];
        let known = if level == b"+" { node.any } else { node.levels.get(level).copied() };
        if let Some(known) = known {
            return known;
        }
        let new = self.free.pop().unwrap_or_else(|| {
            self.nodes.push(Node::default());
            (self.nodes.len() - 1) as u32
        });
        let node = &mut self.nodes[at as usize];
        if level == b"+" {
            node.any = Some(new);
        } else {
            node.levels.insert(level.into(), new);
        }
        new
    }

    /// Removes a filter that was added with the same `place`.
    pub fn remove(&mut self, filter: &TopicFilter, place: Place) {
        self.clear_cache();
        let text = filter.as_str().as_bytes();
        if let Some(places) = self.exact.get_mut(text) {
            places.retain(|other| *other != place);
            if places.is_empty() {
                self.exact.remove(text);
            }
            return;
        }
        let levels: Vec<&[u8]> = text.split(|byte| *byte == b'/').collect();
        self.remove_below(0, &levels, place);
    }

    fn remove_below(&mut self, at: u32, levels: &[&[u8]], place: Place) {
        let node = &mut self.nodes[at as usize];
        let Some((level, rest)) = levels.split_first() else {
            return node.ends.retain(|other| *other != place);
        };
        if *level == b"#" {
            return node.rests.retain(|other| *other != place);
        }
        let below = if *level == b"+" { node.any } else { node.levels.get(*level).copied() };
        let Some(below) = below else { return };
        self.remove_below(below, rest, place);
        if self.nodes[below as usize].is_empty() {
            self.free.push(below);
            let node = &mut self.nodes[at as usize];
            if *level == b"+" {
                node.any = None;
            } else {
                node.levels.remove(*level);
            }
        }
    }

    /// Returns the indexes of all filters that match `topic`, without duplicates and in arbitrary order.
    #[inline]
    pub fn find(&mut self, topic: &[u8]) -> &[Place] {
        if self.last.as_ref().is_none_or(|(last, _)| **last != *topic) {
            self.look_up(topic);
        }
        self.last.as_ref().map_or(&[], |(_, places)| places)
    }

    fn look_up(&mut self, topic: &[u8]) {
        let places = match self.cache.get(topic) {
            Some(places) => places.clone(),
            None => {
                let mut found = self.exact.get(topic).cloned().unwrap_or_default();
                let levels: Vec<&[u8]> = topic.split(|byte| *byte == b'/').collect();
                self.descend(0, &levels, topic.first() == Some(&b'$'), &mut found);
                if self.cache.len() >= CACHE_MAX {
                    self.cache.clear();
                }
                let places = Arc::<[Place]>::from(found);
                self.cache.insert(topic.into(), places.clone());
                places
            }
        };
        self.last = Some((topic.into(), places));
    }

    fn clear_cache(&mut self) {
        self.cache.clear();
        self.last = None;
    }

    /// Collects the matches below node `at`. If `guarded` is set, wildcards at this level do not match, as for topics
    /// that start with `$`.
    fn descend(&self, at: u32, levels: &[&[u8]], guarded: bool, found: &mut Vec<Place>) {
        let node = &self.nodes[at as usize];
        if !guarded {
            found.extend(&node.rests);
        }
        let Some((level, rest)) = levels.split_first() else {
            return found.extend(&node.ends);
        };
        if let Some(below) = node.levels.get(*level) {
            self.descend(*below, rest, false, found);
        }
        if let Some(below) = node.any.filter(|_| !guarded) {
            self.descend(below, rest, false, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Compares the matcher with checking each filter individually.
        #[test]
        fn agrees_with_checking_each_filter(
            filters in prop::collection::vec("([ab+]|\\$s)(/[ab+]?){0,3}(/#)?|#", 1..16),
            topics in prop::collection::vec("([ab]|\\$s)(/[ab]?){0,3}", 1..12),
            gone in prop::collection::vec(any::<bool>(), 16),
        ) {
            let filters: Vec<_> = filters.iter().map(|text| TopicFilter::parse(text).unwrap()).collect();
            let mut matcher = Matcher::default();
            for (place, filter) in filters.iter().enumerate() {
                matcher.add(filter, place as Place);
                matcher.find(topics[0].as_bytes());
            }
            for (place, filter) in filters.iter().enumerate().filter(|(place, _)| gone[*place]) {
                matcher.remove(filter, place as Place);
            }
            for topic in &topics {
                let matches = |place: &usize| !gone[*place] && filters[*place].matches(topic.as_bytes());
                let wanted: Vec<Place> = (0..filters.len()).filter(matches).map(|place| place as Place).collect();
                for _ in 0..2 {
                    let mut found = matcher.find(topic.as_bytes()).to_vec();
                    found.sort_unstable();
                    prop_assert_eq!(&found, &wanted, "{}", topic);
                }
            }
            for (place, filter) in filters.iter().enumerate().filter(|(place, _)| !gone[*place]) {
                matcher.remove(filter, place as Place);
            }
            prop_assert!(matcher.nodes[0].is_empty() && matcher.exact.is_empty());
            prop_assert_eq!(matcher.free.len() + 1, matcher.nodes.len());
        }
    }
}
