//! Renders declarations as a file of defaults, a reference page and a JSON Schema.

use std::path::Path;

use serde_json::Value as Json;

use crate::{Described, Settings, Shape};

const COLUMNS: usize = 120;

/// The description of all keys of one kind of file.
pub struct Reference(Shape);

impl Reference {
    pub fn of<T: Settings>() -> Self {
        Self(Shape::section(T::initial().describe_keys()))
    }

    /// Returns a JSON Schema. It covers keys, types and ranges, but not the rules that involve several keys.
    pub fn schema(&self) -> String {
        let mut schema = self.0.schema.clone();
        schema["$schema"] = "http://json-schema.org/draft-07/schema#".into();
        format!("{schema:#}\n")
    }

    /// Returns YAML that sets every key to its default, below its help text and allowed values.
    pub fn defaults(&self) -> String {
        defaults(&self.0.keys, "")
    }

    /// Returns Markdown with a heading for each mapping.
    pub fn page(&self) -> String {
        let mut sections = Vec::new();
        add_section(&mut sections, "", &self.0.keys, false);
        sections.iter().map(|(title, body)| format!("## {title}\n\n{body}")).collect::<Vec<_>>().join("\n")
    }
}

fn defaults(keys: &[Described], indent: &str) -> String {
    let comment = format!("{indent}# ");
    let entry = |described @ Described { key, default, shape }: &Described| {
        let mut help = described.help();
        help.extend(key.is_live.then(|| "Can be reloaded.".to_owned()));
        let line = match default {
            Some(Json::Object(_)) if !shape.keys.is_empty() => {
                format!("{}:\n{}", key.name, defaults(&shape.keys, &format!("{indent}  ")))
            }
            _ => {
                let names: Vec<_> = shape.keys.iter().map(|inner| inner.key.name).collect();
                help.extend((!names.is_empty()).then(|| format!("Keys: {}.", names.join(", "))));
                help.push(shape.allowed.clone());
                match default {
                    Some(value) => format!("{}: {}\n", key.name, yaml(value)),
                    None => format!("# {}:\n", key.name),
                }
            }
        };
        help.iter().map(|text| wrap(text, &comment)).collect::<String>() + indent + &line
    };
    keys.iter().map(entry).collect::<Vec<_>>().join("\n")
}

fn add_section(sections: &mut Vec<(String, String)>, path: &str, keys: &[Described], is_live: bool) {
    let mut body = String::new();
    for described @ Described { key, default, shape } in keys {
        let default = match (key.if_missing, key.default_text, default) {
            (Some(_), ..) => " Required.".to_owned(),
            (_, Some(text), _) => format!(" Default: {text}."),
            (.., Some(value)) if shape.keys.is_empty() && !value.is_null() => format!(" Default: `{}`.", yaml(value)),
            _ => String::new(),
        };
        let reload = if is_live || key.is_live { " Can be reloaded." } else { "" };
        body += &wrap(&format!("- **`{}`**: {}.{default}{reload}", key.name, shape.allowed), "");
        body.extend(described.help().iter().map(|text| wrap(text, "  ")));
    }
    if let Some((first, _)) = sections.iter().find(|(_, other)| *other == body) {
        body = format!("The same keys as [{first}](#{}).\n", first.replace(['.', '[', ']'], ""));
    }
    sections.push((if path.is_empty() { "Top level" } else { path }.to_owned(), body));
    for Described { key, shape, .. } in keys.iter().filter(|described| !described.shape.keys.is_empty()) {
        let path = format!("{path}.{}{}", key.name, if shape.is_list { "[]" } else { "" });
        add_section(sections, path.trim_start_matches('.'), &shape.keys, is_live || key.is_live);
    }
}

fn yaml(value: &Json) -> String {
    let is_plain = |text: &str| !text.is_empty() && text.chars().all(|c| c.is_alphanumeric() || "._".contains(c));
    match value {
        Json::String(text) if is_plain(text) && text.parse::<Json>().is_err() => text.clone(),
        Json::Array(items) => format!("[{}]", items.iter().map(yaml).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}

/// Breaks a paragraph into lines that start with `prefix`. Code spans stay on one line.
fn wrap(text: &str, prefix: &str) -> String {
    let (mut lines, mut line, mut is_code) = (String::new(), prefix.to_owned(), false);
    for word in text.split(|c| {
        is_code ^= c == '`';
        c == ' ' && !is_code
    }) {
        if line.len() + word.len() > COLUMNS {
            lines = lines + line.trim_end() + "\n";
            line = format!("{prefix}{}", if text.starts_with("- ") { "  " } else { "" });
        }
        line = line + word + " ";
    }
    lines + line.trim_end() + "\n"
}

/// Rewrites the generated files under `root` that are out of date, and then panics if there were any. For tests.
///
/// A file keeps its introduction, which is any text up to a line that contains "Generated from".
pub fn keep_current(root: &Path, files: &[(&str, String)]) {
    let mut stale = Vec::new();
    for (name, generated) in files {
        let old = std::fs::read_to_string(root.join(name)).unwrap_or_default();
        let end = old.find("Generated from").and_then(|start| Some(start + old[start..].find('\n')?));
        let new = end.map(|end| format!("{}\n\n", &old[..end])).unwrap_or_default() + generated;
        if new != old {
            std::fs::write(root.join(name), new).unwrap_or_else(|error| panic!("{name}: {error}"));
            stale.push(name);
        }
    }
    assert!(stale.is_empty(), "these files were out of date, and have been regenerated: {stale:?}");
}
