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

#[cfg(test)]
mod tests {
    use super::*;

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
