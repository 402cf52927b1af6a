//! Finds the process that is using a port, to explain a failed bind.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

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
    let (links, port) = (conflicting_sockets(kind, wanted), wanted.port());
    let named = || process_with(&links).map(|(name, pid)| format!("{name} (process {pid}) is using port {port}"));
    (!links.is_empty()).then(|| named().unwrap_or_else(|| unnamed(kind, port)))
}

/// Returns the name of the process that is using an address, if there is one and it can be identified.
pub fn holder_name(kind: PortKind, wanted: SocketAddr) -> Option<String> {
    let links = Some(conflicting_sockets(kind, wanted)).filter(|links| !links.is_empty())?;
    process_with(&links).map(|(name, _)| name)
}

/// Returns the sockets that conflict with an address, as the links in `/proc/PID/fd` name them.
fn conflicting_sockets(kind: PortKind, wanted: SocketAddr) -> Vec<String> {
    let tables = match kind {
        PortKind::Udp => ["udp", "udp6"],
        PortKind::Tcp => ["tcp", "tcp6"],
    };
    let mut links = Vec::new();
    for table in tables {
        let table = fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
        links.extend(
            table.lines().filter_map(|line| conflicting(line, wanted)).map(|inode| format!("socket:[{inode}]")),
        );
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

/// Returns the inode of the socket in this line, if its address conflicts with `wanted`.
fn conflicting(line: &str, wanted: SocketAddr) -> Option<&str> {
    let mut columns = line.split_ascii_whitespace();
    let (address, port) = columns.nth(ADDRESS)?.split_once(':')?;
    let (address, port) = (parse_address(address)?, u16::from_str_radix(port, 16).ok()?);
    let excludes = address.is_unspecified() || wanted.ip().is_unspecified() || address == wanted.ip().to_canonical();
    // A connection in TIME_WAIT has no inode, and does not prevent a bind.
    let inode = (port == wanted.port() && excludes).then(|| columns.nth(INODE - ADDRESS - 1)).flatten();
    inode.filter(|inode| *inode != "0")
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

/// Returns the name and id of a process that has one of these sockets. Only root can inspect other users' processes.
fn process_with(links: &[String]) -> Option<(String, String)> {
    let is_process =
        |entry: &fs::DirEntry| entry.file_name().to_string_lossy().bytes().all(|byte| byte.is_ascii_digit());
    let has_one = |process: &fs::DirEntry| {
        let files = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        let mut targets = files.filter_map(|file| fs::read_link(file.path()).ok());
        targets.any(|target| links.iter().any(|link| target.as_os_str() == link.as_str()))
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
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let holder = port_holder(PortKind::Tcp, tcp.local_addr().unwrap());
        assert!(holder.contains(&own), "{holder}");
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
