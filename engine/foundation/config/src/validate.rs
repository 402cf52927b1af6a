//! Validates a configuration that was built or modified in code.
//!
//! The values are passed through the file reader again, so each rule is defined only once.

use std::path::{Path, PathBuf};

use eventstream_settings::Findings;
use serde_json::Value as Json;

use super::document::{Entry, Node, Value};
use super::error::{ConfigErrors, Position};
use super::{Config, rules};

/// The name used in errors for a configuration that did not come from a file.
const NAME: &str = "configuration";

impl Config {
    /// Checks every value and combination of values. [`load`](Self::load) and [`parse`](Self::parse) already do this,
    /// so it is only needed after setting fields in code.
    pub fn validate(&self) -> Result<(), ConfigErrors> {
        // The reader only accepts absolute paths, so resolve relative paths first.
        let mut config = self.clone();
        config.storage.directory = config.storage.directory.map(absolute);
        config.control.socket = config.control.socket.map(absolute);
        let mut values =
            serde_json::to_value(config).map_err(|error| ConfigErrors::without_position(NAME, error.to_string()))?;
        quote_decimals(&mut values);
        let findings = Findings::default();
        let read = eventstream_settings::read(&node(&values), "", &findings);
        if findings.is_clean() {
            rules::check(&read, &findings);
        }
        if findings.is_clean() {
            return Ok(());
        }
        let mut errors = ConfigErrors::of(findings, NAME);
        errors.errors.iter_mut().for_each(|error| error.at = None);
        Err(errors)
    }
}

fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(Path::new(&path)).unwrap_or(path)
}

/// Turns numbers with a fraction into strings, because a document borrows their text.
fn quote_decimals(value: &mut Json) {
    match value {
        Json::Number(number) if number.is_f64() => *value = number.to_string().into(),
        Json::Array(items) => items.iter_mut().for_each(quote_decimals),
        Json::Object(entries) => entries.values_mut().for_each(quote_decimals),
        _ => {}
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimal_numbers_remain_valid() {
        let text = "inputs: [{udp_port: 8125, decode: statsd, topic: metrics, percentiles: [95, 99.9]}]";
        Config::parse(text, "test").unwrap().validate().unwrap();
    }
}
