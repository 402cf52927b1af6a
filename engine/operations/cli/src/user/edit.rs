//! Edits the users file in place, preserving all other content, including comments and line endings.
//!
//! - **Invariant**: after a power failure, the file contains either the old users or the new ones. An edit is only
//!   written if it parses back to the intended users.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use eventstream_config::{Priority, User, hex_of, parse_users};
use eventstream_settings::TEXT_BYTES_MAX;
use eventstream_storage::TopicFilter;
use eventstream_text::file;
use eventstream_text::replace::{self, Access};
use rustix::fs::{FlockOperation, flock};

const HEAD: &str =
    "# The engine's users. Edit this file with `eventstream user` or by hand. Anything not listed is denied.\nusers:\n";

/// The contents of the users file. Other edits are locked out until this is dropped.
pub(super) struct UsersFile {
    pub path: PathBuf,
    text: String,
    pub users: Vec<User>,
    /// Whether the file did not exist when it was opened.
    pub is_new: bool,
    _lock: File,
}

/// Returns a function that formats an I/O error with `path`.
fn with_path(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}

impl UsersFile {
    /// Locks and reads the file. If `may_be_new` is true, a missing file is treated as having no users.
    pub fn open(path: &Path, may_be_new: bool) -> Result<Self, String> {
        // Resolve symbolic links, so that the target is replaced rather than the link.
        let path = match fs::canonicalize(path) {
            Err(error) if error.kind() == ErrorKind::NotFound && may_be_new => path.to_owned(),
            found => found.map_err(with_path(path))?,
        };
        let parent = replace::directory_of(&path);
        let dir = File::open(parent).map_err(with_path(parent))?;
        flock(&dir, FlockOperation::LockExclusive).map_err(|error| with_path(parent)(error.into()))?;
        let (bytes, is_new) = match file::read(&path, TEXT_BYTES_MAX) {
            Err(error) if error.kind() == ErrorKind::NotFound && may_be_new => (Vec::new(), true),
            read => (read.map_err(with_path(&path))?, false),
        };
        // Other encodings are accepted, but the file is always written as UTF-8.
        let text = file::decode(&bytes, None).map_err(|error| format!("{}: {error}", path.display()))?.into_owned();
        let is_empty = text.trim().is_empty();
        let text = if is_empty && may_be_new { HEAD.to_owned() } else { text };
        let users = if is_empty && may_be_new {
            Vec::new()
        } else {
            parse_users(&text, &path.display().to_string()).map_err(|errors| errors.to_string())?
        };
        Ok(Self { path, text, users, is_new, _lock: dir })
    }

    pub fn add(&self, user: User) -> Result<(), String> {
        if self.users.iter().any(|other| other.name == user.name) {
            return Err(format!("{}: user `{}` already exists; remove it first", self.path.display(), user.name));
        }
        let text = with_entry(&self.text, &self.users, &user);
        let by_hand = format!("add this entry by hand:\n{}", entry(&user, "", "\n"));
        let users = Vec::from_iter(self.users.iter().cloned().chain([user]));
        self.replace(&text, &users, &by_hand)
    }

    pub fn remove(&self, name: &str) -> Result<(), String> {
        let Some(index) = self.users.iter().position(|user| &*user.name == name) else {
            return Err(format!("{}: there is no user `{name}`", self.path.display()));
        };
        let text = without_entry(&self.text, &self.users, index);
        let line = self.users[index].line;
        let mut users = self.users.clone();
        users.remove(index);
        self.replace(&text, &users, &format!("remove the entry on line {line} by hand"))
    }

    /// Writes `text` if it parses to exactly `users`.
    fn replace(&self, text: &str, users: &[User], by_hand: &str) -> Result<(), String> {
        let without_lines = |users: &[User]| Vec::from_iter(users.iter().map(|user| User { line: 0, ..user.clone() }));
        match parse_users(text, "") {
            Ok(read) if without_lines(&read) == without_lines(users) => {
                replace::replace(&Access::Private, &self.path, text.as_bytes()).map_err(with_path(&self.path))
            }
            _ => Err(format!(
                "{}: cannot edit the user list automatically because of its formatting; {by_hand}",
                self.path.display()
            )),
        }
    }
}

/// Formats `text` as a quoted YAML string.
fn quoted(text: &str) -> String {
    // A JSON string is valid YAML, and can represent any character.
    serde_json::Value::from(text).to_string()
}

/// Formats a user as a YAML list item.
fn entry(user: &User, indentation: &str, line_end: &str) -> String {
    let User {
        name,
        token_sha256,
        certificate,
        publish,
        subscribe,
        durable_names,
        max_durable_names,
        max_priority,
        events_per_s,
        bytes_per_s,
        admin,
        line: _,
    } = user;
    let list = |items: Vec<String>| format!("[{}]", items.join(", "));
    let filters = |filters: &[TopicFilter]| list(filters.iter().map(|one| quoted(one.as_str())).collect());
    let mut lines = vec![format!("- name: {}", quoted(name))];
    lines.extend(token_sha256.as_ref().map(|hash| format!("  token_sha256: \"{}\"", hex_of(hash))));
    lines.extend(certificate.as_ref().map(|name| format!("  certificate: {}", quoted(name))));
    lines.push(format!("  publish: {}", filters(publish)));
    lines.push(format!("  subscribe: {}", filters(subscribe)));
    if !durable_names.is_empty() {
        lines.push(format!("  durable_names: {}", list(durable_names.iter().map(|name| quoted(name)).collect())));
    }
    lines.extend(max_durable_names.map(|most| format!("  max_durable_names: {most}")));
    if *max_priority != Priority::Critical {
        lines.push(format!("  max_priority: {}", max_priority.as_str()));
    }
    lines.extend(events_per_s.map(|rate| format!("  events_per_s: {rate}")));
    lines.extend(bytes_per_s.map(|rate| format!("  bytes_per_s: {rate}")));
    if !admin.is_empty() {
        lines.push(format!("  admin: {}", list(admin.iter().map(ToString::to_string).collect())));
    }
    lines.iter().map(|line| format!("{indentation}{line}{line_end}")).collect()
}

