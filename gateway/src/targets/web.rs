//! The HTTP client of the HTTP, ClickHouse and S3 targets.

use std::io::ErrorKind;
use std::sync::Mutex;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use eventstream_net::tls::https;
use eventstream_text::http::retry_after;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::http::header::{HOST, RETRY_AFTER};
use ureq::http::request::Builder;
use ureq::http::{Method, Response, Uri};
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{DefaultConnector, NextTimeout};
use ureq::{Agent, Proxy, ProxyProtocol};

use super::redact::without_secrets;
use super::watch::{FileWatch, UNUSABLE_FILES, warn_of_unusable_files};
use super::{Failure, Fault, tls};
use crate::config::TlsFiles;
use crate::sync::lock;

/// Maximum body size that is sent in a single write. If the server responds early to such a request and closes the
/// connection, the response can still be read.
const SINGLE_WRITE_BYTES: usize = 16 << 10;

/// The reason why a response's body is missing. It is stored in the response's extensions.
#[derive(Clone, Copy)]
pub enum LostBody {
    CutOff,
    TooLong,
}

pub struct Client {
    connector: Mutex<Connector>,
    uri: Uri,
    /// The host and port of the configured address.
    host: String,
    /// Whether `uri` has the certificate's name instead of `host`.
    is_renamed: bool,
}

/// Keeps an agent with the current certificates.
struct Connector {
    agent: Agent,
    create: Box<dyn Fn() -> Result<Agent, String> + Send>,
    certificates: FileWatch,
    /// The reason why the agent still has earlier certificates.
    error: Option<String>,
}

impl Connector {
    /// Returns the agent, and the reason if its certificates are outdated.
    fn current(&mut self) -> (Agent, Option<String>) {
        if self.certificates.has_changed() {
            self.error = (self.create)().map(|agent| self.agent = agent).err();
            self.error.iter().for_each(|error| warn_of_unusable_files(error));
        }
        (self.agent.clone(), self.error.clone())
    }
}

fn agent(address: &Uri, files: &TlsFiles, timeout_ms: u64, proxy: Option<Proxy>) -> Result<Agent, String> {
    let mut settings = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_global(Some(Duration::from_millis(timeout_ms)));
    if address.scheme_str() == Some("https") {
        settings = settings.tls_config(https::config(tls::client_files(files))?);
    }
    Ok(if files.server_name.is_some() {
        Agent::with_parts(settings.proxy(None).build(), DefaultConnector::new(), FixedAddress(address.clone()))
    } else {
        settings.proxy(proxy).build().into()
    })
}

impl Client {
    pub fn new(address: &Uri, files: &TlsFiles, timeout_ms: u64) -> Result<Self, String> {
        let proxy = proxy(address.scheme_str() == Some("https"), |name| std::env::var(name).ok());
        Self::with_proxy(address, files, timeout_ms, proxy)
    }

    /// Creates a client that ignores the proxy variables.
    pub fn with_proxy(address: &Uri, files: &TlsFiles, timeout_ms: u64, proxy: Option<Proxy>) -> Result<Self, String> {
        let certificates = FileWatch::new(files.files().into_iter().map(|(_, path)| path));
        let create = {
            let address = address.clone();
            let files = files.clone();
            Box::new(move || agent(&address, &files, timeout_ms, proxy.clone()))
        };
        let connector = Mutex::new(Connector { agent: create()?, create, certificates, error: None });
        let authority = address.authority().map_or("", |authority| authority.as_str());
        let host = authority.rsplit('@').next().unwrap_or_default();
        let uri = match files.server_name.as_deref() {
            // ureq verifies the certificate against the URI's host, so put `server_name` in the URI. The agent resolves
            // it to the configured address.
            Some(name) => {
                let credentials = authority.strip_suffix(host).unwrap_or_default();
                let name = if name.contains(':') { format!("[{name}]") } else { name.to_owned() };
                let path = address.path_and_query().map_or("/", |path| path.as_str());
                let uri = format!("https://{credentials}{name}{path}").parse();
                uri.map_err(|_| "server_name: the value is not a host name")?
            }
            None => address.clone(),
        };
        Ok(Self { connector, uri, host: host.to_owned(), is_renamed: files.server_name.is_some() })
    }

    /// Returns the address that requests must start with.
    pub fn uri(&self) -> &Uri {
        &self.uri
    }

    /// Sends a request. A body that is cut off or longer than `response_bytes_max` is left empty, with a [`LostBody`].
    pub fn send(
        &self,
        mut request: Builder,
        body: &[u8],
        response_bytes_max: u64,
    ) -> Result<Response<Vec<u8>>, Failure> {
        if self.is_renamed && request.headers_ref().is_some_and(|headers| !headers.contains_key(HOST)) {
            request = request.header(HOST, &self.host);
        }
        let (agent, outdated) = lock(&self.connector).current();
        let sent = request.headers_ref().cloned();
        let response = match request.method_ref() {
            Some(&Method::GET) => request.body(()).map(|request| agent.run(request)),
            _ => request.body(body).map(|request| agent.run(request)),
        };
        let response = response.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            // A server may respond with 413 and close before it has read the body (RFC 9110, section 15.5.14). The
            // write then fails, and the response is lost.
            let is_cut_off = body.len() > SINGLE_WRITE_BYTES
                && matches!(&error, ureq::Error::Io(io) if matches!(io.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset));
            let note = outdated.map(|reason| format!("; {UNUSABLE_FILES}: {reason}")).unwrap_or_default();
            let reason = https::explain(&error, &tls::SERVER, self.uri.scheme_str() == Some("https"));
            if is_cut_off { Fault::Disconnected } else { Fault::UNAVAILABLE }.because(reason + &note)
        })?;
        let (mut head, mut body) = response.into_parts();
        let body = body.with_config().limit(response_bytes_max).read_to_vec().unwrap_or_else(|error| {
            let is_too_long = matches!(error, ureq::Error::BodyExceedsLimit(_));
            head.extensions.insert(if is_too_long { LostBody::TooLong } else { LostBody::CutOff });
            Vec::new()
        });
        let failed = sent.filter(|_| !head.status.is_success());
        let redacted = failed.map(|headers| without_secrets(&body, &self.uri, &headers).into());
        Ok(Response::from_parts(head, redacted.unwrap_or(body)))
    }
}

/// Returns the delay that a response requests with `Retry-After`.
pub fn delay(response: &Response<Vec<u8>>) -> Option<Duration> {
    retry_after(response.headers().get(RETRY_AFTER)?.to_str().ok()?)
}

/// Returns the `Authorization` header for basic authentication.
pub fn basic(name: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))
}

/// Percent-encodes everything but the unreserved characters of RFC 3986.
pub fn encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, ESCAPED).to_string()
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
