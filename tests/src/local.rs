//! Configurations for in-process engines.

use eventstream_config::Config;

/// Returns a configuration with ephemeral loopback ports, plus the sections in `more`.
pub fn config(more: &str) -> Config {
    const LOCAL: &str = "listen: {udp_address: 127.0.0.1, udp_port: 0, tcp_address: 127.0.0.1, tcp_port: 0}
admin: {enabled: false}
";
    parse(&format!("{LOCAL}{more}\n"))
}

pub fn parse(text: &str) -> Config {
    Config::parse(text, "test").unwrap_or_else(|errors| panic!("{errors}"))
}
