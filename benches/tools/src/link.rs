//! Queries the kernel for the sending interface's index, MAC address, driver and drop counters.
//!
//! These queries run only before and after a run. A generator counts the packets it submits, and only the interface
//! counters show how many the link then dropped.

use std::os::fd::AsRawFd;
use std::{fs, io, mem};

use rustix::net::{AddressFamily, SocketType, netdevice, socket};

/// A network interface in the current network namespace.
#[derive(Clone, Debug)]
pub struct Link {
    name: String,
    index: u32,
}

/// Cumulative transmit counters of an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCounters {
    pub sent: u64,
    /// Number of packets dropped. On veth, this already includes packets rejected by the peer's full ring
    /// (`tx_queue_*_xdp_xmit_errors` in `ethtool -S`), so do not add those.
    pub dropped: u64,
}

impl Link {
    pub fn find(name: &str) -> io::Result<Self> {
        let control = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
        let index = netdevice::name_to_index(&control, name)?;
        Ok(Self { name: name.to_owned(), index })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn index(&self) -> u32 {
        self.index
    }

    /// Returns the interface's MAC address.
    pub fn mac(&self) -> io::Result<[u8; 6]> {
        let mut request = self.request();
        self.ioctl(libc::SIOCGIFHWADDR as libc::Ioctl, &mut request)?;
        // SAFETY: SIOCGIFHWADDR succeeded, so the kernel initialized this union member. Any bit pattern is a valid
        // `sockaddr`.
        let address = unsafe { request.ifr_ifru.ifru_hwaddr };
        let mut mac = [0; 6];
        for (byte, raw) in mac.iter_mut().zip(address.sa_data) {
            *byte = u8::from_ne_bytes(raw.to_ne_bytes());
        }
        Ok(mac)
    }

    /// Returns the interface's MTU, in bytes.
    pub fn mtu(&self) -> io::Result<usize> {
        let mut request = self.request();
        self.ioctl(libc::SIOCGIFMTU as libc::Ioctl, &mut request)?;
        // SAFETY: SIOCGIFMTU succeeded, so the kernel initialized this union member. Any bit pattern is a valid
        // integer.
        let mtu = unsafe { request.ifr_ifru.ifru_mtu };
        Ok(usize::try_from(mtu).unwrap_or(0))
    }

    /// Returns the driver name, such as `veth`.
    pub fn driver(&self) -> io::Result<String> {
        let mut info = DriverInfo { command: ETHTOOL_GDRVINFO, driver: [0; 160], counts: [0; 8] };
        let mut request = self.request();
        request.ifr_ifru.ifru_data = (&raw mut info).cast();
        self.ioctl(SIOCETHTOOL as libc::Ioctl, &mut request)?;
        let name = &info.driver[..32];
        let end = name.iter().position(|byte| *byte == 0).unwrap_or(name.len());
        Ok(String::from_utf8_lossy(&name[..end]).into_owned())
    }

    /// Reads the counters from `/proc/thread-self/net/dev`. Unlike `/sys/class/net`, that file always reflects the
    /// caller's network namespace.
    pub fn counters(&self) -> io::Result<LinkCounters> {
        let table = fs::read_to_string("/proc/thread-self/net/dev")?;
        parse_counters(&table, &self.name)
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("interface {} no longer exists", self.name)))
    }

    fn request(&self) -> libc::ifreq {
        // SAFETY: `ifreq` contains only bytes, integers and a pointer, so all zeros is a valid value.
        let mut request: libc::ifreq = unsafe { mem::zeroed() };
        // Leave the last byte as the NUL terminator. `name_to_index` has already rejected longer names.
        for (target, byte) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(self.name.bytes()) {
            *target = byte as libc::c_char;
        }
        request
    }

    fn ioctl(&self, command: libc::Ioctl, request: &mut libc::ifreq) -> io::Result<()> {
        let control = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
        // SAFETY: Every command used here takes an `ifreq`. If the command uses the data pointer, it points to a
        // `DriverInfo` on the caller's stack, which outlives this call.
        let result = unsafe { libc::ioctl(control.as_raw_fd(), command, &raw mut *request) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }
}

const SIOCETHTOOL: u32 = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 3;

/// Mirrors `struct ethtool_drvinfo` in `linux/ethtool.h`.
#[repr(C)]
struct DriverInfo {
    command: u32,
    /// Five 32-byte strings: driver name, driver version, firmware version, bus and expansion ROM version.
    driver: [u8; 160],
    /// 12 reserved bytes, followed by five integers.
    counts: [u32; 8],
}

const _: () = assert!(mem::size_of::<DriverInfo>() == 196);

/// Parses an interface's line of `/proc/net/dev`. It has eight receive columns, followed by transmitted bytes, packets,
/// errors and drops.
fn parse_counters(table: &str, name: &str) -> Option<LinkCounters> {
    let columns = table.lines().find_map(|line| {
        let (interface, columns) = line.split_once(':')?;
        (interface.trim() == name).then_some(columns)
    })?;
    let column = |index: usize| columns.split_ascii_whitespace().nth(index)?.parse().ok();
    Some(LinkCounters { sent: column(9)?, dropped: column(11)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transmission_is_read_from_the_right_line_and_columns() {
        let table = "Inter-|   Receive                                                |  Transmit\n \
                     face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs drop\n    \
                     lo: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16\n \
                     lo2:101 102 103 104 105 106 107 108 109 110 111 112 113 114 115 116\n";
        assert_eq!(parse_counters(table, "lo"), Some(LinkCounters { sent: 10, dropped: 12 }));
        assert_eq!(parse_counters(table, "lo2"), Some(LinkCounters { sent: 110, dropped: 112 }));
        assert_eq!(parse_counters(table, "l"), None);
    }

    #[test]
    fn loopback_is_found_and_counted() {
        let link = Link::find("lo").unwrap();
        assert!(link.index() > 0);
        assert_eq!(link.mac().unwrap(), [0; 6]);
        link.counters().unwrap();
        assert!(Link::find("no-such-link").is_err());
    }
}
