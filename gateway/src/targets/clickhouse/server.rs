//! ClickHouse's HTTP interface: <https://clickhouse.com/docs/interfaces/http>.

use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ureq::http::Request;
use ureq::http::header::{AUTHORIZATION, CONTENT_ENCODING};

use super::errors::{Cause, Error};
use crate::config::{BodyCompression, ClickHouseTarget};
use crate::targets::web::{Client, LostBody, basic, delay, encoded};
use crate::targets::{Fault, read_secret};

const RESPONSE_BYTES_MAX: u64 = 16 << 20;
const QUOTED_CHARS_MAX: usize = 400;

/// A request body and its `Content-Encoding`.
pub type Body = (Vec<u8>, Option<&'static str>);

pub struct Server {
    pub config: Arc<ClickHouseTarget>,
    client: Client,
}

impl Server {
    pub fn new(config: &Arc<ClickHouseTarget>) -> Result<Self, String> {
        let client = Client::new(&config.uri()?, &config.tls.clone().unwrap_or_default(), config.timeout_ms)?;
        Ok(Self { config: config.clone(), client })
    }

    /// Returns the `Authorization` header. The password is read for each request, so that it can be rotated.
    pub fn credentials(&self) -> Result<Option<String>, String> {
        let password = self.config.password_file.as_deref().map(read_secret).transpose()?;
        let username = self.config.username.as_deref().or(password.as_ref().map(|_| "default"));
        Ok(username.map(|name| basic(name, &password.unwrap_or_default())))
    }

    /// Sends a statement, with the data that follows it in the body. Returns the response body.
    fn post(&self, query: &str, settings: &str, body: &[u8], encoding: Option<&str>) -> Result<String, Error> {
        let uri = self.client.uri();
        let separator = if uri.query().is_some() { '&' } else { '?' };
        // Without `wait_end_of_query`, the server can send status 200 before it fails.
        let mut request =
            Request::post(format!("{uri}{separator}wait_end_of_query=1{settings}&query={}", encoded(query)));
        if let Some(credentials) = self.credentials()? {
            request = request.header(AUTHORIZATION, credentials);
        }
        if let Some(encoding) = encoding {
            request = request.header(CONTENT_ENCODING, encoding);
        }
        let deadline = Instant::now() + Duration::from_millis(self.config.timeout_ms);
        let response = self.client.send(request, body, RESPONSE_BYTES_MAX).map_err(|failure| {
            let cause = match failure.fault {
                _ if Instant::now() >= deadline => Cause::Timeout,
                Fault::Disconnected => Cause::Overload,
                _ => Cause::Outage,
            };
            Error { cause, ..failure.reason.into() }
        })?;
        let (status, text) = (response.status().as_u16(), String::from_utf8_lossy(response.body()));
        let is_success = status == 200 && !response.headers().contains_key("x-clickhouse-exception-code");
        match response.extensions().get() {
            None if is_success => return Ok(text.into_owned()),
            Some(LostBody::TooLong) if is_success => {
                return Err(Error { cause: Cause::Statement, .."the response is too long".to_owned().into() });
            }
            // Without the error code, these statuses do not tell whether a retry can succeed.
            Some(LostBody::CutOff) if matches!(status, 200 | 500) => {
                return Err(format!("status {status}: the response was cut off").into());
            }
            _ => {}
        }
        let reason = format!("status {status}: {}", quoted(&text));
        Err(Error { retry_after: delay(&response), ..Error::of_response(status, &text, reason) })
    }

    /// Runs a query whose result has `N` or more columns.
    pub fn select<const N: usize>(&self, query: &str) -> Result<Vec<[String; N]>, Error> {
        let text = self.post(&format!("{query} FORMAT TabSeparated"), "", b"", None)?;
        let row = |line: &str| line.split('\t').take(N).map(unescaped).collect::<Vec<_>>().try_into().ok();
        let rows: Option<_> = text.lines().map(row).collect();
        let unexpected = || format!("the response is not from ClickHouse: {}", quoted(&text));
        rows.ok_or_else(|| Error { cause: Cause::Statement, ..unexpected().into() })
    }

    /// Builds the body of an insert. `default` is the compression to use unless the configuration has one.
    pub fn body(&self, data: Vec<u8>, default: BodyCompression) -> Result<Body, String> {
        compress(data, self.config.compression.unwrap_or(default))
            .map_err(|error| format!("cannot compress a batch: {error}"))
    }

    pub fn insert(&self, query: &str, settings: &str, (body, encoding): &Body) -> Result<(), Error> {
        match self.post(query, settings, body, *encoding)?.trim() {
            "" => Ok(()),
            text => Err(format!("unexpected response to an insert: {}", quoted(text)).into()),
        }
    }
}

fn compress(data: Vec<u8>, compression: BodyCompression) -> std::io::Result<Body> {
    Ok(match compression {
        BodyCompression::None => (data, None),
        BodyCompression::Zstd => (zstd::bulk::compress(&data, 1)?, Some("zstd")),
        BodyCompression::Gzip => {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&data)?;
            (encoder.finish()?, Some("gzip"))
        }
    })
}

/// Quotes a string literal or an identifier.
pub fn quote(text: &str, mark: char) -> String {
    format!("{mark}{}{mark}", text.replace('\\', "\\\\").replace(mark, &format!("\\{mark}")))
}

/// Reads the quoted literal or identifier at the start of `text`. Returns it, and the text after it.
pub fn unquote(text: &str, mark: char) -> Option<(String, &str)> {
    let (text, mut is_escaped) = (text.strip_prefix(mark)?, false);
    let end = text.find(|letter| {
        let is_end = letter == mark && !is_escaped;
        is_escaped = letter == '\\' && !is_escaped;
        is_end
    })?;
    Some((unescaped(&text[..end]), &text[end + 1..]))
}

/// Returns the start of a response, for an error message.
fn quoted(text: &str) -> String {
    text.trim().chars().take(QUOTED_CHARS_MAX).collect()
}

/// Decodes the escapes of the `TabSeparated` format and of literals.
fn unescaped(value: &str) -> String {
    let mut letters = value.chars();
    let next = || match letters.next()? {
        '\\' => letters.next().map(|letter| match letter {
            't' => '\t',
            'n' => '\n',
            'r' => '\r',
            letter => letter,
        }),
        letter => Some(letter),
    };
    std::iter::from_fn(next).collect()
}
