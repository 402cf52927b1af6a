//! Matches the names of durable subscriptions against a user's `durable_names` list.

use std::collections::HashSet;

/// A set of exact names and of prefixes, which are written with a trailing `*`.
#[derive(Debug, Default)]
pub(crate) struct NameSet {
    exact: HashSet<Box<str>>,
    prefixes: HashSet<Box<str>>,
}

impl NameSet {
    pub fn new<'p>(patterns: impl IntoIterator<Item = &'p String>) -> Self {
        let mut set = Self::default();
        for pattern in patterns {
            match pattern.strip_suffix('*') {
                Some(prefix) => set.prefixes.insert(prefix.into()),
                None => set.exact.insert(pattern.as_str().into()),
            };
        }
        set
    }

    pub fn contains(&self, name: &str) -> bool {
        let mut prefixes = (0..=name.len()).filter_map(|end| name.get(..end));
        self.exact.contains(name) || prefixes.any(|prefix| self.prefixes.contains(prefix))
    }
}
