//! The InfluxDB target, which sends one write request per batch.
//!
//! InfluxDB 1 and 2 do not report which points failed. The policy finds them by bisection, which is safe because writing
//! a point again replaces it. InfluxDB 3 takes a second for each successful write, so the target instead leaves out the
//! lines that it names.

use std::sync::Arc;

use eventstream_text::throttle::Throttle;
use foldhash::{HashMap, HashSet};
use serde_json::Value;
use ureq::http::Request;
use ureq::http::header::{AUTHORIZATION, CONTENT_TYPE};

use super::lines::{point_count, series_of_lines};
use super::{Remainders, points};
use crate::config::InfluxTarget;
use crate::item::Item;
use crate::targets::web::{Client, basic, delay, encoded};
use crate::targets::{Counts, Failure, Fault, Response, Target, classify, read_secret};

const LOG_TARGET: &str = "eventstream_gateway::target::metrics::influx";

/// Maximum size of a response. An error quotes each line that the server cannot parse.
const RESPONSE_BYTES_MAX: u64 = 16 << 20;
const QUOTED_CHARS_MAX: usize = 400;
/// Maximum number of times that a batch is repeated without the lines that the server has named.
const REPEATS_MAX: usize = 32;

/// A failed request.
struct Refusal {
    failure: Failure,
    /// The errors of single points, by their numbers from 1.
    points: HashMap<usize, String>,
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self { failure, points: HashMap::default() }
    }
}

pub struct Influx {
    config: Arc<InfluxTarget>,
    client: Client,
    remainders: Remainders,
    replacing_count: u64,
    replacing_log: Throttle<60>,
}

impl Influx {
    pub fn new(config: &Arc<InfluxTarget>) -> Result<Self, String> {
        let client = Client::new(&config.uri()?, &config.tls.clone().unwrap_or_default(), config.timeout_ms)?;
        let remainders = Remainders::default();
        Ok(Self { config: config.clone(), client, remainders, replacing_count: 0, replacing_log: Throttle::default() })
    }

    /// Returns the `Authorization` header. The secret is read for each request, so that it can be rotated.
    pub fn credentials(&self) -> Result<Option<String>, String> {
        let InfluxTarget { username, password_file, token_file, .. } = &*self.config;
        let Some(path) = token_file.as_ref().or(password_file.as_ref()) else { return Ok(None) };
        match (username, read_secret(path)?) {
            (Some(name), password) => Ok(Some(basic(name, &password))),
            (None, token) if token.contains(char::is_control) => {
                Err(format!("{}: the token must be one line", path.display()))
            }
            (None, token) => Ok(Some(format!("Token {token}"))),
        }
    }

    /// Posts to a path below the configured URL.
    fn post(&self, path: &str, parameters: &[(&str, Option<&str>)], body: &str) -> Result<(), Refusal> {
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
        let quoted =
            |text: &str| format!("status {status}: {}", String::from_iter(text.trim().chars().take(QUOTED_CHARS_MAX)));
        let json: Value = serde_json::from_str(&text).ok().filter(|_| fault == Fault::Content).unwrap_or_default();
        let errors = json["data"].as_array().map_or(std::slice::from_ref(&json["data"]), Vec::as_slice);
        let point =
            |error: &Value| Some((error["line_number"].as_u64()? as usize, quoted(error["error_message"].as_str()?)));
        Err(Refusal { failure: fault.because(quoted(&text)), points: errors.iter().filter_map(point).collect() })
    }

    /// Requests the errors of all points from InfluxDB 3, whose v1 and v2 APIs stop at the first one. This does not wait
    /// for a flush, so the valid points must be written again.
    ///
    /// See <https://docs.influxdata.com/influxdb3/core/write-data/http-api/v3-write-lp/>.
    fn invalid_points(&self, lines: &str) -> HashMap<usize, String> {
        let InfluxTarget { database, retention_policy, bucket, .. } = &*self.config;
        // A retention policy can select another database.
        if retention_policy.is_some() || self.client.uri().query().is_some_and(|query| query.contains("rp=")) {
            return HashMap::default();
        }
        let (database, on) = (database.as_deref().or(bucket.as_deref()), Some("true"));
        let parameters = [("db", database), ("precision", Some("nanosecond")), ("accept_partial", on), ("no_sync", on)];
        self.post("/api/v3/write_lp", &parameters, lines).err().map(|refusal| refusal.points).unwrap_or_default()
    }

    /// Reports the records of a request whose times are too precise to be made distinct, and coincide.
    fn note_replacing<'a>(&mut self, points: impl Iterator<Item = &'a str>) {
        let mut seen = HashSet::default();
        let keys = points.filter_map(|point| series_of_lines(point).next().zip(point.rsplit(' ').next()));
        for (series, _) in keys.filter(|key| !seen.insert(*key)) {
            self.replacing_count += 1;
            if self.replacing_log.allows() {
                tracing::warn!(target: LOG_TARGET, series, "a point in InfluxDB replaces one with the same time; add a field to `tags`");
            }
        }
    }

    fn write(&self, lines: &str) -> Result<(), Refusal> {
        let InfluxTarget { database, retention_policy, bucket, org, create_database, .. } = &*self.config;
        let Some(database) = database else {
            return self.post("/api/v2/write", &[("org", org.as_deref()), ("bucket", bucket.as_deref())], lines);
        };
        let write = || self.post("/write", &[("db", Some(database)), ("rp", retention_policy.as_deref())], lines);
        match write() {
            Err(Refusal { failure, .. }) if *create_database && failure.reason.starts_with("status 404") => {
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
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        if items.is_empty() {
            // InfluxDB 3 refuses an empty write, but only after it has accepted the token and the database.
            let failure = self.write("").err().map(|refusal| refusal.failure);
            return failure
                .filter(|it| !it.reason.contains("write was empty"))
                .map_or(Response::Stored, Response::Failed);
        }
        let (mut text, mut failures, mut unsent) = (String::new(), Vec::new(), Vec::new());
        for (index, item) in items.iter().enumerate() {
            let start = text.len();
            let appended = points::append(&self.config, item, &mut self.remainders, &mut text);
            failures.extend(appended.err().map(|reason| (index, Fault::Event.because(reason))));
            unsent.extend((text.len() > start).then_some((index, start..text.len())));
        }
        for repeat_count in 0.. {
            let (lines, count) =
                (String::from_iter(unsent.iter().map(|(_, range)| &text[range.clone()])), unsent.len());
            let Some(Err(Refusal { failure, mut points })) = (count > 0).then(|| self.write(&lines)) else { break };
            if failure.fault == Fault::Content && classify::is_influx3_rejection(&failure.reason) {
                points.extend(self.invalid_points(&lines));
            }
            let mut numbers = 1..1;
            unsent.retain(|(index, range)| {
                numbers = numbers.end..numbers.end + point_count(&text[range.clone()]);
                let error = numbers.clone().find_map(|number| points.remove(&number));
                error.map(|reason| failures.push((*index, Fault::Event.because(reason)))).is_none()
            });
            if unsent.len() == count || repeat_count == REPEATS_MAX {
                self.remainders.roll_back();
                return Response::Failed(failure);
            }
        }
        self.remainders.commit();
        if self.config.measurement.is_some() {
            let records = unsent.into_iter().filter(|(index, _)| items[*index].event.payload.starts_with(b"{"));
            self.note_replacing(records.map(|(_, range)| &text[range]));
        }
        Response::stored_except(items.len(), failures)
    }

    fn take_counts(&mut self) -> Counts {
        Counts { incomplete: std::mem::take(&mut self.replacing_count), ..Counts::default() }
    }
}
