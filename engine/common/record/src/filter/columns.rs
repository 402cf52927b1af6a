//! Evaluates a filter on stored columns, one condition at a time.
//!
//! A condition on numbers, addresses or times becomes a list of ranges. If the minimum and maximum of a column decide
//! it, the column is not decompressed. Any other condition is evaluated once for each entry of a dictionary.
//!
//! **Invariant**: the rows and the warnings are the same as with [`Filter::matches`] on each row's JSON. A condition
//! therefore sees only the rows that the conditions before it have left undecided.

use std::cell::Cell;
use std::ops::RangeInclusive;

use super::{Filter, Literal, Test};
use crate::columns::{Cells, ColumnFields, ColumnReader, Kind, as_in_json, consecutive};
use crate::rates::Rates;
use crate::scalars::Window;
use crate::schema::Warnings;
use crate::stored;
use crate::value::{Address, FieldId, Flag, Record, Value};
use crate::vector::positions;

/// The columns of a block, and the cells of each field of the schema.
pub(crate) struct Table<'a> {
    pub(crate) reader: &'a mut ColumnReader,
    pub(crate) fields: &'a mut [Cells],
    pub(crate) warnings: &'a Warnings,
    pub(crate) rates: &'a Rates,
}

impl Table<'_> {
    /// Decompresses a field, and those from which it may be calculated.
    pub(super) fn load(&mut self, field: FieldId) -> Option<()> {
        self.rates.inputs_of(field).chain([field]).try_for_each(|field| self.fields[field].load(self.reader))
    }

    /// Returns the value of a loaded field, as a scan of the row's JSON would.
    pub(super) fn value<'v>(&'v self, field: FieldId, row: u32, buffer: &'v mut Window) -> Value<'v> {
        let (reader, shape) = (&*self.reader, self.reader.shape(row));
        match self.fields[field]
            .kind_in(shape)
            .map(|kind| as_in_json(reader, kind, self.fields[field].stored(row), buffer))
        {
            None | Some(Value::Absent) => {
                self.rates.get(field, &ColumnFields { reader, cells: self.fields, shape, row })
            }
            Some(own) => own,
        }
    }
}

/// How a condition applies to one column.
#[derive(Clone, Default)]
enum Verdict {
    #[default]
    Never,
    Always,
    /// It holds for the values in these sorted ranges.
    Within(Vec<RangeInclusive<u64>>),
    /// It must be evaluated for each value.
    Unknown,
}

impl Filter {
    /// Returns those of `rows` that match. Returns `None` if the columns are malformed.
    pub(crate) fn select(&self, table: &mut Table<'_>, rows: &[u32]) -> Option<Vec<u32>> {
        match self {
            _ if rows.is_empty() => Some(Vec::new()),
            Self::All(filters) => filters.iter().try_fold(rows.to_vec(), |rows, filter| filter.select(table, &rows)),
            Self::Any(filters) => {
                let unmatched = |rows: Vec<u32>, filter: &Self| Some(without(&rows, &filter.select(table, &rows)?));
                Some(without(rows, &filters.iter().try_fold(rows.to_vec(), unmatched)?))
            }
            Self::Fields(comparison) => comparison.select(table, rows),
            Self::Not(filter) => Some(without(rows, &filter.select(table, rows)?)),
            Self::Test(field, _) | Self::Canonical { field, .. } | Self::Quoted(field, _) => {
                let mut selected = self.select_by(*field, table, rows)?;
                if table.rates.is_calculated(*field) {
                    selected.extend(self.select_calculated(*field, table, rows)?);
                    selected.sort();
                }
                Some(selected)
            }
        }
    }

    /// Returns the flows that match by a value which they do not store.
    fn select_calculated(&self, field: FieldId, table: &mut Table<'_>, rows: &[u32]) -> Option<Vec<u32>> {
        let mut rows = without(rows, &Self::Test(field, Test::Present).select_by(field, table, rows)?);
        table.load(field)?;
        rows.retain(|row| {
            let (holds, flags) = self.evaluate(table.value(field, *row, &mut Window::default()), true);
            table.warnings.set_all(field, flags);
            holds
        });
        Some(rows)
    }

