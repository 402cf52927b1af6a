//! Evaluates a filter on stored columns, one condition at a time.
//!
//! A condition on numbers, addresses or times becomes a list of ranges. If the minimum and maximum of a column decide
//! it, the column is not decompressed. Any other condition is evaluated once for each entry of a dictionary.
//!
//! The conditions of an `and` or an `or` run in the order of their cost, and each sees only the rows that are still
//! undecided.
//!
//! **Invariant**: the rows and the warnings are the same as with [`Filter::matches_in_any_order`] on each row's JSON.

use std::ops::RangeInclusive;

use super::doubts::Outcome;
use super::{Filter, Literal, Table, Test};
use crate::columns::{Cells, Kind, as_in_json, consecutive};
use crate::scalars::Window;
use crate::stored;
use crate::value::{Address, FieldId, Record, Value};
use crate::vector::positions;

/// The cost of a condition that is evaluated row by row, as the size of a dictionary that costs as much.
const ROW_COST_BYTES: usize = 4;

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
            Self::All(filters) => {
                let filters = by_cost(filters, table, rows.len());
                filters.into_iter().try_fold(rows.to_vec(), |rows, filter| filter.select(table, &rows))
            }
            Self::Any(filters) => {
                let mut unmatched = rows.to_vec();
                for filter in by_cost(filters, table, rows.len()) {
                    unmatched = without(&unmatched, &filter.select(table, &unmatched)?);
                }
                Some(without(rows, &unmatched))
            }
            Self::Fields(comparison) => comparison.select(table, rows),
            Self::Scaled(filter, counters) => match (&**filter, &counters[..]) {
                (Self::Test(..) | Self::Quoted(..), &[field]) if table.may_scale(field) => {
                    filter.select_each(field, table, rows.to_vec())
                }
                _ => filter.select(table, rows),
            },
            Self::Not(filter) => Some(without(rows, &filter.select(table, rows)?)),
            Self::Test(field, _) | Self::Canonical { field, .. } | Self::Quoted(field, _) => {
                let mut selected = self.select_by(*field, table, rows)?;
                if table.rates.is_calculated(*field) {
                    let lacking = without(rows, &Self::Test(*field, Test::Present).select_by(*field, table, rows)?);
                    selected.extend(self.select_each(*field, table, lacking)?);
                    selected.sort();
                }
                Some(selected)
            }
        }
    }

    /// Removes the rows that clearly fail one of the required conditions that cost at most `cost_max`. The others still
    /// need [`select`](Self::select). Returns `None` if the columns are malformed.
    pub(crate) fn narrow(&self, table: &mut Table<'_>, rows: &mut Vec<u32>, cost_max: usize) -> Option<()> {
        if let Self::All(filters) = self {
            let filters = by_cost(filters, table, rows.len());
            return filters.into_iter().try_for_each(|filter| filter.narrow(table, rows, cost_max));
        }
        if self.cost(table, rows.len()) <= cost_max {
            *rows = self.select(table, rows)?;
            if !table.doubtful.is_empty() {
                table.doubtful.append(rows);
                *rows = table.take_doubtful();
            }
        }
        Some(())
    }

    /// Returns the required conditions that test only one field.
    pub(crate) fn conditions_on(&self, field: FieldId) -> Vec<&Self> {
        match self {
            Self::All(filters) => filters.iter().flat_map(|filter| filter.conditions_on(field)).collect(),
            _ => Vec::from_iter(self.fields().iter().all(|tested| *tested == field).then_some(self)),
        }
    }

    /// Returns whether a condition is false if its fields have this value, without doubt and in any payload.
    pub(crate) fn clearly_fails(&self, value: Value<'_>) -> bool {
        [true, false].into_iter().all(|is_decoded| self.evaluate(value, is_decoded) == Outcome::clear(false))
    }

    /// Estimates the cost for `row_count` rows, in bytes of dictionaries that must be read.
    fn cost(&self, table: &Table<'_>, row_count: usize) -> usize {
        let of_field = |field: FieldId, tests_each_number: bool| {
            let cells = &table.fields[field];
            let is_by_row = table.rates.is_calculated(field)
                || tests_each_number && cells.statistics(table.reader).any(|(kind, _)| kind.is_numeric());
            cells.dictionary_bytes(table.reader) + usize::from(is_by_row) * ROW_COST_BYTES * row_count
        };
        match self {
            Self::All(filters) | Self::Any(filters) => filters.iter().map(|one| one.cost(table, row_count)).sum(),
            Self::Scaled(_, counters) if counters.iter().any(|field| table.may_scale(*field)) => {
                ROW_COST_BYTES * row_count
            }
            Self::Not(filter) | Self::Scaled(filter, _) => filter.cost(table, row_count),
            Self::Test(field, Test::Present) if !table.rates.is_calculated(*field) => 0,
            Self::Fields(comparison) => comparison.fields.iter().map(|field| of_field(*field, true)).sum(),
            Self::Test(field, test) => of_field(*field, matches!(test, Test::Contains(_) | Test::Matches(_))),
            Self::Canonical { field, .. } => of_field(*field, true),
            Self::Quoted(field, quoted) => of_field(*field, !quoted.is_universal),
        }
    }

    /// Evaluates a condition row by row, for flows that match by a value which they do not store.
    fn select_each(&self, field: FieldId, table: &mut Table<'_>, mut rows: Vec<u32>) -> Option<Vec<u32>> {
        table.load(field, &rows)?;
        let needs_payloads = self.has_quoted();
        if needs_payloads {
            table.reader.print(&rows)?;
        }
        let mut buffer = Window::default();
        rows.retain(|row| {
            let is_decoded = needs_payloads && stored::is_decoded(table.reader.payload(*row));
            let outcome = self.evaluate(table.value(field, *row, &mut buffer), is_decoded);
            table.doubtful.extend(outcome.has_doubt.then_some(row));
            outcome.holds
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
            cells.load_narrow(reader, rows)?;
        }
        let probe = |kind, stored| self.probe(as_in_json(reader, kind, stored, &mut Window::default()));
        match cells.uniform_kind(reader).map(|kind| (kind, &verdicts[kind as usize])) {
            Some((_, Verdict::Always)) => return Some(rows.to_vec()),
            Some((_, Verdict::Within(ranges))) => return Some(rows_within(ranges, cells, rows)),
            Some((kind, _)) => {
                if let Some((codes, entries)) = cells.small_dictionary(reader, rows.len())
                    && let Some(passes) = entries.map(|it| probe(kind, it)?.if_clear()).collect::<Option<Vec<_>>>()
                {
                    return Some(rows_with_codes(&passes, codes, rows));
                }
            }
            None => {}
        }
        let mut known = vec![None; reader.entry_count()];
        let (mut selected, mut count, mut undecided) = (vec![0; rows.len()], 0, Vec::new());
        for &row in rows {
            let Some(kind) = cells.kind_in(reader.shape(row)) else { continue };
            let outcome = match &verdicts[kind as usize] {
                Verdict::Never => Some(Outcome::clear(false)),
                Verdict::Always => Some(Outcome::clear(true)),
                Verdict::Within(ranges) => Some(Outcome::clear(is_within(ranges, cells.stored(row)))),
                Verdict::Unknown if kind.is_numeric() => probe(kind, cells.stored(row)),
                Verdict::Unknown => {
                    *known[cells.stored(row) as usize].get_or_insert_with(|| probe(kind, cells.stored(row)))
                }
            };
            let Some(Outcome { holds, has_doubt }) = outcome else {
                undecided.push(row);
                continue;
            };
            if has_doubt {
                table.doubtful.push(row);
            }
            selected[count] = row;
            count += usize::from(holds);
        }
        selected.truncate(count);
        reader.print(&undecided)?;
        for &row in &undecided {
            let (kind, mut buffer) = (cells.kind_in(reader.shape(row))?, Window::default());
            let value = as_in_json(reader, kind, cells.stored(row), &mut buffer);
            let outcome = self.evaluate(value, stored::is_decoded(reader.payload(row)));
            table.doubtful.extend(outcome.has_doubt.then_some(row));
            selected.extend(outcome.holds.then_some(row));
        }
        selected.sort_unstable();
        Some(selected)
    }

    /// Returns the outcome for a value, unless it depends on whether a decoder has written the payload.
    fn probe(&self, value: Value<'_>) -> Option<Outcome> {
        let outcome = self.evaluate(value, true);
        (!matches!(self, Self::Quoted(..)) || self.evaluate(value, false) == outcome).then_some(outcome)
    }

    fn evaluate(&self, value: Value<'_>, is_decoded: bool) -> Outcome {
        self.matches_quietly(&SingleValue { value, is_decoded })
    }

    /// Decides a condition as far as possible from the type of a column and the range of its values.
    fn verdict(&self, kind: Kind, values: RangeInclusive<u64>, row_count: usize) -> Verdict {
        let test = match self {
            Self::Test(_, Test::Present) if kind != Kind::Literal => return Verdict::Always,
            // Converting a long list would cost more than looking up each row of a small block.
            Self::Test(_, Test::In(sets)) if sets[0].len() > 16 * row_count => return Verdict::Unknown,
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
            Self::In(sets) => {
                let [set] = &sets[..] else { return None };
                set.iter().map(|(low, high)| low.position(kind).zip(high.position(kind))).collect()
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

/// Returns conditions in the order of their cost.
fn by_cost<'f>(filters: &'f [Filter], table: &Table<'_>, row_count: usize) -> Vec<&'f Filter> {
    let mut filters = Vec::from_iter(filters);
    filters.sort_by_cached_key(|filter| filter.cost(table, row_count));
    filters
}

/// Returns the rows whose code is that of an entry which passes.
fn rows_with_codes(passes: &[bool], codes: &[u16], rows: &[u32]) -> Vec<u32> {
    let mut passing = (0..).zip(passes).filter(|(_, passes)| **passes).map(|(code, _)| code);
    match (passing.next(), passing.next(), consecutive(codes, rows)) {
        (None, ..) => Vec::new(),
        (Some(only), None, Some(codes)) => positions(codes, rows[0], move |code| code == only),
        _ => rows_where(rows, |row| passes[usize::from(codes[row as usize])]),
    }
}

/// Returns the rows whose value is in one of the ranges.
fn rows_within(ranges: &[RangeInclusive<u64>], cells: &Cells, rows: &[u32]) -> Vec<u32> {
    if let ([range], Some(values)) = (ranges, cells.narrow().and_then(|(values, _)| consecutive(values, rows))) {
        let (low, span) = (*range.start() as u16, (range.end() - range.start()) as u16);
        return positions(values, rows[0], move |value| value.wrapping_sub(low) <= span);
    }
    rows_where(rows, |row| is_within(ranges, cells.stored(row)))
}

/// Returns the rows that pass a test. It does not branch on the result, which is unpredictable.
#[inline(always)]
fn rows_where(rows: &[u32], mut test: impl FnMut(u32) -> bool) -> Vec<u32> {
    let (mut selected, mut count) = (vec![0; rows.len()], 0);
    for &row in rows {
        selected[count] = row;
        count += usize::from(test(row));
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
    let mut removed_count = 0;
    rows_where(rows, |row| {
        let is_removed = removed.get(removed_count) == Some(&row);
        removed_count += usize::from(is_removed);
        !is_removed
    })
}

/// A record in which every field has the same value.
struct SingleValue<'a> {
    value: Value<'a>,
    is_decoded: bool,
}

impl Record for SingleValue<'_> {
    fn get(&self, _: FieldId) -> Value<'_> {
        self.value
    }

    fn is_decoded(&self) -> bool {
        self.is_decoded
    }
}
