//! Client authentication and permissions.
//!
//! ```text
//!   users file ─► Directory ─► AccessControl ─┬─► TCP agents: one identity per connection
//!                                             └─► admin port: one identity per request
//! ```
//!
//! Without a users file, the [`PeerRule`] applies instead.
//!
//! - **Threads**: the TCP agents and the admin port look up identities. The control thread replaces the directory on
//!   reload.
//! - **Overload**: failed attempts are limited per address; see [`failures`].
//! - **Invariant**: an identity is looked up when a client authenticates and after a reload, never per event. Only the
//!   SHA-256 hash of a token is stored, and no message contains a token.

mod failures;
mod identity;
mod locality;
mod names;
mod peers;
mod rate;
mod readers;
mod token;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use eventstream_config::{Config, TokenHash, User};
use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::clock::Nanos;
use eventstream_core::runtime::lock;
use eventstream_metrics::{Counter, CounterBlock, Counters};
use eventstream_text::throttle::Throttle;
use failures::Failures;
pub use identity::Identity;
pub use locality::Route;
use names::NameSet;
pub(crate) use peers::PendingVerdict;
pub use peers::{PeerRule, Verdict};
pub use readers::GATEWAY_USER;
pub use token::Token;
pub(crate) use token::hash_of;

const LOG_TARGET: &str = "eventstream::access";

/// The credential that a client has presented.
#[derive(Clone, Default)]
pub enum Credential {
    #[default]
    Nothing,
    Token(TokenHash),
    /// The names in a certificate that the TLS handshake has verified.
    Certificate(Arc<[String]>),
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Nothing => f.write_str("Nothing"),
            Self::Token(_) => f.write_str("Token"),
            Self::Certificate(names) => write!(f, "Certificate({names:?})"),
        }
    }
}

/// The reason why a token was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denied {
    UnknownToken,
    /// Too many attempts from this address failed within the last minute.
    TooManyFailures,
}

/// The users loaded from the users file, indexed by credential.
pub struct Directory {
    by_token: HashMap<TokenHash, Arc<Identity>>,
    by_certificate: HashMap<Box<str>, Arc<Identity>>,
    /// The identity of unauthenticated clients, if there is a user `anonymous`.
    anonymous: Option<Arc<Identity>>,
    auth_timeout: Duration,
    max_failures: u32,
    /// The reason why the users file could not be loaded.
    failure: Option<String>,
}

impl Directory {
    /// Loads the users from `access.users_file`. The error names the file, the line and the rule that was violated.
    pub fn load(config: &Config) -> Result<Self, String> {
        let Some(path) = &config.access.users_file else { return Err("access.users_file is not set".to_owned()) };
        let users = eventstream_config::load_users(path);
        let users = users.map_err(|errors| format!("{}: {errors}", config.places.of("access.users_file")))?;
        if config.access.allow_anonymous == Some(false)
            && let Some(user) = users.iter().find(|user| user.is_anonymous())
        {
            tracing::warn!(
                target: LOG_TARGET, file = %path.display(), line = user.line,
                "the user `anonymous` has no effect until you remove {}", config.places.of("access.allow_anonymous")
            );
        }
        Ok(Self::new(users, &config.access))
    }

    pub fn new(users: Vec<User>, access: &eventstream_config::Access) -> Self {
        let (mut by_token, mut by_certificate) = (HashMap::new(), HashMap::new());
        let reserved = Arc::new(NameSet::new(users.iter().flat_map(|user| &user.durable_names)));
        let mut anonymous = None;
        for user in users {
            let is_anonymous = user.is_anonymous() && access.allow_anonymous != Some(false);
            let (token, certificate) = (user.token_sha256, user.certificate.clone());
            let identity = Arc::new(Identity::of(user).with_reserved_names(reserved.clone()));
            if is_anonymous {
                anonymous = Some(identity.clone());
            }
            by_token.extend(token.map(|hash| (hash, identity.clone())));
            by_certificate.extend(certificate.map(|name| (name, identity)));
        }
        let (auth_timeout, max_failures) = (access.auth_timeout, access.max_auth_failures);
        Self { by_token, by_certificate, anonymous, auth_timeout, max_failures, failure: None }
    }

