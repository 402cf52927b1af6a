//! Counts the flows that arrive after their windows have closed, as from a relay's backlog, in further rows for those
//! windows.
//!
//! - **Threads**: an agent fills one [`LateTable`] for all closed windows, and never allocates. The merging thread
//!   takes it in each exchange, and owns the [`PastWindows`].
//! - **Overload**: a full table keeps its largest rows, and their windows share its `other` row. Totals stay exact.
//!   A summary that lists all keys, as for a bill, counts the further flows at their arrival instead.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::projection::ProjectedFlow;
use super::spread::Share;
use super::{Summary, SummaryMerger, SummaryTable, key};
use crate::rows::{Report, Window};

/// Memory for the rows of a table, unless `max_keys` rows need more.
const TABLE_BYTES: usize = 16 << 20;
/// Number of full windows beyond which a table with few keys does not grow.
const TABLE_WINDOWS_MAX: usize = 16_384;
/// Maximum number of past windows, and the memory for the rows of each.
const PAST_WINDOWS_MAX: usize = 256;
const PAST_WINDOW_BYTES: usize = 128 << 10;

impl Summary {
    /// Makes late flows count in their own windows. Call it if the exporters' clocks are known to be right.
    pub fn trust_clocks(&mut self) {
        self.spread.iter_mut().for_each(|spread| spread.trusts_clocks = true);
    }

    /// Returns the capacity of a table for late flows, or `None` if they are moved into the open windows.
    pub(super) fn late_row_count(&self) -> Option<usize> {
        self.spread.as_ref().filter(|spread| spread.trusts_clocks)?;
        Some((TABLE_BYTES / self.row_bytes()).clamp(self.max_keys, self.max_keys * TABLE_WINDOWS_MAX))
    }
}

pub(super) struct LateTable {
    /// Each key begins with the start of its window.
    table: SummaryTable,
    key: Vec<u64>,
}

impl LateTable {
    pub(super) fn new(summary: &Arc<Summary>) -> Option<Box<Self>> {
        let key = vec![0; 1 + summary.key_words];
        Some(Box::new(Self {
            table: SummaryTable::with_size(summary.clone(), summary.late_row_count()?, key.len()),
            key,
        }))
    }

    /// Returns whether a further flow must give up its time to keep its key. With alerts, that would look like a flood.
    pub(super) fn is_exhausted(&self) -> bool {
        let summary = &self.table.summary;
        self.table.is_full() && summary.top == summary.max_keys && summary.alerts.is_empty()
    }

    #[cold]
    pub(super) fn add(
        &mut self,
        window: Window,
        key: &[u64],
        flow: ProjectedFlow<'_>,
        share: Share,
        is_incomplete: bool,
    ) {
        self.table.is_incomplete |= is_incomplete;
        let dated = &mut self.key[..=key.len()];
        dated[0] = window.start_ns as u64;
        dated[1..].copy_from_slice(key);
        self.table.add_flow((key::hash(dated, self.table.summary.seed), dated), flow, Some(share));
    }

    /// Empties the table, and returns its rows by the start of their window.
    pub(super) fn take(&mut self) -> BTreeMap<i64, SummaryMerger> {
        let summary = &self.table.summary;
        let mut windows = BTreeMap::new();
        for (key, words, sketches) in self.table.rows().skip(1) {
            let merger = windows.entry(key[0] as i64).or_insert_with(|| SummaryMerger::new(summary.clone()));
            merger.row(&key[1..]).add(summary, words, sketches);
        }
        let (_, other, sketches) = self.table.row(0);
        let error_bound = self.table.error_bound();
        let all = 0..windows.values().map(|merger| merger.row_count() as i64).sum();
        let mut part = 0..0;
        for merger in windows.values_mut() {
            part = part.end..part.end + merger.row_count() as i64;
            let share = Share::new(&all, part.clone());
            let mut words = other.to_vec();
            words[0] = share.of([words[0], 0])[0];
            words[1..].as_chunks_mut().0[..summary.sums.len()].iter_mut().for_each(|sum| *sum = share.of(*sum));
            merger.row(&[]).add(summary, &words, sketches);
            merger.error_bound = error_bound;
            merger.is_incomplete = self.table.is_incomplete;
        }
        self.table.clear();
        windows
    }
}

/// The largest rows of the windows that were reported last. A window's late flows arrive in many parts, and alerts
/// must see their sum.
#[derive(Default)]
pub(super) struct PastWindows(VecDeque<(i64, SummaryMerger)>);

impl PastWindows {
    /// Returns a report with the rows of `new`. Its alerts also cover the window's earlier rows.
    pub(super) fn report(&mut self, window: Window, mut new: SummaryMerger) -> Report {
        let summary = new.summary.clone();
        let known = self.0.iter().position(|(start_ns, _)| *start_ns == window.start_ns);
        let mut earlier = known.and_then(|index| self.0.remove(index)).map(|(_, merger)| merger);
        earlier.iter_mut().for_each(|earlier| earlier.add(&new));
        let alerts = earlier.as_ref().unwrap_or(&new).alerts(window);
        let largest = earlier.as_ref().unwrap_or(&new).largest((PAST_WINDOW_BYTES / summary.row_bytes()).max(1));
        self.0.truncate(PAST_WINDOWS_MAX - 1);
        self.0.push_front((window.start_ns, largest));
        Report { window, rows: new.rank(summary.top).rows(window).collect(), alerts, is_late: false }
    }
}
