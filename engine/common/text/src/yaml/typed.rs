//! Reads a parsed value as a serde type.
//!
//! serde-saphyr does the reading, but its own variables have another syntax. It therefore gets a copy of the expanded
//! value, with one key or scalar on each line, so that the line of an error leads back to the original.

use std::fmt::Write as _;

use serde::de::DeserializeOwned;
use serde_saphyr::{MessageFormatter as _, UserMessageFormatter};

use super::tree::{Entry, Error, HIDDEN, Node, Position, Value, shown};
use super::variables::unset_message;

/// Reads `node`, which is the value of `key` in `document`. A key that a struct lacks is an error. An error has the
/// position and the path of the value, and does not quote it.
pub fn typed<T: DeserializeOwned>(node: &Node<'_>, key: &str, document: &str) -> Result<T, Error> {
    let mut copy = Copy { document, text: String::new(), lines: Vec::new() };
    copy.add(node, key)?;
    let options = serde_saphyr::options! {
        with_snippet: false, coerce_quoted_scalars: true, strict_booleans: true, null_as_string: true,
    };
    let mut unknown = None;
    let value = serde_saphyr::with_deserializer_from_str_with_options(&copy.text, options, |deserializer| {
        serde_ignored::deserialize(deserializer, |path| _ = unknown.get_or_insert(path.to_string()))
    });
    // A misspelled key is the cause of a missing one.
    if let Some(path) = unknown {
        return Err(copy.key_at(&path).error("unknown key"));
    }
    value.map_err(|error| {
        let index = error.location().map_or(0, |at| at.line().saturating_sub(1) as usize);
        copy.lines.get(index).unwrap_or(&copy.lines[0]).error(&UserMessageFormatter.format_message(&error))
    })
}

struct Copy<'d> {
    document: &'d str,
    text: String,
    lines: Vec<Origin>,
}

/// The source of a line of the copy.
struct Origin {
    at: Position,
    path: String,
    scalar: Option<String>,
}

impl Origin {
    fn error(&self, message: &str) -> Error {
        let mut message = message.to_owned();
        if let Some(value) = &self.scalar {
            // Without quotes, a short value is too likely to be part of the message's own words.
            let bare = (value.len() > 3).then(|| value.clone());
            for form in [format!("`{value}`"), format!("{value:?}")].into_iter().chain(bare) {
                message = message.replace(&form, HIDDEN);
            }
        }
        Error { at: self.at, key: self.path.clone(), message }
    }
}

impl Copy<'_> {
    fn add(&mut self, node: &Node<'_>, path: &str) -> Result<(), Error> {
        let origin = |at, path: &str, scalar| Origin { at, path: path.to_owned(), scalar };
        match &node.value {
            Value::Unset(name) => return Err(origin(node.at, path, None).error(&unset_message(name))),
            Value::List(items) => {
                self.line("[", origin(node.at, path, None));
                for (index, item) in items.iter().enumerate() {
                    self.add(item, &format!("{path}[{index}]"))?;
                    self.text += " ,";
                }
                self.line("]", origin(node.at, path, None));
            }
            Value::Map(entries) => {
                self.line("{", origin(node.at, path, None));
                for Entry { key, at, node } in entries {
                    let path = format!("{path}.{}", shown(key));
                    self.line(&format!("{}:", quoted(key)), origin(*at, &path, None));
                    self.add(node, &path)?;
                    self.text += " ,";
                }
                self.line("}", origin(node.at, path, None));
            }
            // An omitted value also serves as an empty mapping or list, but a list cannot have one.
            Value::Null => self.line(if path.ends_with(']') { "null" } else { "" }, origin(node.at, path, None)),
            Value::Text(text) => self.line(&quoted(text), origin(node.at, path, Some(text.to_string()))),
            _ => self.line(node.source(self.document), origin(node.at, path, Some(node.scalar(self.document)))),
        }
        Ok(())
    }

    fn line(&mut self, text: &str, origin: Origin) {
        _ = writeln!(self.text, " {text}");
        self.lines.push(origin);
    }

    /// Finds a path of serde_ignored, which has `?` for options and omits the variants of enums.
    fn key_at(&self, path: &str) -> &Origin {
        let has_steps = |line: &&Origin| {
            let mut own = line.path.split(['.', '[', ']']).skip(1);
            path.split('.').filter(|step| *step != "?").all(|step| own.any(|it| it == step))
        };
        self.lines.iter().filter(has_steps).min_by_key(|line| line.path.len()).unwrap_or(&self.lines[0])
    }
}

fn quoted(text: &str) -> String {
    let escaped = |letter: char| format!("\\U{:08x}", u32::from(letter));
    format!("\"{}\"", text.chars().map(escaped).collect::<String>())
}
