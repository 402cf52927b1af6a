//! The names of descriptors. Different releases exchange them, so their format must not change.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use eventstream_nic::Channel;

/// The purpose of a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Udp,
    UdpInput,
    Multicast,
    Tcp,
    TcpInput,
    Connections,
    Admin,
    Cluster,
    Control,
    EventSpool,
    LetterSpool,
    Unhandled,
    XdpLink,
    State,
}

const ROLES: [(Role, &str); 14] = [
    (Role::Udp, "udp"),
    (Role::UdpInput, "udp-input"),
    (Role::Multicast, "multicast"),
    (Role::Tcp, "tcp"),
    (Role::TcpInput, "tcp-input"),
    (Role::Connections, "connections"),
    (Role::Admin, "admin"),
    (Role::Cluster, "cluster"),
    (Role::Control, "control"),
    (Role::EventSpool, "event-spool"),
    (Role::LetterSpool, "letter-spool"),
    (Role::Unhandled, "unhandled"),
    (Role::XdpLink, "xdp-link"),
    (Role::State, "state"),
];

impl Role {
    pub const fn is_unicast_udp(self) -> bool {
        matches!(self, Self::Udp | Self::UdpInput)
    }

    pub const fn is_udp(self) -> bool {
        self.is_unicast_udp() || matches!(self, Self::Multicast)
    }

    pub const fn is_tcp(self) -> bool {
        matches!(self, Self::Tcp | Self::TcpInput | Self::Admin | Self::Cluster)
    }
}

/// The name of a descriptor, such as `udp-input,10.0.0.1,514,0`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub role: Role,
    /// The configured address, and the bound port.
    pub address: SocketAddr,
    /// The socket's position among those that share its port, or the interface of a multicast channel.
    pub index: u32,
    /// The source of a multicast channel.
    source: Option<IpAddr>,
}

impl Name {
    pub const fn socket(role: Role, address: SocketAddr, index: u32) -> Self {
        Self { role, address, index, source: None }
    }

    pub const fn channel(Channel { port, group, source }: Channel, interface_index: u32) -> Self {
        Self { role: Role::Multicast, address: SocketAddr::new(group, port), index: interface_index, source }
    }

    /// Returns the name of a descriptor that exists once and has no port.
    pub const fn only(role: Role) -> Self {
        Self::socket(role, SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0), 0)
    }

    /// Returns the name of an XDP link. A bond has one for each member.
    pub const fn xdp_link(index: u32) -> Self {
        Self { index, ..Self::only(Role::XdpLink) }
    }

    /// Returns whether this socket is bound to `port`, with the protocol of `role`.
    pub fn is_on_port(&self, role: Role, port: u16) -> bool {
        self.address.port() == port && (self.role.is_udp(), self.role.is_tcp()) == (role.is_udp(), role.is_tcp())
    }

    /// Returns whether this socket can be used where `role` is configured on `address`. Port 0 keeps the role's port.
    pub fn matches(&self, role: Role, address: SocketAddr) -> bool {
        let has_port = if address.port() == 0 { self.role == role } else { self.is_on_port(role, address.port()) };
        has_port && self.role != Role::Multicast && self.address.ip() == address.ip()
    }

    /// Returns whether both are multicast sockets that can receive the same datagram.
    pub fn overlaps(&self, other: &Self) -> bool {
        (self.role, other.role) == (Role::Multicast, Role::Multicast)
            && (self.address, self.index) == (other.address, other.index)
            && self.source.zip(other.source).is_none_or(|(own, other)| own == other)
    }

    /// Returns `None` for a name that this release does not know.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.replace('_', ":");
        let mut fields = text.split(',');
        let role = fields.next()?;
        Some(Self {
            role: ROLES.into_iter().find(|(_, name)| *name == role)?.0,
            address: SocketAddr::new(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?),
            index: fields.next()?.parse().ok()?,
            source: fields.next().map(str::parse).transpose().ok()?,
        })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = ROLES.into_iter().find(|(role, _)| *role == self.role).map_or("", |(_, name)| name);
        let source = self.source.map(|source| format!(",{source}")).unwrap_or_default();
        let text = format!("{role},{},{},{}{source}", self.address.ip(), self.address.port(), self.index);
        // systemd separates names with colons.
        f.write_str(&text.replace(':', "_"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable() {
        let channel = Channel { port: 5000, group: "ff3e::1".parse().unwrap(), source: "fd00::2".parse().ok() };
        for (name, text) in [
            (Name::socket(Role::UdpInput, "[::]:514".parse().unwrap(), 1), "udp-input,__,514,1"),
            (Name::channel(channel, 3), "multicast,ff3e__1,5000,3,fd00__2"),
            (Name::xdp_link(0), "xdp-link,0.0.0.0,0,0"),
        ] {
            assert_eq!((name.to_string().as_str(), Name::parse(text)), (text, Some(name)));
        }
        assert_eq!(["", "stored", "quic,__,443,0", "udp,__,70000,0"].map(Name::parse), [None; 4]);
    }
}
