//! The file of users: how the engine knows each, and what it may do.
//!
//! It is a file of its own, because a command edits it, and because fewer people may need to read it than the configuration.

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
/// Filters of one user. Each is looked at when a client changes its topic.
const FILTERS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;
const CERTIFICATE_BYTES_MAX: usize = 255;

/// The SHA-256 of a token.
pub type TokenHash = [u8; 32];

/// One identity with its rights. What is not named is not allowed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct User {
    /// Name of the user, unique in the users file.
    pub name: Box<str>,
    /// Of its token. Either this or `certificate` is there, or both.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "hex")]
    pub token_sha256: Option<TokenHash>,
    /// A name in its certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate: Option<Box<str>>,
    /// Filters for the topics that the user may publish to. An empty list allows none.
    pub publish: Vec<TopicFilter>,
    /// Filters for the topics that the user may subscribe to. An empty list allows none.
    pub subscribe: Vec<TopicFilter>,
    /// Names of durable subscriptions and groups that only the users who list them may use. A final `*` matches any ending.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub durable_names: Vec<String>,
    /// Maximum number of durable subscriptions and groups that the user may create. `None`: no more than remain free.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_durable_names: Option<u32>,
    /// The highest priority that its events may have; a higher one is lowered to it.
    pub max_priority: Priority,
    /// `None`: as many as it likes.
    pub events_per_s: Option<u64>,
    /// Rate limit in bytes per second over all of the user's connections, enforced by backpressure. `None`: unlimited.
    pub bytes_per_s: Option<u64>,
    /// What it may ask for over HTTP.
    pub admin: Vec<AdminAction>,
    /// Whether it may change the running engine over HTTP: `control` in the list `admin`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub may_control: bool,
    /// Where its entry begins.
    #[serde(skip)]
    pub line: u32,
}

/// A word in a user's list `admin`.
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
    /// The same with the rights of these words.
    pub(crate) fn with_admin(self, rights: &[AdminRight]) -> Self {
        let action = |right: &AdminRight| match right {
            AdminRight::Ask(action) => Some(*action),
            AdminRight::Control => None,
        };
        let may_control = rights.contains(&AdminRight::Control);
        Self { admin: rights.iter().filter_map(action).collect(), may_control, ..self }
    }

    /// The words of the list `admin`.
    pub(crate) fn admin_words(&self) -> Vec<&'static str> {
        let control = self.may_control.then_some("control");
        self.admin.iter().map(|action| action.as_str()).chain(control).collect()
    }
}

/// A hash as text.
pub fn hex_of(hash: &TokenHash) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn hex<S: Serializer>(hash: &Option<TokenHash>, serializer: S) -> Result<S::Ok, S::Error> {
    hash.as_ref().map(hex_of).serialize(serializer)
}

/// Reads and validates a file of users.
pub fn load_users(path: impl AsRef<Path>) -> Result<Vec<User>, ConfigErrors> {
    super::with_text(path.as_ref(), parse_users)
}

