//! Column types, and the table definitions that `eventstream-gateway schema` prints.

use std::path::PathBuf;

use eventstream_decode::{Decoder, FieldType};
use eventstream_settings::words;

use crate::replicated;

/// The suffix of the ClickHouse table behind a generated view.
pub const ROWS_SUFFIX: &str = "_rows";
/// The column that collects the fields that have no column of their own.
pub const OTHER_FIELDS: &str = "other_fields";
/// The marks with which a query counts each packet once.
const FLOW_MARKS: [&str; 10] = [
    "in_copy",
    "out_copy",
    "in_external",
    "out_external",
    "uncounted",
    "src_uncounted",
    "dst_uncounted",
    "src_exception",
    "dst_exception",
    "counts_by_address",
];
/// The column whose sum is the engine's total of `bytes`: both directions, scaled by the sampling rate, without copies.
const POSTGRES_TOTAL: &str = "  counted_bytes double precision GENERATED ALWAYS AS (CASE WHEN uncounted THEN 0 ELSE
    (coalesce(delta_bytes, bytes, 0)::double precision + coalesce(delta_reverse_bytes, reverse_bytes, 0))
    * coalesce(sampling_ratio, sampling_rate, 1) END) STORED,
";
/// The same for ClickHouse, where `SELECT *` would omit a `MATERIALIZED` column.
const CLICKHOUSE_TOTAL: &str = "  `counted_bytes` Float64 DEFAULT if(uncounted, 0,
    (coalesce(delta_bytes, bytes, 0) + coalesce(delta_reverse_bytes, reverse_bytes, 0))
    * coalesce(sampling_ratio, toFloat64(sampling_rate), 1)),
";

/// The values that a column accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Type {
    Integer {
        bits: u8,
        is_signed: bool,
    },
    Float {
        bits: u8,
    },
    Bool,
    /// A time within an inclusive range of Unix seconds.
    Time {
        first: i64,
        last: i64,
    },
    Address {
        is_ipv4_only: bool,
    },
    Text,
    Bytes,
    FixedBytes(usize),
    /// A value in the database's own notation, which the column's `Syntax` checks and writes.
    Literal,
    Json,
    /// A type that the gateway cannot encode. The column accepts only absent values.
    Unsupported,
}

impl Type {
    /// Any time that fits in 64 bits of nanoseconds.
    pub const TIME: Self = Self::Time { first: i64::MIN, last: i64::MAX };

    pub const fn signed(bits: u8) -> Self {
        Self::Integer { bits, is_signed: true }
    }

    pub const fn unsigned(bits: u8) -> Self {
        Self::Integer { bits, is_signed: false }
    }

    /// Parses the name of an integer type, such as `uint16`.
    pub fn integer(name: &str) -> Option<Self> {
        let bits = name.strip_prefix('u').unwrap_or(name).strip_prefix("int")?.parse().ok()?;
        [8, 16, 32, 64].contains(&bits).then_some(Self::Integer { bits, is_signed: !name.starts_with('u') })
    }
}

impl TryFrom<String> for Type {
    type Error = &'static str;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        match &*name {
            "text" => Ok(Self::Text),
            "bytes" => Ok(Self::Bytes),
            "json" => Ok(Self::Json),
            "bool" => Ok(Self::Bool),
            "float" => Ok(Self::Float { bits: 64 }),
            "time" => Ok(Self::TIME),
            name => Self::integer(name)
                .ok_or("expected text, bytes, json, bool, float, time, int8 to int64, or uint8 to uint64"),
        }
    }
}

