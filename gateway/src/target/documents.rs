//! Events as bodies of HTTP requests.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Answer, Verdict};
use crate::item::Item;
use crate::template::Template;

pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    text.extend(bytes.iter().copied().flat_map(hex_digits).map(char::from));
    text
}

/// Formatting takes ten times as long.
fn hex_digits(byte: u8) -> [u8; 2] {
    [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)])
}

/// The payload on one line: JSON has line ends between its tokens only.
fn json(payload: &[u8]) -> Result<Box<RawValue>, String> {
    let text = std::str::from_utf8(payload).map_err(|_| "the payload is no JSON: it is not UTF-8".to_owned())?;
    let line = if text.contains(['\n', '\r']) { text.replace(['\n', '\r'], " ") } else { text.to_owned() };
    RawValue::from_string(line).map_err(|error| format!("the payload is no JSON: {error}"))
}

/// Events as JSON objects, one a line, with the names that `eventstream tail --json` uses.
///
/// Two thirds of a small event's line are names and values that need no escaping, and are written as they are.
struct Lines<'a> {
    body: Vec<u8>,
    /// What the target calls the time.
    time_field: &'static str,
    is_json: bool,
    /// The last time, with the beginning of its lines: events that the engine logs together have the same.
    beginning: Option<(u64, String)>,
    /// The last log, stream and epoch, with the fields that name them.
    origin: Option<(&'a str, &'a str, u32, String)>,
}

impl<'a> Lines<'a> {
    /// Bytes of a usual line besides its payload.
    const FIELDS_BYTES: usize = 280;

    fn new(items: &[Arc<Item>], time_field: &'static str, is_json: bool) -> Self {
        let body = Vec::with_capacity(items.iter().map(|item| Self::FIELDS_BYTES + item.event.payload.len()).sum());
        // Another thread has written them. In a loop of its own the reads from its cache overlap.
        let ends = |bytes: &[u8]| bytes.first().unwrap_or(&0) ^ bytes.last().unwrap_or(&0);
        let read = |all, item: &Arc<Item>| all ^ ends(&item.event.payload) ^ ends(item.event.topic.as_bytes());
        std::hint::black_box(items.iter().fold(0, read));
        Self { body, time_field, is_json, beginning: None, origin: None }
    }

