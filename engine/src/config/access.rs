//! Client authentication settings: the users file, and the policy for anonymous clients.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::document::{Value, shown};
use super::limit::range;
use super::millis;
use super::reader::Section;
use super::tls::file;
use super::{Config, Tls};

/// Client authentication settings for the TCP port and the admin port.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Access {
    /// The file that lists users, with their credentials and permissions. `None` disables authentication, so every
    /// client has full access.
    #[serde(serialize_with = "super::path")]
    pub users_file: Option<PathBuf>,
    /// Whether unauthenticated clients have full access. If `None`, they have full access only when there is no users
    /// file.
    pub allow_anonymous: Option<bool>,
    /// Time allowed for a client to authenticate.
    #[serde(rename = "auth_timeout_ms", serialize_with = "millis")]
    pub auth_timeout: Duration,
    /// Maximum number of failed attempts per address per minute. 0 means unlimited.
    pub max_auth_failures: u32,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            users_file: None,
            allow_anonymous: None,
            // Long enough to survive a few lost packets on a slow link.
            auth_timeout: Duration::from_secs(10),
            // A client with a wrong token reconnects about ten times a minute, and several clients may share an
            // address.
            max_auth_failures: 100,
        }
    }
}

impl Access {
    pub(super) fn read(s: &mut Section<'_, '_>) -> Self {
        let d = Self::default();
        Self {
            users_file: s.optional_text("users_file", "an absolute path", file),
            allow_anonymous: s.value(
                "allow_anonymous",
                None,
                || "null | true | false".to_owned(),
                |value| match value {
                    Value::Null => Ok(None),
                    other => other.boolean().map(Some).ok_or(format!("expected null | true | false, found {other}")),
                },
            ),
            auth_timeout: s.millis("auth_timeout_ms", range(100, 600_000, "ms"), d.auth_timeout),
            max_auth_failures: s.integer(
                "max_auth_failures",
                range(0, 1_000_000, "attempts per minute, 0: unlimited"),
                d.max_auth_failures,
            ),
        }
    }

    /// Returns whether authentication is enabled.
    pub const fn is_on(&self) -> bool {
        self.users_file.is_some()
    }
}

/// Reads `admin.hosts`.
pub(super) fn read_hosts(s: &mut Section<'_, '_>) -> Vec<String> {
    let hosts = s.list("hosts", 64, "host names", |item| {
        let name = item.text()?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_allowed) {
            item.error(format!(
                "`{}` is not a host name; write a name such as engine.example, without scheme or port",
                shown(name)
            ));
        }
        Some(name.to_owned())
    });
    hosts.unwrap_or_default()
}

/// A port that other hosts can reach without authentication.
pub(super) struct OpenPort {
    pub key: &'static str,
    pub address: IpAddr,
    /// A description of what the port's clients can do, for use in messages.
    pub clients_may: &'static str,
}

impl Config {
    /// Returns the ports that other hosts can use without authentication. UDP and input ports are excluded, because
    /// their senders cannot authenticate as users.
    pub(super) fn open_ports(&self) -> Vec<OpenPort> {
        if self.access.is_on() {
            return Vec::new();
        }
        let Self { listen, tcp, admin, tls, .. } = self;
        // Requiring a client certificate counts as authentication.
        let asks = |tls: &Tls| tls.client_ca_file.is_some();
        let ports = [
            (
                tcp.enabled && !asks(tls),
                "listen.tcp_address",
                listen.tcp_address,
                "publish and subscribe to everything",
            ),
            (admin.enabled && !asks(&admin.tls), "admin.address", admin.address, "read metrics and reports"),
        ];
        let is_open =
            |(is_served, _, address, _): &(bool, _, IpAddr, _)| *is_served && !address.to_canonical().is_loopback();
        let open = |(_, key, address, clients_may)| OpenPort { key, address, clients_may };
        ports.into_iter().filter(is_open).map(open).collect()
    }
}
