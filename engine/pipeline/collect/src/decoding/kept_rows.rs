//! The rows of a last window, without their payloads. Packed into one buffer, a statsd row takes a tenth of the memory.

use eventstream_record::{Cell, Row};

/// Maximum number of rows kept per summary, besides `other`.
const ROWS_MAX: usize = 1_000;
/// Maximum number of statsd series kept per input.
const SERIES_MAX: usize = 10_000;

#[derive(Clone, Copy)]
enum Kind {
    Unsigned,
    Float,
    Text,
}

#[derive(Default)]
pub struct KeptRows {
    count_max: usize,
    /// The number of cells that have a value, and whether the row is `other`.
    rows: Vec<(u16, bool)>,
    /// The column and the kind of each such cell. Each row's topic comes first.
    cells: Vec<(u16, Kind)>,
    /// The bits of each number, or the length of each text.
    words: Vec<u64>,
    text: String,
    column_count: usize,
    /// Number of rows beyond the limit.
    pub omitted_count: usize,
}

impl KeptRows {
    pub(super) fn of_flush() -> Self {
        Self { count_max: SERIES_MAX, ..Self::default() }
    }

    pub(super) fn of_summary(rows: &[Row]) -> Self {
        let mut kept = Self { count_max: ROWS_MAX, ..Self::default() };
        rows.iter().for_each(|row| kept.push(row));
        kept
    }

    pub(super) fn push(&mut self, row: &Row) {
        if self.rows.len() >= self.count_max && !row.is_other {
            self.omitted_count += 1;
            return;
        }
        let start = self.cells.len();
        for (column, cell) in (0..).zip(std::iter::once(&Cell::Text(row.topic.clone())).chain(&row.cells)) {
            let (kind, word) = match cell {
                Cell::Absent => continue,
                Cell::Unsigned(number) => (Kind::Unsigned, *number),
                Cell::Float(number) => (Kind::Float, number.to_bits()),
                Cell::Text(text) => {
                    self.text.push_str(text);
                    (Kind::Text, text.len() as u64)
                }
            };
            self.cells.push((column, kind));
            self.words.push(word);
        }
        self.rows.push(((self.cells.len() - start) as u16, row.is_other));
        self.column_count = row.cells.len();
    }

    pub fn count(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn has_other(&self) -> bool {
        self.rows.last().is_some_and(|(_, is_other)| *is_other)
    }

    pub fn iter(&self) -> impl Iterator<Item = Row> {
        let mut packed = self.cells.iter().zip(&self.words);
        let mut text = self.text.as_str();
        self.rows.iter().map(move |&(cell_count, is_other)| {
            let mut cells = vec![Cell::Absent; 1 + self.column_count];
            for (&(column, kind), &word) in packed.by_ref().take(cell_count.into()) {
                cells[usize::from(column)] = match kind {
                    Kind::Unsigned => Cell::Unsigned(word),
                    Kind::Float => Cell::Float(f64::from_bits(word)),
                    Kind::Text => {
                        let own;
                        (own, text) = text.split_at(word as usize);
                        Cell::Text(own.to_owned())
                    }
                };
            }
            let topic = if let Cell::Text(topic) = cells.remove(0) { topic } else { String::new() };
            Row { topic, payload: Vec::new(), cells, is_other }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_come_back_as_they_were_up_to_the_limit_and_other_always() {
        let row = |number: usize| {
            let mut cells =
                vec![Cell::Absent, Cell::Text("ü".repeat(number % 3)), Cell::Unsigned(u64::MAX), Cell::Float(-0.5)];
            cells.rotate_left(number % 4);
            Row { topic: format!("t/{number}"), payload: Vec::new(), cells, is_other: number == ROWS_MAX + 5 }
        };
        let rows = Vec::from_iter((0..=ROWS_MAX + 5).map(row));
        let kept = KeptRows::of_summary(&rows);
        let parts = |row: Row| (row.topic, row.cells, row.is_other);
        assert!(kept.iter().map(parts).eq((0..ROWS_MAX).chain([ROWS_MAX + 5]).map(row).map(parts)));
        assert_eq!((kept.omitted_count, kept.has_other()), (5, true));
    }
}
