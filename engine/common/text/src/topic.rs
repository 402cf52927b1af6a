//! Detects attempts to use `*`, the wildcard in other messaging systems, in topics and topic filters.

use crate::yaml::shown;

/// Returns a warning if `topic` contains a `*`, which is valid but matches only itself.
pub fn star_warning(topic: &str) -> Option<String> {
    topic.contains('*').then(|| {
        let topic = shown(topic);
        format!(
            "`*` in `{topic}` is not a wildcard and matches only itself. Filters use + for one level and # for the \
         rest of the topic"
        )
    })
}
