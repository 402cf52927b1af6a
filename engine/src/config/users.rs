//! The users file, which holds each user's credentials and permissions.
//!
//! It is separate from the configuration, because a command edits it and because it may need stricter read permissions.

use std::collections::HashMap;
use std::path::Path;

use eventstream_protocol::TopicFilter;
use serde::{Serialize, Serializer};

use super::document::{self, Value, shown};
use super::error::{ConfigErrors, Position};
use super::findings::Findings;
use super::limit::range;
use super::reader::{self, Section, word};
use super::words::{AdminAction, Priority, Word};

const USERS_MAX: usize = 100_000;
/// Maximum number of topic filters in each of a user's permission lists. The whole list is checked whenever a client
/// switches to a different topic.
const FILTERS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;
const CERTIFICATE_BYTES_MAX: usize = 255;

/// The SHA-256 hash of a token.
pub type TokenHash = [u8; 32];

/// A user and its permissions. Anything that is not listed is denied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct User {
    /// Name of the user, unique in the users file.
    pub name: Box<str>,
    /// Hash of the user's token. At least one of this field and `certificate` is set.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "hex")]
    pub token_sha256: Option<TokenHash>,
    /// The name that identifies the user in a TLS client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Box<str>>,
    /// Filters for the topics that the user may publish to. An empty list allows none.
    pub publish: Vec<TopicFilter>,
    /// Filters for the topics that the user may subscribe to. An empty list allows none.
    pub subscribe: Vec<TopicFilter>,
    /// Durable subscription and consumer group names that are reserved for this user. Only users that list a name may
    /// use it. A trailing `*` matches any suffix.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub durable_names: Vec<String>,
    /// Maximum number of durable subscriptions and consumer groups that the user may create.
    ///
    /// If `None`, the user may create another one only while it owns fewer than the engine's remaining capacity
    /// (`subscriptions.names`). This leaves capacity for other users.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_durable_names: Option<u32>,
    /// Maximum priority of the user's events. Higher priorities are lowered to it.
    pub max_priority: Priority,
    /// Rate limit in events per second. `None` means unlimited.
    pub events_per_s: Option<u64>,
    /// Rate limit in bytes per second across all of the user's connections, enforced by backpressure. `None` means
    /// unlimited.
    pub bytes_per_s: Option<u64>,
    /// The read-only actions that the user may perform on the admin port.
    pub admin: Vec<AdminAction>,
    /// Whether the user may modify the running engine over HTTP. Set by `control` in the `admin` list.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_control: bool,
    /// The line on which the user's entry starts.
    #[serde(skip)]
    pub line: u32,
}

/// An entry in a user's `admin` list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AdminRight {
    Ask(AdminAction),
    Control,
}

impl Word for AdminRight {
    const WORDS: &'static [(&'static str, Self)] = &[
        (AdminAction::Health.as_str(), Self::Ask(AdminAction::Health)),
        (AdminAction::Metrics.as_str(), Self::Ask(AdminAction::Metrics)),
        (AdminAction::Report.as_str(), Self::Ask(AdminAction::Report)),
        ("control", Self::Control),
    ];
}

impl User {
    /// Returns the user with the given admin permissions.
    pub(crate) fn with_admin(self, permissions: &[AdminRight]) -> Self {
        let action = |permission: &AdminRight| match permission {
            AdminRight::Ask(action) => Some(*action),
            AdminRight::Control => None,
        };
        let may_control = permissions.contains(&AdminRight::Control);
        Self { admin: permissions.iter().filter_map(action).collect(), may_control, ..self }
    }

    /// Returns the entries of the `admin` list, as they are written in the file.
    pub(crate) fn admin_words(&self) -> Vec<&'static str> {
        let control = self.may_control.then_some("control");
        self.admin.iter().map(|action| action.as_str()).chain(control).collect()
    }
}

/// Formats a hash as hexadecimal.
pub fn hex_of(hash: &TokenHash) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn hex<S: Serializer>(hash: &Option<TokenHash>, serializer: S) -> Result<S::Ok, S::Error> {
    hash.as_ref().map(hex_of).serialize(serializer)
}

/// Reads and validates a users file.
pub fn load_users(path: impl AsRef<Path>) -> Result<Vec<User>, ConfigErrors> {
    super::with_text(path.as_ref(), parse_users)
}

