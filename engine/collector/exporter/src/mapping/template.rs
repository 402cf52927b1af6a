//! Names and label values with references to captures, such as `requests_${1}_total`.

/// Pairs of literal text and the number of the capture that follows it.
#[derive(Clone)]
pub(crate) struct Template(Vec<(String, Option<usize>)>);

impl Template {
    /// Parses `$1`, `${1}`, `$name` and `$$`. `resolve` returns the number of a capture. As in Go, a reference without
    /// braces takes all following letters, digits and underscores, and an unknown one is empty.
    pub(super) fn parse(mut text: &str, mut resolve: impl FnMut(&str) -> Option<usize>) -> Self {
        let mut parts = Vec::new();
        while let Some((before, after)) = text.split_once('$') {
            let inner = after.strip_prefix('{').unwrap_or(after);
            let rest = inner.trim_start_matches(|letter: char| letter.is_ascii_alphanumeric() || letter == '_');
            let reference = &inner[..inner.len() - rest.len()];
            if reference.is_empty() {
                parts.push((format!("{before}$"), None));
                text = after.strip_prefix('$').unwrap_or(after);
            } else {
                parts.push((before.to_owned(), resolve(reference)));
                text = rest.strip_prefix('}').filter(|_| after.starts_with('{')).unwrap_or(rest);
            }
        }
        parts.push((text.to_owned(), None));
        Self(parts)
    }

    pub(crate) fn expand(&self, captures: &[&str]) -> String {
        let capture = |number: &Option<usize>| number.and_then(|number| captures.get(number)).copied().unwrap_or("");
        self.0.iter().flat_map(|(text, number)| [text.as_str(), capture(number)]).collect()
    }
}
