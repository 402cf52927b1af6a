//! Sets of durable names, as users list them in `durable_names`.

use std::collections::HashSet;

/// Exact names, and prefixes that were written with a final `*`.
#[derive(Debug, Default)]
pub struct NameSet {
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
