//! A summary off the data path, whose number of keys is limited by memory rather than by one table.
//!
//! A full table is moved into its merger, so rows are exact until the mergers have used their half of the memory. After
//! that, the table keeps the heavy keys as it does on an input.

use std::collections::BTreeMap;
use std::mem::replace;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::spread::Spread;
use super::summands::{Summands, split_period};
use super::{Ranking, Summary, SummaryMerger, SummaryTable};
use crate::error::SpecError;
use crate::prefetch::PREFETCH_DISTANCE;
use crate::rows::{Column, Window};
use crate::schema::Schema;
use crate::spec::{InputContext, SummarySpec};

/// Memory of a merged row besides its key and measures: the hash table's entry, the allocator's headers, and the entry
/// in the ranking.
const MERGED_ROW_BYTES: usize = 256;

pub(crate) struct GrowingSummary {
    summary: Arc<Summary>,
    /// The rows without `spread`.
    current: Rows,
    /// Without `spread`, the other windows that are still open, by their start, and their size. They share the table.
    parked: BTreeMap<i64, (Window, SummaryMerger, usize)>,
    /// The rows with `spread`, by the start of their window.
    held: BTreeMap<i64, Rows>,
    /// With `spread`, only this time counts.
    pub(crate) range: Range<i64>,
    budget: Budget,
}

struct Budget {
    merged_bytes: usize,
    merged_bytes_max: usize,
    has_overflowed: bool,
}

/// The rows of one window.
struct Rows {
    table: SummaryTable,
    merger: SummaryMerger,
    merged_bytes: usize,
}

impl GrowingSummary {
    /// Compiles a summary of JSON records. Unlike on an input, `spec.top` may exceed `spec.max_keys`.
    pub(crate) fn new(spec: &SummarySpec, schema: &mut Schema, memory_bytes: usize) -> Result<Self, SpecError> {
        let plain = SummarySpec {
            top: None,
            spread: None,
            both_directions: false,
            every: Duration::from_secs(1),
            ..spec.clone()
        };
        let mut summary = Summary::compile(&plain, InputContext::STORED, schema)?;
        summary.spread = spec.spread.map(|length| Spread::new(length, spec.every, schema)).transpose()?;
        summary.distinct_seed = super::distinct::SEARCH_SEED;
        // A stored record computes its own networks.
        summary.has_plain_key = super::key::type_words(spec.by.len()) == 1;
        let window_count = summary.spread.as_ref().map_or(1, Spread::window_count);
        // Up to two tables are merged beyond the mergers' half, and their rows grow when they are merged.
        summary.max_keys = (memory_bytes / 10 / window_count / summary.row_bytes()).clamp(1, summary.max_keys);
        summary.top = spec.top.unwrap_or(usize::MAX);
        if window_count > 1 && 3 * window_count * summary.row_bytes() > 2 * memory_bytes {
            return Err(SpecError::new("spread", "its intervals do not fit into search.memory_bytes; shorten it"));
        }
        let summary = Arc::new(summary);
        Ok(Self {
            current: Rows::new(&summary),
            parked: BTreeMap::new(),
            held: BTreeMap::new(),
            range: i64::MIN..i64::MAX,
            budget: Budget { merged_bytes: 0, merged_bytes_max: memory_bytes / 2, has_overflowed: false },
            summary,
        })
    }

    pub(crate) fn columns(&self) -> &[Column] {
        &self.summary.columns
    }

