//! Mock HTTP targets. Their responses follow the documentation and source code cited below.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use serde_json::{Value, json};

use super::conformance::{Condition, PAYLOAD_BYTES_MAX, POISON_BYTES, REQUEST_BYTES_MAX, Target};
use super::relay::Relay;
use super::web::{Reply, Server};

/// A function that stores the accepted parts of a request body and returns the response.
type Handler = fn(&mut State, &str) -> (u16, String);

#[derive(Default)]
struct State {
    condition: Option<Condition>,
    /// Whether the index of `orders/0` is missing.
    is_index_missing: bool,
    payloads: Vec<String>,
    /// The deduplication keys that the target has seen.
    keys: HashSet<String>,
}

pub struct Mock {
    /// The key of the bridge's target.
    kind: &'static str,
    options: String,
    relay: Relay,
    state: Arc<Mutex<State>>,
}

fn parsed(body: &str) -> Vec<Value> {
    body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn payload(line: &Value) -> String {
    line["payload"].as_str().unwrap().to_owned()
}

impl Mock {
    fn start(options: &str, handler: Handler) -> Self {
        let (server, state) = (Server::new(), Arc::<Mutex<State>>::default());
        let (relay, shared) = (Relay::to(server.port()), state.clone());
        server.listen(move |request| {
            let mut state = shared.lock().unwrap();
            let is_throttled = state.condition == Some(Condition::Throttled);
            let (status, body) = if is_throttled { (429, String::new()) } else { handler(&mut state, &request.body) };
            Reply { status, body }
        });
        Self { kind: "http", options: options.to_owned(), relay, state }
    }

    /// Mocks a server that stores each request atomically and responds with RFC 9110 status codes.
    pub fn lines() -> Self {
        Self::start("format: lines", |state, body| {
            let payloads: Vec<String> = parsed(body).iter().map(payload).collect();
            let status = if body.len() > REQUEST_BYTES_MAX {
                413
            } else if state.condition == Some(Condition::Misconfigured)
                || payloads.iter().any(|text| text.len() > PAYLOAD_BYTES_MAX)
            {
                400
            } else {
                state.payloads.extend(payloads);
                200
            };
            (status, String::new())
        })
    }

    /// Mocks Loki, which stores the valid lines of a push even if one line is invalid. See
    /// <https://grafana.com/docs/loki/latest/operations/request-validation-rate-limits/> and
    /// `pkg/distributor/distributor.go`.
    pub fn loki() -> Self {
        Self::start("format: loki", |state, body| {
            if state.condition == Some(Condition::Misconfigured) {
                return (260, "ingestion blocked for user fake".to_owned());
            } else if body.len() > REQUEST_BYTES_MAX {
                return (
                    500,
                    "rpc error: code = ResourceExhausted desc = grpc: received message larger than max".to_owned(),
                );
            }
            let mut response = (204, String::new());
            for stream in parsed(body)[0]["streams"].as_array().unwrap() {
                for entry in stream["values"].as_array().unwrap() {
                    let line = entry[1].as_str().unwrap();
                    if line.len() > PAYLOAD_BYTES_MAX {
                        response = (400, format!("Max entry size '{PAYLOAD_BYTES_MAX}' bytes exceeded"));
                    } else if state.keys.insert(format!("{}{entry}", stream["stream"])) {
                        state.payloads.push(line.to_owned());
                    }
                }
            }
            response
        })
    }

    /// Mocks VictoriaLogs, which skips an overlong line and still responds with 200. See
    /// `app/vlinsert/insertutil/line_reader.go`. The other errors simulate a reverse proxy.
    pub fn victorialogs() -> Self {
        Self::start(&format!("format: victorialogs, max_line_bytes: {PAYLOAD_BYTES_MAX}"), |state, body| {
            if state.condition == Some(Condition::Misconfigured) {
                return (401, String::new());
            } else if body.len() > REQUEST_BYTES_MAX {
                return (413, String::new());
            }
            let lines = body.lines().filter(|line| line.len() < PAYLOAD_BYTES_MAX);
            state.payloads.extend(lines.map(|line| payload(&parsed(line)[0])));
            (200, String::new())
        })
    }

    /// Mocks the bulk API, which responds with 200 and a separate status for each document. See
    /// <https://docs.opensearch.org/latest/api-reference/document-apis/bulk/>.
    pub fn elasticsearch() -> Self {
        Self::start("format: elasticsearch, index: 'orders-{2}'", |state, body| {
            if body.is_empty() || body.len() > REQUEST_BYTES_MAX {
                return (if body.is_empty() { 400 } else { 413 }, String::new());
            }
            let create = |lines: &[Value]| {
                let (status, kind) = if state.condition == Some(Condition::Misconfigured) {
                    (403, "cluster_block_exception")
                } else if state.is_index_missing && lines[0]["create"]["_index"] == "orders-0" {
                    (404, "index_not_found_exception")
                } else if payload(&lines[1]).len() > PAYLOAD_BYTES_MAX {
                    (400, "illegal_argument_exception")
                } else if !state.keys.insert(lines[0].to_string()) {
                    (409, "version_conflict_engine_exception")
                } else {
                    state.payloads.push(payload(&lines[1]));
                    return json!({"create": {"status": 201}});
                };
                json!({"create": {"status": status, "error": {"type": kind, "reason": ""}}})
            };
            let items: Vec<Value> = parsed(body).chunks(2).map(create).collect();
            let errors = items.iter().any(|item| item["create"]["status"] != 201);
            (200, json!({"errors": errors, "items": items}).to_string())
        })
    }

    /// Mocks InfluxDB 1, which stores the valid points of a write, and replaces those with the same series and time. See
    /// <https://docs.influxdata.com/influxdb/v1/tools/api/#status-codes-and-responses-2>.
    pub fn influxdb() -> Self {
        let mock = Self::start("database: orders, measurement: m, values: [text]", |state, body| {
            if state.condition == Some(Condition::Misconfigured) {
                return (401, json!({"error": "authorization failed"}).to_string());
            } else if body.len() > REQUEST_BYTES_MAX {
                return (413, json!({"error": "Request Entity Too Large"}).to_string());
            }
            let mut response = (204, String::new());
            for line in body.lines() {
                match line.split('"').collect::<Vec<_>>()[..] {
                    [_, text, time] if state.keys.insert(time.to_owned()) => state.payloads.push(text.to_owned()),
                    [_, _, _] => {}
                    _ => response = (400, json!({"error": "partial write: field type conflict"}).to_string()),
                }
            }
            response
        });
        Self { kind: "influxdb", ..mock }
    }
}

impl Target for Mock {
    fn config(&self) -> String {
        format!("{}: {{url: 'http://127.0.0.1:{}', {}}}", self.kind, self.relay.port, self.options)
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        match condition {
            Condition::Down => self.relay.set_cut(is_on),
            _ => self.state.lock().unwrap().condition = is_on.then_some(condition),
        }
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.relay)
    }

    fn set_broken(&mut self, is_broken: bool) -> bool {
        self.state.lock().unwrap().is_index_missing = is_broken;
        self.options.contains("index:")
    }

    fn payload(&self, text: String) -> String {
        match self.kind {
            "influxdb" if text.len() == POISON_BYTES => json!({"text": 1}).to_string(),
            "influxdb" => json!({"text": text}).to_string(),
            _ => text,
        }
    }

    fn stored(&mut self) -> Vec<String> {
        self.state.lock().unwrap().payloads.clone()
    }
}