    fn select_by(&self, field: FieldId, table: &mut Table<'_>, rows: &[u32]) -> Option<Vec<u32>> {
        let (reader, cells) = (&mut *table.reader, &mut table.fields[field]);
        let mut verdicts: [Verdict; Kind::ALL.len()] = Default::default();
        cells
            .statistics(reader)
            .for_each(|(kind, range)| verdicts[kind as usize] = self.verdict(kind, range, rows.len()));
        if verdicts.iter().all(|verdict| matches!(verdict, Verdict::Never)) {
            return Some(Vec::new());
        }
        if verdicts.iter().any(|verdict| matches!(verdict, Verdict::Within(_) | Verdict::Unknown)) {
            cells.load_narrow(reader)?;
        }
        match cells.uniform_kind(reader).map(|kind| &verdicts[kind as usize]) {
            Some(Verdict::Always) => return Some(rows.to_vec()),
            Some(Verdict::Within(ranges)) => return Some(rows_within(ranges, cells, rows)),
            _ => {}
        }
        let (mut selected, mut count, mut undecided) = (vec![0; rows.len()], 0, Vec::new());
        let mut known = vec![None; reader.entry_count()];
        let probe =
            |kind, stored| self.probe(field, as_in_json(reader, kind, stored, &mut Window::default()), table.warnings);
        for &row in rows {
            let Some(kind) = cells.kind_in(reader.shape(row)) else { continue };
            let holds = match &verdicts[kind as usize] {
                Verdict::Never => Some(false),
                Verdict::Always => Some(true),
                Verdict::Within(ranges) => Some(is_within(ranges, cells.stored(row))),
                Verdict::Unknown if kind.is_numeric() => probe(kind, cells.stored(row)),
                Verdict::Unknown => {
                    *known[cells.stored(row) as usize].get_or_insert_with(|| probe(kind, cells.stored(row)))
                }
            };
            undecided.extend(holds.is_none().then_some(row));
            selected[count] = row;
            count += usize::from(holds == Some(true));
        }
        selected.truncate(count);
        reader.print(&undecided)?;
        for &row in &undecided {
            let (kind, mut buffer) = (cells.kind_in(reader.shape(row))?, Window::default());
            let value = as_in_json(reader, kind, cells.stored(row), &mut buffer);
            let (holds, flags) = self.evaluate(value, stored::is_decoded(reader.payload(row)));
            table.warnings.set_all(field, flags);
            selected.extend(holds.then_some(row));
        }
        selected.sort_unstable();
        Some(selected)
    }

    /// Returns the result for a value, unless it depends on whether a decoder has written the payload.
    fn probe(&self, field: FieldId, value: Value<'_>, warnings: &Warnings) -> Option<bool> {
        let (holds, flags) = self.evaluate(value, true);
        if matches!(self, Self::Quoted(..)) && self.evaluate(value, false) != (holds, flags) {
            return None;
        }
        warnings.set_all(field, flags);
        Some(holds)
    }

    /// Evaluates a condition on a value. Returns the result and the bits of its flags.
    fn evaluate(&self, value: Value<'_>, is_decoded: bool) -> (bool, u32) {
        let record = SingleValue { value, is_decoded, flags: Cell::new(0) };
        (self.matches(&record), record.flags.get())
    }

    /// Decides a condition as far as possible from the type of a column and the range of its values.
    fn verdict(&self, kind: Kind, values: RangeInclusive<u64>, row_count: usize) -> Verdict {
        let test = match self {
            Self::Test(_, Test::Present) if kind != Kind::Literal => return Verdict::Always,
            // Converting a long list would cost more than looking up each row of a small block.
            Self::Test(_, Test::In { sets, .. }) if sets[0].len() > 16 * row_count => return Verdict::Unknown,
            Self::Test(_, test) => test,
            Self::Quoted(_, quoted) if quoted.is_universal && matches!(kind, Kind::Unsigned | Kind::Time) => {
                &quoted.typed
            }
            _ => return Verdict::Unknown,
        };
        let Some(ranges) = test.ranges(kind) else { return Verdict::Unknown };
        let (min, max) = (i128::from(*values.start()), i128::from(*values.end()));
        let clamped =
            ranges.into_iter().map(|(low, high)| (low.max(min), high.min(max))).filter(|(low, high)| low <= high);
        match Vec::from_iter(clamped.map(|(low, high)| low as u64..=high as u64)) {
            ranges if ranges.is_empty() => Verdict::Never,
            ranges if ranges[0] == values => Verdict::Always,
            ranges => Verdict::Within(ranges),
        }
    }
}