words! {
    /// The records of one of the engine's decoders.
    #[derive(clap::ValueEnum)]
    Records {
        Flow = "flow",
        Syslog = "syslog",
        Statsd = "statsd",
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Database {
    Postgres,
    Clickhouse,
    /// ClickHouse 18, as packaged by Debian. It has no types for addresses or for fractions of a second.
    #[value(name = "clickhouse-18")]
    Clickhouse18,
}

#[derive(clap::Args)]
pub struct SchemaOptions {
    /// The `decode` setting of the engine's input.
    records: Records,
    /// The database to create the table in.
    #[arg(long = "for", value_name = "DATABASE")]
    database: Database,
    /// The name of the table. Default: flows, syslog or statsd.
    #[arg(long, value_name = "NAME", value_parser = table_name)]
    table: Option<String>,
    /// Also print the statements in this file, such as a recipe's rollups.
    #[arg(long, value_name = "FILE")]
    append: Option<PathBuf>,
    /// Create replicated tables and rollups on all servers of this ClickHouse cluster, and `TABLE_all` to query them.
    #[arg(long, value_name = "NAME", value_parser = replicated::cluster_name)]
    cluster: Option<String>,
}

const APPENDED_BYTES_MAX: usize = 1 << 20;

impl SchemaOptions {
    pub fn script(&self) -> Result<String, String> {
        let Self { records, database, table, append, cluster } = self;
        let table = table.as_deref().unwrap_or(records.default_table());
        let mut script = records.definition(*database, table);
        if let Some(path) = append {
            script += &eventstream_text::file::read_text(path, APPENDED_BYTES_MAX)?;
        }
        match cluster {
            None => Ok(script),
            Some(_) if *database == Database::Postgres => Err("--cluster applies only to ClickHouse".to_owned()),
            Some(cluster) => {
                // It comes last, so that it has the columns that the file adds. The file may also define it.
                script += &format!("\n;\nCREATE VIEW IF NOT EXISTS {table}_all AS SELECT * FROM {table};\n");
                replicated::on_cluster(&script, cluster)
            }
        }
    }
}

/// Returns whether the flow or the syslog decoder has a field with this name.
pub fn is_decoded_field(name: &str) -> bool {
    [Records::Flow, Records::Syslog].into_iter().flat_map(Records::fields).any(|field| field.0 == name)
}

impl Records {
    pub fn default_table(self) -> &'static str {
        match self {
            Self::Flow => "flows",
            Self::Syslog => "syslog",
            Self::Statsd => "statsd",
        }
    }

    pub fn fields(self) -> Vec<(&'static str, FieldType)> {
        let decoder = match self {
            Self::Flow => Decoder::Flow,
            Self::Syslog => Decoder::Syslog,
            Self::Statsd => Decoder::Statsd,
        };
        let marks = FLOW_MARKS.into_iter().filter(|_| self == Self::Flow).map(|name| (name, FieldType::Bool));
        decoder.event_fields().into_iter().chain(marks).collect()
    }

    /// Returns the statements that create a table for these records. `table` must be a plain identifier, optionally
    /// qualified.
    pub fn definition(self, database: Database, table: &str) -> String {
        let column = |(name, kind)| match database {
            Database::Postgres => format!("  \"{name}\" {},\n", postgres_type(kind)),
            _ => format!("  `{name}` {},\n", clickhouse_type(name, kind, database == Database::Clickhouse18)),
        };
        let mut fields: String = self.fields().into_iter().map(column).collect();
        if self == Self::Flow {
            fields += if database == Database::Postgres { POSTGRES_TOTAL } else { CLICKHOUSE_TOTAL };
        }
        let (events, settings) = match database {
            Database::Postgres => {
                return format!(
                    "CREATE TABLE {table} (\n  received timestamptz NOT NULL,\n  topic text NOT NULL,\n{fields}  \
                     {OTHER_FIELDS} jsonb,\n  log text,\n  stream text,\n  epoch bigint,\n  \"offset\" bigint,\n  \
                     PRIMARY KEY (log, stream, epoch, \"offset\")\n);\n\
                     CREATE INDEX ON {table} USING brin (received);\n"
                );
            }
            Database::Clickhouse => (
                ["DateTime64(6, 'UTC') CODEC(Delta, ZSTD)", "LowCardinality(String)", "UInt64 CODEC(Delta, ZSTD)"],
                "\nSETTINGS fsync_after_insert = 1, fsync_part_directory = 1, non_replicated_deduplication_window = 1000",
            ),
            Database::Clickhouse18 => (["DateTime('UTC')", "String", "UInt64"], ""),
        };
        let [time, name, offset] = events;
        format!(
            "CREATE TABLE {table}{ROWS_SUFFIX} (\n  `received` {time},\n  `topic` {name},\n{fields}  \
             `{OTHER_FIELDS}` String,\n  `log` {name},\n  `stream` {name},\n  `epoch` UInt32,\n  `offset` {offset}\n)\n\
             ENGINE = ReplacingMergeTree\nPARTITION BY toDate(`received`)\n\
             ORDER BY (`received`, `log`, `stream`, `epoch`, `offset`){settings};\n\
             CREATE VIEW {table} AS SELECT * FROM {table}{ROWS_SUFFIX} FINAL;\n"
        )
    }
}

/// Validates a table name for [`Records::definition`].
fn table_name(name: &str) -> Result<String, &'static str> {
    let is_identifier = |part: &str| {
        part.starts_with(|first: char| !first.is_ascii_digit())
            && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_')
    };
    let is_valid = name.splitn(2, '.').all(is_identifier);
    is_valid.then(|| name.to_owned()).ok_or("use lowercase letters, digits and `_`, as in flows or network.flows")
}

fn postgres_type(kind: FieldType) -> &'static str {
    match kind {
        FieldType::Unsigned { bits: ..16 } => "smallint",
        FieldType::Unsigned { bits: ..32 } => "integer",
        FieldType::Unsigned { .. } => "bigint",
        FieldType::Float => "double precision",
        FieldType::Bool => "boolean",
        FieldType::Time => "timestamptz",
        FieldType::Address => "inet",
        FieldType::Mac => "macaddr",
        FieldType::Text => "text",
    }
}

/// Returns a field's type. An absent text is stored as an empty string. All other types are nullable, because 0 is a
/// valid port, severity and ICMP type.
fn clickhouse_type(name: &str, kind: FieldType, is_old: bool) -> String {
    let has_few_values = ["format", "hostname", "app", "msgid", "name", "type"].contains(&name);
    match (kind, is_old) {
        (FieldType::Unsigned { bits }, _) => return format!("Nullable(UInt{bits})"),
        (FieldType::Float, _) => "Nullable(Float64)",
        (FieldType::Bool, false) => "Bool",
        (FieldType::Bool, true) => "UInt8",
        (FieldType::Time, false) => "Nullable(DateTime64(6, 'UTC'))",
        (FieldType::Time, true) => "Nullable(DateTime('UTC'))",
        (FieldType::Address, false) => "Nullable(IPv6)",
        (FieldType::Text, false) if has_few_values => "LowCardinality(String)",
        (FieldType::Text | FieldType::Mac | FieldType::Address, _) => "String",
    }
    .to_owned()
}