    /// Returns whether a window had more keys than fit into the memory.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.budget.has_overflowed
    }

    /// Returns the definition, for the threads that encode records.
    pub(crate) fn shared(&self) -> Arc<Summary> {
        self.summary.clone()
    }

    /// Adds the summand with the given index. Returns `false` if it is outside of the range.
    #[inline]
    pub(crate) fn add(&mut self, summands: &Summands, index: usize) -> bool {
        let summand = summands.get(index);
        let Some(spread) = &self.summary.spread else {
            let table = self.current.table(&mut self.budget);
            if index + 2 * PREFETCH_DISTANCE < summands.len() {
                let (near, far) =
                    (summands.get(index + PREFETCH_DISTANCE), summands.get(index + 2 * PREFETCH_DISTANCE));
                table.prefetch_encoded(near, far);
            }
            table.add_encoded(summand);
            return true;
        };
        let ((record, period), mut is_added) = (split_period(summand), false);
        for (window, share) in spread.shares(period, self.range.clone()) {
            let rows = self.held.entry(window.start_ns).or_insert_with(|| Rows::new(&self.summary));
            rows.table(&mut self.budget).add_share(record, share);
            is_added = true;
        }
        is_added
    }

    /// Returns the rows of the records that were added since the last call.
    pub(crate) fn finish(&mut self) -> Ranking {
        self.current.rank(&mut self.budget)
    }

    /// Without `spread`, sets the current rows aside as those of `left`, and continues with those of `entered`.
    pub(crate) fn switch(&mut self, left: Window, entered: Option<Window>) {
        self.current.absorb(&mut self.budget);
        let known = entered.and_then(|window| self.parked.remove(&window.start_ns));
        let (_, merger, bytes) = known.unwrap_or_else(|| (left, SummaryMerger::new(self.summary.clone()), 0));
        let rows = (left, replace(&mut self.current.merger, merger), replace(&mut self.current.merged_bytes, bytes));
        self.parked.insert(left.start_ns, rows);
    }

    /// Returns the oldest window, unless a record that is stored at `time_ns` could add to it. While memory allows, a
    /// window also waits `delay_ns` for the rows of summaries.
    pub(crate) fn take_closed(&mut self, time_ns: i64, delay_ns: i64) -> Option<(Window, Ranking)> {
        let has_passed = |window: Window, wait_ns| window.end_ns.saturating_add(wait_ns) <= time_ns;
        let is_short = self.budget.merged_bytes > self.budget.merged_bytes_max / 4;
        let Some(spread) = &self.summary.spread else {
            let oldest = self.parked.first_entry().filter(|oldest| is_short || has_passed(oldest.get().0, delay_ns))?;
            let (window, mut merger, bytes) = oldest.remove();
            return Some((window, self.budget.rank(&mut merger, bytes)));
        };
        let (count, oldest) = (self.held.len(), self.held.first_entry()?);
        let window = Window::at(*oldest.key(), spread.every);
        let is_closed = has_passed(window, spread.length_ns) && (is_short || has_passed(window, delay_ns));
        (is_closed || count > 2 * spread.window_count()).then(|| (window, oldest.remove().rank(&mut self.budget)))
    }
}

impl Budget {
    fn rank(&mut self, merger: &mut SummaryMerger, freed_bytes: usize) -> Ranking {
        self.has_overflowed |= merger.has_overflowed();
        self.merged_bytes -= freed_bytes;
        merger.rank()
    }
}

impl Rows {
    fn new(summary: &Arc<Summary>) -> Self {
        Self { table: SummaryTable::new(summary.clone()), merger: SummaryMerger::new(summary.clone()), merged_bytes: 0 }
    }

    /// Returns the table. It has a free row if the budget allows it.
    #[inline]
    fn table(&mut self, budget: &mut Budget) -> &mut SummaryTable {
        let summary = &*self.merger.summary;
        if self.table.is_full() && !summary.by.is_empty() && budget.merged_bytes < budget.merged_bytes_max {
            self.absorb(budget);
        }
        &mut self.table
    }

    fn absorb(&mut self, budget: &mut Budget) {
        self.table.apply_queue();
        let (summary, key_count) = (&*self.merger.summary, self.table.rows().skip(1).count().max(1));
        let key_words = self.table.rows().map(|(key, ..)| key.len()).sum::<usize>().div_ceil(key_count);
        let row_bytes = MERGED_ROW_BYTES + 8 * (key_words + summary.measure_words()) + summary.sketch_bytes();
        let row_count = self.merger.row_count();
        self.merger.absorb(&mut self.table);
        let added_bytes = (self.merger.row_count() - row_count) * row_bytes;
        self.merged_bytes += added_bytes;
        budget.merged_bytes += added_bytes;
    }

    fn rank(&mut self, budget: &mut Budget) -> Ranking {
        self.merger.absorb(&mut self.table);
        budget.rank(&mut self.merger, std::mem::take(&mut self.merged_bytes))
    }
}
