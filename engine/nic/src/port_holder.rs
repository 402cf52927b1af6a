//! Which process has a port that cannot be bound.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The protocol whose ports are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortKind {
    Udp,
    Tcp,
}

/// Column of the local address in `/proc/net/udp` and `/proc/net/tcp`, and that of the socket's inode.
const ADDRESS: usize = 1;
const INODE: usize = 9;

/// Names the process that keeps an address from being bound, for the end of a message; or says how it can be found.
pub fn port_holder(kind: PortKind, wanted: SocketAddr) -> String {
    holder_of(kind, wanted).unwrap_or_else(|| unnamed(kind, wanted.port()))
}

/// The same before anybody has tried to bind the address. `None`: it is free.
pub fn holder_of(kind: PortKind, wanted: SocketAddr) -> Option<String> {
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
    let port = wanted.port();
    let named = || process_with(&links).map(|process| format!("{process} has port {port}"));
    (!links.is_empty()).then(|| named().unwrap_or_else(|| unnamed(kind, port)))
}

fn unnamed(kind: PortKind, port: u16) -> String {
    let option = match kind {
        PortKind::Udp => "-lunp",
        PortKind::Tcp => "-ltnp",
    };
    format!("another process has port {port}; `ss {option} sport = :{port}` as root names it")
}

/// The inode of a socket whose address and the wanted one exclude each other.
fn conflicting(line: &str, wanted: SocketAddr) -> Option<&str> {
    let mut columns = line.split_ascii_whitespace();
    let (address, port) = columns.nth(ADDRESS)?.split_once(':')?;
    let (address, port) = (parse_address(address)?, u16::from_str_radix(port, 16).ok()?);
    let excludes = address.is_unspecified() || wanted.ip().is_unspecified() || address == wanted.ip().to_canonical();
    // A connection that waits for its end has no inode, and keeps nobody away.
    let inode = (port == wanted.port() && excludes).then(|| columns.nth(INODE - ADDRESS - 1)).flatten();
    inode.filter(|inode| *inode != "0")
}

/// Words of four bytes, each written as a number of this machine's byte order.
fn parse_address(text: &str) -> Option<IpAddr> {
    let word = |at: usize| Some(u32::from_str_radix(text.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    if text.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let words = [word(0)?, word(8)?, word(16)?, word(24)?];
    let bytes: [u8; 16] = words.concat().try_into().ok()?;
    Some(IpAddr::from(Ipv6Addr::from(bytes)).to_canonical())
}

/// The first process that has one of these open. Only those of this user can be looked into, by root all.
fn process_with(links: &[String]) -> Option<String> {
    let is_process =
        |entry: &fs::DirEntry| entry.file_name().to_string_lossy().bytes().all(|byte| byte.is_ascii_digit());
    let has_one = |process: &fs::DirEntry| {
        let files = fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten();
        let mut targets = files.filter_map(|file| fs::read_link(file.path()).ok());
        targets.any(|target| links.iter().any(|link| target.as_os_str() == link.as_str()))
    };
    let process = fs::read_dir("/proc").ok()?.flatten().filter(is_process).find(has_one)?;
    let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
    Some(format!("{} (process {})", name.trim(), process.file_name().to_string_lossy()))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_process_that_has_the_port_is_named() {
        let own = format!("(process {}) has port ", std::process::id());
        let any = |port| SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port);
        // No socket is bound to port 0.
        let nobody = port_holder(PortKind::Udp, any(0));
        assert!(nobody.contains("`ss -lunp sport = :0`"), "{nobody}");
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
