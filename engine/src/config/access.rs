//! Identities of clients: the file of users, and what holds for clients without an identity.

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
    /// Users with their tokens or certificates, and their rights. `None`: there are no identities, and every client may do everything.
    #[serde(serialize_with = "super::path")]
    pub users_file: Option<PathBuf>,
    /// Whether clients without an identity may do everything. `None`: only where there are no identities.
    pub allow_anonymous: Option<bool>,
    /// How long a client may take until it has authenticated.
    #[serde(rename = "auth_timeout_ms", serialize_with = "millis")]
    pub auth_timeout: Duration,
    /// Failed attempts that an address has within a minute; 0: any number.
    pub max_auth_failures: u32,
}

impl Default for Access {
    fn default() -> Self {
        Self {
            users_file: None,
            allow_anonymous: None,
            // Long enough for a few lost packets on a slow line.
            auth_timeout: Duration::from_secs(10),
            // A client with a wrong token reconnects some ten times a minute; several may share an address.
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
                range(0, 1_000_000, "attempts a minute, 0: any number"),
                d.max_auth_failures,
            ),
        }
    }

    /// Whether clients have identities.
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
            item.error(format!("`{}` is not a host name such as engine.example, without scheme or port", shown(name)));
        }
        Some(name.to_owned())
    });
    hosts.unwrap_or_default()
}

/// A port that clients beyond this host reach, where they need no identity.
pub(super) struct OpenPort {
    pub key: &'static str,
    pub address: IpAddr,
    /// What its clients may do.
    pub clients_may: &'static str,
}

impl Config {
    /// Ports that are open to everybody. UDP and inputs are not among them: what sends there cannot show an identity.
    pub(super) fn open_ports(&self) -> Vec<OpenPort> {
        if self.access.is_on() {
            return Vec::new();
        }
        let Self { listen, tcp, admin, tls, .. } = self;
        // Clients that show a certificate are known.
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
