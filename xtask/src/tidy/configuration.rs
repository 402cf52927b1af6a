//! Lists the keys of the default configuration, against which the keys in the manual are checked.

use std::collections::BTreeSet;

/// Returns all sections and keys of a configuration file as dotted paths, such as `section.key`.
pub fn keys(text: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    let mut above: Vec<(usize, &str)> = Vec::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        let trimmed = line.trim_start();
        let Some(key) = key_of(trimmed) else { continue };
        let indent = line.len() - trimmed.len();
        above.retain(|(outer, _)| *outer < indent);
        above.push((indent, key));
        found.insert(above.iter().map(|(_, key)| *key).collect::<Vec<_>>().join("."));
    }
    found
}

/// Returns the key of a line that starts with `key:`, or with `- key:` in a list item.
fn key_of(line: &str) -> Option<&str> {
    let line = line.strip_prefix("- ").unwrap_or(line);
    let (key, rest) = line.split_once(':')?;
    let is_key = !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    (is_key && (rest.is_empty() || rest.starts_with(' '))).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_their_sections_before_them() {
        let found = keys("# x: 1\na:\n  b: 1\n  c:\n    d: 2\n  e: []\nf: 1\n");
        assert_eq!(found.into_iter().collect::<Vec<_>>(), ["a", "a.b", "a.c", "a.c.d", "a.e", "f"]);
    }

    #[test]
    fn values_and_addresses_are_no_keys() {
        assert_eq!(key_of("127.0.0.1:8081"), None);
        assert_eq!(key_of("\"a b\": 1"), None);
        assert_eq!(key_of("depth: 64"), Some("depth"));
    }
}
