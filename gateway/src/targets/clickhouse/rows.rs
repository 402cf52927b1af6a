//! ClickHouse's `JSONEachRow` format: <https://clickhouse.com/docs/interfaces/formats/JSONEachRow>.
//!
//! It is slower than `Native`, but it supports all types, and each row can omit different columns. `Native` would need
//! one insert, and one part on disk, for each combination of absent fields.

use std::net::Ipv6Addr;

use eventstream_json::hex_digits;

use super::native::Encoding;
use crate::schema::Type;
use crate::targets::columns::{Block, Cell, Column};
use crate::targets::text::write_time;

pub fn encode(block: &Block, columns: &[Column], encodings: &[Encoding]) -> Vec<u8> {
    let mut cells: Vec<_> = block.included().map(|(index, values)| (index, values.cells())).collect();
    let mut out = Vec::new();
    for _ in 0..block.row_count() {
        out.push(b'{');
        for (index, cells) in &mut cells {
            let Some(cell) = cells.next().filter(|cell| *cell != Cell::Null) else { continue };
            write_string(columns[*index].name.as_bytes(), &mut out);
            out.push(b':');
            write_value(cell, &encodings[*index], &mut out);
            out.push(b',');
        }
        out.pop_if(|last| *last == b',');
        out.extend_from_slice(b"}\n");
    }
    out
}

pub fn write_value(cell: Cell<'_>, encoding: &Encoding, out: &mut Vec<u8>) {
    let mut digits = itoa::Buffer::new();
    match (cell, encoding.kind) {
        (Cell::Null, _) => out.extend_from_slice(b"null"),
        (Cell::Number(time_ns), Type::Time { .. }) => {
            out.push(b'"');
            write_time(time_ns, out);
            if encoding.is_date() {
                out.truncate(out.len() - "T00:00:00.000000Z".len());
            } else {
                out.pop();
                out.extend_from_slice(&digits.format(1000 + time_ns.rem_euclid(1000)).as_bytes()[1..]);
                out.push(b'Z');
            }
            out.push(b'"');
        }
        (Cell::Number(bits), Type::Float { .. }) => {
            out.extend_from_slice(format!("{:?}", f64::from_bits(bits as u64)).as_bytes());
        }
        (Cell::Number(number), Type::Integer { is_signed: true, .. }) => {
            out.extend_from_slice(digits.format(number).as_bytes())
        }
        (Cell::Number(number), _) => out.extend_from_slice(digits.format(number as u64).as_bytes()),
        (Cell::Bytes(bytes), Type::Address { is_ipv4_only }) => {
            let address = Ipv6Addr::from(<[u8; 16]>::try_from(bytes).unwrap_or_default());
            let text = if is_ipv4_only { address.to_canonical().to_string() } else { address.to_string() };
            write_string(text.as_bytes(), out);
        }
        (Cell::Bytes(json), _) if !encoding.is_native() => out.extend_from_slice(json),
        (Cell::Bytes(text), _) => write_string(text, out),
    }
}

/// Writes a JSON string. ClickHouse stores bytes that are not UTF-8 as they are.
pub fn write_string(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        match byte {
            b'"' | b'\\' => out.extend_from_slice(&[b'\\', byte]),
            0..0x20 => out.extend(b"\\u00".iter().copied().chain(hex_digits(byte))),
            _ => out.push(byte),
        }
    }
    out.push(b'"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item;
    use crate::targets::columns::{Layout, Warnings};

    #[test]
    fn each_row_omits_its_own_absent_fields() {
        let encodings = ["Date", "String"].map(Encoding::of);
        let columns = vec![Column::new("day", encodings[0].kind), Column::new("text", encodings[1].kind)];
        let mut layout = Layout::new(columns, true, Warnings::about("events"));
        let mut block = layout.empty_block();
        for payload in [r#"{"day":86400}"#, r#"{"text":"\"}\n{"}"#, "{}"] {
            layout.append(&item(0, "a", payload.as_bytes()), &mut block).unwrap();
        }
        let rows = String::from_utf8(encode(&block, layout.columns(), &encodings)).unwrap();
        assert!(rows.lines().eq([r#"{"day":"1970-01-02"}"#, r#"{"text":"\"}\u000a{"}"#, "{}"]), "{rows}");
    }
}
