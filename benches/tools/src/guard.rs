//! Restricts load to loopback and to the address ranges reserved for benchmarks and private networks.
//!
//! Sending load to the wrong address amounts to a denial-of-service attack, so every generator checks its destination
//! here. Other networks require an explicit command-line flag.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

/// Error for a destination outside the allowed ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refused(pub IpAddr);

impl fmt::Display for Refused {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "--dst {}: load can only be sent to loopback, 198.18.0.0/15 and fc00::/7; if you own the destination \
             network, add --i-own-this-network",
            self.0
        )
    }
}

impl std::error::Error for Refused {}

/// Accepts only loopback, 198.18.0.0/15 (benchmarking, RFC 2544) and fc00::/7 (unique local, RFC 4193).
pub fn check_destination(address: IpAddr) -> Result<(), Refused> {
    // Treat an IPv4-mapped IPv6 address as the IPv4 address that it reaches.
    let is_allowed = match address.to_canonical() {
        IpAddr::V4(v4) => v4.is_loopback() || is_benchmark(v4),
        IpAddr::V6(v6) => v6.is_loopback() || v6.is_unique_local(),
    };
    if is_allowed { Ok(()) } else { Err(Refused(address)) }
}

fn is_benchmark(address: Ipv4Addr) -> bool {
    let [first, second, ..] = address.octets();
    first == 198 && second & 0xfe == 18
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_test_networks_pass() {
        let allowed = [
            "127.0.0.1",
            "127.255.0.9",
            "198.18.0.0",
            "198.19.255.255",
            "::1",
            "fc00::1",
            "fdff::1",
            "::ffff:127.0.0.1",
            "::ffff:198.18.1.1",
        ];
        let refused = [
            "126.0.0.1",
            "198.17.255.255",
            "198.20.0.0",
            "10.0.0.1",
            "192.168.1.1",
            "8.8.8.8",
            "0.0.0.0",
            "255.255.255.255",
            "224.0.0.1",
            "::",
            "fe80::1",
            "2001:db8::1",
            "ff02::1",
            "::ffff:8.8.8.8",
            "fb00::1",
        ];
        for address in allowed {
            assert_eq!(check_destination(address.parse().unwrap()), Ok(()), "{address}");
        }
        for address in refused {
            let address = address.parse().unwrap();
            assert_eq!(check_destination(address), Err(Refused(address)));
        }
    }
}
