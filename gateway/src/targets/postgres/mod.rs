//! The PostgreSQL target, which inserts each event as one row, exactly once.
//!
//! A batch is one transaction with one `COPY`. If a redelivered event is already in the table, the batch is written
//! with `INSERT ... ON CONFLICT DO NOTHING` instead. No state outlives a transaction, so PgBouncer can run each one on
//! a different connection. Tables with row-level security refuse `COPY`, so they always use `INSERT`.

mod connection;
mod fields;
mod table;

use std::error::Error as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, CopyInSink, Error};

use self::connection::connect;
pub use self::connection::options;
use self::table::{Table, Value};
use super::classify::{self, SqlError};
use super::columns::Warnings;
use super::{Counts, Failure, Fault, Response, Target, tls};
use crate::config::PostgresTarget;
use crate::item::Item;

/// Ends each `COPY` of a gateway that has outlived the time limit in its leading comment. It waits for the data of a
/// dead connection, which the server cannot notice behind PgBouncer, and holds the locks of its rows.
const END_OVERDUE_COPIES: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
    WHERE state = 'active' AND usename = current_user AND now() - query_start >
    substring(query FROM '^/[*] eventstream-gateway, ([0-9]+) ms [*]/ COPY')::bigint * interval '1 ms'";

pub struct Postgres {
    config: Arc<PostgresTarget>,
    runtime: Runtime,
    session: Option<Session>,
    /// The method that each batch tries first.
    first_method: Method,
    losses: Losses,
}

/// Reports content that has no column.
struct Losses {
    warnings: Arc<Warnings>,
    incomplete_count: u64,
}

struct Session {
    client: Client,
    /// Performs the client's I/O. It is polled only during a batch, and dropping it closes the socket.
    connection: Pin<Box<dyn Future<Output = Result<(), Error>> + Send>>,
    /// The table's definition at the last successful batch.
    table: Option<Table>,
}

impl Postgres {
    pub fn new(config: &Arc<PostgresTarget>) -> Result<Self, String> {
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| format!("cannot create the client's runtime: {error}"))?;
        let losses = Losses { warnings: Warnings::about(&config.table), incomplete_count: 0 };
        Ok(Self { config: config.clone(), runtime, session: None, first_method: Method::Copy, losses })
    }

    fn attempt(&mut self, items: &[Item<'_>]) -> Response {
        let Self { config, runtime, session, first_method, losses } = self;
        let result = runtime.block_on(async {
            let is_new = session.is_none();
            let mut current = match session.take() {
                Some(session) => session,
                None => connect(config, &losses.warnings).await?,
            };
            let written = timeout(Duration::from_millis(config.timeout_ms), async {
                if is_new {
                    // If the role may not do this, the batch waits for the locks, and reports its own timeout.
                    let _ = current.client.batch_execute(END_OVERDUE_COPIES).await;
                }
                write(&current.client, &mut current.table, first_method, losses, config, items).await
            });
            let result = tokio::select! {
                biased;
                written = written => written.map_err(|_| format!("no response within {} ms", config.timeout_ms))?,
                closed = &mut current.connection => {
                    return Err(closed.err().map_or_else(|| "the server closed the connection".to_owned(), |error| describe(&error)));
                }
            };
            // After a failover, a new connection reaches the new primary.
            if !result.as_ref().is_err_and(|failure| failure.fault == Fault::UNAVAILABLE) {
                *session = Some(current);
            }
            Ok(result)
        });
        match result {
            Ok(Ok(invalid)) => Response::stored_except(items.len(), invalid),
            Ok(Err(failure)) => Response::Failed(failure),
            Err(reason) => Response::unavailable(reason),
        }
    }
}

impl Target for Postgres {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let method = self.first_method;
        let response = self.attempt(items);
        if self.first_method == method { response } else { self.attempt(items) }
    }

    fn take_counts(&mut self) -> Counts {
        Counts { incomplete: std::mem::take(&mut self.losses.incomplete_count), ..Counts::default() }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    Copy,
    Insert,
}

