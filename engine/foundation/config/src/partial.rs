//! Reads individual keys from a file that has errors elsewhere, for commands that only need to locate a running engine
//! or its files.

use std::cell::Cell;
use std::path::Path;

use eventstream_settings::Findings;
use eventstream_text::yaml;

use super::document::{self, Entry, Node, Value};
use super::{Config, ConfigErrors, with_text};

impl Config {
    /// Loads a file for a command that needs only one setting. `keys` lists the (section, key) pairs that can provide
    /// the setting, and the first pair that is set is used.
    ///
    /// If the file has unrelated errors, returns them along with a configuration in which all other keys have their
    /// defaults. Fails if an error could affect the setting, so that a misspelled `control.socket` does not send a
    /// command to the wrong engine.
    pub fn load_keys(path: &Path, keys: &[(&str, &str)]) -> Result<(Self, Option<ConfigErrors>), ConfigErrors> {
        with_text(path, |text, file_name| Self::parse_keys(text, file_name, keys))
    }

    fn parse_keys(text: &str, file: &str, keys: &[(&str, &str)]) -> Result<(Self, Option<ConfigErrors>), ConfigErrors> {
        let lacks_variables = Cell::new(false);
        let lookup = |name: &str| {
            let value = yaml::environment(name);
            lacks_variables.set(lacks_variables.get() || value.is_none());
            value
        };
        let errors = match Self::parse_with(text, file, &lookup) {
            Ok(config) => return Ok((config, None)),
            Err(errors) => errors,
        };
        let mut found = keys.iter().map(|(section, key)| read_key(text, section, key));
        let config = match found.find(|found| !matches!(found, Key::Default)) {
            Some(Key::Set(config)) => *config,
            Some(_) => return Err(errors),
            None => Self::default(),
        };
        // The service may have environment variables that the operator's shell lacks, so the file could still be valid.
        Ok((config, (!lacks_variables.get()).then_some(errors)))
    }
}

enum Key {
    Set(Box<Config>),
    Default,
    Unreadable,
}

fn read_key(text: &str, section: &str, key: &str) -> Key {
    let block = block_of(text, section);
    let parsed = [text, &block].into_iter().find_map(|source| Some((document::parse(source).ok()?.0, source)));
    let Some((mut document, source)) = parsed else { return Key::Unreadable };
    keep(&mut document, section);
    yaml::expand(&mut document, &yaml::environment);
    let mut others = Vec::new();
    if let Value::Map(sections) = &mut document.value {
        others.extend(sections.iter_mut().flat_map(|section| keep(&mut section.node, key)));
    }
    let findings = Findings::default();
    let config = eventstream_settings::read(&document, source, &findings);
    let is_path = |entry: &Entry<'_>| match &entry.node.value {
        Value::Text(text) => text.starts_with('/'),
        value => matches!(value, Value::Unset(_)) && entry.key.starts_with(&key[..2]),
    };
    match child(&document, section).and_then(|section| child(section, key)).map(|node| &node.value) {
        _ if !findings.is_clean() => Key::Unreadable,
        Some(Value::Null) => Key::Default,
        Some(_) => Key::Set(Box::new(config)),
        // The key may be misplaced, or misspelled.
        None if mentions(text, key) || others.iter().any(is_path) => Key::Unreadable,
        None => Key::Default,
    }
}

fn child<'n, 'a>(node: &'n Node<'a>, key: &str) -> Option<&'n Node<'a>> {
    let Value::Map(entries) = &node.value else { return None };
    entries.iter().find(|entry| entry.key == key).map(|entry| &entry.node)
}

/// Removes all keys but `key` from a map. Returns the removed entries.
fn keep<'a>(node: &mut Node<'a>, key: &str) -> Vec<Entry<'a>> {
    let Value::Map(entries) = &mut node.value else { return Vec::new() };
    let (kept, removed): (Vec<_>, _) = std::mem::take(entries).into_iter().partition(|entry| entry.key == key);
    *entries = kept.into();
    removed
}

/// Returns the lines of one top-level section, which can be parsed even if the rest of the file cannot.
fn block_of(text: &str, section: &str) -> String {
    let mut is_inside = false;
    let lines = text.split_inclusive('\n').filter(|line| {
        if !line.starts_with(|c: char| c.is_whitespace() || c == '#') {
            is_inside = line.strip_prefix(section).is_some_and(|rest| rest.starts_with(':'));
        }
        is_inside
    });
    lines.collect()
}

/// Returns whether `key` appears as a key anywhere outside comments.
fn mentions(text: &str, key: &str) -> bool {
    let code = text.lines().map(|line| line.trim_start()).filter(|line| !line.starts_with('#'));
    code.flat_map(|line| line.split(" #").next().unwrap_or(line).split(['{', ','])).any(|part| {
        let words = part.split(|c: char| c.is_whitespace() || "\"':=".contains(c));
        words.into_iter().find(|word| !word.is_empty()) == Some(key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket(text: &str) -> Result<Option<String>, ConfigErrors> {
        let (config, _) = Config::parse_keys(text, "c.yaml", &[("control", "socket"), ("process", "user")])?;
        Ok(config.control.socket.map(|path| path.display().to_string()))
    }

    #[test]
    fn unrelated_mistakes_do_not_hide_the_socket() {
        for mistake in [
            "stoarge: {}",
            "udp: {batch: 0}",
            "udp: [",
            "listen:\n  tcp_address: ::",
            "log: {level: 'info}",
            "storage: {directory: '${EVENTSTREAM_TEST_UNSET}'}",
            "layout: {mode: explicit}",
        ] {
            for control in ["control:\n  # comment\n  socket: /run/a\n  dwel_ms: 5", "control: {socket: /run/a}"] {
                for text in [format!("{mistake}\n{control}\n"), format!("{control}\n{mistake}\nprocess: {{user: 5}}")] {
                    assert_eq!(socket(&text), Ok(Some("/run/a".to_owned())), "{text}");
                }
            }
            for control in ["# socket: /run/a", "control: {socket: null}", "control: {dwel_ms: 5}"] {
                assert_eq!(socket(&format!("{control}\n{mistake}")), Ok(None), "{control}\n{mistake}");
            }
        }
    }

    #[test]
    fn a_mistake_in_the_socket_does_not_lead_to_another_engine() {
        for text in [
            "contrl: {socket: /run/a}",
            "control: {sokcet: /run/a}",
            "control:\nsocket: /run/a",
            "control: /run/a",
            "control: {socket: run/a}",
            "control: {socket: /run/a",
            "control: {socket: /run/a}\ncontrol: {socket: /run/b}",
            "control: {socket: '${EVENTSTREAM_TEST_UNSET}'}",
            "udp: [\n control:\n  socket: /run/a",
            "not a configuration",
        ] {
            assert!(socket(text).is_err(), "{text}");
        }
    }
}