/// Validates a text; `file_name` is what error messages call it.
pub fn parse_users(text: &str, file_name: &str) -> Result<Vec<User>, ConfigErrors> {
    let refuse = |error| ConfigErrors { file: file_name.to_owned(), errors: vec![error], omitted: 0 };
    let document = document::parse(text.trim_start_matches('\u{feff}')).map_err(refuse)?;
    let findings = Findings::default();
    let users = reader::read_root(&document, &findings, |s| {
        // A file that is empty, or cut off, must not pass for one without users.
        if !s.has("users") {
            s.error("users", "is missing; a file without users says `users: []`");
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
            item.error(format!("user `{name}` is already in the list, line {first}"));
        }
        if let Some(first) = token_sha256.and_then(|hash| tokens.insert(hash, *line)) {
            item.error(format!("its token is that of line {first}; each user needs one of its own"));
        }
        if let Some(first) = certificate.clone().and_then(|certificate| certificates.insert(certificate, *line)) {
            item.error(format!("its certificate is that of line {first}; each user needs one of its own"));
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
        s.error("name", "is missing; each user needs one");
    }
    let token_sha256 = s.optional_text("token_sha256", "64 hexadecimal digits", token_hash);
    let certificate = s.optional_text("certificate", "a name in the user's certificate", |name| match name.len() {
        1..=CERTIFICATE_BYTES_MAX => Ok(Box::<str>::from(name)),
        length => Err(format!("a name of {length} bytes is outside 1..={CERTIFICATE_BYTES_MAX} bytes")),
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
        events_per_s: unlimited(s.integer("events_per_s", range(0, 1_000_000_000, "events a second, 0: no limit"), 0)),
        bytes_per_s: unlimited(s.integer("bytes_per_s", range(0, 1 << 40, "bytes a second, 0: no limit"), 0)),
        admin: Vec::new(),
        may_control: false,
        name: name?,
        line: at.line,
    };
    let rights = s.list("admin", AdminRight::WORDS.len(), "actions", |item| {
        word(item.value).map_err(|message| item.error(message)).ok()
    });
    Some(user.with_admin(&rights.unwrap_or_default()))
}

/// The reason on failure is for the operator.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-@".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        Ok(())
    } else {
        Err(format!("`{}` is no name: 1 to {NAME_BYTES_MAX} letters, digits, `_`, `.`, `-` or `@`", shown(name)))
    }
}

/// Checks an entry of `durable_names`.
pub(crate) fn check_durable_name(pattern: &str) -> Result<(), String> {
    let name = pattern.strip_suffix('*').unwrap_or(pattern);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    if !pattern.is_empty() && name.len() <= NAME_BYTES_MAX && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let rule = format!("1 to {NAME_BYTES_MAX} letters, digits, `_`, `.` or `-`, and optionally a final `*`");
    Err(format!("`{}` is not a durable name: {rule}", shown(pattern)))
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
        // What stands here may be the token itself: it is not repeated.
        let what = if text.starts_with(eventstream_protocol::TOKEN_PREFIX) {
            "this is a token, not its SHA-256"
        } else {
            "this is no SHA-256"
        };
        format!("{what}: 64 hexadecimal digits, as `eventstream user add` writes them")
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
            item.error(format!("expected a topic filter, found {} (quote it if text is meant)", item.value));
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
    fn what_a_user_does_not_have_is_not_allowed() {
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
            ("users:\n- {name: a b, certificate: a}\n", "users.yaml:2:10: users[0].name: `a b` is no name"),
            ("users:\n- {name: a, token_sha256: ab}\n", "users.yaml:2:27: users[0].token_sha256: this is no SHA-256"),
            (
                "users:\n- {name: a, certificate: a, publish: ['a#']}\n",
                "users[0].publish[0]: filter `a#`: `#` is a level",
            ),
            ("users:\n- {name: a, certificate: a, publish: [7]}\n", "expected a topic filter, found 7"),
            (
                "users:\n- {name: a, certificate: a, admin: [all]}\n",
                "value `all` is not one of health | metrics | report | control",
            ),
            (
                "users:\n- {name: a, certificate: a, durable_names: ['a*b']}\n",
                "durable_names[0]: `a*b` is not a durable name",
            ),
            ("users:\n- {name: a, certificate: a, pubish: []}\n", "users[0].pubish: unknown key; known here: name,"),
            (
                "users:\n- {name: a, certificate: a}\n- {name: a, certificate: b}\n",
                "users.yaml:3:3: users[1]: user `a` is already",
            ),
            ("users:\n- {name: a, certificate: a}\n- {name: b, certificate: a}\n", "its certificate is that of line 2"),
        ] {
            let said = refused(text);
            assert!(said.contains(wanted), "{text}: {said}");
        }
    }

    #[test]
    fn a_token_in_the_place_of_its_hash_is_not_repeated() {
        let said = refused("users:\n- {name: a, token_sha256: esc_secret}\n");
        assert!(said.contains("this is a token, not its SHA-256") && !said.contains("secret"), "{said}");
    }
}
