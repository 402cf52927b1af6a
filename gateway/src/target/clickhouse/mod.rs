//! The ClickHouse target, which inserts each batch over HTTP as compressed columns.
//!
//! Events that are sent again do not form the same batches, so ClickHouse's block deduplication cannot recognize them.
//! Each row therefore carries its event's key, and the generated table and view collapse the copies.

mod native;
mod rows;

use std::io::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ureq::http::Request;
use ureq::http::header::{AUTHORIZATION, CONTENT_ENCODING};

use self::native::Encoding;
use super::columns::{Block, Column, Layout};
use super::web::{Client, encoded};
use super::{Failure, Fault, Response, Target, classify, read_secret};
use crate::config::{BodyCompression, ClickHouseTarget};
use crate::item::Item;
use crate::schema::{ROWS_SUFFIX, Type};

/// How long a table's definition is used before it is read again.
const DEFINITION_LIFETIME: Duration = Duration::from_secs(10);
/// The first major version that has both zstd request bodies and asynchronous inserts in all of its releases.
const MODERN_VERSION: u32 = 22;
const RESPONSE_BYTES_MAX: u64 = 4 << 20;
const QUOTED_CHARS_MAX: usize = 400;

pub struct ClickHouse {
    config: Arc<ClickHouseTarget>,
    client: Client,
    table: Option<Table>,
    has_warned: bool,
}

struct Table {
    /// The quoted name.
    name: String,
    layout: Layout,
    /// The encoding of each column of the layout.
    encodings: Vec<Encoding>,
    is_modern: bool,
    expires: Instant,
}

impl ClickHouse {
    pub fn new(config: &Arc<ClickHouseTarget>) -> Result<Self, String> {
        let client = Client::new(&config.uri()?, &config.tls.clone().unwrap_or_default(), config.timeout_ms)?;
        Ok(Self { config: config.clone(), client, table: None, has_warned: false })
    }

    /// Sends a statement, with the data that follows it in the body. Returns the response body.
    fn post(&self, query: &str, settings: &str, body: &[u8], encoding: Option<&str>) -> Result<String, Failure> {
        let uri = self.client.uri();
        let separator = if uri.query().is_some() { '&' } else { '?' };
        // Without `wait_end_of_query`, the server can send status 200 before it fails.
        let mut request =
            Request::post(format!("{uri}{separator}wait_end_of_query=1{settings}&query={}", encoded(query)));
        if let Some(credentials) = credentials(&self.config).map_err(|reason| Fault::UNAVAILABLE.because(reason))? {
            request = request.header(AUTHORIZATION, credentials);
        }
        if let Some(encoding) = encoding {
            request = request.header(CONTENT_ENCODING, encoding);
        }
        // ClickHouse itself has no limit on the size of a request, so a broken connection is an outage.
        let response = self.client.send(request, body, RESPONSE_BYTES_MAX);
        let response = response.map_err(|failure| Fault::UNAVAILABLE.because(failure.reason))?;
        let text = String::from_utf8_lossy(response.body());
        if response.status() == 200 && !response.headers().contains_key("x-clickhouse-exception-code") {
            return Ok(text.into_owned());
        }
        let fault = classify::clickhouse(response.status().as_u16(), &text, super::web::delay(&response));
        Err(fault.because(format!("status {}: {}", response.status().as_u16(), quoted(&text))))
    }

    /// Runs a query whose result has `N` or more columns.
    fn select<const N: usize>(&self, query: &str) -> Result<Vec<[String; N]>, String> {
        let text =
            self.post(&format!("{query} FORMAT TabSeparated"), "", b"", None).map_err(|failure| failure.reason)?;
        let row = |line: &str| line.split('\t').take(N).map(unescaped).collect::<Vec<_>>().try_into().ok();
        let rows: Option<_> = text.lines().map(row).collect();
        rows.ok_or_else(|| format!("the response is not from ClickHouse: {}", quoted(&text)))
    }

    fn inspect(&mut self) -> Result<Table, String> {
        let (database, name) = self.config.table_name();
        let rows_name = format!("{name}{ROWS_SUFFIX}");
        let tables = self.select(&format!(
            "SELECT name, engine, version(), sorting_key FROM system.tables WHERE database = {} AND name IN ({}, {}) \
             AND engine != 'View' ORDER BY name",
            database.map_or("currentDatabase()".to_owned(), |database| quote(database, '\'')),
            quote(name, '\''),
            quote(&rows_name, '\''),
        ))?;
        let [name, engine, version, sorting_key] = tables.first().ok_or_else(|| {
            format!(
                "there is no table named {}, or the user may not insert into it; `eventstream-gateway schema` prints \
                 a definition",
                self.config.table
            )
        })?;
        let name = database.into_iter().chain([&**name]).map(|part| quote(part, '`')).collect::<Vec<_>>().join(".");
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        let (mut columns, mut encodings) = (Vec::new(), Vec::new());
        for [name, kind, default] in self.select(&format!("DESCRIBE TABLE {name}"))? {
            if !["MATERIALIZED", "ALIAS"].contains(&&*default) {
                let mut encoding = Encoding::of(&name, &kind);
                if matches!(encoding.kind, Type::Time { first: 0, .. }) && major < Some(MODERN_VERSION) {
                    encoding.kind = native::OLD_TIMES;
                }
                columns.push(Column {
                    name,
                    kind: encoding.kind,
                    has_default: !default.is_empty() || encoding.is_cast,
                });
                encodings.push(encoding);
            }
        }
        if columns.is_empty() {
            return Err(format!("the server sent no columns for table {name}"));
        }
        if let Some(risk) = key_risk(engine, sorting_key).filter(|_| !std::mem::replace(&mut self.has_warned, true)) {
            tracing::warn!(
                table = name,
                engine,
                sorting_key,
                "{risk}; use a ReplacingMergeTree whose sorting key contains log, stream, epoch and offset"
            );
        }
        Ok(Table {
            name,
            layout: Layout::new(columns, self.config.json),
            encodings,
            is_modern: major.is_some_and(|major| major >= MODERN_VERSION),
            expires: Instant::now() + DEFINITION_LIFETIME,
        })
    }

