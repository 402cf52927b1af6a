//! Encodes Parquet files in memory.

use std::sync::Arc;

use bytes::Bytes;
use eventstream_decode::FieldType;
use parquet::basic::{Compression, Encoding, LogicalType, Repetition, TimeUnit, Type as Physical, ZstdLevel};
use parquet::column::writer::ColumnWriter;
use parquet::data_type::ByteArray;
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::reader::{FileReader as _, SerializedFileReader};
use parquet::file::writer::SerializedFileWriter;
use parquet::record::Field;
use parquet::schema::types::Type as Node;

use crate::config::ParquetTarget;
use crate::positions::{LogPosition, PositionSet};
use crate::schema::{OTHER_FIELDS, Type};
use crate::targets::Failure;
use crate::targets::columns::{Block, Cell, Column, PAYLOAD_BYTES, Values};

/// Maximum size of a row group before it is encoded. This is about 100,000 flows.
const ROW_GROUP_BYTES_MAX: usize = 32 << 20;
/// The size of a row group is checked after this many rows.
const SIZE_CHECK_ROWS: usize = 16;
/// Number of rows that are converted for the library at a time, so that they stay in the cache.
const CHUNK_ROWS: usize = 4096;
/// The footer entry that holds a file's [`Span`].
pub const SPAN_KEY: &str = "eventstream.positions";
/// The columns that come first in every file.
const EVENT_COLUMNS: [(&str, Type); 6] = [
    ("received", Type::TIME),
    ("topic", Type::Text),
    ("log", Type::Text),
    ("stream", Type::Text),
    ("epoch", Type::signed(64)),
    ("offset", Type::signed(64)),
];
/// The indexes of `epoch` and `offset`.
pub const POSITION_COLUMNS: [usize; 2] = [4, 5];

/// Returns the columns of a bridge's files.
pub fn columns(config: &ParquetTarget) -> Vec<Column> {
    let kind = |field| match field {
        FieldType::Unsigned { bits } => Type::unsigned(bits),
        FieldType::Float => Type::Float { bits: 64 },
        FieldType::Bool => Type::Bool,
        FieldType::Time => Type::TIME,
        FieldType::Address | FieldType::Mac | FieldType::Text => Type::Text,
    };
    let mut columns = EVENT_COLUMNS.to_vec();
    columns.extend(config.schema.iter().flat_map(|records| records.fields()).map(|(name, field)| (name, kind(field))));
    for (name, kind) in &config.columns {
        match columns.iter_mut().find(|(known, _)| known == name) {
            Some(column) => column.1 = *kind,
            None => columns.push((name, *kind)),
        }
    }
    let has = |wanted: &str| columns.iter().any(|(name, _)| *name == wanted);
    if columns.len() == EVENT_COLUMNS.len() {
        columns.extend([("payload", Type::Text), (PAYLOAD_BYTES, Type::Bytes)]);
    } else if !has("payload") && !has(OTHER_FIELDS) {
        columns.push((OTHER_FIELDS, Type::Json));
    }
    columns.into_iter().map(|(name, kind)| Column::new(name, kind)).collect()
}

/// The schema and settings that all files of a bridge share.
pub struct Format {
    columns: Vec<Column>,
    schema: Arc<Node>,
    properties: Arc<WriterProperties>,
    file_bytes: usize,
}

