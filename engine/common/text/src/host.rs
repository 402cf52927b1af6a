//! Checks the HTTP `Host` header. This protects loopback servers from DNS rebinding, in which a web page points its own
//! domain at 127.0.0.1.

use std::net::IpAddr;

/// Returns the name or address in a `Host` header, without the port or brackets.
pub fn name_in(host: &str) -> &str {
    match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    }
}

/// Returns whether a `Host` header is safe from DNS rebinding, because it is `localhost` or an IP address.
pub fn is_local(host: &str) -> bool {
    let name = name_in(host);
    // An empty host is allowed: HTTP/1.0 does not require one, and browsers always send it.
    host.is_empty() || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

/// Returns whether a request that arrived at `server` may have been relayed: it names another host, or has a header that
/// reverse proxies add. The local user who connected is then not the one who asks.
pub fn is_proxied(host: &str, server: IpAddr, has_header: impl Fn(&str) -> bool) -> bool {
    let is_other_address = name_in(host).parse::<IpAddr>().is_ok_and(|address| {
        let address = address.to_canonical();
        !(address.is_loopback() || address.is_unspecified() || address == server.to_canonical())
    });
    !is_local(host) || is_other_address || ["forwarded", "x-forwarded-for", "x-real-ip"].into_iter().any(has_header)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_host_is_proxied() {
        let server = IpAddr::from([192, 0, 2, 1]);
        for host in ["", "localhost:8080", "127.0.0.1:8080", "[::1]", "0.0.0.0:8080", "192.0.2.1:8080"] {
            assert!(!is_proxied(host, server, |_| false), "{host}");
            assert!(is_proxied(host, server, |name| name == "x-forwarded-for"), "{host}");
        }
        for host in ["events.example.org", "192.0.2.2", "[2001:db8::1]:443"] {
            assert!(is_proxied(host, server, |_| false), "{host}");
        }
    }

    #[test]
    fn local_names_are_addresses_or_localhost() {
        for (host, is_known) in [
            ("127.0.0.1:8090", true),
            ("localhost", true),
            ("[::1]:8090", true),
            ("", true),
            ("evil.example:8090", false),
            ("127.0.0.1.evil.example", false),
        ] {
            assert_eq!(is_local(host), is_known, "{host}");
        }
    }
}
