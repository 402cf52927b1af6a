//! The HTTP target, which sends one request per batch.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use eventstream_text::http::retry_after;
use ureq::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, RETRY_AFTER};
use ureq::http::{HeaderMap, HeaderValue, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Proxy, ProxyProtocol};

use super::{Failure, Fault, Response, Target, classify, documents, read_secret, tls};
use crate::config::{Format, HttpTarget};
use crate::item::Item;
use crate::template::{Names, Naming};

/// Maximum size of a response. A bulk response for a thousand documents has about 200 kB.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of characters of a response body to quote in an error message.
const QUOTED_CHARS_MAX: usize = 200;
/// Maximum body size that is sent in a single write. If the server responds early to such a request and closes the
/// connection, the response can still be read.
const SINGLE_WRITE_BYTES: usize = 16 << 10;

pub struct Http {
    config: Arc<HttpTarget>,
    agent: Agent,
    uri: Uri,
    /// All headers except the token, which is read for each request.
    headers: HeaderMap,
    indexes: Names,
}

impl Http {
    pub fn new(config: &Arc<HttpTarget>) -> Result<Self, String> {
        let address = config.uri()?;
        let mut headers = config.header_map()?;
        let kind = if config.format == Format::Loki { "application/json" } else { "application/x-ndjson" };
        headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(kind));
        let is_https = address.scheme_str() == Some("https");
        let mut settings = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_global(Some(Duration::from_millis(config.timeout_ms)));
        if is_https {
            let authorities = tls::authorities(config.ca_file.as_deref())?;
            let roots: Vec<_> = authorities.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
            let trusted = TlsConfig::builder().root_certs(RootCerts::new_with_certs(&roots));
            settings = settings.tls_config(trusted.unversioned_rustls_crypto_provider(tls::provider()).build());
        }
        let (uri, agent) = match config.server_name.as_deref().zip(address.authority()) {
            // ureq verifies the certificate against the URI's host, so put `server_name` in the URI and resolve it to
            // the configured address.
            Some((name, authority)) => {
                let host = authority.as_str().rsplit('@').next().unwrap_or_default();
                let credentials = authority.as_str().strip_suffix(host).unwrap_or_default();
                let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
                let path = address.path_and_query().map_or("/", |path| path.as_str());
                let uri = format!("https://{credentials}{name}{path}").parse();
                headers.entry(HOST).or_insert(host.parse().map_err(|_| "url: the host is invalid")?);
                let agent = Agent::with_parts(
                    settings.proxy(None).build(),
                    DefaultConnector::new(),
                    FixedAddress(address.clone()),
                );
                (uri.map_err(|_| "server_name: the value is not a host name")?, agent)
            }
            None => (address.clone(), settings.proxy(proxy(is_https, |name| std::env::var(name).ok())).build().into()),
        };
        Ok(Self { config: config.clone(), agent, uri, headers, indexes: Names::new(Naming::Elasticsearch) })
    }

    fn body(&mut self, items: &[Arc<Item>]) -> Result<Vec<u8>, String> {
        let HttpTarget { format, index, labels, json, max_line_bytes, .. } = &*self.config;
        match format {
            Format::Lines => documents::lines(items, *json),
            Format::Victorialogs => documents::entries(items, *json, *max_line_bytes),
            Format::Elasticsearch => documents::bulk(items, index, &mut self.indexes, *json),
            Format::Loki => documents::streams(items, labels),
        }
    }

    /// Posts a request, and returns the response body on success.
    fn post(&self, body: &[u8]) -> Result<String, Failure> {
        let mut request = self.agent.post(&self.uri);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        if let Some(token) = token(&self.config).map_err(|reason| Fault::UNAVAILABLE.because(reason))?
            && !self.headers.contains_key(AUTHORIZATION)
        {
            request = request.header(AUTHORIZATION, token);
        }
        let mut response = request.send(body).map_err(|error| {
            // A server may respond with 413 and close before it has read the body (RFC 9110, section 15.5.14). The write then
            // fails, and the response is lost.
            let is_cut_off = body.len() > SINGLE_WRITE_BYTES
                && matches!(&error, ureq::Error::Io(io) if matches!(io.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset));
            if is_cut_off { Fault::Disconnected } else { Fault::UNAVAILABLE }.because(error.to_string())
        })?;
        let status = response.status().as_u16();
        let delay = response.headers().get(RETRY_AFTER).and_then(|value| retry_after(value.to_str().ok()?));
        // Use the status even if the body is truncated. A truncated bulk response fails to parse, and is retried.
        let text = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).lossy_utf8(true).read_to_string();
        let text = text.unwrap_or_default();
        let Some(fault) = classify::http(self.config.format, status, &text, delay) else { return Ok(text) };
        Err(fault.because(match text.trim() {
            "" => format!("status {status}"),
            text => format!("status {status}: {}", text.chars().take(QUOTED_CHARS_MAX).collect::<String>()),
        }))
    }
}

