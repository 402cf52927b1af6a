//! Checks a configuration that a program has changed, by the rules for a file.
//!
//! Its values go through the reader once more, as if they stood in a file: there is one statement of each rule.

use std::path::{Path, PathBuf};

use serde_json::Value as Json;

use super::document::{Entry, Node, Value};
use super::error::{ConfigError, ConfigErrors, Position};
use super::findings::Findings;
use super::{Config, reader, rules};

/// What errors call a configuration that no file has as it is.
const NAME: &str = "configuration";

impl Config {
    /// Checks every value and combination. [`load`](Self::load) and [`parse`](Self::parse) have done so; a program that sets fields
    /// may set wrong ones.
    pub fn validate(&self) -> Result<(), ConfigErrors> {
        let refuse = |message| ConfigErrors {
            file: NAME.to_owned(),
            errors: vec![ConfigError { at: None, key: String::new(), message }],
            omitted: 0,
        };
        // In a file only absolute paths are allowed, as it does not say from where on.
        let mut config = self.clone();
        config.storage.directory = config.storage.directory.map(absolute);
        config.control.socket = config.control.socket.map(absolute);
        let values = serde_json::to_value(config).map_err(|error| refuse(error.to_string()))?;
        let findings = Findings::default();
        let read = reader::read_root(&node(&values), &findings, Self::read);
        if findings.is_clean() {
            rules::check(&read, &findings);
        }
        if findings.is_clean() {
            return Ok(());
        }
        let mut errors = findings.into_errors(NAME);
        errors.errors.iter_mut().for_each(|error| error.at = None);
        Err(errors)
    }
}

fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(Path::new(&path)).unwrap_or(path)
}

fn node(value: &Json) -> Node<'_> {
    let value = match value {
        Json::Null => Value::Null,
        Json::Bool(value) => Value::Boolean(*value),
        Json::Number(number) => number.as_u64().map_or(Value::Number("a number"), Value::Integer),
        Json::String(text) => Value::Text(text.as_str().into()),
        Json::Array(items) => Value::List(items.iter().map(node).collect()),
        Json::Object(entries) => {
            let entries = entries.iter().map(|(key, value)| (key.as_str().into(), node(value)));
            Value::Map(entries.map(|(key, node)| Entry { key, at: Position::START, node }).collect())
        }
    };
    Node::new(Position::START, value)
}
