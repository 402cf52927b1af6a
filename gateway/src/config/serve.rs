//! Configuration for `serve`: the engine, the listen address and the request limits.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_client::{Endpoint, Error};
use eventstream_tls::{FileError, Identity};
use serde::Deserialize;
use tokio_rustls::rustls::ClientConfig;

use super::tls::TlsFiles;
use super::{Log, Status, from_yaml, load, within};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServeConfig {
    pub engine: EngineAddress,
    #[serde(default)]
    pub listen: Listen,
    /// The HTTP endpoint for metrics and readiness.
    pub status: Option<Status>,
    #[serde(default)]
    pub log: Log,
    /// Origins that may use the gateway from a browser, such as `https://dashboard.example`. `*` allows all origins.
    #[serde(default)]
    pub origins: Vec<String>,
    #[serde(default)]
    pub limits: Limits,
    #[serde(skip)]
    pub yaml_warnings: Vec<String>,
}

/// How to connect to the engine. There is no token here, because each caller's own token is forwarded.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EngineAddress {
    /// The engine's host and TCP port.
    pub address: String,
    pub tls: Option<TlsFiles>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listen {
    #[serde(default = "default_address")]
    pub address: SocketAddr,
    pub tls: Option<Certificate>,
}

/// The gateway's server certificate and private key, as PEM files.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    pub certificate_file: PathBuf,
    pub key_file: PathBuf,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Maximum number of concurrent client connections.
    pub connections: usize,
    /// Maximum number of events per request.
    pub events: usize,
    pub body_bytes: usize,
    /// Maximum payload size of an event. The event must also fit in the engine's `limits.frame_bytes`.
    pub payload_bytes: usize,
    pub topic_bytes: usize,
    /// Maximum total size of the bodies of all requests in flight.
    pub buffered_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 16_384,
            events: 1000,
            body_bytes: 4 << 20,
            payload_bytes: 1_000_000,
            topic_bytes: 255,
            buffered_bytes: 256 << 20,
        }
    }
}

impl Default for Listen {
    fn default() -> Self {
        Self { address: default_address(), tls: None }
    }
}

fn default_address() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, 8090).into()
}

impl EngineAddress {
    /// Returns the engine endpoint for a caller with this token.
    pub fn endpoint(&self, token: Option<&str>) -> Endpoint {
        let endpoint = Endpoint::new(&self.address);
        let endpoint = match token {
            Some(token) => endpoint.token(token),
            None => endpoint,
        };
        match &self.tls {
            Some(tls) => endpoint.tls(tls.settings()),
            None => endpoint,
        }
    }

    /// Returns each engine address, with the server name expected in its certificate.
    pub fn addresses(&self) -> impl Iterator<Item = (&str, &str)> {
        let name = self.tls.as_ref().and_then(|tls| tls.server_name.as_deref());
        self.address.split(',').map(str::trim).map(move |address| {
            let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
            (address, name.unwrap_or_else(|| host.trim_matches(['[', ']'])))
        })
    }

    /// Returns the TLS client configuration, if the engine connection uses TLS.
    pub fn encryption(&self) -> Result<Option<Arc<ClientConfig>>, Error> {
        self.tls.as_ref().map(|tls| tls.settings().client_config().map(Arc::new)).transpose()
    }
}

impl Certificate {
    /// Loads and validates the files, with the same checks as the engine.
    pub fn load(&self) -> Result<Identity, String> {
        Identity::load(&self.certificate_file, &self.key_file).map_err(|error| match error {
            FileError::Certificate(why) => {
                format!("listen.tls.certificate_file: {}: {why}", self.certificate_file.display())
            }
            FileError::Key(why) => format!("listen.tls.key_file: {}: {why}", self.key_file.display()),
        })
    }
}

impl Limits {
    /// Maximum number of unacknowledged events per token.
    pub const OUTSTANDING: usize = 16_384;

