//! The sections of the file that only the gateway or an application reads. The engine neither expands their variables
//! nor prints them. The one exception is `gateway.snmp.file`, the table that the gateway writes and the engine reads.

use std::path::PathBuf;
use std::sync::Arc;

use eventstream_settings::{Item, Kind, Shape, Written};
use eventstream_text::yaml::{Lookup, expand};

use super::Config;
use super::document::{Node, Value};

/// The gateway's default for `snmp.file`.
const SNMP_FILE: &str = "/var/cache/eventstream-gateway/interfaces.csv";

/// A section that the engine passes on to the gateway or to an application.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct OpaqueSection {
    /// The hash of the values, and the text of the whole file. `None` if the section is absent or empty.
    content: Option<(u64, Arc<str>)>,
    /// The table of interfaces, if the section has `snmp`.
    pub snmp_file: Option<PathBuf>,
}

impl OpaqueSection {
    /// Takes the value of a top-level key out of a document.
    pub(super) fn take(document: &mut Node<'_>, key: &str, text: &str, lookup: Lookup<'_>) -> Self {
        let Some(section) = child(document, key) else { return Self::default() };
        let hash = section.fingerprint(text);
        let snmp_file = child(section, "snmp").map(|snmp| {
            let Some(file) = child(snmp, "file") else { return SNMP_FILE.into() };
            // The gateway reports an invalid value.
            expand(file, lookup);
            if let Value::Text(path) = &file.value { PathBuf::from(&**path) } else { SNMP_FILE.into() }
        });
        match std::mem::replace(&mut section.value, Value::Null) {
            Value::List(items) if items.is_empty() => Self::default(),
            _ => Self { content: Some((hash, text.into())), snmp_file },
        }
    }

    /// Returns the text of the file, unless the section is absent or empty.
    pub fn file_text(&self) -> Option<&str> {
        self.content.as_ref().map(|(_, text)| &**text)
    }
}

impl Config {
    /// Returns the text of the file, if it has work for the gateway: bridges, or routers to poll.
    pub fn gateway_text(&self) -> Option<&str> {
        self.bridges.file_text().or(self.gateway.snmp_file.as_ref().and(self.gateway.file_text()))
    }
}

/// Returns the value of a key, unless it is null.
fn child<'n, 'a>(node: &'n mut Node<'a>, key: &str) -> Option<&'n mut Node<'a>> {
    let Value::Map(entries) = &mut node.value else { return None };
    let entry = entries.iter_mut().find(|entry| entry.key == key)?;
    (!matches!(entry.node.value, Value::Null)).then_some(&mut entry.node)
}

/// Ignores comments, and the rest of the file.
impl PartialEq for OpaqueSection {
    fn eq(&self, other: &Self) -> bool {
        self.content.as_ref().map(|(hash, _)| hash) == other.content.as_ref().map(|(hash, _)| hash)
    }
}

impl std::fmt::Debug for OpaqueSection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OpaqueSection")
    }
}

/// The kind of a section that the engine does not read, with the description of its value.
pub(super) struct Opaque(pub &'static str);

impl<T: Clone + Default> Kind<T> for Opaque {
    fn read(&self, _: &Item<'_>, _: Option<&T>) -> Option<T> {
        Some(T::default())
    }

    fn write(&self, _: &T) -> Written {
        Written::Absent
    }

    fn shape(&self, _: Option<&T>) -> Shape {
        Shape::any(self.0)
    }
}
