//! Compares two fields of a record.

use std::cmp::Ordering;

use super::Table;
use crate::scalars::Window;
use crate::time;
use crate::value::{Address, FieldId, Flag, Value, parse_mac};

#[derive(Clone, Debug)]
pub struct Comparison {
    pub(super) fields: [FieldId; 2],
    /// The result if the first field is less than, equal to, and greater than the second.
    results: [bool; 3],
}

impl Comparison {
    /// Takes `!=` for `==`, which the parser negates.
    pub(super) fn new(fields: [FieldId; 2], operator: &str) -> Self {
        Self { fields, results: [operator.contains('<'), operator.contains('='), operator.contains('>')] }
    }

    /// Compares the values, and calls `flag` if their types do not fit each other.
    #[inline(never)]
    pub(super) fn holds(&self, [left, right]: [Value<'_>; 2], flag: impl FnOnce(FieldId, Flag)) -> bool {
        if left.is_absent() || right.is_absent() {
            return false;
        }
        if let Some(order) = compare(left, right) {
            return self.results[(order as i8 + 1) as usize];
        }
        flag(self.fields[usize::from(matches!(right, Value::Text(_)))], Flag::ComparedField);
        false
    }

    /// Returns those of `rows` that match. Returns `None` if the columns are malformed.
    pub(super) fn select(&self, table: &mut Table<'_>, rows: &[u32]) -> Option<Vec<u32>> {
        self.fields.iter().try_for_each(|field| table.load(*field, rows))?;
        let mut doubtful = Vec::new();
        let holds = |row: &u32| {
            let (mut first, mut second) = (Window::default(), Window::default());
            let (one, other) =
                (table.value(self.fields[0], *row, &mut first), table.value(self.fields[1], *row, &mut second));
            self.holds([one, other], |_, _| doubtful.push(*row))
        };
        let selected = rows.iter().copied().filter(holds).collect();
        table.doubtful.append(&mut doubtful);
        Some(selected)
    }
}

/// Orders two values. JSON has addresses and times as strings, and they must compare as they did on the input.
/// Text that is a number compares as one.
fn compare(left: Value<'_>, right: Value<'_>) -> Option<Ordering> {
    fn typed(value: Value<'_>) -> Value<'_> {
        let Value::Text(text) = value else { return value };
        (Address::parse(text).map(Value::Address))
            .or_else(|| time::printed(text).map(Value::Time))
            .or_else(|| parse_mac(text).map(Value::Mac))
            .unwrap_or_else(|| value.numeric())
    }
    typed(left).compare(typed(right)).or_else(|| left.compare(right))
}
