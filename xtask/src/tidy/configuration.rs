//! Checks that every key in the default configuration has a comment on the same line or directly above it.

use std::collections::BTreeSet;

/// Returns a violation for each key that has no comment.
pub fn undocumented(name: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut above_is_comment = false;
    for (index, line) in text.lines().enumerate() {
        let trimmed = line.trim_start();
        if trimmed.starts_with('#') {
            above_is_comment = true;
            continue;
        }
        if let Some(key) = key_of(trimmed)
            && !above_is_comment
            && !has_comment(trimmed)
        {
            found.push(format!("{name}:{}: `{key}` has no comment", index + 1));
        }
        above_is_comment = false;
    }
    found
}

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

fn has_comment(line: &str) -> bool {
    line.contains(" # ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_explained_on_its_line_or_above() {
        let text = "# what a is\na: 1\nb: 2 # what b is\nc:\n  # what d is\n  d: x:y\n\n  e: 5\n- f: 1\n- plain\n";
        let found = undocumented("c.yaml", text);
        assert_eq!(
            found,
            ["c.yaml:4: `c` has no comment", "c.yaml:8: `e` has no comment", "c.yaml:9: `f` has no comment"]
        );
    }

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
