//! The InfluxDB target, which sends one write request per batch.
//!
//! A partial write does not tell which points failed. The policy finds them by bisection, which is safe because writing
//! a point again replaces it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ureq::http::Request;
use ureq::http::header::{AUTHORIZATION, CONTENT_TYPE};

use super::points;
use crate::config::InfluxTarget;
use crate::item::Item;
use crate::targets::web::{Client, delay, encoded};
use crate::targets::{Failure, Fault, Response, Target, classify, read_secret};

/// Maximum size of a response. An error quotes each line that the server cannot parse.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
const QUOTED_CHARS_MAX: usize = 400;

pub struct Influx {
    config: Arc<InfluxTarget>,
    client: Client,
}

impl Influx {
    pub fn new(config: &Arc<InfluxTarget>) -> Result<Self, String> {
        let client = Client::new(&config.uri()?, &config.tls.clone().unwrap_or_default(), config.timeout_ms)?;
        Ok(Self { config: config.clone(), client })
    }

    /// Returns the `Authorization` header. The secret is read for each request, so that it can be rotated.
    pub fn credentials(&self) -> Result<Option<String>, String> {
        let InfluxTarget { username, password_file, token_file, .. } = &*self.config;
        let Some(path) = token_file.as_ref().or(password_file.as_ref()) else { return Ok(None) };
        match (username, read_secret(path)?) {
            (Some(name), password) => Ok(Some(format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))))),
            (None, token) if token.contains(char::is_control) => {
                Err(format!("{}: the token must be one line", path.display()))
            }
            (None, token) => Ok(Some(format!("Token {token}"))),
        }
    }

    /// Posts to a path below the configured URL.
    fn post(&self, path: &str, parameters: &[(&str, Option<&str>)], body: &str) -> Result<(), Failure> {
        let uri = self.client.uri().to_string();
        let (base, query) = uri.split_once('?').unwrap_or((&uri, ""));
        let own = parameters.iter().filter_map(|(key, value)| Some(format!("{key}={}", encoded((*value)?))));
        let query = Vec::from_iter(own.chain((!query.is_empty()).then(|| query.to_owned()))).join("&");
        let mut request = Request::post(format!("{}{path}?{query}", base.trim_end_matches('/')));
        if let Some(credentials) = self.credentials().map_err(|reason| Fault::UNAVAILABLE.because(reason))? {
            request = request.header(AUTHORIZATION, credentials);
        }
        let request = request.header(CONTENT_TYPE, "text/plain; charset=utf-8");
        let response = self.client.send(request, body.as_bytes(), RESPONSE_BYTES_MAX)?;
        let (status, text) = (response.status().as_u16(), String::from_utf8_lossy(response.body()));
        let Some(fault) = classify::influx(status, &text, delay(&response)) else { return Ok(()) };
        Err(fault
            .because(format!("status {status}: {}", String::from_iter(text.trim().chars().take(QUOTED_CHARS_MAX)))))
    }

    fn write(&self, lines: &str) -> Result<(), Failure> {
        let InfluxTarget { database, retention_policy, bucket, org, create_database, .. } = &*self.config;
        let Some(database) = database else {
            return self.post("/api/v2/write", &[("org", org.as_deref()), ("bucket", bucket.as_deref())], lines);
        };
        let write = || self.post("/write", &[("db", Some(database)), ("rp", retention_policy.as_deref())], lines);
        match write() {
            Err(failure) if *create_database && failure.reason.starts_with("status 404") => {
                let statement = format!("CREATE DATABASE \"{}\"", database.replace('\\', r"\\").replace('"', "\\\""));
                // The next write tells whether it has worked.
                let _ = self.post("/query", &[("q", Some(&statement))], "");
                write()
            }
            result => result,
        }
    }
}

impl Target for Influx {
    fn send(&mut self, items: &[Arc<Item>]) -> Response {
        let mut lines = String::new();
        let failures = items.iter().enumerate().filter_map(|(index, item)| {
            Some((index, Fault::Event.because(points::append(&self.config, item, &mut lines).err()?)))
        });
        let failures = failures.collect();
        let written = if lines.is_empty() && !items.is_empty() { Ok(()) } else { self.write(&lines) };
        written.map_or_else(Response::Failed, |()| Response::stored_except(items.len(), failures))
    }
}
