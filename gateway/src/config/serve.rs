//! Configuration for `serve`: the engine, the listen address and the request limits.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_client::{Endpoint, Error};
use eventstream_net::tls::{FileError, Identity};
use eventstream_settings::{Computed, list, nullable, range, section, settings};
use rustls::ClientConfig;

use super::kinds::{ADDRESS, PATH, STRING};
use super::tls::TlsFiles;
use super::{Log, Status, from_yaml, load, within};

settings! {
    #[derive(Clone, Debug)]
    pub struct ServeConfig {
        /// The connection to the engine.
        pub engine: EngineAddress = EngineAddress::initial() => section(), required;
        /// The port for clients.
        pub listen: Listen => section();
        /// The HTTP endpoint for metrics and readiness.
        pub status: Option<Status> => nullable(section());
        /// Logging to standard error.
        pub log: Log => section();
        /// Origins that may use the gateway from a browser, such as `https://dashboard.example`. `*` allows all
        /// origins.
        pub origins: Vec<String> => list(usize::MAX, "origins", STRING);
        /// Size and connection limits.
        pub limits: Limits => section();
        /// Warnings about the text of the file.
        pub yaml_warnings: Vec<String> => Computed;
    }
}

settings! {
    /// How to connect to the engine. There is no token here, because each caller's own token is forwarded.
    #[derive(Clone, Debug)]
    pub struct EngineAddress {
        /// The engine's host and TCP port. For a cluster, list all nodes, separated by commas.
        pub address: String => STRING, required;
        /// TLS for the connection, if the engine's port uses it. A client certificate is not allowed.
        pub tls: Option<TlsFiles> => nullable(section());
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct Listen: Default {
        /// Address to listen on.
        pub address: SocketAddr = (Ipv4Addr::LOCALHOST, 8090).into() => ADDRESS;
        /// The certificate for HTTPS.
        pub tls: Option<Certificate> => nullable(section());
    }
}

settings! {
    /// The gateway's server certificate and private key, as PEM files.
    #[derive(Clone, Debug)]
    pub struct Certificate {
        /// PEM file with the certificate, followed by any intermediate certificates.
        pub cert_file: PathBuf => PATH, required;
        /// PEM file with the private key, which must not be encrypted.
        pub key_file: PathBuf => PATH, required;
    }
}

settings! {
    #[derive(Clone, Copy, Debug)]
    pub struct Limits: Default {
        /// Maximum number of concurrent connections. The same limit applies separately to subscriptions.
        pub connections: usize = 16_384 => range(1, 1 << 20, "connections");
        /// Maximum number of events per request.
        pub events: usize = 1000 => range(1, Self::OUTSTANDING as u64, "events");
        /// Maximum size of a request body or gRPC message, after decompression.
        pub body_bytes: usize = 4 << 20 => range(1, 1 << 28, "bytes");
        /// Maximum payload size of an event. The event must also fit in the engine's `limits.frame_bytes`.
        pub payload_bytes: usize = 1_000_000 => range(1, 16 << 20, "bytes");
        /// Maximum length of a topic. It must also fit in the engine's limit.
        pub topic_bytes: usize = 255 => range(1, 65_535, "bytes");
        /// Maximum total size of the requests and messages that are being received or are waiting for a response. At
        /// least `body_bytes`.
        pub buffered_bytes: usize = 256 << 20 => range(1, u32::MAX.into(), "bytes");
    }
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
    /// Loads the files, with the same checks as the engine. The dates are left to the caller.
    pub fn load(&self) -> Result<Identity, String> {
        Identity::load(&self.cert_file, &self.key_file).map_err(|error| match error {
            FileError::Certificate(why) => {
                format!("listen.tls.cert_file: {}: {why}", self.cert_file.display())
            }
            FileError::Key(why) => format!("listen.tls.key_file: {}: {why}", self.key_file.display()),
        })
    }
}

impl Limits {
    /// Maximum number of unacknowledged events per token.
    pub const OUTSTANDING: usize = 16_384;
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
        if let Some(files @ Certificate { cert_file, key_file }) = &self.listen.tls {
            let has_certificate = is_readable("listen.tls.cert_file", cert_file);
            if is_readable("listen.tls.key_file", key_file) && has_certificate {
                let checked = files.load()?.validity.check();
                checked.map_err(|why| format!("listen.tls.cert_file: {}: {why}", cert_file.display()))?;
            } else if has_certificate {
                let checked = eventstream_net::tls::certificates(cert_file)
                    .and_then(|chain| eventstream_net::tls::check_time(&chain[0]));
                checked.map_err(|why| format!("listen.tls.cert_file: {}: {why}", cert_file.display()))?;
            }
        }
        let ca_file = self.engine.tls.as_ref().and_then(|tls| tls.ca_file.as_deref());
        if ca_file.is_none_or(|path| is_readable("engine.tls.ca_file", path)) {
            self.engine.encryption().map_err(|error| format!("engine.tls: {error}"))?;
        }
        Ok(warnings)
    }

    pub fn parse(text: &str) -> Result<Self, String> {
        let (config, yaml_warnings) = from_yaml(text)?;
        let config = Self { yaml_warnings, ..config };
        config.log.directives()?;
        if config.engine.tls.as_ref().is_some_and(|tls| tls.cert_file.is_some() || tls.key_file.is_some()) {
            return Err("engine.tls.cert_file: not allowed, because the gateway has no permissions of its own; \
                 callers authenticate with their own tokens"
                .to_owned());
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
        let Limits { buffered_bytes, body_bytes, .. } = config.limits;
        within("limits.buffered_bytes", buffered_bytes as u64, (body_bytes as u64, u32::MAX.into()))?;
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
            ("engine: {address: 'a:1', tls: {cert_file: c, key_file: k}}", "no permissions of its own"),
            ("engine: {address: 'a:1'}\norigins: ['https://a/b']", "`https://a/b` is not a valid origin"),
            ("engine: {address: 'a:1'}\nlimits: {events: 0}", "limits.events: value 0 is outside"),
            ("engine: {address: 'a:1'}\nlimits: {buffered_bytes: 1}", "limits.buffered_bytes"),
        ] {
            let error = ServeConfig::parse(text).unwrap_err();
            assert!(error.contains(named), "{text}: {error}");
        }
    }
}