/// Parses and validates the text of a users file. `file_name` is used in error messages.
pub fn parse_users(text: &str, file_name: &str) -> Result<Vec<User>, ConfigErrors> {
    let refuse = |error| ConfigErrors { file: file_name.to_owned(), errors: vec![error], omitted: 0 };
    let document = document::parse(text.trim_start_matches('\u{feff}')).map_err(refuse)?;
    let findings = Findings::default();
    let users = reader::read_root(&document, &findings, |s| {
        // An empty or truncated file must not be mistaken for an empty list of users.
        if !s.has("users") {
            s.error("users", "is missing; for a file without users, write `users: []`");
        }
        read_list(s)
    });
    if findings.is_clean() { Ok(users) } else { Err(findings.into_errors(file_name).with_hints(text)) }
}

fn read_list(s: &mut Section<'_, '_>) -> Vec<User> {
    let (mut names, mut tokens, mut certificates) = (HashMap::new(), HashMap::new(), HashMap::new());
    let users = s.list("users", USERS_MAX, "users", |item| {
        let user = item.section(|s| read_user(s, item.at))??;
        let User { name, token_sha256, certificate, line, .. } = &user;
        if let Some(first) = names.insert(name.clone(), *line) {
            item.error(format!("user `{name}` is already listed on line {first}"));
        }
        if let Some(first) = token_sha256.and_then(|hash| tokens.insert(hash, *line)) {
            item.error(format!("has the same token as the user on line {first}; each user needs a unique token"));
        }
        if let Some(first) = certificate.clone().and_then(|certificate| certificates.insert(certificate, *line)) {
            item.error(format!(
                "has the same certificate as the user on line {first}; each user needs a unique certificate"
            ));
        }
        Some(user)
    });
    users.unwrap_or_default()
}

fn read_user(s: &mut Section<'_, '_>, at: Position) -> Option<User> {
    let name = s.optional_text("name", "1 to 64 letters, digits, `_`, `.`, `-` or `@`", |name| {
        check_name(name).map(|()| Box::<str>::from(name))
    });
    if !s.has("name") {
        s.error("name", "is missing; each user needs a name");
    }
    let token_sha256 = s.optional_text("token_sha256", "64 hexadecimal digits", token_hash);
    let certificate = s.optional_text("certificate", "a name in the user's certificate", |name| match name.len() {
        1..=CERTIFICATE_BYTES_MAX => Ok(Box::<str>::from(name)),
        length => Err(format!("the name is {length} bytes long, but the allowed range is 1..={CERTIFICATE_BYTES_MAX}")),
    });
    if !s.has("token_sha256") && !s.has("certificate") {
        s.error("token_sha256", "is missing; each user needs token_sha256, certificate or both");
    }
    let unlimited = |rate: u64| Some(rate).filter(|rate| *rate > 0);
    let user = User {
        token_sha256,
        certificate,
        publish: filters(s, "publish"),
        subscribe: filters(s, "subscribe"),
        durable_names: durable_names(s),
        max_durable_names: Some(s.integer("max_durable_names", range(0, 65_536, "names"), u32::MAX))
            .filter(|most| *most != u32::MAX),
        max_priority: s.word("max_priority", Priority::Critical),
        events_per_s: unlimited(s.integer(
            "events_per_s",
            range(0, 1_000_000_000, "events per second, 0: no limit"),
            0,
        )),
        bytes_per_s: unlimited(s.integer("bytes_per_s", range(0, 1 << 40, "bytes per second, 0: no limit"), 0)),
        admin: Vec::new(),
        may_control: false,
        name: name?,
        line: at.line,
    };
    let permissions = s.list("admin", AdminRight::WORDS.len(), "actions", |item| {
        word(item.value).map_err(|message| item.error(message)).ok()
    });
    Some(user.with_admin(&permissions.unwrap_or_default()))
}

/// Validates a user name. The error message is intended for the operator.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-@".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        Ok(())
    } else {
        Err(format!(
            "`{}` is not a valid name: use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.`, `-` or `@`",
            shown(name)
        ))
    }
}

/// Checks an entry of `durable_names`.
pub(crate) fn check_durable_name(pattern: &str) -> Result<(), String> {
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if !pattern.is_empty() && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let rule = format!("use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` or `-`, optionally followed by `*`");
    Err(format!("`{}` is not a valid durable subscription name: {rule}", shown(pattern)))
}

fn durable_names(s: &mut Section<'_, '_>) -> Vec<String> {
    let read = s.list("durable_names", FILTERS_MAX, "names", |item| {
        let pattern = item.text()?;
        check_durable_name(pattern).map(|()| pattern.to_owned()).map_err(|why| item.error(why)).ok()
    });
    read.unwrap_or_default()
}