    /// Like [`load`](Self::load), but a file that cannot be used gives a directory that admits no client.
    pub fn load_or_close(config: &Config) -> Self {
        let closed = |error| Self { failure: Some(error), ..Self::new(Vec::new(), &config.access) };
        Self::load(config).unwrap_or_else(closed)
    }

    /// Creates an [`AccessControl`] that authenticates clients against these users.
    pub fn guard(self) -> Result<Arc<AccessControl>, String> {
        AccessControl::new(self).map(Arc::new)
    }

    fn announce(&self) {
        if self.failure.is_some() {
            return;
        }
        let (tokens, certificates) = (self.by_token.len(), self.by_certificate.len());
        tracing::info!(
            target: LOG_TARGET, tokens, certificates, has_anonymous_user = self.anonymous.is_some(),
            "client authentication is enabled"
        );
    }
}

/// Authenticates clients. Shared by all threads that serve clients.
pub struct AccessControl {
    directory: ArcSwap<Directory>,
    /// The version of the user directory, incremented on each reload.
    version: AtomicU32,
    /// The token for in-process clients, which have all permissions.
    own_token: Token,
    own: Arc<Identity>,
    failures: Mutex<Failures>,
    counters: Mutex<Counters>,
    block: Arc<CounterBlock>,
    refused_event_log: Throttle<60>,
}

impl std::fmt::Debug for AccessControl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("AccessControl")
    }
}

impl AccessControl {
    pub fn new(directory: Directory) -> Result<Self, String> {
        directory.announce();
        let counters = Counters::default();
        Ok(Self {
            directory: ArcSwap::from_pointee(directory),
            version: AtomicU32::new(0),
            own_token: Token::random()?,
            own: Arc::new(Identity::unlimited("this process")),
            failures: Mutex::default(),
            block: counters.block(),
            counters: Mutex::new(counters),
            refused_event_log: Throttle::default(),
        })
    }

    /// Replaces the users. The new permissions also apply to clients that are already connected.
    pub fn reload(&self, directory: Directory) {
        directory.announce();
        self.directory.store(Arc::new(directory));
        // Release: paired with the Acquire in `version`. An agent that sees the new version also sees the new
        // directory.
        self.version.fetch_add(1, Ordering::Release);
    }

    /// Returns the reason why no client is admitted, if the users file has never been loaded.
    pub fn failure(&self) -> Option<String> {
        self.directory.load().failure.clone()
    }

    /// Returns the version of the user directory. The result of a credential lookup stays valid until the version
    /// changes.
    #[inline]
    pub fn version(&self) -> u32 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns the authentication counters.
    pub fn counters(&self) -> Arc<CounterBlock> {
        self.block.clone()
    }

    /// Returns the token for in-process clients.
    pub fn own_token(&self) -> &Token {
        &self.own_token
    }

    pub fn auth_timeout(&self) -> Duration {
        self.directory.load().auth_timeout
    }

    /// Returns the identity for `credential`, or `None` if the client must be refused.
    pub fn identify(&self, credential: &Credential) -> Option<Arc<Identity>> {
        let directory = self.directory.load();
        let found = match credential {
            Credential::Nothing => None,
            Credential::Token(hash) if *hash == self.own_token.hash() => return Some(self.own.clone()),
            // A revoked token does not fall back to anonymous access.
            Credential::Token(hash) => return directory.by_token.get(hash).cloned(),
            Credential::Certificate(names) => names.iter().find_map(|name| directory.by_certificate.get(name.as_str())),
        };
        found.or(directory.anonymous.as_ref()).cloned()
    }

    /// Authenticates a token that was sent from the address `from`.
    pub fn authenticate(&self, token: &str, from: Option<IpAddr>) -> Result<(Credential, Arc<Identity>), Denied> {
        let limit = self.directory.load().max_failures;
        if lock(&self.failures).are_too_many(from, limit, Instant::now()) {
            lock(&self.failures).log_refusal(from, "too many failed authentication attempts from the client's address");
            self.count_failure();
            return Err(Denied::TooManyFailures);
        }
        let credential = Credential::Token(hash_of(token));
        match self.identify(&credential) {
            Some(identity) => Ok((credential, identity)),
            None => {
                lock(&self.failures).add(from, Instant::now());
                self.refused(from, "authentication failed: the token does not match any user");
                Err(Denied::UnknownToken)
            }
        }
    }