    fn insert(&self, table: &Table, block: &Block) -> Result<(), Failure> {
        let columns = table.layout.columns();
        let names: Vec<String> = block.included().map(|(index, _)| quote(&columns[index].name, '`')).collect();
        let needs_json = block.included().any(|(index, values)| {
            table.encodings[index].is_cast || (columns[index].has_default && values.is_present.contains(&false))
        });
        let (format, data) = match needs_json {
            true => ("JSONEachRow", rows::encode(block, columns, &table.encodings)),
            false => ("Native", native::encode(block, columns, &table.encodings)),
        };
        let default = if table.is_modern { BodyCompression::Zstd } else { BodyCompression::Gzip };
        let (body, encoding) = compress(data, self.config.compression.unwrap_or(default))
            .map_err(|error| Fault::UNAVAILABLE.because(format!("cannot compress a batch: {error}")))?;
        // A user's profile could otherwise make the server respond before it has stored the rows, or skip invalid ones.
        let settings = [
            "&insert_distributed_sync=1",
            if table.is_modern { "&async_insert=0" } else { "" },
            if needs_json {
                "&date_time_input_format=best_effort&input_format_allow_errors_num=0&input_format_allow_errors_ratio=0"
            } else {
                ""
            },
        ]
        .concat();
        let query = format!("INSERT INTO {} ({}) FORMAT {format}", table.name, names.join(", "));
        match self.post(&query, &settings, &body, encoding)?.trim() {
            "" => Ok(()),
            text => Err(Fault::UNAVAILABLE.because(format!("unexpected response to an insert: {}", quoted(text)))),
        }
    }
}

impl Target for ClickHouse {
    fn send(&mut self, items: &[Arc<Item>]) -> Response {
        let known = self.table.take().filter(|table| Instant::now() < table.expires);
        let mut table = match known.map_or_else(|| self.inspect(), Ok) {
            Ok(table) => table,
            Err(reason) => return Response::unavailable(reason),
        };
        let (block, failures) = table.layout.block(items);
        if block.row_count() > 0
            && let Err(failure) = self.insert(&table, &block)
        {
            return Response::Failed(failure);
        }
        // After any failure the definition is read again, because the operator may be fixing the table.
        self.table = failures.is_empty().then_some(table);
        Response::stored_except(items.len(), failures)
    }
}

/// Returns why a table may not end up with exactly one row for each event.
fn key_risk(engine: &str, sorting_key: &str) -> Option<&'static str> {
    let is_sorted_by = |name: &str| sorting_key.split(',').any(|part| part.trim().trim_matches('`') == name);
    let has_key = ["log", "stream", "epoch", "offset"].into_iter().all(is_sorted_by);
    let merges_rows =
        ["Replacing", "Collapsing", "Summing", "Aggregating", "Coalescing"].iter().any(|kind| engine.contains(kind));
    match engine {
        "Distributed" => {
            Some("the gateway cannot check how the tables behind this one treat events that are sent again")
        }
        _ if merges_rows && !has_key => {
            Some("ClickHouse will merge different events into one row if their sorting keys are equal")
        }
        _ if engine.contains("Replacing") => None,
        _ => Some("events that are sent again after a failure will be counted twice"),
    }
}

pub fn check(config: &Arc<ClickHouseTarget>) -> Result<(), String> {
    credentials(config).and_then(|_| ClickHouse::new(config)).map(drop)
}

/// Returns the `Authorization` header. The password is read for each request, so that it can be rotated.
fn credentials(config: &ClickHouseTarget) -> Result<Option<String>, String> {
    let password = config.password_file.as_deref().map(read_secret).transpose()?;
    let username = config.username.as_deref().or(password.as_ref().map(|_| "default"));
    Ok(username.map(|name| format!("Basic {}", STANDARD.encode(format!("{name}:{}", password.unwrap_or_default())))))
}

/// Returns the request body and its `Content-Encoding`.
fn compress(data: Vec<u8>, compression: BodyCompression) -> std::io::Result<(Vec<u8>, Option<&'static str>)> {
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
fn quote(text: &str, mark: char) -> String {
    format!("{mark}{}{mark}", text.replace('\\', "\\\\").replace(mark, &format!("\\{mark}")))
}

/// Returns the start of a response, for an error message.
fn quoted(text: &str) -> String {
    text.trim().chars().take(QUOTED_CHARS_MAX).collect()
}

/// Decodes a value in the `TabSeparated` format.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_replacing_table_with_the_events_key_is_safe() {
        const KEY: &str = "toDate(received), log, stream, epoch, `offset`";
        assert_eq!(key_risk("ReplicatedReplacingMergeTree", KEY), None);
        for (engine, sorting_key, risk) in [
            ("ReplacingMergeTree", "received, src_addr", "merge different events"),
            ("ReplacingMergeTree", "log, stream, epoch, intDiv(offset, 8)", "merge different events"),
            ("SummingMergeTree", KEY, "twice"),
            ("MergeTree", KEY, "twice"),
            ("Distributed", "", "cannot check"),
        ] {
            assert!(key_risk(engine, sorting_key).unwrap().contains(risk), "{engine} {sorting_key}");
        }
    }
}
