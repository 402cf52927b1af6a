//! A summary off the data path, whose number of keys is limited by memory rather than by one table.
//!
//! A full table is moved into the merger, so rows are exact until the merger has used its half of the memory. After
//! that, the table replaces light keys as it does on an input.

use std::sync::Arc;

use super::{Ranking, Summary, SummaryMerger, SummaryTable, table};
use crate::error::SpecError;
use crate::rows::Column;
use crate::schema::Schema;
use crate::spec::{Decoder, Spec, SummarySpec};
use crate::value::{Record, Value};

/// Memory of a merged row besides its key and measures: the hash table's entry, the allocator's headers, and the entry
/// in the ranking.
const MERGED_ROW_BYTES: usize = 256;

pub(crate) struct GrowingSummary {
    table: SummaryTable,
    merger: SummaryMerger,
    merged_bytes: usize,
    merged_bytes_max: usize,
    /// Whether a window had more keys than fit into the memory.
    pub(crate) has_overflowed: bool,
    /// Whether a text value was too long for a key.
    pub(crate) has_cut_keys: bool,
}

impl GrowingSummary {
    /// Compiles a summary of JSON records. Unlike on an input, `spec.top` may exceed `spec.max_keys`.
    pub(crate) fn new(spec: &SummarySpec, schema: &mut Schema, memory_bytes: usize) -> Result<Self, SpecError> {
        let unranked = SummarySpec { top: None, ..spec.clone() };
        let mut summary = Summary::compile(&unranked, &Spec::new(Decoder::Json, ""), schema)?;
        let row_bytes = 8 * (table::HEAD_WORDS + summary.measure_words() + summary.key_words) + summary.sketch_bytes();
        // Up to two tables are merged beyond the merger's half, and their rows grow when they are merged.
        summary.max_keys = (memory_bytes / 10 / row_bytes).clamp(1, summary.max_keys);
        summary.top = spec.top.unwrap_or(usize::MAX);
        let summary = Arc::new(summary);
        Ok(Self {
            table: SummaryTable::new(summary.clone()),
            merger: SummaryMerger::new(summary),
            merged_bytes: 0,
            merged_bytes_max: memory_bytes / 2,
            has_overflowed: false,
            has_cut_keys: false,
        })
    }

    pub(crate) fn columns(&self) -> &[Column] {
        &self.table.summary.columns
    }

    pub(crate) fn add(&mut self, record: &impl Record) {
        if self.table.is_full() && !self.table.summary.by.is_empty() && self.merged_bytes < self.merged_bytes_max {
            self.merge_table();
        }
        let is_cut = |value| matches!(value, Value::Text(text) if text.len() > super::key::TEXT_BYTES_MAX);
        self.has_cut_keys |= self.table.summary.by.iter().any(|field| is_cut(record.get(*field)));
        self.table.add(record);
    }

    fn merge_table(&mut self) {
        self.table.apply_queue();
        let summary = &*self.merger.summary;
        let key_words = self.table.rows().map(|(key, ..)| key.len()).sum::<usize>().div_ceil(summary.max_keys);
        let row_bytes = MERGED_ROW_BYTES + 8 * (key_words + summary.measure_words()) + summary.sketch_bytes();
        let row_count = self.merger.row_count();
        self.merger.absorb(&mut self.table);
        self.merged_bytes += (self.merger.row_count() - row_count) * row_bytes;
    }

    /// Returns the rows of the records that were added since the last call.
    pub(crate) fn finish(&mut self) -> Ranking {
        self.table.apply_queue();
        // The first row is `other`, and its first measure is the count.
        self.has_overflowed |= self.table.rows().next().is_some_and(|(_, measures, _)| measures[0] > 0);
        self.merger.absorb(&mut self.table);
        self.merged_bytes = 0;
        self.merger.rank()
    }
}
