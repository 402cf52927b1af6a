//! Reads the sections `bridges` and `gateway` of the engine's file. Variables in other sections are not expanded.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eventstream_bridging::EngineSettings;
use eventstream_text::yaml::{Entry, Lookup, Node, Position, Value};

use super::Config;

impl Config {
    pub fn of_engine_file(
        path: &Path,
        text: &str,
        engine: &EngineSettings,
        lookup: Lookup<'_>,
    ) -> Result<Self, String> {
        let document = eventstream_settings::parse(text, true).map_err(|error| error.to_string())?;
        let (Value::Map(sections), mut entries) = (document.value, Vec::new()) else {
            return Err("expected a mapping".to_owned());
        };
        for section in sections {
            match (&*section.key, section.node.value) {
                ("bridges", value) => entries.push(Entry { node: Node::new(section.node.at, value), ..section }),
                ("gateway", Value::Map(inner)) => entries.extend(inner),
                ("gateway", Value::Null) => {}
                ("gateway", _) => return Err(format!("line {}: gateway: expected a mapping", section.at.line)),
                _ => {}
            }
        }
        let mut document = Node::new(Position::START, Value::Map(entries.into()));
        let is_public = path.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 != 0);
        let secret = find_secret("", &document).filter(|_| is_public).map(|Position { line, column }| {
            format!(
                "line {line}, column {column}: every user of this host can read this secret; use a key that ends \
                 in `_file` or an environment variable, or restrict the file's mode"
            )
        });
        set_default(&mut document, &["engine", "address"], &engine.address);
        set_default(&mut document, &["log", "format"], if engine.logs_json { "json" } else { "text" });
        let (config, warnings) =
            eventstream_settings::read_redacted(document, text, lookup).map_err(|error| error.to_string())?;
        let mut config = Self::complete((config, warnings.iter().map(ToString::to_string).chain(secret).collect()))?;
        config.bridges.iter_mut().for_each(|bridge| bridge.is_in_engine_file = true);
        if config.bridges.is_empty() {
            return Ok(config);
        }
        let (token_file, tls) = config.engine.credentials();
        if engine.needs_tls && tls.is_none() {
            return Err("gateway.engine.tls: the engine's port uses TLS, so its bridges need this key".to_owned());
        }
        if engine.needs_credentials && token_file.is_none() && tls.is_none_or(|tls| tls.certificate_file.is_none()) {
            return Err("gateway.engine.token_file: the engine authenticates its clients, so its bridges need this \
                        key or a client certificate; see docs/bridges.md"
                .to_owned());
        }
        Ok(config)
    }
}

/// Sets the value at `path`, unless the document has one.
fn set_default<'a>(node: &mut Node<'a>, path: &[&'a str], default: &'a str) {
    let (mut entries, key) = match (&mut node.value, path.first()) {
        (Value::Null, None) => return node.value = Value::Text(default.into()),
        (Value::Null, Some(key)) => (Vec::new(), *key),
        (Value::Map(entries), Some(key)) => (std::mem::take(entries).into_vec(), *key),
        _ => return,
    };
    let index = entries.iter().position(|entry| entry.key == key).unwrap_or_else(|| {
        entries.push(Entry { key: key.into(), at: node.at, node: Node::new(node.at, Value::Null) });
        entries.len() - 1
    });
    set_default(&mut entries[index].node, &path[1..], default);
    node.value = Value::Map(entries.into());
}

/// Finds a credential that is written out in a URL, a header, or the settings of Kafka or SNMP.
fn find_secret(key: &str, node: &Node<'_>) -> Option<Position> {
    let is_literal = |node: &Node<'_>| !matches!(&node.value, Value::Text(text) if text.contains("${"));
    match &node.value {
        Value::Map(entries) if ["headers", "settings"].contains(&key) => entries.iter().find_map(|entry| {
            let endings = ["authorization", "password", "secret", "token", "key", "key.pem"];
            let is_secret = endings.iter().any(|ending| entry.key.to_ascii_lowercase().ends_with(ending));
            (is_secret && is_literal(&entry.node)).then_some(entry.node.at)
        }),
        Value::Map(entries) => entries.iter().find_map(|entry| find_secret(&entry.key, &entry.node)),
        Value::List(items) => items.iter().find_map(|item| find_secret(key, item)),
        Value::Null => None,
        _ if ["community", "auth_password", "privacy_password"].contains(&key) => is_literal(node).then_some(node.at),
        Value::Text(url) if key == "url" && is_literal(node) => {
            let user = url.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
            let has_parameter = ["password=", "token=", "&p=", "?p="].iter().any(|name| url.contains(name));
            (has_parameter || user.is_some_and(|(user, _)| user.contains(':'))).then_some(node.at)
        }
        _ => None,
    }
}