impl Test {
    /// Returns the sorted, inclusive ranges in which the test holds, if all its literals have the type of the column.
    fn ranges(&self, kind: Kind) -> Option<Vec<(i128, i128)>> {
        match self {
            Self::Order(results, literal) => {
                let bound = literal.position(kind)?;
                let ranges = [(i128::MIN, bound - 1), (bound, bound), (bound + 1, i128::MAX)];
                Some(ranges.into_iter().zip(results).filter(|(_, holds)| **holds).map(|(range, _)| range).collect())
            }
            Self::In { sets, is_negated } => {
                let [set] = &sets[..] else { return None };
                let range = |(low, high): &(Literal, Literal)| low.position(kind).zip(high.position(kind));
                let ranges: Vec<_> = set.iter().map(range).collect::<Option<_>>()?;
                if !is_negated {
                    return Some(ranges);
                }
                let lows = [i128::MIN].into_iter().chain(ranges.iter().map(|(_, high)| high + 1));
                Some(lows.zip(ranges.iter().map(|(low, _)| low - 1).chain([i128::MAX])).collect())
            }
            Self::Present | Self::Bits(_) | Self::Contains(_) | Self::Matches(_) => None,
        }
    }
}

impl Literal {
    /// Returns the number that stands for this literal in a column. It can be beyond the values of the column's type.
    fn position(&self, kind: Kind) -> Option<i128> {
        match (kind, self.value()) {
            (Kind::Unsigned, Value::Unsigned(number)) => Some(number.into()),
            (Kind::Time, Value::Time(time_ns)) => Some(time_ns.into()),
            (Kind::Ipv4, Value::Address(address)) => {
                Some(address.0.min(u64::MAX.into()) as i128 - Address::of_v4(0).0 as i128)
            }
            _ => None,
        }
    }
}

/// Returns the rows whose value is in one of the ranges. It does not branch on the result, which is unpredictable.
fn rows_within(ranges: &[RangeInclusive<u64>], cells: &Cells, rows: &[u32]) -> Vec<u32> {
    if let ([range], Some(values)) = (ranges, cells.narrow().and_then(|(values, _)| consecutive(values, rows))) {
        let (low, span) = (*range.start() as u16, (range.end() - range.start()) as u16);
        return positions(values, rows[0], move |value| value.wrapping_sub(low) <= span);
    }
    let (mut selected, mut count) = (vec![0; rows.len()], 0);
    for &row in rows {
        selected[count] = row;
        count += usize::from(is_within(ranges, cells.stored(row)));
    }
    selected.truncate(count);
    selected
}

#[inline(always)]
fn is_within(ranges: &[RangeInclusive<u64>], value: u64) -> bool {
    match ranges {
        [range] => value.wrapping_sub(*range.start()) <= range.end() - range.start(),
        _ => {
            ranges.get(ranges.partition_point(|range| *range.end() < value)).is_some_and(|range| range.contains(&value))
        }
    }
}

/// Returns the rows that are not in `removed`, which is a subsequence of them.
fn without(rows: &[u32], removed: &[u32]) -> Vec<u32> {
    if removed.is_empty() {
        return rows.to_vec();
    }
    let mut removed = removed.iter().peekable();
    rows.iter().filter(|row| removed.next_if_eq(row).is_none()).copied().collect()
}

/// A record in which every field has the same value.
struct SingleValue<'a> {
    value: Value<'a>,
    is_decoded: bool,
    flags: Cell<u32>,
}

impl Record for SingleValue<'_> {
    fn get(&self, _: FieldId) -> Value<'_> {
        self.value
    }

    fn is_decoded(&self) -> bool {
        self.is_decoded
    }

    fn flag(&self, _: FieldId, flag: Flag) {
        self.flags.set(self.flags.get() | flag.bit());
    }
}