impl Format {
    pub fn new(columns: &[Column], file_bytes: usize) -> Result<Self> {
        let mut properties = WriterProperties::builder()
            .set_compression(Compression::ZSTD(ZstdLevel::default()))
            .set_statistics_enabled(EnabledStatistics::Chunk);
        let mut fields = Vec::new();
        for Column { name, kind, .. } in columns {
            let (physical, logical) = match *kind {
                Type::Integer { bits, is_signed } => (
                    if bits == 64 { Physical::INT64 } else { Physical::INT32 },
                    Some(LogicalType::integer(bits as i8, is_signed)),
                ),
                Type::Float { .. } => (Physical::DOUBLE, None),
                Type::Bool => (Physical::BOOLEAN, None),
                // Spark and Athena do not read nanoseconds.
                Type::Time { .. } => (Physical::INT64, Some(LogicalType::timestamp(true, TimeUnit::MICROS))),
                Type::Text | Type::Json => (Physical::BYTE_ARRAY, Some(LogicalType::String)),
                _ => (Physical::BYTE_ARRAY, None),
            };
            if matches!(kind, Type::Time { .. }) || name == "offset" {
                properties = properties
                    .set_column_dictionary_enabled(name.as_str().into(), false)
                    .set_column_encoding(name.as_str().into(), Encoding::DELTA_BINARY_PACKED);
            }
            let field = Node::primitive_type_builder(name, physical).with_repetition(Repetition::OPTIONAL);
            fields.push(Arc::new(field.with_logical_type(logical).build()?));
        }
        let schema = Node::group_type_builder("event").with_fields(fields).build()?;
        Ok(Self {
            columns: columns.to_vec(),
            schema: Arc::new(schema),
            properties: Arc::new(properties.build()),
            file_bytes,
        })
    }
}

/// The lowest and the highest position in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub first: LogPosition,
    pub last: LogPosition,
}

