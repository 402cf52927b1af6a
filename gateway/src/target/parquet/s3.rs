//! Stores files in an S3-compatible bucket: <https://docs.aws.amazon.com/AmazonS3/latest/API/>.
//!
//! Each file is one `PutObject` request, which is atomic and leaves no parts behind if it is interrupted.

use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use ureq::http::{Method, Request, Response};

use super::Store;
use super::signature::{Credentials, Unsigned};
use crate::config::S3;
use crate::target::read_secret;
use crate::target::web::{Client, encoded};

/// Maximum size of a listing or an error message. A page of 1000 keys has less than 2 MB.
const RESPONSE_BYTES_MAX: u64 = 8 << 20;

pub struct Bucket {
    config: Arc<S3>,
    client: Client,
    region: String,
    /// The start of every key: empty, or ending with a slash.
    prefix: String,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads the credentials from the configured files, or else from the environment. There is no other source: in
/// particular, the gateway never contacts an instance metadata service.
pub fn credentials(config: &S3) -> Result<Credentials, String> {
    if let (Some(id), Some(path)) = (&config.access_key_id, &config.secret_access_key_file) {
        let token = config.session_token_file.as_deref().map(read_secret).transpose()?;
        return Ok(Credentials { id: id.clone(), secret: read_secret(path)?, token });
    }
    let (id, secret) = variable("AWS_ACCESS_KEY_ID").zip(variable("AWS_SECRET_ACCESS_KEY")).ok_or(
        "no S3 credentials: set access_key_id and secret_access_key_file, or the environment variables \
         AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    )?;
    Ok(Credentials { id, secret, token: variable("AWS_SESSION_TOKEN") })
}

/// Returns the text of each element named `tag`.
fn elements<'a>(xml: &'a str, tag: &str) -> impl Iterator<Item = &'a str> {
    let (open, close) = (format!("<{tag}>"), format!("</{tag}>"));
    let texts: Vec<_> = xml.split(&open).skip(1).filter_map(|rest| Some(rest.split_once(&close)?.0)).collect();
    texts.into_iter()
}

impl Bucket {
    pub fn new(config: &Arc<S3>) -> Result<Self, String> {
        let region = config.region.clone().or_else(|| variable("AWS_REGION")).unwrap_or_else(|| "us-east-1".to_owned());
        let client = Client::new(&config.uri(&region)?, &config.tls.clone().unwrap_or_default(), config.timeout_ms)?;
        let prefix = config.prefix.split('/').filter(|part| !part.is_empty()).flat_map(|part| [part, "/"]).collect();
        Ok(Self { config: config.clone(), client, region, prefix })
    }

    /// Sends a signed request for a file, or for the bucket if `path` is `None`. `query` must be encoded and sorted.
    fn send(
        &self,
        method: Method,
        (path, query): (Option<&str>, &str),
        header: Option<(&str, &str)>,
        body: &[u8],
        response_bytes_max: u64,
    ) -> Result<Response<Vec<u8>>, String> {
        let base = self.client.uri();
        let key = path.map(|path| encoded(&format!("{}{path}", self.prefix)).replace("%2F", "/"));
        let path = key.map_or(base.path().to_owned(), |key| format!("{}/{key}", base.path().trim_end_matches('/')));
        let (scheme, authority) =
            (base.scheme_str().unwrap_or_default(), base.authority().map_or("", |all| all.as_str()));
        let separator = if query.is_empty() { "" } else { "?" };
        let unsigned = Unsigned { method: method.as_str(), host: self.client.host(), path: &path, query, header, body };
        let headers = unsigned.sign(&credentials(&self.config)?, &self.region, SystemTime::now());
        let request = Request::builder().method(method).uri(format!("{scheme}://{authority}{path}{separator}{query}"));
        let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
        let response = self.client.send(request, body, response_bytes_max);
        response.map_err(|failure| format!("bucket {}: {}", self.config.bucket, failure.reason))
    }

    /// Describes an error response. Only the code and the message are quoted, because the rest can include the token.
    fn error(&self, action: &str, response: &Response<Vec<u8>>) -> String {
        let text = String::from_utf8_lossy(response.body());
        let details: String = ["Code", "Message"]
            .iter()
            .filter_map(|tag| elements(&text, tag).next())
            .flat_map(|text| [": ", text])
            .collect();
        let details: String = details.chars().take(300).collect();
        format!("cannot {action} in bucket {}: status {}{details}", self.config.bucket, response.status().as_u16())
    }
}

impl Store for Bucket {
    fn list(&self, directory: &str, prefix: &str) -> Result<Vec<(String, u64)>, String> {
        let directory_key = format!("{}{directory}/", self.prefix);
        let (mut files, mut after) = (Vec::<(String, u64)>::new(), String::new());
        loop {
            let query = format!("list-type=2&prefix={}{prefix}{after}", encoded(&directory_key));
            let response = self.send(Method::GET, (None, &query), None, b"", RESPONSE_BYTES_MAX)?;
            let text = String::from_utf8_lossy(response.body());
            if response.status() != 200 || !text.contains("</ListBucketResult>") {
                return Err(self.error(&format!("list {directory_key}"), &response));
            }
            let file = |entry| {
                let name = elements(entry, "Key").next()?.rsplit('/').next()?;
                Some((name.to_owned(), elements(entry, "Size").next()?.parse().ok()?))
            };
            files.extend(elements(&text, "Contents").filter_map(file));
            if elements(&text, "IsTruncated").next() != Some("true") {
                return Ok(files);
            }
            let last = files.last().map_or("", |(name, _)| name);
            let next = format!("&start-after={}", encoded(&format!("{directory_key}{last}")));
            if next == std::mem::replace(&mut after, next.clone()) {
                return Err(format!("bucket {}: the listing of {directory_key} does not advance", self.config.bucket));
            }
        }
    }

    fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes, String> {
        let (bytes, length) =
            (format!("bytes={}-{}", range.start, range.end.saturating_sub(1)), range.end - range.start);
        let response =
            self.send(Method::GET, (Some(path), ""), Some(("range", &bytes)), b"", length + RESPONSE_BYTES_MAX)?;
        if !response.status().is_success() || response.body().len() as u64 != length {
            return Err(self.error(&format!("read {path}"), &response));
        }
        Ok(response.into_body().into())
    }

    fn create(&self, path: &str, content: &[u8]) -> Result<bool, String> {
        let response =
            self.send(Method::PUT, (Some(path), ""), Some(("if-none-match", "*")), content, RESPONSE_BYTES_MAX)?;
        match response.status().as_u16() {
            200 => Ok(true),
            412 => Ok(false),
            _ => Err(self.error(&format!("write {path}"), &response)),
        }
    }
}
