//! What the process `eventstream run` may do. A program that embeds the engine keeps its own rights.

use serde::Serialize;

use super::document::shown;
use super::reader::Section;

/// Privileges of the `eventstream run` process. These settings do not affect a program that embeds the engine.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Process {
    /// The user to run as, by name or number. `None`: the one that starts the process.
    pub user: Option<String>,
    /// Whether threads give up system calls that the engine never makes.
    pub filter_system_calls: bool,
}

impl Default for Process {
    fn default() -> Self {
        Self { user: None, filter_system_calls: true }
    }
}

impl Process {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        Self {
            user: s.optional_text("user", "a user's name or number in quotes", user),
            filter_system_calls: s.boolean("filter_system_calls", Self::default().filter_system_calls),
        }
    }
}

fn user(name: &str) -> Result<String, String> {
    let is_name =
        !name.is_empty() && !name.chars().any(|c| c.is_whitespace() || c.is_control() || c == ':' || c == '/');
    if is_name { Ok(name.to_owned()) } else { Err(format!("value `{}` is not the name of a user", shown(name))) }
}
