//! Returns the result of a search as CSV or as one JSON document.
//!
//! Their readers look only at the status, so the whole result is buffered before it is sent.

use axum::body::Bytes;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use eventstream_client::{Event, Search, SearchEnd, SearchItem};
use eventstream_json::EventLine;
use eventstream_json::table::{Columns, Record, SAMPLE_RECORDS, Style, time_text};
use serde_json::{Value, json};

use super::{Format, Lines};
use crate::serve::caller::Caller;
use crate::serve::memory::Share;
use crate::serve::problem::Problem;

const BYTES_MAX: usize = 64 << 20;
/// Maximum number of warnings in the headers, whose size proxies limit.
const WARNINGS_MAX: usize = 8;

/// A response body, which counts toward `limits.buffered_bytes` until it has been sent.
struct Text {
    text: String,
    share: Share,
}

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

struct Document<'a> {
    search: &'a Search,
    format: Format,
    /// The keys of rows. Empty if the search returns events.
    keys: Vec<String>,
    /// The records from which the columns of CSV will be chosen, and their size.
    sample: Vec<Record>,
    sample_bytes: usize,
    columns: Option<Columns>,
    out: Text,
}

pub(super) async fn respond(
    mut items: Lines,
    caller: &Caller,
    search: &Search,
    format: Format,
) -> Result<Response, Problem> {
    let out = Text { text: String::new(), share: Share::new(items.gateway.memory.of(caller), 0) };
    let mut document =
        Document { search, format, keys: Vec::new(), sample: Vec::new(), sample_bytes: 0, columns: None, out };
    loop {
        match items.item().await? {
            SearchItem::Start(start) => document.keys = start.columns,
            SearchItem::Event(event) => document.add_event(event),
            SearchItem::Row(row) if format == Format::Csv => document.add_csv(Record::of_row(row)),
            SearchItem::Row(row) => document.add_json(&row.into()),
            SearchItem::End(end) => return Ok(document.finish(&end)),
            _ => {}
        }
        let bytes = document.out.text.len() + document.sample_bytes;
        if bytes > BYTES_MAX {
            return Err(Problem::too_large(format!(
                "the result exceeds {BYTES_MAX} bytes; narrow the search, or omit `format` to stream it"
            )));
        }
        document.out.share.cover(bytes)?;
    }
}

impl Document<'_> {
    fn add_event(&mut self, event: Event) {
        let record = |event| Record::of_event(event).with_calculated(&self.search.sort);
        if self.format == Format::Csv {
            self.sample_bytes += event.payload.len();
            return self.add_csv(record(event));
        }
        let mut object = json!(EventLine::from(&event));
        object["received"] = time_text(event.received_time_ns).to_string().into();
        object["fields"] = record(event).into_fields().into();
        self.add_json(&object);
    }

    fn add_json(&mut self, item: &Value) {
        self.out.text.extend([if self.out.text.is_empty() { "" } else { "," }, &item.to_string()]);
    }

    fn add_csv(&mut self, record: Record) {
        self.sample.push(record);
        if self.columns.is_some() || self.sample.len() == SAMPLE_RECORDS {
            self.write_sample();
        }
    }

    fn write_sample(&mut self) {
        let style = Style::Csv { is_terminal: false };
        let columns = self.columns.get_or_insert_with(|| {
            let columns = match self.keys.is_empty() {
                true => Columns::for_events(style, &[], &self.sample),
                false => Columns::for_rows(style, &self.keys, self.search.every.is_some(), &self.sample),
            };
            self.out.text = columns.header() + "\n";
            columns
        });
        self.out.text.extend(self.sample.drain(..).map(|record| columns.line(&record) + "\n"));
        self.sample_bytes = 0;
    }

    fn finish(mut self, end: &SearchEnd) -> Response {
        let content_type = if self.format == Format::Csv {
            self.write_sample();
            "text/csv; charset=utf-8"
        } else {
            self.out.text.insert_str(0, if self.keys.is_empty() { r#"{"events":["# } else { r#"{"rows":["# });
            self.out.text.push_str(&format!("],\"end\":{}}}\n", json!(end)));
            "application/json"
        };
        let status = if end.complete { StatusCode::OK } else { StatusCode::MULTI_STATUS };
        let head = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store")];
        let mut response = (status, head, Bytes::from_owner(self.out)).into_response();
        let reasons = end.incomplete.iter().map(|omission| ("eventstream-incomplete", &omission.reason));
        for (name, text) in
            reasons.chain(end.warnings.iter().take(WARNINGS_MAX).map(|text| ("eventstream-warning", text)))
        {
            if let Ok(value) = HeaderValue::try_from(text.replace(|letter| !matches!(letter, ' '..='~'), "?")) {
                response.headers_mut().append(name, value);
            }
        }
        response
    }
}