    fn append(&mut self, item: &'a Item) -> Result<(), String> {
        let event = &item.event;
        self.begin(event.received_time_ns);
        if is_plain(event.topic.as_bytes()) {
            self.plain_field(r#","topic":"#, event.topic.as_bytes());
        } else {
            self.field(r#","topic":"#, &event.topic)?;
        }
        if self.is_json {
            self.field(r#","payload":"#, &json(&event.payload)?)?;
        } else if is_plain(&event.payload) {
            self.plain_field(r#","payload":"#, &event.payload);
        } else if let Ok(text) = std::str::from_utf8(&event.payload) {
            self.field(r#","payload":"#, text)?;
        } else {
            self.field(r#","payload_base64":"#, &STANDARD.encode(&event.payload))?;
        }
        self.plain_field(r#","class":"#, event.class.as_str().as_bytes());
        self.plain_field(r#","priority":"#, event.priority.as_str().as_bytes());
        if let Some(id) = event.id {
            self.plain_field(r#","id":"#, id.map(hex_digits).as_flattened());
        }
        self.name_origin(item);
        self.field(r#","offset":"#, &item.offset())?;
        self.body.extend_from_slice(b"}\n");
        Ok(())
    }

    fn begin(&mut self, time_ns: u64) {
        self.beginning.take_if(|(last_ns, _)| *last_ns != time_ns);
        let (_, text) = self.beginning.get_or_insert_with(|| {
            let time = humantime::format_rfc3339_nanos(UNIX_EPOCH + Duration::from_nanos(time_ns));
            (time_ns, format!(r#"{{"{}":"{time}""#, self.time_field))
        });
        self.body.extend_from_slice(text.as_bytes());
    }

    fn name_origin(&mut self, item: &'a Item) {
        let (log, stream, epoch) = (&*item.log, &*item.stream, item.event.epoch);
        self.origin.take_if(|last| (last.0, last.1, last.2) != (log, stream, epoch));
        let (.., text) = self.origin.get_or_insert_with(|| {
            let [log_text, stream_text] = [log, stream].map(serde_json::Value::from);
            (log, stream, epoch, format!(r#","log":{log_text},"stream":{stream_text},"epoch":{epoch}"#))
        });
        self.body.extend_from_slice(text.as_bytes());
    }

    #[inline]
    fn field(&mut self, before: &str, value: &(impl Serialize + ?Sized)) -> Result<(), String> {
        self.body.extend_from_slice(before.as_bytes());
        serde_json::to_writer(&mut self.body, value).map_err(|error| error.to_string())
    }

    /// A field whose text [`is_plain`].
    #[inline]
    fn plain_field(&mut self, before: &str, text: &[u8]) {
        [before.as_bytes(), b"\"", text, b"\""].iter().for_each(|part| self.body.extend_from_slice(part));
    }
}

/// Whether bytes are ASCII that JSON does not escape. Without an early end, the compiler uses vector instructions.
fn is_plain(bytes: &[u8]) -> bool {
    bytes.iter().fold(true, |all, byte| all & (b' '..0x80).contains(byte) & (*byte != b'"') & (*byte != b'\\'))
}

/// One object a line.
pub fn lines(items: &[Arc<Item>], is_json: bool) -> Result<Vec<u8>, String> {
    let mut lines = Lines::new(items, "time", is_json);
    items.iter().try_for_each(|item| lines.append(item))?;
    Ok(lines.body)
}

/// For Elasticsearch and OpenSearch: each document under the event's key, so that one sent twice is there once.
pub fn bulk(items: &[Arc<Item>], index: &Template, is_json: bool) -> Result<Vec<u8>, String> {
    #[derive(Serialize)]
    struct Action<'a> {
        create: Place<'a>,
    }
    #[derive(Serialize)]
    struct Place<'a> {
        #[serde(rename = "_index")]
        index: Cow<'a, str>,
        #[serde(rename = "_id")]
        id: String,
    }
    let mut lines = Lines::new(items, "@timestamp", is_json);
    for item in items {
        let create = Place { index: index.of(&item.event.topic), id: item.key() };
        serde_json::to_writer(&mut lines.body, &Action { create }).map_err(|error| error.to_string())?;
        lines.body.push(b'\n');
        lines.append(item)?;
    }
    Ok(lines.body)
}

/// What Elasticsearch says to a bulk request. It answers 200 also where it has refused some documents, or all.
pub fn bulk_answer(text: &str, count: usize) -> Answer {
    #[derive(Deserialize)]
    struct Bulk {
        errors: bool,
        #[serde(default)]
        items: Vec<BTreeMap<String, Outcome>>,
    }
    #[derive(Deserialize)]
    struct Outcome {
        status: u16,
        #[serde(default)]
        error: serde_json::Value,
    }
    let verdict = |outcome: Outcome| {
        let Outcome { status, error } = outcome;
        let told = || match (error["type"].as_str(), error["reason"].as_str()) {
            (Some(kind), Some(reason)) => format!("{kind}: {reason}"),
            _ => format!("status {status}"),
        };
        match status {
            // 409: a document with this id is there already.
            200..=299 | 409 => Verdict::Done,
            429 | 500.. => Verdict::Later(told()),
            _ => Verdict::Refused(told()),
        }
    };
    match serde_json::from_str::<Bulk>(text) {
        Ok(Bulk { errors: false, .. }) => Answer::Done,
        Ok(Bulk { items, .. }) if items.len() == count => {
            let outcomes = items.into_iter().filter_map(|item| item.into_values().next());
            Answer::Each(outcomes.map(verdict).collect())
        }
        Ok(Bulk { items, .. }) => Answer::Later(format!("the answer has {} items for {count} documents", items.len())),
        Err(error) => Answer::Later(format!("the answer is not that of a bulk request: {error}")),
    }
}

/// For Loki: a line for each event, in streams by their labels.
pub fn streams(items: &[Arc<Item>], labels: &BTreeMap<String, Template>) -> Result<Vec<u8>, String> {
    type Labels<'a> = BTreeMap<&'a str, Cow<'a, str>>;
    /// Its time, and its text.
    type Line<'a> = [Cow<'a, str>; 2];
    #[derive(Serialize)]
    struct Push<'a> {
        streams: Vec<Stream<'a>>,
    }
    #[derive(Serialize)]
    struct Stream<'a> {
        stream: Labels<'a>,
        values: Vec<Line<'a>>,
    }
    let mut streams: BTreeMap<Labels<'_>, Vec<Line<'_>>> = BTreeMap::new();
    for item in items {
        let line = std::str::from_utf8(&item.event.payload).map_err(|_| "the payload is not UTF-8 text".to_owned())?;
        // Loki drops a line that is equal to another of the same time. The engine gives one time to all events that it finds together,
        // so the offset takes the place of the last three digits.
        let time_ns = item.event.received_time_ns / 1000 * 1000 + item.offset() % 1000;
        let names = labels.iter().map(|(name, value)| (name.as_str(), value.of(&item.event.topic))).collect();
        streams.entry(names).or_default().push([time_ns.to_string().into(), line.into()]);
    }
    let streams = streams.into_iter().map(|(stream, values)| Stream { stream, values }).collect();
    serde_json::to_vec(&Push { streams }).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::item::tests::item;

    fn parsed(body: &[u8]) -> Vec<Value> {
        std::str::from_utf8(body).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn template(text: &str) -> Template {
        text.to_owned().try_into().unwrap()
    }

    #[test]
    fn a_line_has_all_that_is_known_of_an_event() {
        let body = lines(&[item(7, "sensor/temp", b"23.5"), item(8, "sensor/raw", &[0xff, 0])], false).unwrap();
        let common = json!({"class": "transactional", "priority": "medium", "id": "ab".repeat(16), "log": "0123",
            "stream": "default", "epoch": 3, "time": "2023-11-14T22:13:20.123456789Z"});
        let with = |more: Value| {
            let mut line = common.clone();
            line.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            line
        };
        let expected = [
            with(json!({"topic": "sensor/temp", "payload": "23.5", "offset": 7})),
            with(json!({"topic": "sensor/raw", "payload_base64": "/wA=", "offset": 8})),
        ];
        assert_eq!(parsed(&body), expected);
    }

    #[test]
    fn each_line_has_its_own_time_and_any_text() {
        let (text, mut later) = ("\"a\\\n\u{1}ß", item(8, "a", b""));
        Arc::get_mut(&mut later).unwrap().event.received_time_ns += 1;
        let lines = parsed(&lines(&[item(7, text, text.as_bytes()), later], false).unwrap());
        assert_eq!([&lines[0]["topic"], &lines[0]["payload"]], [text; 2]);
        assert_eq!(lines[1]["time"], "2023-11-14T22:13:20.123456790Z");
    }

    #[test]
    fn each_line_has_its_own_epoch_and_every_byte_reads_back() {
        let items: Vec<_> = (0..=u8::MAX)
            .map(|byte| {
                let mut one = item(7, &format!("a{}", char::from(byte)), &[b'a', byte]);
                Arc::get_mut(&mut one).unwrap().event.epoch = u32::from(byte / 2);
                one
            })
            .collect();
        for (line, item) in parsed(&lines(&items, false).unwrap()).iter().zip(&items) {
            let event = &item.event;
            assert!(line["topic"] == *event.topic && line["epoch"] == event.epoch, "{line}");
            assert_eq!(line["payload"].as_str(), std::str::from_utf8(&event.payload).ok(), "{line}");
        }
    }

    #[test]
    fn a_payload_of_json_stays_json_and_on_its_line() {
        let body = lines(&[item(1, "a", b"{\n \"text\": \"1\\n2\",\r\n \"n\": 1.50}\n")], true).unwrap();
        assert_eq!(parsed(&body)[0]["payload"], json!({"text": "1\n2", "n": 1.5}));
        let refused = lines(&[item(1, "a", b"23,5")], true).unwrap_err();
        assert!(refused.starts_with("the payload is no JSON: "), "{refused}");
    }

    #[test]
    fn a_bulk_request_names_each_document_by_its_key() {
        let body = bulk(&[item(7, "logs/web", b"x")], &template("events-{2}"), false).unwrap();
        let lines = parsed(&body);
        assert_eq!(lines[0], json!({"create": {"_index": "events-web", "_id": "0123.default.3.7"}}));
        assert_eq!(lines[1]["@timestamp"], "2023-11-14T22:13:20.123456789Z");
    }

    #[test]
    fn each_document_has_its_own_outcome() {
        let outcome = |status: u16| {
            let error = json!({"type": "mapper_parsing_exception", "reason": "failed to parse"});
            json!({"create": {"status": status, "error": error}})
        };
        let answer = json!({"errors": true, "items": [json!({"create": {"status": 201}}), outcome(409), outcome(400), outcome(429)]});
        let told = "mapper_parsing_exception: failed to parse".to_owned();
        let expected = vec![Verdict::Done, Verdict::Done, Verdict::Refused(told.clone()), Verdict::Later(told)];
        assert_eq!(bulk_answer(&answer.to_string(), 4), Answer::Each(expected));
        assert_eq!(bulk_answer(r#"{"took": 3, "errors": false, "items": []}"#, 4), Answer::Done);
        assert!(
            matches!(bulk_answer(&answer.to_string(), 5), Answer::Later(reason) if reason.contains("4 items for 5"))
        );
        assert!(matches!(bulk_answer("<html>", 1), Answer::Later(_)));
    }

    #[test]
    fn lines_are_put_in_streams_by_their_labels() {
        let labels = BTreeMap::from([("host".to_owned(), template("{2}")), ("job".to_owned(), template("syslog"))]);
        let items = [item(7, "syslog/a", b"1"), item(8, "syslog/b", b"2"), item(1009, "syslog/a", b"1")];
        let body: Value = serde_json::from_slice(&streams(&items, &labels).unwrap()).unwrap();
        let expected = json!({"streams": [
            {"stream": {"host": "a", "job": "syslog"},
                "values": [["1700000000123456007", "1"], ["1700000000123456009", "1"]]},
            {"stream": {"host": "b", "job": "syslog"}, "values": [["1700000000123456008", "2"]]}]});
        assert_eq!(body, expected);
        assert!(streams(&[item(1, "a", &[0xff])], &labels).is_err());
    }
}
