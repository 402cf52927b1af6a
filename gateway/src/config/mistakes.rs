//! Detects settings that parse correctly but cannot work.
//!
//! `--check-config` reports them as errors. At startup they are only warnings, because the rest of the configuration
//! still works.

use super::{Config, ServeConfig};

impl Config {
    pub fn mistakes(&self) -> Vec<String> {
        let mut mistakes = Vec::new();
        for bridge in self.bridges.iter().filter(|bridge| bridge.origin.error.is_none()) {
            let stream = bridge.stream.as_ref().filter(|name| name.is_empty() || name.contains([' ', '/']));
            let stream = stream.map(|name| format!("stream: {name:?} is not a valid stream name"));
            let target = bridge.target.destination().mistake.map(|mistake| format!("target.{mistake}"));
            mistakes.extend(stream.into_iter().chain(target).map(|text| format!("bridge {}: {text}", bridge.name)));
        }
        mistakes
    }
}

impl ServeConfig {
    pub fn mistakes(&self) -> Vec<String> {
        let origin = |origin: &String| {
            let rule = origin_mistake(origin)?;
            Some(format!("origins: `{}` can never match: {rule}", eventstream_text::yaml::shown(origin)))
        };
        let address = self.listen.address;
        let is_shared = address.port() != 0 && self.status.as_ref().is_some_and(|status| status.address == address);
        let status =
            is_shared.then(|| format!("status.address: {address} is already used by listen.address; use another port"));
        self.origins.iter().filter_map(origin).chain(status).collect()
    }
}

/// Returns an error message if a browser could never send this origin (RFC 6454, section 6.2).
fn origin_mistake(origin: &str) -> Option<&'static str> {
    let (scheme, authority) = origin.split_once("://")?;
    let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((host, port)) => (host, Some(port)),
        None => (authority, None),
    };
    let is_host_byte = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-._[]:".contains(&byte);
    if host.contains('*') {
        Some("wildcards are not supported; list each origin, or use `*` alone")
    } else if host.is_empty() || !host.bytes().all(is_host_byte) {
        Some("specify only the host (in lowercase ASCII) and, optionally, a port")
    } else if port == Some(if scheme == "https" { "443" } else { "80" }) {
        Some("browsers omit the default port, so remove it")
    } else {
        port.filter(|port| port.parse::<u16>().is_err()).map(|_| "the port is not a number from 0 to 65535")
    }
}

#[cfg(test)]
mod tests {
    use super::super::target::is_table_name;
    use super::*;

    #[test]
    fn unusual_but_valid_names_are_not_mistakes() {
        for name in ["events", "db.logs.events", "logs.My Events", "my-events"] {
            assert!(is_table_name(name), "{name}");
        }
        for origin in ["*", "http://[::1]", "http://[::1]:3000", "http://a.example:443", "https://xn--a.example"] {
            assert_eq!(origin_mistake(origin), None, "{origin}");
        }
    }
}
