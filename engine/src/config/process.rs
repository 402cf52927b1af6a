//! Privilege settings for the `eventstream run` process.

use serde::Serialize;

use super::document::shown;
use super::reader::Section;

/// Privileges of the `eventstream run` process. These settings do not affect a program that embeds the engine.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Process {
    /// The user to run as, by name or numeric id. With `None`, the process keeps the user that started it.
    pub user: Option<String>,
    /// Whether to install a seccomp filter that blocks system calls that the engine never uses.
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
            user: s.optional_text("user", "a user name, or a numeric user id in quotes", user),
            filter_system_calls: s.boolean("filter_system_calls", Self::default().filter_system_calls),
        }
    }
}

fn user(name: &str) -> Result<String, String> {
    let is_name =
        !name.is_empty() && !name.chars().any(|c| c.is_whitespace() || c.is_control() || c == ':' || c == '/');
    if is_name { Ok(name.to_owned()) } else { Err(format!("value `{}` is not a valid user name", shown(name))) }
}