impl Target for Http {
    fn send(&mut self, items: &[Arc<Item>]) -> Response {
        let body = self.body(items).map_err(|reason| Fault::Content.because(reason));
        match body.and_then(|body| self.post(&body)) {
            Ok(text) if self.config.format == Format::Elasticsearch => documents::bulk_response(&text, items.len()),
            Ok(_) => Response::Stored,
            Err(failure) => Response::Failed(failure),
        }
    }

    fn fitting(&self, items: &[Arc<Item>]) -> usize {
        if self.config.format == Format::Loki { documents::push_len(items) } else { items.len() }
    }
}

pub fn check(config: &Arc<HttpTarget>) -> Result<(), String> {
    token(config).and_then(|_| Http::new(config)).map(drop)
}

fn token(config: &HttpTarget) -> Result<Option<HeaderValue>, String> {
    let Some(path) = &config.token_file else { return Ok(None) };
    let value = format!("Bearer {}", read_secret(path)?).parse();
    value.map(Some).map_err(|_| format!("{}: the token must be a single line of printable characters", path.display()))
}

/// Returns the proxy that the environment variables specify for the URL's scheme. By default, ureq would use any proxy
/// variable regardless of the scheme.
fn proxy(is_https: bool, variable: impl Fn(&str) -> Option<String>) -> Option<Proxy> {
    let set = |name: &str| variable(name).or_else(|| variable(&name.to_uppercase())).filter(|value| !value.is_empty());
    let proxy =
        Proxy::new(&set(if is_https { "https_proxy" } else { "http_proxy" }).or_else(|| set("all_proxy"))?).ok();
    let proxy = proxy.filter(|proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https))?;
    let mut builder = Proxy::builder(proxy.protocol()).host(proxy.host()).port(proxy.port());
    if let Some(username) = proxy.username() {
        builder = builder.username(username).password(proxy.password().unwrap_or_default());
    }
    let exceptions = set("no_proxy").unwrap_or_default();
    exceptions.split(',').fold(builder, |builder, host| builder.no_proxy(host.trim())).build().ok()
}

/// A resolver that maps every host name to the host and port of a fixed URI.
#[derive(Debug)]
struct FixedAddress(Uri);

impl Resolver for FixedAddress {
    fn resolve(
        &self,
        _: &Uri,
        config: &ureq::config::Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        DefaultResolver::default().resolve(&self.0, config, timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_scheme_has_its_own_proxy() {
        let environment = |name: &str| match name {
            "HTTPS_PROXY" => Some("http://user:secret@127.0.0.1:3128".to_owned()),
            "no_proxy" => Some("a.test, .b.test".to_owned()),
            _ => None,
        };
        assert!(proxy(false, environment).is_none());
        let proxy = proxy(true, environment).unwrap();
        assert_eq!((proxy.port(), proxy.password()), (3128, Some("secret")));
        assert!(proxy.is_no_proxy(&Uri::from_static("https://logs.b.test")));
        assert!(!proxy.is_no_proxy(&Uri::from_static("https://c.test")));
    }
}
