//! Finds out which events a stored file contains, without downloading all of it.

use std::ops::Range;
use std::sync::Arc;

use bytes::buf::Reader;
use bytes::{Buf as _, Bytes};
use parquet::basic::Type as Physical;
use parquet::column::reader::ColumnReaderImpl;
use parquet::data_type::Int64Type;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, ParquetMetaDataReader};
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;

use super::Store;
use super::file::{POSITION_COLUMNS, SPAN_KEY, Span};
use crate::positions::PositionSet;

const NOT_OURS: &str = "it is not a Parquet file from the gateway";

pub struct Location {
    pub path: String,
    pub size_bytes: u64,
}

impl Location {
    pub fn span(&self, store: &dyn Store) -> Result<Span, String> {
        let span = self.footer(store).and_then(|footer| {
            let entry =
                footer.file_metadata().key_value_metadata().into_iter().flatten().find(|entry| entry.key == SPAN_KEY);
            entry.and_then(|entry| serde_json::from_str(entry.value.as_ref()?).ok()).ok_or(NOT_OURS.to_owned())
        });
        span.map(|(first, last)| Span { first, last }).map_err(|error| self.describe(&error))
    }

    pub fn positions(&self, store: &dyn Store) -> Result<PositionSet, String> {
        self.read_positions(store).map_err(|error| self.describe(&error))
    }

    fn describe(&self, error: &str) -> String {
        format!("cannot check which events are in {}: {error}; if the file is corrupt, move it elsewhere", self.path)
    }

    fn footer(&self, store: &dyn Store) -> Result<ParquetMetaData, String> {
        let end = self.size_bytes.checked_sub(8).ok_or(NOT_OURS)?;
        let &[a, b, c, d, b'P', b'A', b'R', b'1'] = &store.read(&self.path, end..self.size_bytes)?[..] else {
            return Err(NOT_OURS.to_owned());
        };
        let start = end.checked_sub(u32::from_le_bytes([a, b, c, d]).into()).ok_or(NOT_OURS)?;
        ParquetMetaDataReader::decode_metadata(&store.read(&self.path, start..end)?).map_err(|error| error.to_string())
    }

    fn read_positions(&self, store: &dyn Store) -> Result<PositionSet, String> {
        let mut positions = PositionSet::default();
        for group in self.footer(store)?.row_groups() {
            let [Some(epochs), Some(offsets)] = POSITION_COLUMNS.map(|index| group.columns().get(index)) else {
                return Err(NOT_OURS.to_owned());
            };
            // The two columns are adjacent.
            let range = chunk_range(epochs).zip(chunk_range(offsets)).map(|(first, last)| first.start..last.end);
            let range =
                range.filter(|range| range.start < range.end && range.end <= self.size_bytes).ok_or(NOT_OURS)?;
            let part = Arc::new(Part { start: range.start, bytes: store.read(&self.path, range)? });
            let [epochs, offsets] = [epochs, offsets].map(|chunk| {
                let (row_count, mut numbers) = (group.num_rows() as usize, Vec::new());
                let pages = SerializedPageReader::new(part.clone(), chunk, row_count, None)?;
                let mut reader = ColumnReaderImpl::<Int64Type>::new(chunk.column_descr_ptr(), Box::new(pages));
                reader.read_records(row_count, Some(&mut Vec::new()), None, &mut numbers).map(|_| numbers)
            });
            for (epoch, offset) in
                epochs.and_then(|epochs| Ok(epochs.into_iter().zip(offsets?))).map_err(|error| error.to_string())?
            {
                positions.insert((epoch as u32, offset as u64));
            }
        }
        Ok(positions)
    }
}

/// Returns where a column of 64-bit integers is in its file.
fn chunk_range(chunk: &ColumnChunkMetaData) -> Option<Range<u64>> {
    let start = u64::try_from(chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset())).ok()?;
    let length = u64::try_from(chunk.compressed_size()).ok()?;
    (chunk.column_type() == Physical::INT64).then_some(start..start + length)
}

/// The bytes of a file from `start` on.
struct Part {
    start: u64,
    bytes: Bytes,
}

impl Length for Part {
    fn len(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }
}

impl ChunkReader for Part {
    type T = Reader<Bytes>;

    fn get_read(&self, start: u64) -> Result<Self::T, ParquetError> {
        self.get_bytes(start, self.len().saturating_sub(start) as usize).map(Bytes::reader)
    }

    fn get_bytes(&self, start: u64, length: usize) -> Result<Bytes, ParquetError> {
        let start = start.checked_sub(self.start).ok_or_else(|| ParquetError::General(NOT_OURS.to_owned()))?;
        self.bytes.get_bytes(start, length)
    }
}