    /// Logs and counts a client that was refused because it is not authenticated.
    pub fn refused(&self, from: Option<IpAddr>, why: &str) {
        lock(&self.failures).log_refusal(from, why);
        self.count_failure();
    }

    fn count_failure(&self) {
        let mut counters = lock(&self.counters);
        counters.add(Counter::AUTH_FAILURES, 1);
        counters.flush();
    }

    /// Logs a refused event, at most once per minute. `now` is a time on the engine's clock.
    #[cold]
    pub(crate) fn log_refused_event(&self, identity: &Identity, topic: &[u8], now: Nanos) {
        if !self.refused_event_log.allows_at(now) {
            return;
        }
        off_data_path(|| {
            let topic = String::from_utf8_lossy(topic);
            tracing::warn!(
                target: LOG_TARGET,
                user = identity.name(),
                ?topic,
                "refused an event because the user is not allowed to publish to this topic; see the \
                 `tcp_frames_refused` counter"
            );
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory(users: &str, access: &eventstream_config::Access) -> Directory {
        Directory::new(eventstream_config::parse_users(users, "users").unwrap(), access)
    }

    fn name(identity: Option<Arc<Identity>>) -> Option<String> {
        identity.map(|identity| identity.name().to_owned())
    }

    #[test]
    fn identifies_clients_by_token_or_certificate() {
        let token = Token::random().unwrap();
        let users = format!(
            "users:\n- {{name: a, token_sha256: '{}'}}\n- {{name: b, certificate: b.example}}\n",
            eventstream_config::hex_of(&token.hash())
        );
        let access = AccessControl::new(directory(&users, &eventstream_config::Access::default())).unwrap();
        let (credential, identity) = access.authenticate(token.as_str(), None).unwrap();
        assert_eq!(identity.name(), "a");
        let certificate = |names: &[&str]| Credential::Certificate(names.iter().map(ToString::to_string).collect());
        assert_eq!(name(access.identify(&certificate(&["x", "b.example"]))).as_deref(), Some("b"));
        assert_eq!(name(access.identify(&certificate(&["x"]))), None);
        assert_eq!(name(access.identify(&Credential::Nothing)), None);
        let (_, own) = access.authenticate(access.own_token().as_str(), None).unwrap();
        assert!(own.is_unlimited());

        let open = eventstream_config::Access { allow_anonymous: Some(true), ..eventstream_config::Access::default() };
        let version = access.version();
        access.reload(directory("users: []", &open));
        assert_ne!(access.version(), version);
        assert_eq!(name(access.identify(&credential)), None, "the token's user was removed");
        assert_eq!(name(access.identify(&Credential::Nothing)), None, "only a user admits anonymous clients");
        access.reload(directory("users: [{name: anonymous}]", &open));
        for unknown in [certificate(&["b.example"]), Credential::Nothing] {
            assert_eq!(name(access.identify(&unknown)).as_deref(), Some("anonymous"));
        }
    }

    #[test]
    fn limits_failed_attempts_per_address() {
        let token = Token::random().unwrap();
        let users = format!("users: [{{name: a, token_sha256: '{}'}}]", eventstream_config::hex_of(&token.hash()));
        let limited = eventstream_config::Access { max_auth_failures: 2, ..eventstream_config::Access::default() };
        let access = AccessControl::new(directory(&users, &limited)).unwrap();
        let [here, there] = [[127, 0, 0, 1], [127, 0, 0, 2]].map(|address| Some(IpAddr::from(address)));
        for _ in 0..2 {
            assert_eq!(access.authenticate("wrong", here).err(), Some(Denied::UnknownToken));
        }
        assert_eq!(access.authenticate(token.as_str(), here).err(), Some(Denied::TooManyFailures), "unread");
        assert!(access.authenticate(token.as_str(), there).is_ok());
        assert_eq!(access.counters().get(Counter::AUTH_FAILURES), 3);
    }
}