fn token_hash(text: &str) -> Result<TokenHash, String> {
    let wrong = || {
        // Do not echo the value, because it may be the token itself.
        let what = if text.starts_with(eventstream_protocol::TOKEN_PREFIX) {
            "this is a token, not its SHA-256 hash"
        } else {
            "this is not a SHA-256 hash"
        };
        format!("{what}: expected 64 hexadecimal digits, as written by `eventstream user add`")
    };
    let mut hash = TokenHash::default();
    if text.len() != 2 * hash.len() || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(wrong());
    }
    for (byte, digits) in hash.iter_mut().zip(text.as_bytes().chunks(2)) {
        let digits = std::str::from_utf8(digits).map_err(|_| wrong())?;
        *byte = u8::from_str_radix(digits, 16).map_err(|_| wrong())?;
    }
    Ok(hash)
}

fn filters(s: &mut Section<'_, '_>, key: &'static str) -> Vec<TopicFilter> {
    let read = s.list(key, FILTERS_MAX, "topic filters", |item| {
        let Value::Text(text) = item.value else {
            item.error(format!("expected a topic filter, found {} (quote it to use it as a string)", item.value));
            return None;
        };
        let filter = TopicFilter::parse(text);
        filter.map_err(|why| item.error(format!("filter `{}`: {why}", shown(text)))).ok()
    });
    read.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "0f0e0d0c0b0a09080706050403020100f0e0d0c0b0a0908070605040302010ff";

    fn refused(text: &str) -> String {
        parse_users(text, "users.yaml").expect_err(text).to_string()
    }

    #[test]
    fn unlisted_permissions_are_denied() {
        let text = format!(
            "users:\n- name: a\n  token_sha256: {HASH}\n- {{name: b, certificate: b.example, publish: ['b/#'], admin: [metrics, control]}}\n"
        );
        let users = parse_users(&text, "users.yaml").unwrap();
        assert_eq!((&*users[0].name, users[0].line, users[1].line), ("a", 2, 4));
        assert_eq!(users[0].token_sha256.as_ref().map(hex_of).as_deref(), Some(HASH));
        assert!(users[0].publish.is_empty() && users[0].subscribe.is_empty() && users[0].admin.is_empty());
        assert_eq!((users[0].events_per_s, users[0].max_priority), (None, Priority::Critical));
        assert_eq!((users[1].admin.as_slice(), users[1].publish[0].as_str()), (&[AdminAction::Metrics][..], "b/#"));
        assert_eq!((users[1].admin_words(), users[0].may_control), (vec!["metrics", "control"], false));
    }

    #[test]
    fn errors_name_file_line_and_rule() {
        for (text, wanted) in [
            ("", "users.yaml:1:1: users: is missing"),
            ("users:\n- name: a\n", "users.yaml:2:3: users[0].token_sha256: is missing"),
            ("users:\n- {name: a b, certificate: a}\n", "users.yaml:2:10: users[0].name: `a b` is not a valid name"),
            (
                "users:\n- {name: a, token_sha256: ab}\n",
                "users.yaml:2:27: users[0].token_sha256: this is not a SHA-256 hash",
            ),
            (
                "users:\n- {name: a, certificate: a, publish: ['a#']}\n",
                "users[0].publish[0]: filter `a#`: `#` must be an entire level",
            ),
            ("users:\n- {name: a, certificate: a, publish: [7]}\n", "expected a topic filter, found 7"),
            (
                "users:\n- {name: a, certificate: a, admin: [all]}\n",
                "value `all` is not one of health | metrics | report | control",
            ),
            (
                "users:\n- {name: a, certificate: a, durable_names: ['a*b']}\n",
                "durable_names[0]: `a*b` is not a valid durable subscription name",
            ),
            ("users:\n- {name: a, certificate: a, pubish: []}\n", "users[0].pubish: unknown key; valid keys: name,"),
            (
                "users:\n- {name: a, certificate: a}\n- {name: a, certificate: b}\n",
                "users.yaml:3:3: users[1]: user `a` is already",
            ),
            (
                "users:\n- {name: a, certificate: a}\n- {name: b, certificate: a}\n",
                "same certificate as the user on line 2",
            ),
        ] {
            let error = refused(text);
            assert!(error.contains(wanted), "{text}: {error}");
        }
    }

    #[test]
    fn a_token_given_instead_of_its_hash_is_not_echoed() {
        let error = refused("users:\n- {name: a, token_sha256: esc_secret}\n");
        assert!(error.contains("this is a token, not its SHA-256") && !error.contains("secret"), "{error}");
    }
}
