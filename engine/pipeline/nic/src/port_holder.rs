//! Finds the process that is using a port, to explain a failed bind or missing datagrams.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

/// The transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    Udp,
    Tcp,
}

/// Columns of the local address and the socket's inode in `/proc/net/udp` and `/proc/net/tcp`.
const ADDRESS: usize = 1;
const INODE: usize = 9;

/// Returns text for an error message that names the process using an address. If the process cannot be identified, the
/// text explains how to find it.
pub fn port_holder(kind: PortKind, wanted: SocketAddr) -> String {
    holder_of(kind, wanted).unwrap_or_else(|| unnamed(kind, wanted.port()))
}

/// Like [`port_holder`], but for checking an address before binding it. Returns `None` if the address is free.
pub fn holder_of(kind: PortKind, wanted: SocketAddr) -> Option<String> {
    describe_holder(kind, wanted.port(), &conflicting_sockets(kind, wanted))
}

/// Describes another process that can receive the datagrams for `own`, on which this one has `own_count` sockets.
pub fn udp_rival(own: SocketAddr, own_count: usize) -> Option<String> {
    let mut links = sockets_on(PortKind::Udp, own.port(), |other| competes(own.ip().to_canonical(), other));
    // Listing the open files is slow if there are many connections.
    if links.len() <= own_count {
        return None;
    }
    for file in open_files(Path::new("/proc/self")) {
        links.retain(|link| file.as_os_str() != link.as_str());
    }
    describe_holder(PortKind::Udp, own.port(), &links)
}

/// Returns whether a socket on `other` can take unicast datagrams from one on `own`. The more specific address wins.
fn competes(own: IpAddr, other: IpAddr) -> bool {
    !other.is_multicast() && (other == own || own.is_unspecified() && (own.is_ipv6() || other.is_ipv4()))
}

fn describe_holder(kind: PortKind, port: u16, links: &[String]) -> Option<String> {
    let named = || process_with(links).map(|(name, pid)| format!("{name} (process {pid}) is using port {port}"));
    (!links.is_empty()).then(|| named().unwrap_or_else(|| unnamed(kind, port)))
}

/// Returns the name of the process that is using an address, if there is one and it can be identified.
pub fn holder_name(kind: PortKind, wanted: SocketAddr) -> Option<String> {
    let links = Some(conflicting_sockets(kind, wanted)).filter(|links| !links.is_empty())?;
    process_with(&links).map(|(name, _)| name)
}

fn conflicting_sockets(kind: PortKind, wanted: SocketAddr) -> Vec<String> {
    sockets_on(kind, wanted.port(), |address| {
        address.is_unspecified() || wanted.ip().is_unspecified() || address == wanted.ip().to_canonical()
    })
}

/// Returns a port's sockets on the selected addresses, as the links in `/proc/PID/fd` name them.
fn sockets_on(kind: PortKind, port: u16, is_selected: impl Fn(IpAddr) -> bool) -> Vec<String> {
    let tables = match kind {
        PortKind::Udp => ["udp", "udp6"],
        PortKind::Tcp => ["tcp", "tcp6"],
    };
    let mut links = Vec::new();
    for table in tables {
        let table = fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
        let sockets = table.lines().filter_map(parse_socket);
        let selected = sockets.filter(|(address, _)| address.port() == port && is_selected(address.ip()));
        links.extend(selected.map(|(_, inode)| format!("socket:[{inode}]")));
    }
    links
}

fn unnamed(kind: PortKind, port: u16) -> String {
    let option = match kind {
        PortKind::Udp => "-lunp",
        PortKind::Tcp => "-ltnp",
    };
    format!("another process is using port {port}; run `ss {option} sport = :{port}` as root to identify it")
}

/// Returns the local address and the inode of the socket in this line.
fn parse_socket(line: &str) -> Option<(SocketAddr, &str)> {
    let mut columns = line.split_ascii_whitespace();
    let (address, port) = columns.nth(ADDRESS)?.split_once(':')?;
    let address = SocketAddr::new(parse_address(address)?, u16::from_str_radix(port, 16).ok()?);
    // A connection in TIME_WAIT has no inode, and does not prevent a bind.
    Some((address, columns.nth(INODE - ADDRESS - 1).filter(|inode| *inode != "0")?))
}

/// Parses an address from /proc/net, which prints each 32-bit word as hex in native byte order.
fn parse_address(text: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(text.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    if text.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let words = [word(0)?, word(8)?, word(16)?, word(24)?];
    let bytes: [u8; 16] = words.concat().try_into().ok()?;
    Some(IpAddr::from(Ipv6Addr::from(bytes)).to_canonical())
}

fn open_files(process: &Path) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    files.filter_map(|file| fs::read_link(file.path()).ok())
}

/// Returns the name and id of a process that has one of these sockets. Only root can inspect other users' processes.
fn process_with(links: &[String]) -> Option<(String, String)> {
    let is_process =
        |entry: &fs::DirEntry| entry.file_name().to_string_lossy().bytes().all(|byte| byte.is_ascii_digit());
    let has_one = |process: &fs::DirEntry| {
        open_files(&process.path()).any(|target| links.iter().any(|link| target.as_os_str() == link.as_str()))
    };
    // systemd keeps a copy of each socket that a service has stored, so the service itself takes precedence.
    let holders = fs::read_dir("/proc").ok()?.flatten().filter(is_process).filter(has_one);
    let process = holders.take(2).min_by_key(|process| process.file_name() == "1")?;
    let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
    Some((name.trim().to_owned(), process.file_name().to_string_lossy().into_owned()))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_process_using_the_port_is_named() {
        let own = format!("(process {}) is using port ", std::process::id());
        let any = |port| SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port);
        // No socket is bound to port 0.
        let unknown = port_holder(PortKind::Udp, any(0));
        assert!(unknown.contains("`ss -lunp sport = :0`"), "{unknown}");
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = udp.local_addr().unwrap();
        for wanted in [address, any(address.port())] {
            let holder = port_holder(PortKind::Udp, wanted);
            assert!(holder.contains(&own), "{holder}");
        }
        let elsewhere = port_holder(PortKind::Udp, SocketAddr::new("127.0.0.2".parse().unwrap(), address.port()));
        assert!(!elsewhere.contains(&own), "{elsewhere}");
        assert_eq!(udp_rival(address, 0), None, "the socket is this process's own");
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let holder = port_holder(PortKind::Tcp, tcp.local_addr().unwrap());
        assert!(holder.contains(&own), "{holder}");
    }

    #[test]
    fn only_an_equal_or_more_specific_address_takes_datagrams() {
        let addresses = ["::", "::1", "0.0.0.0", "127.0.0.1", "239.0.0.1"];
        let rivals = |own: &str| {
            Vec::from_iter(addresses.into_iter().filter(|it| competes(own.parse().unwrap(), it.parse().unwrap())))
        };
        assert_eq!(rivals("::"), addresses[..4]);
        assert_eq!(rivals("0.0.0.0"), ["0.0.0.0", "127.0.0.1"]);
        assert_eq!(rivals("127.0.0.1"), ["127.0.0.1"]);
    }

    #[test]
    fn addresses_are_read_as_the_kernel_writes_them() {
        #[cfg(target_endian = "little")]
        for (text, address) in [
            ("0100007F", "127.0.0.1"),
            ("00000000000000000000000001000000", "::1"),
            ("0000000000000000FFFF00000100007F", "127.0.0.1"),
        ] {
            assert_eq!(parse_address(text), Some(address.parse().unwrap()));
        }
        assert_eq!(parse_address("0100"), None);
    }
}