impl Span {
    pub fn of(position: LogPosition) -> Self {
        Self { first: position, last: position }
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

pub struct Writer {
    format: Arc<Format>,
    file: SerializedFileWriter<Vec<u8>>,
    /// The rows of the next row group.
    block: Block,
    positions: PositionSet,
    span: Option<Span>,
}

pub struct Finished {
    pub content: Bytes,
    pub positions: PositionSet,
    pub span: Span,
}

impl Writer {
    pub fn new(format: &Arc<Format>) -> Result<Self> {
        let file = SerializedFileWriter::new(Vec::new(), format.schema.clone(), format.properties.clone())?;
        let block = Block::new(&format.columns, Vec::new());
        Ok(Self { format: format.clone(), file, block, positions: PositionSet::default(), span: None })
    }

    /// Lets `add_row` append the row for `position`, unless the file already has it.
    pub fn append(
        &mut self,
        position: LogPosition,
        add_row: impl FnOnce(&mut Block) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if self.positions.insert(position) {
            add_row(&mut self.block).inspect_err(|_| _ = self.positions.remove(position))?;
            let Span { first, last } = self.span.unwrap_or(Span::of(position));
            self.span = Some(Span { first: first.min(position), last: last.max(position) });
        }
        Ok(())
    }

    /// Encodes the pending rows if there are enough for a row group. Returns whether the file has reached its size.
    pub fn is_full(&mut self) -> Result<bool> {
        let group_bytes = self.format.file_bytes.min(ROW_GROUP_BYTES_MAX);
        if self.block.row_count().is_multiple_of(SIZE_CHECK_ROWS)
            && self.block.columns.iter().map(Values::size_bytes).sum::<usize>() >= group_bytes
        {
            self.write_row_group()?;
        }
        Ok(self.file.bytes_written() >= self.format.file_bytes)
    }

    fn write_row_group(&mut self) -> Result<()> {
        let mut group = self.file.next_row_group()?;
        for values in &mut self.block.columns {
            let mut column = group.next_column()?.ok_or_else(|| invalid("the schema has too few columns"))?;
            write_column(values, column.untyped())?;
            column.close()?;
        }
        group.close().map(drop)
    }

    /// Returns the complete file, or `None` if it has no rows.
    pub fn finish(mut self) -> Result<Option<Finished>> {
        let Some(span @ Span { first, last }) = self.span else { return Ok(None) };
        if self.block.row_count() > 0 {
            self.write_row_group()?;
        }
        self.file.append_key_value_metadata(KeyValue::new(
            SPAN_KEY.to_owned(),
            serde_json::json!([first, last]).to_string(),
        ));
        Ok(Some(Finished { content: self.file.into_inner()?.into(), positions: self.positions, span }))
    }
}

/// Writes and removes a column's values.
fn write_column(values: &mut Values, writer: &mut ColumnWriter<'_>) -> Result<()> {
    // The library wants a reference-counted slice for each string, so all strings share one buffer.
    let bytes = Bytes::from(std::mem::take(&mut values.bytes));
    let (mut next_value, mut start) = (0, 0);
    for rows in values.is_present.chunks(CHUNK_ROWS) {
        let levels: Vec<i16> = rows.iter().map(|is_present| i16::from(*is_present)).collect();
        let range = next_value..next_value + rows.iter().filter(|is_present| **is_present).count();
        next_value = range.end;
        let (numbers, levels) = (values.numbers.get(range.clone()).unwrap_or_default(), Some(&levels[..]));
        match writer {
            ColumnWriter::BoolColumnWriter(writer) => {
                writer.write_batch(&mapped(numbers, |number| number != 0), levels, None)
            }
            ColumnWriter::Int32ColumnWriter(writer) => {
                writer.write_batch(&mapped(numbers, |number| number as i32), levels, None)
            }
            ColumnWriter::Int64ColumnWriter(writer) if matches!(values.kind, Type::Time { .. }) => {
                writer.write_batch(&mapped(numbers, |time_ns| time_ns.div_euclid(1000)), levels, None)
            }
            ColumnWriter::Int64ColumnWriter(writer) => writer.write_batch(numbers, levels, None),
            ColumnWriter::DoubleColumnWriter(writer) => {
                writer.write_batch(&mapped(numbers, |bits| f64::from_bits(bits as u64)), levels, None)
            }
            ColumnWriter::ByteArrayColumnWriter(writer) => {
                let string = |end| ByteArray::from(bytes.slice(std::mem::replace(&mut start, end)..end));
                writer.write_batch(&mapped(&values.ends[range], string), levels, None)
            }
            _ => Err(invalid("unexpected column type")),
        }?;
    }
    // Keep the memory for the next row group. The buffer is still shared if the column's dictionary refers to it.
    values.bytes = Vec::with_capacity(bytes.len());
    values.is_present.clear();
    values.numbers.clear();
    values.ends.clear();
    Ok(())
}

fn mapped<T: Copy, U>(values: &[T], convert: impl FnMut(T) -> U) -> Vec<U> {
    values.iter().copied().map(convert).collect()
}

fn invalid(reason: &str) -> ParquetError {
    ParquetError::General(reason.to_owned())
}

impl Finished {
    /// Returns a copy without the rows at `positions`, or `None` if no row remains. This is slow, but it is needed only
    /// if two writers had the same events.
    pub fn without(&self, positions: &PositionSet, format: &Arc<Format>) -> Result<Option<Self>> {
        let mut copy = Writer::new(format)?;
        for row in SerializedFileReader::new(self.content.clone())?.get_row_iter(None)? {
            let row = row?;
            let cells: Vec<Cell<'_>> = row.get_column_iter().map(|(_, field)| cell(field)).collect::<Result<_>>()?;
            let [Cell::Number(epoch), Cell::Number(offset)] = POSITION_COLUMNS.map(|index| cells[index]) else {
                return Err(invalid("a row has no position"));
            };
            let position = (epoch as u32, offset as u64);
            if !positions.contains(position) {
                let add_row = |block: &mut Block| {
                    block.columns.iter_mut().zip(cells).for_each(|(values, cell)| values.push(cell));
                    Ok(())
                };
                copy.append(position, add_row).map_err(|failure| invalid(&failure.reason))?;
                copy.is_full()?;
            }
        }
        copy.finish()
    }
}

fn cell(field: &Field) -> Result<Cell<'_>> {
    Ok(Cell::Number(match field {
        Field::Null => return Ok(Cell::Null),
        Field::Str(text) => return Ok(Cell::Bytes(text.as_bytes())),
        Field::Bytes(bytes) => return Ok(Cell::Bytes(bytes.data())),
        Field::Bool(value) => (*value).into(),
        Field::Byte(number) => (*number).into(),
        Field::Short(number) => (*number).into(),
        Field::Int(number) => (*number).into(),
        Field::Long(number) => *number,
        Field::UByte(number) => (*number).into(),
        Field::UShort(number) => (*number).into(),
        Field::UInt(number) => (*number).into(),
        Field::ULong(number) => *number as i64,
        Field::Double(number) => number.to_bits() as i64,
        Field::TimestampMicros(microseconds) => microseconds.saturating_mul(1000),
        _ => return Err(invalid("unexpected column type")),
    }))
}