    fn check(&self) -> Result<(), String> {
        within("limits.connections", self.connections as u64, (1, 1 << 20))?;
        within("limits.events", self.events as u64, (1, Self::OUTSTANDING as u64))?;
        within("limits.body_bytes", self.body_bytes as u64, (1, 1 << 28))?;
        within("limits.payload_bytes", self.payload_bytes as u64, (1, 16 << 20))?;
        within("limits.topic_bytes", self.topic_bytes as u64, (1, u16::MAX.into()))?;
        within("limits.buffered_bytes", self.buffered_bytes as u64, (self.body_bytes as u64, u32::MAX.into()))
    }
}

impl ServeConfig {
    pub fn load(path: &Path) -> Result<Self, String> {
        load(path, Self::parse)
    }

    /// Checks the files that the configuration refers to. Returns a warning for each file that is missing or
    /// unreadable.
    pub fn check_files(&self) -> Result<Vec<String>, String> {
        let mut warnings = Vec::new();
        let mut is_readable = |key: &str, path: &Path| {
            let opened = std::fs::File::open(path);
            opened.map_err(|error| warnings.push(format!("{key}: {}: cannot be read: {error}", path.display()))).is_ok()
        };
        if let Some(files @ Certificate { certificate_file, key_file }) = &self.listen.tls {
            let has_certificate = is_readable("listen.tls.certificate_file", certificate_file);
            if is_readable("listen.tls.key_file", key_file) && has_certificate {
                files.load()?;
            } else if has_certificate {
                let checked = eventstream_tls::certificates(certificate_file)
                    .and_then(|chain| eventstream_tls::check_time(&chain[0]));
                checked.map_err(|why| format!("listen.tls.certificate_file: {}: {why}", certificate_file.display()))?;
            }
        }
        let ca_file = self.engine.tls.as_ref().and_then(|tls| tls.ca_file.as_deref());
        if ca_file.is_none_or(|path| is_readable("engine.tls.ca_file", path)) {
            self.engine.encryption().map_err(|error| format!("engine.tls: {error}"))?;
        }
        Ok(warnings)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (config, yaml_warnings) = from_yaml(text)?;
        let config = Self { yaml_warnings, ..config };
        config.log.directives()?;
        if config.engine.tls.as_ref().is_some_and(|tls| tls.certificate_file.is_some() || tls.key_file.is_some()) {
            return Err(
                "engine.tls.certificate_file: not allowed, because the gateway has no permissions of its own; \
                 callers authenticate with their own tokens"
                    .to_owned(),
            );
        }
        for origin in &config.origins {
            let host = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            if origin != "*" && host.is_none_or(|host| host.is_empty() || host.contains('/')) {
                let origin = eventstream_text::yaml::shown(origin);
                return Err(format!(
                    "origins: `{origin}` is not a valid origin; expected a value such as https://dashboard.example"
                ));
            }
        }
        config.limits.check()?;
        Ok(config)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_engines_address_is_enough_and_the_gateway_listens_on_loopback() {
        let config = ServeConfig::parse("engine: {address: '127.0.0.1:8081'}\n").unwrap();
        assert!(config.listen.address.ip().is_loopback() && config.origins.is_empty());
    }

    #[test]
    fn errors_identify_the_invalid_setting() {
        for (text, named) in [
            ("listen: {address: '127.0.0.1:1'}", "engine"),
            ("engine: {address: 'a:1', token_file: t}", "token_file"),
            ("engine: {address: 'a:1', tls: {certificate_file: c, key_file: k}}", "no permissions of its own"),
            ("engine: {address: 'a:1'}\norigins: ['https://a/b']", "`https://a/b` is not a valid origin"),
            ("engine: {address: 'a:1'}\nlimits: {events: 0}", "limits.events: value 0 is outside"),
            ("engine: {address: 'a:1'}\nlimits: {buffered_bytes: 1}", "limits.buffered_bytes"),
        ] {
            let error = ServeConfig::parse(text).unwrap_err();
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
