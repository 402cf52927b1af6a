//! Inspects the target table, and encodes event fields as column values.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use eventstream_json::hex;
use tokio_postgres::types::{IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{Client, Error, Row};

use super::fields::FieldColumn;
use crate::config::PostgresTarget;
use crate::item::Item;
use crate::schema::{OTHER_FIELDS, is_decoded_field};
use crate::targets::columns::{Layout, Warnings};
use crate::targets::text::text;

/// Microseconds from the UNIX epoch to PostgreSQL's epoch, 2000-01-01.
const EPOCH_US: i64 = 946_684_800_000_000;

/// The supported columns and their allowed types. The first four identify an event, and are required.
const COLUMNS: [(&str, Source, &[Type]); 11] = [
    ("log", Source::Log, TEXTS),
    ("stream", Source::Stream, TEXTS),
    ("epoch", Source::Epoch, &[Type::INT8]),
    ("offset", Source::Offset, &[Type::INT8]),
    ("topic", Source::Topic, TEXTS),
    ("payload", Source::Payload, &[Type::BYTEA, Type::TEXT, Type::VARCHAR, Type::JSON, Type::JSONB]),
    ("received", Source::Received, &[Type::TIMESTAMPTZ]),
    ("id", Source::Id, &[Type::BYTEA, Type::TEXT, Type::VARCHAR, Type::UUID]),
    ("sent", Source::Sent, &[Type::TIMESTAMPTZ]),
    ("class", Source::Class, TEXTS),
    ("priority", Source::Priority, &[Type::INT2, Type::INT4, Type::INT8]),
];
const KEY_COLUMNS: usize = 4;
/// If fields are used, the columns from this index on may hold fields of any type instead.
const FIRST_OPTIONAL_PROPERTY: usize = 7;
const TEXTS: &[Type] = &[Type::TEXT, Type::VARCHAR];

/// The event field that a column is filled from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Log,
    Stream,
    Epoch,
    Offset,
    Topic,
    Payload,
    Id,
    Received,
    Sent,
    Class,
    Priority,
}

/// An event field, encoded according to its column's type.
#[derive(Debug)]
pub struct Value<'a>(pub &'a Item<'a>, pub Source);

impl ToSql for Value<'_> {
    fn to_sql(&self, ty: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn std::error::Error + Sync + Send>> {
        let Self(item, source) = self;
        let event = &item.event;
        let time = |ns: u64| ((ns / 1000) as i64 - EPOCH_US).to_be_bytes();
        match source {
            Source::Log => out.extend_from_slice(item.log.as_bytes()),
            Source::Stream => out.extend_from_slice(item.stream.as_bytes()),
            Source::Epoch => out.extend_from_slice(&i64::from(event.epoch).to_be_bytes()),
            Source::Offset => out.extend_from_slice(&item.offset().to_be_bytes()),
            Source::Topic => out.extend_from_slice(event.topic.as_bytes()),
            Source::Payload if *ty == Type::BYTEA => out.extend_from_slice(event.payload),
            Source::Payload => {
                if *ty == Type::JSONB {
                    out.extend_from_slice(&[1]); // Version of the JSONB binary format.
                }
                out.extend_from_slice(text(event.payload).as_bytes());
            }
            Source::Id => match event.id {
                None => return Ok(IsNull::Yes),
                Some(id) if [Type::TEXT, Type::VARCHAR].contains(ty) => {
                    out.extend_from_slice(hex(&id).as_bytes());
                }
                Some(id) => out.extend_from_slice(&id),
            },
            Source::Received => out.extend_from_slice(&time(event.received_time_ns)),
            Source::Sent => match event.sent_time_ns {
                None => return Ok(IsNull::Yes),
                Some(sent) => out.extend_from_slice(&time(sent)),
            },
            Source::Class => out.extend_from_slice(event.class.as_str().as_bytes()),
            Source::Priority => {
                let number = (event.priority as i64).to_be_bytes();
                let bytes = match *ty {
                    Type::INT2 => 2,
                    Type::INT4 => 4,
                    _ => 8,
                };
                out.extend_from_slice(&number[number.len() - bytes..]);
            }
        }
        Ok(IsNull::No)
    }

    /// Accepts every type, because column types are validated when the table is inspected.
    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}

#[derive(PartialEq, Eq)]
pub struct Table {
    /// The quoted name.
    pub name: String,
    /// The columns that the gateway fills, in the order of [`COLUMNS`].
    pub columns: Vec<Column>,
    /// If fields are used, all columns that accept values. They replace `columns` when rows are written.
    pub fields: Vec<FieldColumn>,
    /// The session's time zone.
    zone: String,
    /// The columns of the unique key that identifies an event.
    key: Vec<String>,
    /// The object id of that key's index.
    key_index: u32,
}

#[derive(PartialEq, Eq)]
pub struct Column {
    pub name: &'static str,
    pub source: Source,
    pub kind: Type,
}