/// Returns the indentation before a list item's dash, or `None` if the line does not start with a dash.
fn indentation(line: &str) -> Option<&str> {
    let (before, _) = line.split_once('-')?;
    before.chars().all(|one| one == ' ').then_some(before)
}

fn with_entry(text: &str, users: &[User], user: &User) -> String {
    let line_end = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let first = users.first().and_then(|first| text.split_inclusive('\n').nth(first.line.saturating_sub(1) as usize));
    let indentation = first.and_then(indentation).unwrap_or_default();
    let mut text = if users.is_empty() { with_list_as(text, "") } else { text.to_owned() };
    if !text.ends_with('\n') {
        text += line_end;
    }
    text + &entry(user, indentation, line_end)
}

fn without_entry(text: &str, users: &[User], index: usize) -> String {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let start = users[index].line.saturating_sub(1) as usize;
    let next = users.get(index + 1).map_or(lines.len(), |next| next.line.saturating_sub(1) as usize);
    let own = indentation(lines.get(start).copied().unwrap_or_default()).map_or(0, str::len);
    // Lines indented past the dash belong to this entry. A comment aligned with the dash belongs to the next entry.
    let is_inside = |line: &&str| !line.trim().is_empty() && line.len() - line.trim_start_matches(' ').len() > own;
    let between = lines.get(start + 1..next).unwrap_or_default();
    let end = start + 1 + between.iter().rposition(is_inside).map_or(0, |last| last + 1);
    let kept: String = lines.iter().take(start).chain(lines.iter().skip(end)).copied().collect();
    if users.len() == 1 { with_list_as(&kept, " []") } else { kept }
}

/// Replaces the value after `users:` in a file whose list is empty.
fn with_list_as(text: &str, value: &str) -> String {
    let change = |line: &str| {
        let (before, rest) = line.split_once("users:")?;
        let is_key = before.trim_start_matches('\u{feff}').is_empty();
        let rest = rest.trim_start_matches(' ').trim_start_matches("[]");
        is_key.then(|| format!("{before}users:{value}{}{rest}", if rest.starts_with('#') { " " } else { "" }))
    };
    text.split_inclusive('\n').map(|line| change(line).unwrap_or_else(|| line.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> User {
        let text = format!(
            "users: [{{name: {name}, certificate: {name}, publish: ['{name}/#'], events_per_s: 5, admin: [health]}}]"
        );
        parse_users(&text, "").unwrap().remove(0)
    }

    fn names(text: &str) -> Vec<String> {
        parse_users(text, "")
            .unwrap_or_else(|errors| panic!("{errors}\n{text}"))
            .iter()
            .map(|user| user.name.to_string())
            .collect()
    }

    /// Returns the text after adding `new`, after removing `new` again, and after removing `a`.
    fn edited(text: &str) -> [String; 3] {
        let users = parse_users(text, "").unwrap();
        let more = with_entry(text, &users, &user("new"));
        let all = parse_users(&more, "").unwrap_or_else(|errors| panic!("{errors}\n{more}"));
        assert_eq!(User { line: 0, ..all.last().unwrap().clone() }, User { line: 0, ..user("new") });
        let less = without_entry(&more, &all, all.len() - 1);
        let without_a = if users.is_empty() { String::new() } else { without_entry(text, &users, 0) };
        [more, less, without_a]
    }

    #[test]
    fn an_edit_preserves_the_rest_of_the_file() {
        for text in [
            "users:\n- name: a\n  certificate: a\n  # its own comment\n\n# about b\n- {name: b, certificate: b}\n",
            "\u{feff}# head\r\nusers:\r\n  - certificate: a\r\n    name: a\r\n  # about b\r\n  - name: b\r\n    certificate: b\r\n",
            "users:\n    - {name: a, certificate: a}\n    - name: b\n      certificate: b\n# end\n",
        ] {
            let [more, less, without_a] = edited(text);
            assert!(more.starts_with(text) && names(&more) == ["a", "b", "new"]);
            assert_eq!(less, text);
            assert_eq!(names(&without_a), ["b"]);
            assert!(without_a.lines().any(|line| line.contains("about b") || line.contains("# end")));
            assert!(!without_a.contains("its own"));
            assert_eq!(text.contains('\r'), more.lines().count() == more.matches("\r\n").count());
        }
    }

    #[test]
    fn an_empty_list_can_be_filled_and_emptied() {
        for text in ["users: []\n", "users: []", "\u{feff}users: [] # nobody yet\r\n"] {
            let [more, less, _] = edited(text);
            assert_eq!((names(&more), names(&less)), (vec!["new".to_owned()], Vec::new()));
            assert_eq!(less.trim_end(), text.trim_end());
        }
    }
}
