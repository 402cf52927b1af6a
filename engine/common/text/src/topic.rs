//! Detects text in topics and topic filters that looks like a pattern, but matches only itself.

use crate::yaml::shown;

/// Returns a warning if `topic` contains a `*`, the wildcard in other messaging systems.
pub fn star_warning(topic: &str) -> Option<String> {
    topic.contains('*').then(|| {
        let topic = shown(topic);
        format!(
            "`*` in `{topic}` is not a wildcard and matches only itself. Filters use + for one level and # for the \
         rest of the topic"
        )
    })
}

/// Returns the first placeholder in `topic`, such as `{key}`.
fn placeholder_in(topic: &str) -> Option<&str> {
    let from_brace = &topic[topic.find('{')?..];
    let end = from_brace.find('}')?;
    // A topic can also have a GUID in braces.
    (!from_brace[..end].contains('-')).then_some(&from_brace[..=end])
}

/// Returns a warning if a filter contains a `*`, or a placeholder that was copied from an input's topic.
pub fn filter_warning(filter: &str) -> Option<String> {
    star_warning(filter).or_else(|| {
        let placeholder = shown(placeholder_in(filter)?);
        let filter = shown(filter);
        Some(format!("`{placeholder}` in `{filter}` is not expanded and matches only itself. Use + for that level"))
    })
}