impl Column {
    pub fn array_type(&self) -> Type {
        match self.kind {
            Type::BYTEA => Type::BYTEA_ARRAY,
            Type::INT2 => Type::INT2_ARRAY,
            Type::INT4 => Type::INT4_ARRAY,
            Type::INT8 => Type::INT8_ARRAY,
            Type::JSON => Type::JSON_ARRAY,
            Type::JSONB => Type::JSONB_ARRAY,
            Type::TIMESTAMPTZ => Type::TIMESTAMPTZ_ARRAY,
            Type::UUID => Type::UUID_ARRAY,
            _ => Type::TEXT_ARRAY,
        }
    }
}

impl Table {
    /// Reads the table's definition. The inner error explains why the table cannot be used, and how to fix it.
    pub async fn inspect(client: &Client, config: &PostgresTarget) -> Result<Result<Self, String>, Error> {
        // Select each column, with the unique indexes that ON CONFLICT can use:
        // https://www.postgresql.org/docs/current/catalog-pg-index.html
        let query = "SELECT attname::text, atttypid, format_type(atttypid, atttypmod), ARRAY(SELECT indexrelid FROM pg_index \
                     WHERE indrelid = attrelid AND indisunique AND indisvalid AND indimmediate AND indpred IS NULL \
                     AND indexprs IS NULL AND attnum = ANY((indkey::int2[])[0:indnkeyatts - 1])), \
                     format_type(atttypid, -1), atthasdef OR attidentity = 'd' \
                     OR EXISTS (SELECT FROM pg_type WHERE oid = atttypid AND typdefaultbin IS NOT NULL), \
                     attgenerated = '' AND attidentity <> 'a', current_setting('TimeZone') \
                     FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped ORDER BY attnum";
        let rows = client.query_typed(query, &[(&quoted_table(&config.table), Type::TEXT)]).await?;
        Ok(Self::of(&config.table, &rows, config.json))
    }

    fn of(table: &str, rows: &[Row], json: Option<bool>) -> Result<Self, String> {
        if rows.is_empty() {
            return Err(format!(
                "there is no table named {table}; see docs/bridges.md#syslog-to-postgresql for the command that creates it"
            ));
        }
        let writable = || rows.iter().filter(|row| row.get(6));
        let has = |name| writable().any(|row| row.get::<_, &str>(0) == name);
        let has_payload = has("payload");
        // The other columns of an archive of payloads are the user's own, which a sender must not fill. A table of
        // records has a column that only a decoder's field can fill.
        let has_field = writable().any(|row| !row.get::<_, bool>(5) && is_decoded_field(row.get(0)));
        let is_json = json.unwrap_or(!has_payload || has_field || has(OTHER_FIELDS));
        if !is_json && !has_payload {
            return Err(format!(
                "table {table} has no column payload, so its rows would be empty; add it, or remove `json: false`"
            ));
        }
        let mut columns = Vec::new();
        let checked_count = if is_json { FIRST_OPTIONAL_PROPERTY } else { COLUMNS.len() };
        for (index, (name, source, allowed)) in COLUMNS.into_iter().enumerate().take(checked_count) {
            let Some(row) = rows.iter().find(|row| row.get::<_, &str>(0) == name) else {
                if index < KEY_COLUMNS {
                    return Err(format!("table {table} has no column {name}, which is part of an event's key"));
                }
                continue;
            };
            let Some(kind) = Type::from_oid(row.get(1)).filter(|kind| allowed.contains(kind)) else {
                let wanted: Vec<&str> = allowed.iter().map(Type::name).collect();
                let (wanted, is) = (wanted.join(", "), row.get::<_, &str>(2));
                return Err(format!("column {name} of table {table} has type {is}; it must be one of {wanted}"));
            };
            columns.push(Column { name, source, kind });
        }
        let mut keys = BTreeMap::<u32, Vec<String>>::new();
        for row in rows {
            row.get::<_, Vec<u32>>(3).into_iter().for_each(|index| keys.entry(index).or_default().push(row.get(0)));
        }
        let name = quoted_table(table);
        let Some((key_index, key)) = keys.into_iter().find(|(_, key)| deduplicates(key)) else {
            let fix = format!("ALTER TABLE {name} ADD UNIQUE (log, stream, epoch, \"offset\")");
            return Err(format!(
                "table {table} has no unique key that deduplicates events. Add one (include `received` if the \
                 table is partitioned by that column), and drop any unique key that different events can share: \
                 {fix}"
            ));
        };
        let field =
            |row: &Row| FieldColumn { name: row.get(0), oid: row.get(1), has_default: row.get(5), cast: row.get(4) };
        let fields = writable().filter(|_| is_json).map(field).collect();
        Ok(Self { name, columns, fields, zone: rows[0].get(7), key, key_index })
    }

