//! Client authentication settings: the users file, and the policy for anonymous clients.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use eventstream_settings::{Boolean, nullable, range, settings};

use super::document::shown;
use super::kinds::FILE;
use super::{Config, Tls};

settings! {
    /// Client authentication settings for the TCP port and the admin port.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Access: Default, Serialize {
        /// File that lists users with their tokens or certificates and their permissions. Edit it with `eventstream
        /// user`. null turns authentication off, so that every client has full access.
        pub users_file: Option<PathBuf> => nullable(FILE);
        /// Whether unauthenticated clients have full access. null: only if there is no users_file, with a warning if
        /// the TCP port or admin port listens beyond loopback. true: always, but beyond loopback the admin port shows
        /// event data only with a users_file. false: never; without a users_file, the engine then refuses to listen
        /// beyond loopback.
        pub allow_anonymous: Option<bool> => nullable(Boolean);
        /// Time limit for a client to authenticate. Until it does, the engine uses at most about 6 KiB for it.
        // Long enough to survive a few lost packets on a slow link.
        pub auth_timeout as "auth_timeout_ms": Duration = Duration::from_secs(10) => range(100, 600_000, "ms");
        /// Maximum number of failed authentication attempts per minute from one address or IPv6 /64 network. Further
        /// attempts are rejected without being checked.
        // A client with a wrong token reconnects about ten times a minute, and several clients may share an address.
        pub max_auth_failures: u32 = 100 => range(0, 1_000_000, "attempts per minute, 0: unlimited");
    }
}

impl Access {
    /// Returns whether authentication is enabled.
    pub const fn is_on(&self) -> bool {
        self.users_file.is_some()
    }
}

pub(super) fn host_name(name: &str) -> Result<String, String> {
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Ok(name.to_owned());
    }
    Err(format!("`{}` is not a host name; write a name such as engine.example, without scheme or port", shown(name)))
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
