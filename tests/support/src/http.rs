//! The HTTP client for servers that tests and benchmarks start. It ignores any proxy in the environment, and connects
//! from the calling thread's network namespace.

use std::io::{self, BufReader};
use std::time::Duration;

use serde_json::Value;
use ureq::config::ConfigBuilder;
use ureq::http::{Request, Response};
use ureq::typestate::AgentScope;
use ureq::{Agent, BodyReader};

/// Timeout for each read and write, so that it does not limit the duration of a stream.
const IO_TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));
/// Buffer size for streams, of which a test may open thousands.
const STREAM_BUFFER_BYTES: usize = 8192;

pub type Config = ConfigBuilder<AgentScope>;
/// A response body, which is read from the socket only on demand.
pub type Body = BufReader<BodyReader<'static>>;

/// A complete response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub status: u16,
    pub body: String,
}

impl Answer {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Returns a client that reuses its connections, has no timeout, and treats a 4xx or 5xx status as an error.
pub fn agent() -> Agent {
    Agent::config_builder().proxy(None).build().into()
}

/// Returns the settings for single requests, which return any status to the caller.
pub fn config() -> Config {
    let config = Agent::config_builder().proxy(None).http_status_as_error(false).max_redirects(0);
    config.timeout_per_read(IO_TIMEOUT).timeout_per_write(IO_TIMEOUT)
}

/// Returns the URL of `path` on loopback.
pub fn url(port: u16, path: &str) -> String {
    format!("http://127.0.0.1:{port}{path}")
}

pub fn get(port: u16, path: &str) -> io::Result<Answer> {
    get_with(port, path, &[])
}

/// Sends a GET request with a bearer token.
pub fn get_as(port: u16, path: &str, token: &str) -> io::Result<Answer> {
    get_with(port, path, &[("authorization", &format!("Bearer {token}"))])
}

pub fn get_with(port: u16, path: &str, headers: &[(&str, &str)]) -> io::Result<Answer> {
    request(config(), "GET", &url(port, path), headers, "")
}

/// Sends a PUT request, optionally with a bearer token.
pub fn put_as(port: u16, path: &str, text: &str, token: Option<&str>) -> io::Result<Answer> {
    let bearer = token.map(|token| format!("Bearer {token}"));
    let header = bearer.as_deref().map(|bearer| ("authorization", bearer));
    request(config(), "PUT", &url(port, path), header.as_slice(), text)
}

/// Sends a request on a new connection, and reads the whole response.
pub fn request(config: Config, method: &str, url: &str, headers: &[(&str, &str)], body: &str) -> io::Result<Answer> {
    let response = send(config, method, url, headers, body)?;
    Ok(Answer { status: response.status().as_u16(), body: io::read_to_string(response.into_body())? })
}

/// Sends a GET request, and returns as soon as the headers have arrived.
pub fn stream(port: u16, path: &str, headers: &[(&str, &str)]) -> io::Result<Response<Body>> {
    let config = config().input_buffer_size(STREAM_BUFFER_BYTES).output_buffer_size(STREAM_BUFFER_BYTES);
    send(config, "GET", &url(port, path), headers, "")
}

/// Sends a request, and returns the response without reading its body.
pub fn send(
    config: Config,
    method: &str,
    url: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> io::Result<Response<Body>> {
    let (agent, request) = (config.build().new_agent(), Request::builder().method(method).uri(url));
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let request = request.body(body).map_err(io::Error::other)?;
    let response = if method == "GET" { agent.run(request.map(|_| ())) } else { agent.run(request) };
    Ok(response.map_err(ureq::Error::into_io)?.map(|body| BufReader::new(body.into_reader())))
}