    /// Returns the layout, if fields are used.
    pub fn layout(&self, config: &PostgresTarget, warnings: &Arc<Warnings>) -> Option<Layout> {
        let columns = Vec::from_iter(self.fields.iter().map(|field| field.column(&self.zone)));
        let layout = (!columns.is_empty()).then(|| Layout::new(columns, true, warnings.clone()))?;
        Some(if config.json.is_none() { layout.accepting_text() } else { layout })
    }

    pub fn fills(&self, name: &str) -> bool {
        self.columns.iter().any(|column| column.name == name) || self.fields.iter().any(|field| field.name == name)
    }

    /// Returns the clause that makes an `INSERT` skip the events that are already stored.
    pub async fn conflict_clause(&self, client: &Client) -> Result<String, Error> {
        // Without a conflict target, a conflict on any other key would drop the event. Naming the target requires the
        // SELECT privilege, so it is named only when necessary:
        // https://www.postgresql.org/docs/current/sql-insert.html#SQL-ON-CONFLICT
        let target = if self.has_other_keys(client).await? { format!("({})", self.key_list()) } else { String::new() };
        Ok(format!("ON CONFLICT {target} DO NOTHING"))
    }

    /// Returns whether the table or a partition has a unique or exclusion constraint besides the event's key.
    async fn has_other_keys(&self, client: &Client) -> Result<bool, Error> {
        let query = "SELECT EXISTS (SELECT FROM pg_index WHERE (indisunique OR indisexclusion) \
                     AND indrelid IN (SELECT to_regclass($1) UNION SELECT relid FROM pg_partition_tree(to_regclass($1))) \
                     AND indexrelid NOT IN (SELECT $2 UNION SELECT relid::oid FROM pg_partition_tree($2)))";
        Ok(client.query_typed_one(query, &[(&self.name, Type::TEXT), (&self.key_index, Type::OID)]).await?.get(0))
    }

    pub fn column_list(&self) -> String {
        quoted_list(self.columns.iter().map(|column| column.name))
    }

    pub fn key_list(&self) -> String {
        quoted_list(self.key.iter().map(String::as_str))
    }
}

/// Returns whether a unique key is suitable for deduplication. It must differ between distinct events and be equal for
/// copies of the same event.
fn deduplicates(key: &[String]) -> bool {
    // NULLs are never equal, and a column that the gateway does not fill may get a new default each time.
    let is_stable =
        |name: &String| COLUMNS.iter().any(|column| column.0 == name && !matches!(column.1, Source::Id | Source::Sent));
    COLUMNS[..KEY_COLUMNS].iter().all(|column| key.iter().any(|name| name == column.0)) && key.iter().all(is_stable)
}

pub fn quoted_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| format!("\"{}\"", name.replace('"', "\"\""))).collect::<Vec<_>>().join(", ")
}

/// Quotes a table name, which may be qualified with a schema.
fn quoted_table(table: &str) -> String {
    table.split('.').map(|part| format!("\"{}\"", part.replace('"', "\"\""))).collect::<Vec<_>>().join(".")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item;

    fn bytes(source: Source, ty: &Type) -> Vec<u8> {
        let (item, mut out) = (item(7, "a/b", b"{}"), BytesMut::new());
        assert!(matches!(Value(&item, source).to_sql(ty, &mut out), Ok(IsNull::No)));
        out.to_vec()
    }

    #[test]
    fn values_are_encoded_for_their_column_type() {
        assert_eq!(bytes(Source::Payload, &Type::JSONB), b"\x01{}");
        assert_eq!(bytes(Source::Payload, &Type::BYTEA), b"{}");
        assert_eq!(bytes(Source::Id, &Type::UUID), [0xab; 16]);
        assert_eq!(bytes(Source::Id, &Type::TEXT), "ab".repeat(16).as_bytes());
        assert_eq!(bytes(Source::Priority, &Type::INT2), [0, 2]);
        assert_eq!(bytes(Source::Offset, &Type::INT8), 7u64.to_be_bytes());
        let since_2000 = 1_700_000_000_123_456 - EPOCH_US;
        assert_eq!(bytes(Source::Received, &Type::TIMESTAMPTZ), since_2000.to_be_bytes());
    }

    #[test]
    fn a_key_must_contain_the_events_key_and_only_stable_columns() {
        for (key, is_valid) in [
            ("offset epoch stream log", true),
            ("log stream epoch offset received", true),
            ("log stream offset", false),
            ("topic received", false),
            ("log stream epoch offset sent", false),
            ("log stream epoch offset inserted_at", false),
        ] {
            assert_eq!(deduplicates(&key.split(' ').map(str::to_owned).collect::<Vec<_>>()), is_valid, "{key}");
        }
    }

    #[test]
    fn names_of_tables_are_quoted() {
        assert_eq!(quoted_table("events"), r#""events""#);
        assert_eq!(quoted_table("Log.a\"b"), r#""Log"."a""b""#);
    }
}