/// Writes a batch. Returns the index of each event that does not fit the columns, with the reason.
async fn write(
    client: &Client,
    known: &mut Option<Table>,
    first_method: &mut Method,
    losses: &mut Losses,
    config: &PostgresTarget,
    items: &[Item<'_>],
) -> Result<Vec<(usize, Failure)>, Failure> {
    let unavailable = |error: Error| Fault::UNAVAILABLE.because(describe(&error));
    let inspect = async || {
        Table::inspect(client, config).await.map_err(unavailable)?.map_err(|fix| Fault::UNAVAILABLE.because(fix))
    };
    let limit_ms = config.timeout_ms - config.timeout_ms / 10;
    let (begin, mark) = (begin(limit_ms), format!("/* eventstream-gateway, {limit_ms} ms */"));
    let mut table = match known.take() {
        Some(table) => table,
        None => inspect().await?,
    };
    let mut method = *first_method;
    loop {
        let layout = table.layout(config, &losses.warnings);
        let (blocks, invalid) = layout.map(|mut layout| layout.blocks(items)).unwrap_or_default();
        client.batch_execute(&begin).await.map_err(unavailable)?;
        let mut start_copy = async |columns: String, format: &str| {
            let sink = client.copy_in(&format!("{mark} COPY {} ({columns}) FROM STDIN {format}", table.name)).await;
            sink.map_err(|error| refused_copy(&error, first_method))
        };
        let mut result = match method {
            _ if !table.fields.is_empty() => Ok(()),
            Method::Copy => copy(start_copy(table.column_list(), "BINARY").await?, &table, items).await,
            Method::Insert => insert(client, &table, items).await,
        };
        for block in &blocks {
            result = match method {
                _ if result.is_err() => break,
                Method::Copy => fields::copy(start_copy(fields::column_list(&table, block), "").await?, block).await,
                Method::Insert => fields::insert(client, &table, block).await,
            };
        }
        if result.is_err() {
            client.batch_execute("ROLLBACK").await.map_err(unavailable)?;
        }
        // Binary COPY carries no types, so a changed column would silently get the wrong bytes. The write holds a lock that blocks
        // ALTER TABLE, so this is the definition that the rows were written to.
        let current = inspect().await?;
        if current != table {
            if result.is_ok() {
                client.batch_execute("ROLLBACK").await.map_err(unavailable)?;
            }
            table = current;
            continue;
        }
        if result.is_ok() {
            result = client.batch_execute("COMMIT").await;
        }
        let needs_insert = |error: &Error| {
            matches!(error.code(), Some(&SqlState::UNIQUE_VIOLATION | &SqlState::FEATURE_NOT_SUPPORTED))
        };
        if method == Method::Copy && result.as_ref().is_err_and(needs_insert) {
            method = Method::Insert;
            continue;
        }
        if result.is_ok() {
            losses.incomplete_count += blocks.iter().map(|block| block.incomplete_count as u64).sum::<u64>();
        }
        let result = result.map(|()| invalid).map_err(|error| failure(&error, &table, method));
        *known = Some(table);
        return result;
    }
}

/// Starts a transaction that the server gives up before the client does. Otherwise every attempt on a locked table
/// would leave a waiting backend behind, and the rows of a dead connection would block their own retry for hours.
fn begin(limit_ms: u64) -> String {
    // The first two do not interrupt a `COPY` that waits for data.
    let probe_interval_s = (limit_ms / 4000).max(1);
    format!(
        "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = {limit_ms}; \
         SET LOCAL idle_in_transaction_session_timeout = {limit_ms}; SET LOCAL tcp_user_timeout = {limit_ms}; \
         SET LOCAL tcp_keepalives_idle = {probe_interval_s}; SET LOCAL tcp_keepalives_interval = {probe_interval_s}"
    )
}

/// Handles a `COPY` that the server refused before any row was sent.
///
/// In this case the client library sends a second Sync, and mistakes its response for the response to the next request.
/// The connection must not be reused, which [`Fault::UNAVAILABLE`] ensures.
fn refused_copy(error: &Error, first_method: &mut Method) -> Failure {
    let mut reason = describe(error);
    match error.code() {
        // Row-level security.
        Some(&SqlState::FEATURE_NOT_SUPPORTED) => *first_method = Method::Insert,
        Some(&SqlState::QUERY_CANCELED) => reason += "; COPY did not start: check for a lock on the table",
        _ => {}
    }
    Fault::UNAVAILABLE.because(reason)
}

async fn copy(sink: CopyInSink<Bytes>, table: &Table, items: &[Item<'_>]) -> Result<(), Error> {
    let types: Vec<Type> = table.columns.iter().map(|column| column.kind.clone()).collect();
    let mut writer = pin!(BinaryCopyInWriter::new(sink, &types));
    for item in items {
        writer.as_mut().write_raw(table.columns.iter().map(|column| Value(item, column.source))).await?;
    }
    writer.finish().await.map(drop)
}

async fn insert(client: &Client, table: &Table, items: &[Item<'_>]) -> Result<(), Error> {
    let conflict = table.conflict_clause(client).await?;
    let arrays: Vec<Vec<Value<'_>>> =
        table.columns.iter().map(|column| items.iter().map(|item| Value(item, column.source)).collect()).collect();
    let parameters: Vec<_> = arrays
        .iter()
        .zip(&table.columns)
        .map(|(array, column)| (array as &(dyn ToSql + Sync), column.array_type()))
        .collect();
    let places: Vec<String> = (1..=arrays.len()).map(|number| format!("${number}")).collect();
    let (name, columns, places) = (&table.name, table.column_list(), places.join(", "));
    let command = format!("INSERT INTO {name} ({columns}) SELECT * FROM unnest({places}) {conflict}");
    client.execute_typed(&command, &parameters).await.map(drop)
}

fn failure(error: &Error, table: &Table, method: Method) -> Failure {
    let Some(details) = error.as_db_error() else { return Fault::UNAVAILABLE.because(describe(error)) };
    let fault = classify::postgres(SqlError {
        state: details.code().code(),
        routine: details.routine().unwrap_or_default(),
        is_of_unfilled_column: details.column().is_some_and(|name| !table.fills(name)),
    });
    let mut reason = describe(error);
    if method == Method::Insert && fault == Fault::UNAVAILABLE && *details.code() == SqlState::INSUFFICIENT_PRIVILEGE {
        reason += &format!(
            "; because the table has several unique keys, the user needs GRANT SELECT ({}) ON {}",
            table.key_list(),
            table.name
        );
    }
    fault.because(reason)
}

/// Returns the server's message, or the cause of a connection error.
fn describe(error: &Error) -> String {
    match (error.as_db_error(), error.source()) {
        (Some(details), _) => {
            format!("{}{}", details.message(), details.hint().map(|hint| format!(" ({hint})")).unwrap_or_default())
        }
        (None, Some(source)) => tls::SERVER.explain_cause(source).unwrap_or_else(|| format!("{error}: {source}")),
        (None, None) => error.to_string(),
    }
}
