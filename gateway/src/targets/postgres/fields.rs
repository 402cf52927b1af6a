//! Writes rows whose columns are filled from the fields of JSON payloads.
//!
//! Values are sent as text, so that the server can parse any type: `inet`, `numeric`, enums, domains and the rest.

use std::io::Write as _;
use std::pin::pin;

use bytes::Bytes;
use eventstream_json::hex_digits;
use eventstream_record::Field;
use futures_util::SinkExt as _;
use serde_json::value::RawValue;
use tokio_postgres::types::{ToSql, Type as SqlType};
use tokio_postgres::{Client, CopyInSink, Error};

use super::table::{Table, quoted_list};
use crate::schema::Type;
use crate::targets::columns::{Block, Cell, Column, Syntax, time_zone, with_field};
use crate::targets::text::{text, write_time};

/// Size at which a part of the `COPY` data is sent, so that the server can start to work.
const CHUNK_BYTES: usize = 64 << 10;

#[derive(PartialEq, Eq)]
pub struct FieldColumn {
    pub name: String,
    pub oid: u32,
    pub has_default: bool,
    /// The SQL type without its length, because a cast to `varchar(3)` would silently truncate.
    pub cast: String,
}

impl FieldColumn {
    /// Describes the column. `zone` is the session's, in which the server would read a time without an offset.
    pub fn column(&self, zone: &str) -> Column {
        let mut column = Column { has_default: self.has_default, ..Column::new(&self.name, column_type(self.oid)) };
        if self.oid == SqlType::TIMESTAMPTZ.oid() {
            column.zone = time_zone(zone);
        } else if self.cast.ends_with("[]") {
            let is_json = ["json[]", "jsonb[]"].contains(&&*self.cast);
            column.set_syntax(Array { is_json });
        }
        column
    }
}

/// Turns a JSON array into an SQL array: <https://www.postgresql.org/docs/current/arrays.html#ARRAYS-IO>. The server
/// checks the elements, and any text that is not a JSON array.
struct Array {
    /// Whether the elements are JSON values.
    is_json: bool,
}

impl Syntax for Array {
    fn write(&self, field: Field<'_>, out: &mut Vec<u8>) -> Option<()> {
        let (Field::Nested(json) | Field::Text(json)) = field else { return None };
        let Ok(elements) = serde_json::from_slice::<Vec<&RawValue>>(json) else {
            return matches!(field, Field::Text(_)).then(|| out.extend_from_slice(json));
        };
        out.push(b'{');
        for element in elements {
            with_field(element, |field| {
                let text = match field {
                    Field::Absent => return out.write_all(b"NULL").ok(),
                    Field::Nested([b'[', ..]) if !self.is_json => return self.write(field, out),
                    Field::Text(text) if !self.is_json => text,
                    _ => element.get().as_bytes(),
                };
                let escaped =
                    text.iter().flat_map(|byte| b"\"\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]));
                out.push(b'"');
                out.extend(escaped);
                out.push(b'"');
                Some(())
            })?;
            out.push(b',');
        }
        out.pop_if(|last| *last == b',');
        out.push(b'}');
        Some(())
    }

    fn rule(&self) -> String {
        "takes arrays".to_owned()
    }
}

fn column_type(oid: u32) -> Type {
    match SqlType::from_oid(oid).unwrap_or(SqlType::TEXT) {
        SqlType::INT2 => Type::signed(16),
        SqlType::INT4 => Type::signed(32),
        SqlType::INT8 => Type::signed(64),
        SqlType::BOOL => Type::Bool,
        SqlType::TIMESTAMP | SqlType::TIMESTAMPTZ => Type::TIME,
        SqlType::BYTEA => Type::Bytes,
        SqlType::JSON | SqlType::JSONB => Type::Json,
        _ => Type::Text,
    }
}

pub fn column_list(table: &Table, block: &Block) -> String {
    quoted_list(block.included().map(|(index, _)| &*table.fields[index].name))
}

/// Appends a value in the text form of its type. Returns `false` for null.
fn write_value(cell: Cell<'_>, kind: Type, out: &mut Vec<u8>) -> bool {
    match (cell, kind) {
        (Cell::Null, _) => return false,
        (Cell::Number(time_ns), Type::Time { .. }) => write_time(time_ns, out),
        (Cell::Number(number), _) => out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes()),
        (Cell::Bytes(bytes), Type::Bytes) => {
            out.extend(b"\\x".iter().copied().chain(bytes.iter().copied().flat_map(hex_digits)))
        }
        (Cell::Bytes(bytes), Type::Json) => write_json(text(bytes).as_bytes(), out),
        (Cell::Bytes(bytes), _) => out.extend_from_slice(text(bytes).as_bytes()),
    }
    true
}

