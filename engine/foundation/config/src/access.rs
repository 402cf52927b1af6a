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
        /// user`. null turns authentication off, so that only clients on this host are served.
        pub users_file: Option<PathBuf> => nullable(FILE);
        /// Whether an engine without a users_file gives every client full access. null: any local account may publish
        /// over TCP, but only root, the engine's user and its bridges, and members of the engine's group or of
        /// eventstream-readers may read events or use the gateway's `serve`. Other hosts get only totals and health.
        /// true: any client may publish and read, but the admin port still shows other hosts no event data. With a
        /// users_file, true has no effect, and fails `eventstream check`. false: like null, but the engine refuses to
        /// listen beyond loopback without a users_file, and ignores the user `anonymous` with one.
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

    /// Returns whether every client has full access.
    pub fn is_open(&self) -> bool {
        self.allow_anonymous == Some(true) && !self.is_on()
    }

    /// Returns whether `allow_anonymous` asks for access that the users file does not give.
    pub fn ignores_allow_anonymous(&self) -> bool {
        self.allow_anonymous == Some(true) && self.is_on()
    }

    /// Returns whether a reload can apply `new`. Without users, the engine checks each client only once, so it cannot
    /// withdraw anonymous access.
    pub(super) fn can_become(&self, new: &Self) -> bool {
        self.is_on() == new.is_on() && (new.is_open() || !self.is_open())
    }
}

pub(super) fn host_name(name: &str) -> Result<String, String> {
    if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Ok(name.to_owned());
    }
    Err(format!("`{}` is not a host name; write a name such as engine.example, without scheme or port", shown(name)))
}

impl Config {
    /// Returns the keys of the ports that listen on a network, but refuse its clients: they have no users, require no
    /// client certificates, and are not open to anonymous clients.
    pub fn local_only_ports(&self) -> Vec<&'static str> {
        let Self { listen, tcp, admin, tls, access, .. } = self;
        if access.is_on() || access.is_open() {
            return Vec::new();
        }
        let ports = [
            ("listen.tcp_address", tcp.enabled, listen.tcp_address, tls),
            ("admin.address", admin.enabled, admin.address, &admin.tls),
        ];
        let is_local_only = |(_, is_enabled, address, tls): &(_, bool, IpAddr, &Tls)| {
            *is_enabled && !address.to_canonical().is_loopback() && tls.client_ca_file.is_none()
        };
        ports.into_iter().filter(is_local_only).map(|(key, ..)| key).collect()
    }

    /// Returns a message for each setting that is meant to admit clients, but does not.
    pub fn ineffective_access(&self) -> Vec<String> {
        if self.access.ignores_allow_anonymous() {
            return vec![format!(
                "{} has no effect, because there are users. Remove it. To admit clients without a token, add the user \
                 `anonymous` with the permissions that they need; see docs/access.md",
                self.places.of("access.allow_anonymous")
            )];
        }
        let message = |key| {
            format!(
                "{} is not a loopback address, but without users, other hosts can neither publish nor read events, \
                 except through a TCP forwarder on this host, which passes its own permissions to them. Set \
                 access.users_file, or require client certificates. To admit every host, set \
                 `access.allow_anonymous: true`",
                self.places.of(key)
            )
        };
        self.local_only_ports().into_iter().map(message).collect()
    }
}
