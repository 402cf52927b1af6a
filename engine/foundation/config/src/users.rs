//! The users file, which holds each user's credentials and permissions.
//!
//! It is separate from the configuration, because a command edits it and because it may need stricter read permissions.

use std::collections::HashMap;
use std::path::Path;

use data_encoding::HEXLOWER_PERMISSIVE;
use eventstream_protocol::TopicFilter;
use eventstream_settings::{
    Computed, Findings, Item, Kind, list, nullable, optional, range, section, settings, text, zero_is_none,
};
use serde::{Serialize, Serializer};

use super::document::shown;
use super::error::ConfigErrors;
use super::kinds::topic_filter;
use super::words::{AdminAction, PRIORITY, Priority};

const USERS_MAX: usize = 100_000;
/// Maximum number of topic filters in each of a user's permission lists. The whole list is checked whenever a client
/// switches to a different topic.
const FILTERS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;
const CERTIFICATE_BYTES_MAX: usize = 255;
const ANONYMOUS: &str = "anonymous";

/// The SHA-256 hash of a token.
pub type TokenHash = [u8; 32];

settings! {
    /// A user and its permissions. Anything that is not listed is denied.
    #[derive(Clone, Debug, PartialEq, Eq, Serialize)]
    pub struct User {
        /// Name of the user, unique in the users file.
        pub name: Box<str>
            => text("1 to 64 letters, digits, `_`, `.`, `-` or `@`", |name| check_name(name).map(|()| name.into())),
               if_missing("is missing; each user needs a name");
        /// Hash of the user's token. Each user needs this, `certificate` or both. Only a user named `anonymous` can have
        /// neither, and then stands for all clients without credentials.
        #[serde(skip_serializing_if = "Option::is_none", serialize_with = "hex")]
        pub token_sha256: Option<TokenHash> => nullable(text("64 hexadecimal digits", token_hash));
        /// The name that identifies the user in a TLS client certificate.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub certificate: Option<Box<str>> => nullable(text("a name in the user's certificate", certificate_name));
        /// Filters for the topics that the user may publish to. An empty list allows none.
        pub publish: Vec<TopicFilter> => filters();
        /// Filters for the topics that the user may subscribe to and search. An empty list allows none.
        pub subscribe: Vec<TopicFilter> => filters();
        /// Durable subscription and consumer group names that are given to this user, whatever their owner. Only users
        /// that list a name may use it. A name that no user lists belongs to its creator. A trailing `*` matches any
        /// suffix.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        pub durable_names: Vec<String>
            => list(FILTERS_MAX, "names", text("a string", |name| check_durable_name(name).map(|()| name.into())));
        /// Maximum number of durable subscriptions and consumer groups that the user may create. Without it, the user
        /// may create another one only while it owns fewer than the engine's remaining capacity
        /// (`subscriptions.names`). This leaves capacity for other users.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub max_durable_names: Option<u32> => optional(range(0, 65_536, "names"));
        /// Maximum priority of the user's events. Higher priorities are lowered to it.
        pub max_priority: Priority = Priority::Critical => PRIORITY;
        /// Limit on the event rate across all of the user's connections, enforced by backpressure.
        pub events_per_s: Option<u64> => zero_is_none(range(0, 1_000_000_000, "events per second, 0: no limit"));
        /// Limit on the data rate across all of the user's connections, enforced by backpressure.
        pub bytes_per_s: Option<u64> => zero_is_none(range(0, 1 << 40, "bytes per second, 0: no limit"));
        /// The actions that the user may perform on the admin port. See docs/access.md.
        pub admin: Vec<AdminAction>
            => list(4, "actions", AdminAction::WORDS);
        /// The line on which the user's entry starts.
        #[serde(skip)]
        pub line: u32 => Computed;
    }
    then Self::complete;
}

settings! {
    #[derive(Clone)]
    pub(super) struct UsersFile {
        /// The users. A permission that is not listed is denied.
        // An empty or truncated file must not be mistaken for an empty list of users.
        users: Vec<User> => users(), if_missing("is missing; for a file without users, write `users: []`");
    }
}

impl User {
    fn complete(&mut self, item: &Item<'_>) {
        if !item.has("token_sha256") && !item.has("certificate") && !self.is_anonymous() {
            item.key("token_sha256").error("is missing; each user needs token_sha256, certificate or both");
        }
        if self.admin.contains(&AdminAction::Control) && self.is_anonymous() {
            item.key("admin").error("`control` needs credentials, because any web page can send anonymous requests");
        }
        self.line = item.at.line;
    }

    /// Returns whether the user stands for the clients without credentials.
    pub fn is_anonymous(&self) -> bool {
        &*self.name == ANONYMOUS && self.token_sha256.is_none() && self.certificate.is_none()
    }
}

/// Formats a hash as hexadecimal.
pub fn hex_of(hash: &TokenHash) -> String {
    HEXLOWER_PERMISSIVE.encode(hash)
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
    let text = text.trim_start_matches('\u{feff}');
    // Tags are refused, because an ignored one could grant a permission.
    let document = eventstream_settings::parse(text, false).map_err(|error| ConfigErrors::single(file_name, error))?;
    let findings = Findings::default();
    let UsersFile { users } = eventstream_settings::read(&document, text, &findings);
    if findings.is_clean() { Ok(users) } else { Err(ConfigErrors::of(findings, file_name).with_hints(text)) }
}

fn users() -> impl Kind<Vec<User>> {
    let (mut names, mut tokens, mut certificates) = (HashMap::new(), HashMap::new(), HashMap::new());
    list(USERS_MAX, "users", section::<User>()).each(move |user, item, _| {
        let User { name, token_sha256, certificate, line, .. } = &*user;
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
    })
}

fn filters() -> impl Kind<Vec<TopicFilter>> {
    list(FILTERS_MAX, "topic filters", text("a topic filter", topic_filter))
}

fn certificate_name(name: &str) -> Result<Box<str>, String> {
    match name.len() {
        1..=CERTIFICATE_BYTES_MAX => Ok(name.into()),
        length => Err(format!("the name is {length} bytes long, but the allowed range is 1..={CERTIFICATE_BYTES_MAX}")),
    }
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
pub fn check_durable_name(pattern: &str) -> Result<(), String> {
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if !pattern.is_empty() && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let rule = format!("use 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` or `-`, optionally followed by `*`");
    Err(format!("`{}` is not a valid durable subscription name: {rule}", shown(pattern)))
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
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok()).ok_or_else(wrong)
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
        assert_eq!(
            (users[1].admin.as_slice(), users[1].publish[0].as_str()),
            (&[AdminAction::Metrics, AdminAction::Control][..], "b/#")
        );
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
            ("users:\n- {name: a, certificate: a, publish: [[]]}\n", "expected a topic filter, found"),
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