/// Appends JSON text, with U+FFFD for the escapes that `jsonb` refuses: NUL, and half of a surrogate pair.
fn write_json(mut json: &[u8], out: &mut Vec<u8>) {
    let unit = |text: &[u8]| u16::from_str_radix(str::from_utf8(text.get(..6)?.strip_prefix(b"\\u")?).ok()?, 16).ok();
    while let Some(start) = json.iter().position(|byte| *byte == b'\\') {
        let (before, escape) = json.split_at(start);
        let (length, is_refused) = match (unit(escape), escape.get(6..).and_then(unit)) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => (12, false),
            (Some(0 | 0xd800..0xe000), _) => (6, true),
            _ => (escape.len().min(2), false),
        };
        out.extend_from_slice(before);
        out.extend_from_slice(if is_refused { b"\\ufffd" } else { &escape[..length] });
        json = &escape[length..];
    }
    out.extend_from_slice(json);
}

/// Sends a block in the text format: <https://www.postgresql.org/docs/current/sql-copy.html#id-1.9.3.55.9.2>.
pub async fn copy(sink: CopyInSink<Bytes>, block: &Block) -> Result<(), Error> {
    let mut columns: Vec<_> = block.included().map(|(_, values)| (values.cells(), values.kind)).collect();
    let (mut sink, mut chunk, mut value) = (pin!(sink), Vec::new(), Vec::new());
    for _ in 0..block.row_count() {
        for (cells, kind) in &mut columns {
            if !write_value(cells.next().unwrap_or(Cell::Null), *kind, &mut value) {
                chunk.extend_from_slice(b"\\N");
            }
            for byte in value.drain(..) {
                match byte {
                    b'\\' => chunk.extend_from_slice(b"\\\\"),
                    b'\t' => chunk.extend_from_slice(b"\\t"),
                    b'\n' => chunk.extend_from_slice(b"\\n"),
                    b'\r' => chunk.extend_from_slice(b"\\r"),
                    byte => chunk.push(byte),
                }
            }
            chunk.push(b'\t');
        }
        chunk.pop();
        chunk.push(b'\n');
        if chunk.len() >= CHUNK_BYTES {
            sink.send(std::mem::take(&mut chunk).into()).await?;
        }
    }
    sink.send(chunk.into()).await?;
    sink.finish().await.map(drop)
}

pub async fn insert(client: &Client, table: &Table, block: &Block) -> Result<(), Error> {
    let (mut arrays, mut places, mut names, mut casts) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for ((index, values), number) in block.included().zip(1..) {
        let as_text = |cell| {
            let mut value = Vec::new();
            write_value(cell, values.kind, &mut value).then(|| String::from_utf8_lossy(&value).into_owned())
        };
        arrays.push(values.cells().map(as_text).collect::<Vec<_>>());
        places.push(format!("${number}"));
        names.push(format!("c{number}"));
        casts.push(format!("c{number}::{}", table.fields[index].cast));
    }
    let [places, names, casts] = [places, names, casts].map(|list| list.join(", "));
    let command = format!(
        "INSERT INTO {} ({}) SELECT {casts} FROM unnest({places}) AS batch({names}) {}",
        table.name,
        column_list(table, block),
        table.conflict_clause(client).await?
    );
    let parameters: Vec<_> = arrays.iter().map(|array| (array as &(dyn ToSql + Sync), SqlType::TEXT_ARRAY)).collect();
    client.execute_typed(&command, &parameters).await.map(drop)
}
