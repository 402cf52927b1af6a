//! Merges the sums of a search's threads into its open windows.
//!
//! **Overload**: the windows share half of the memory. Beyond that, the largest one gives up its table, and is counted
//! again with the other half once it is closed; see [`Tally`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::spread::Spread;
use super::summands::Keys;
use super::{Scope, Summands, Summary, Tally};
use crate::error::SpecError;
use crate::schema::Schema;
use crate::spec::{InputContext, SummarySpec};

/// Size below which giving up a table saves too little.
const TABLE_BYTES_MIN: usize = 4 << 10;
/// Size up to which a table can address its rows.
const TABLE_BYTES_MAX: usize = 16 << 30;
/// Size from which a new key costs more, in cache misses and page faults, than reading its record again.
const TABLE_BYTES_SLOW: usize = 32 << 20;

pub(crate) struct Aggregator {
    pub(crate) summary: Arc<Summary>,
    /// The open windows by their start, each with the number of the last call that added to it.
    windows: BTreeMap<i64, (Box<Tally>, u64)>,
    call_count: u64,
    bytes: usize,
    bytes_max: usize,
    /// Whether [`skip_rare_keys`](Self::skip_rare_keys) has decided.
    is_examined: bool,
}

impl Aggregator {
    /// Compiles a summary of JSON records. Unlike on an input, `spec.top` may exceed `spec.max_keys`.
    pub(crate) fn new(
        spec: &SummarySpec,
        sort: Option<&str>,
        schema: &mut Schema,
        memory_bytes: usize,
    ) -> Result<Self, SpecError> {
        let plain = SummarySpec {
            top: None,
            spread: None,
            both_directions: false,
            every: Duration::from_secs(1),
            ..spec.clone()
        };
        let mut summary = Summary::compile(&plain, InputContext::STORED, schema)?;
        summary.spread = spec.spread.map(|length| Spread::new(length, spec.every, schema)).transpose()?;
        sort.map_or(Ok(()), |column| summary.rank_by(column))?;
        summary.distinct_seed = super::distinct::SEARCH_SEED;
        // A stored record computes its own networks.
        summary.has_plain_key = super::key::type_words(spec.by.len()) == 1;
        summary.top = spec.top.unwrap_or(usize::MAX);
        let window_count = summary.spread.as_ref().map_or(1, Spread::window_count);
        if window_count > 1 && 3 * window_count * summary.row_bytes() > 2 * memory_bytes {
            return Err(SpecError::new("spread", "its intervals do not fit into search.memory_bytes; shorten it"));
        }
        let bytes_max = (memory_bytes / 2).min(TABLE_BYTES_MAX);
        let summary = Arc::new(summary);
        Ok(Self { summary, windows: BTreeMap::new(), call_count: 0, bytes: 0, bytes_max, is_examined: false })
    }

    /// Adds the sums of the records that one source has at `offsets`.
    pub(crate) fn add(&mut self, summands: &Summands, scope: &Scope, source: usize, offsets: Range<u64>) {
        self.call_count += 1;
        // A list of keys limits the size by itself.
        let mut bytes_max = if matches!(scope.keys, Keys::All) { self.bytes_max } else { usize::MAX };
        summands.for_each(&self.summary.clone(), scope, |start_ns, summand| {
            let (tally, last_call) = self.windows.entry(start_ns).or_insert_with(|| {
                let tally = Box::new(Tally::new(&self.summary, scope, start_ns, self.bytes_max));
                self.bytes += tally.bytes();
                (tally, 0)
            });
            if std::mem::replace(last_call, self.call_count) != self.call_count {
                tally.sources.entry(source).or_insert(offsets.clone()).end = offsets.end;
            }
            self.bytes -= tally.table_bytes();
            tally.add(summand);
            self.bytes += tally.table_bytes();
            if self.bytes > bytes_max {
                self.free_memory();
                bytes_max = self.bytes_max.max(self.bytes + self.bytes / 8);
            }
        });
    }

    #[cold]
    fn free_memory(&mut self) {
        let divisor = if self.windows.len() == 1 { 2 } else { 16 };
        let tallies = self.windows.values_mut().map(|(tally, _)| tally);
        let mut large = Vec::from_iter(tallies.filter(|tally| tally.table_bytes() >= TABLE_BYTES_MIN));
        large.sort_by_key(|tally| tally.table_bytes());
        while let Some(tally) = large.pop_if(|_| self.bytes > self.bytes_max / 8 * 7) {
            self.bytes -= tally.bytes();
            tally.overflow(tally.table_bytes() / divisor);
            self.bytes += tally.bytes();
        }
    }

    /// Gives up the table of a search without intervals, if a second pass is cheaper. That is decided once, when the table
    /// gets slow. The search has read `done_count` of its `total_count` records.
    pub(crate) fn skip_rare_keys(&mut self, done_count: u64, total_count: u64) {
        let Some((tally, _)) = self.windows.get_mut(&Scope::default().window(0).start_ns) else { return };
        if tally.table_bytes() < TABLE_BYTES_SLOW || std::mem::replace(&mut self.is_examined, true) {
            return;
        }
        if tally.has_mostly_rare_keys(done_count) {
            self.bytes -= tally.bytes();
            // With a bucket per record, few buckets get enough small keys to look like a top key.
            tally.overflow((size_of::<f32>() * total_count as usize).min(self.bytes_max / 2));
            self.bytes += tally.bytes();
        }
    }

    /// Returns the oldest window, unless a record that is stored at `time_ns` could add to it. While memory allows, a
    /// window also waits `delay_ns` for the rows of summaries.
    pub(crate) fn take_closed(&mut self, time_ns: i64, delay_ns: i64) -> Option<Tally> {
        let spread_ns = self.summary.spread.as_ref().map_or(0, |spread| spread.length_ns);
        let wait_ns = if self.bytes > self.bytes_max / 2 { spread_ns } else { spread_ns.max(delay_ns) };
        let oldest =
            self.windows.first_entry().filter(|it| it.get().0.window.end_ns.saturating_add(wait_ns) <= time_ns)?;
        let (tally, _) = oldest.remove();
        self.bytes -= tally.bytes();
        Some(*tally)
    }
}
