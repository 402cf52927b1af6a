//! Finds the rows of summaries that can be added up from their columns, a window at a time.
//!
//! The others are scanned as text: `partial` and `other` rows, and those whose window is cut by an interval.

use foldhash::HashSet;

use super::Matched;
use super::matcher::Block;
use super::rows::Intervals;
use crate::columns::{Cells, ColumnReader, Kind};
use crate::rows::Window;
use crate::stored;

/// Maximum number of kinds of rows that are remembered as sampled.
const SAMPLED_MAX: usize = 1024;

/// The summary rows of the current block.
#[derive(Clone, Default)]
pub(super) struct Windowed {
    /// The fields `start` and `end`.
    times: [Cells; 2],
    /// The window and the last row of each run of rows.
    runs: Vec<(Window, u32)>,
    /// The rows to add up, in ascending order.
    pub(super) rows: Vec<u32>,
    /// The keys and the window length of each kind of row of which one has been scanned.
    sampled: HashSet<(Vec<u8>, i64)>,
}

impl Windowed {
    pub(super) fn clear(&mut self) {
        self.runs.clear();
        self.rows.clear();
    }

    /// Takes over those of `rows` that need no scan. `shapes` tells which shapes have the keys of such a row.
    pub(super) fn take(
        &mut self,
        reader: &mut ColumnReader,
        rows: &mut Vec<u32>,
        shapes: &[bool],
        intervals: &Intervals,
    ) -> Option<()> {
        for (cells, key) in self.times.iter_mut().zip(["start", "end"]) {
            cells.open(reader, key.as_bytes());
            cells.load(reader, rows)?;
        }
        let has_times =
            |shape| shapes[shape] && self.times.iter().all(|cells| cells.kind_in(shape) == Some(Kind::Time));
        let shapes = Vec::from_iter((0..shapes.len()).map(has_times));
        let mut candidates = std::mem::take(rows);
        if !reader.is_all_split() || !reader.used_shapes().all(|shape| shapes[shape]) {
            rows.extend(candidates.extract_if(.., |row| !shapes[reader.shape(*row)]));
        }
        let [starts, ends] = self.times.each_ref().map(Cells::all);
        let times = |row: &u32| (starts[*row as usize] as i64, ends[*row as usize] as i64);
        for run in candidates.chunk_by(|one, other| times(one) == times(other)) {
            let (start_ns, end_ns) = times(&run[0]);
            match stored::window(start_ns, end_ns, false) {
                Some(window) if intervals.excludes(window) => self.runs.push((window, run[run.len() - 1])),
                Some(window) if intervals.encloses(window) => {
                    self.runs.push((window, run[run.len() - 1]));
                    self.rows.extend(run);
                }
                _ => rows.extend(run),
            }
        }
        rows.sort();
        Some(())
    }

    /// Gives up the first row of each new kind, whose text shows whether a sum mixes different summaries.
    pub(super) fn take_samples(&mut self, reader: &ColumnReader) -> Vec<u32> {
        let (mut samples, mut lengths) = (Vec::new(), vec![0; reader.shape_count()]);
        let has_one_shape = reader.used_shapes().count() == 1;
        for (window, rows) in by_window(&self.runs, &self.rows) {
            let rows = if has_one_shape { &rows[..1] } else { rows };
            let length_ns = window.end_ns - window.start_ns;
            for &row in
                rows.iter().filter(|row| std::mem::replace(&mut lengths[reader.shape(**row)], length_ns) != length_ns)
            {
                let keys = Vec::from_iter(reader.fragments(reader.shape(row))).concat();
                samples.extend(
                    (self.sampled.len() == SAMPLED_MAX || self.sampled.insert((keys, length_ns))).then_some(row),
                );
            }
        }
        if !samples.is_empty() {
            self.rows.retain(|row| samples.binary_search(row).is_err());
        }
        samples
    }

    /// Returns the first and the last row that the search must account for.
    pub(super) fn ends(&self) -> impl Iterator<Item = u32> {
        self.rows.first().copied().into_iter().chain(self.runs.last().map(|run| run.1))
    }

    /// Records the times of the windows in `out`, and returns the start and the rows of each that has any.
    pub(super) fn place(&self, block: &Block<'_>, intervals: &Intervals, out: &mut Matched) -> Vec<(i64, &[u32])> {
        for &(window, last_row) in &self.runs {
            intervals.place(window, false, block.time_ns(last_row), &mut out.observed.rows);
        }
        let place = |(Window { start_ns, end_ns, .. }, rows)| {
            out.cover_row(start_ns..end_ns);
            out.spread_delay_ns = out.spread_delay_ns.max(block.span(rows).end - 1 - start_ns);
            (start_ns, rows)
        };
        by_window(&self.runs, &self.rows).map(place).collect()
    }
}

fn by_window<'a>(runs: &'a [(Window, u32)], mut rows: &'a [u32]) -> impl Iterator<Item = (Window, &'a [u32])> {
    runs.iter().filter_map(move |(window, last_row)| {
        let own = rows.split_off(..rows.partition_point(|row| row <= last_row))?;
        (!own.is_empty()).then_some((*window, own))
    })
}
