//! Detects text in topics and topic filters that looks like a pattern, but matches only itself.

use crate::yaml::shown;

/// Returns a warning if `topic` contains a `*` or ends with the level `>`, the wildcards of other messaging systems.
pub fn wildcard_warning(topic: &str) -> Option<String> {
    let wildcard = match topic.rsplit(['/', '.']).next() {
        _ if topic.contains('*') => '*',
        Some(">") => '>',
        _ => return None,
    };
    let topic = shown(topic);
    Some(format!(
        "`{wildcard}` in `{topic}` is not a wildcard and matches only itself. Filters use + for one level and # for \
         the rest of the topic"
    ))
}

/// Returns the first placeholder in `topic`, such as `{key}`.
fn placeholder_in(topic: &str) -> Option<&str> {
    let from_brace = &topic[topic.find('{')?..];
    let end = from_brace.find('}')?;
    // A topic can also have a GUID in braces.
    (!from_brace[..end].contains('-')).then_some(&from_brace[..=end])
}

/// Returns a warning if a filter contains such a wildcard, or a placeholder that was copied from an input's topic.
pub fn filter_warning(filter: &str) -> Option<String> {
    wildcard_warning(filter).or_else(|| {
        let placeholder = shown(placeholder_in(filter)?);
        let filter = shown(filter);
        Some(format!("`{placeholder}` in `{filter}` is not expanded and matches only itself. Use + for that level"))
    })
}
