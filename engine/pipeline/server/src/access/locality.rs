//! Establishes from the kernel's evidence whether a client runs on this host, and under which account.
//!
//! In a user namespace, as in a rootless container, the kernel shows less. The port forwarder connects from the
//! container's own address, and all accounts outside the namespace share one user id.

use std::net::SocketAddr;
use std::{fs, io};

use eventstream_nic::{TcpSocket, is_own_address};

/// The kernel's default for the id of an account that a user namespace does not map.
const OVERFLOW_UID: u32 = 65_534;

/// A client's TCP connection to the engine, or to a gateway in front of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct Route {
    pub client: SocketAddr,
    pub server: SocketAddr,
    /// Whether the client is a reverse proxy, whose own clients are unknown.
    #[serde(default)]
    pub proxied: bool,
}

impl Route {
    /// Returns the route of an accepted socket. A client that has already reset it has an unspecified address.
    pub fn of(socket: impl std::os::fd::AsFd) -> Self {
        let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
        let address = |found: Option<_>| found.and_then(|found| SocketAddr::try_from(found).ok()).unwrap_or(unknown);
        let client = address(rustix::net::getpeername(&socket).ok().flatten());
        Self { client, server: address(rustix::net::getsockname(&socket).ok()), proxied: false }
    }
}

/// The engine's view of its host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Host {
    /// The id of all unmapped accounts, if the engine runs in a user namespace.
    overflow_uid: Option<u32>,
}

impl Host {
    pub fn of_this_process() -> Self {
        // The initial namespace maps every id to itself. A kernel without the file has no other namespaces.
        let is_initial = |map: String| map.split_whitespace().eq(["0", "0", "4294967295"]);
        let is_in_namespace = !fs::read_to_string("/proc/self/uid_map").map_or(true, is_initial);
        let configured = fs::read_to_string("/proc/sys/kernel/overflowuid").ok().and_then(|it| it.trim().parse().ok());
        Self { overflow_uid: is_in_namespace.then_some(configured.unwrap_or(OVERFLOW_UID)) }
    }

    pub fn is_user_namespace(self) -> bool {
        self.overflow_uid.is_some()
    }

    /// Returns whether the client runs on this host. Never waits.
    pub fn has_client(self, route: &Route) -> bool {
        let [client, server] = [route.client, route.server].map(|end| end.ip().to_canonical());
        if client.is_loopback() {
            // Only a forwarder chooses a loopback source for another address, as Istio's sidecar does.
            return server.is_loopback();
        }
        // A handshake from one of the host's own addresses cannot complete from elsewhere.
        !self.is_user_namespace() && !client.is_unspecified() && (client == server || is_own_address(client))
    }

    /// Returns the account of a local client, if one query shows it. Never waits.
    pub fn evident_account(self, route: &Route) -> Option<u32> {
        let uid = TcpSocket::query(route.client, route.server).ok()?.uid;
        (Some(uid) != self.overflow_uid).then_some(uid)
    }

    /// Returns the account of a local client. It may read all of the host's sockets and processes.
    pub fn account(self, route: &Route) -> io::Result<u32> {
        let socket =
            TcpSocket::query(route.client, route.server).or_else(|_| TcpSocket::search(route.client, route.server))?;
        if Some(socket.uid) == self.overflow_uid && !socket.is_held_by_own_user() {
            return Err(io::Error::other("the account is outside the engine's user namespace"));
        }
        Ok(socket.uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_namespace_has_only_loopback_clients() {
        // No host has 192.0.2.0/24, so only an address that the client has connected to is known to be local.
        for (client, server, on_the_host, in_a_namespace) in [
            ("127.0.0.1", "127.0.0.2", true, true),
            ("::ffff:127.0.0.1", "::ffff:127.0.0.1", true, true),
            ("::1", "::1", true, true),
            ("192.0.2.1", "192.0.2.1", true, false),
            ("192.0.2.99", "192.0.2.1", false, false),
            ("192.0.2.99", "127.0.0.1", false, false),
            ("127.0.0.6", "192.0.2.1", false, false),
            ("0.0.0.0", "0.0.0.0", false, false),
        ] {
            let [client, server] = [client, server].map(|address| SocketAddr::new(address.parse().unwrap(), 1));
            let route = Route { client, server, proxied: false };
            let is_local = [None, Some(OVERFLOW_UID)].map(|overflow_uid| Host { overflow_uid }.has_client(&route));
            assert_eq!(is_local, [on_the_host, in_a_namespace], "{route:?}");
        }
    }
}
