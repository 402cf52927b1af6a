//! Gives a filter access to the fields of a block, and collects the rows for which a condition is in
//! [doubt](super::doubts).

use super::Filter;
use crate::columns::{Cells, ColumnFields, ColumnReader, Kind, as_in_json};
use crate::rates::Rates;
use crate::scalars::Window;
use crate::schema::Warnings;
use crate::stored;
use crate::value::{FieldId, Flag, Record, Value};

/// The columns of a block, and the cells of each field of the schema.
pub(crate) struct Table<'a> {
    pub(super) reader: &'a mut ColumnReader,
    pub(super) fields: &'a mut [Cells],
    pub(super) rates: &'a Rates,
    /// The rows that have met a condition in doubt, in any order.
    pub(super) doubtful: Vec<u32>,
}

impl<'a> Table<'a> {
    pub(crate) fn new(reader: &'a mut ColumnReader, fields: &'a mut [Cells], rates: &'a Rates) -> Self {
        Self { reader, fields, rates, doubtful: Vec::new() }
    }

    /// Prepares a field for `rows`, and those from which it may be calculated or scaled.
    pub(super) fn load(&mut self, field: FieldId, rows: &[u32]) -> Option<()> {
        let scaling = self.rates.counters.inputs_of(field).into_iter().flatten();
        let mut fields = self.rates.inputs_of(field).chain(scaling).chain([field]);
        fields.try_for_each(|field| self.fields[field].load(self.reader, rows))
    }

    /// Returns whether the amount of a counter can differ from its stored value in any row.
    pub(super) fn may_scale(&self, field: FieldId) -> bool {
        let statistics = |field: FieldId| self.fields[field].statistics(self.reader);
        self.rates.counters.inputs_of(field).is_some_and(|[delta, _, rate, ratio]| {
            statistics(delta).chain(statistics(ratio)).next().is_some()
                || statistics(rate).any(|(kind, rates)| kind != Kind::Unsigned || *rates.end() > 1)
        })
    }

    /// Returns the value of a loaded field, as a scan of the row's JSON would. For a counter, it is the amount.
    pub(super) fn value<'v>(&'v self, field: FieldId, row: u32, buffer: &'v mut Window) -> Value<'v> {
        let (reader, shape) = (&*self.reader, self.reader.shape(row));
        let others = ColumnFields { reader, cells: self.fields, shape, row };
        match self.fields[field]
            .kind_in(shape)
            .map(|kind| as_in_json(reader, kind, self.fields[field].stored(row), buffer))
        {
            None | Some(Value::Absent) => self.rates.get(field, &others),
            Some(own @ Value::Unsigned(_)) => self.rates.counters.measure(own, field, &others),
            Some(own) => own,
        }
    }

    /// Returns the doubtful rows in ascending order, and forgets them.
    pub(super) fn take_doubtful(&mut self) -> Vec<u32> {
        let mut rows = std::mem::take(&mut self.doubtful);
        rows.sort();
        rows.dedup();
        rows
    }

    /// Sets the warnings for the doubtful rows. Returns `None` if the columns are malformed.
    pub(crate) fn report_doubts(&mut self, filter: &Filter, warnings: &Warnings) -> Option<()> {
        let rows = self.take_doubtful();
        if rows.is_empty() {
            return Some(());
        }
        let fields = filter.fields();
        fields.iter().try_for_each(|field| self.load(*field, &rows))?;
        let needs_payloads = filter.has_quoted();
        if needs_payloads {
            self.reader.print(&rows)?;
        }
        let mut buffers = vec![Window::default(); fields.len()];
        for row in rows {
            let mut values = vec![Value::Absent; self.fields.len()];
            for (field, buffer) in fields.iter().zip(&mut buffers) {
                values[*field] = self.value(*field, row, buffer);
            }
            let is_decoded = needs_payloads && stored::is_decoded(self.reader.payload(row));
            filter.report_doubts(&Row { values, is_decoded, warnings });
        }
        Some(())
    }
}

impl Filter {
    /// Returns whether a result can depend on whether a decoder has written the payload.
    pub(super) fn has_quoted(&self) -> bool {
        match self {
            Self::All(filters) | Self::Any(filters) => filters.iter().any(Self::has_quoted),
            Self::Not(filter) | Self::Scaled(filter, _) => filter.has_quoted(),
            Self::Quoted(..) => true,
            Self::Test(..) | Self::Canonical { .. } | Self::Fields(_) => false,
        }
    }
}

struct Row<'a> {
    values: Vec<Value<'a>>,
    is_decoded: bool,
    warnings: &'a Warnings,
}

impl Record for Row<'_> {
    fn get(&self, field: FieldId) -> Value<'_> {
        self.values[field]
    }

    fn is_decoded(&self) -> bool {
        self.is_decoded
    }

    fn flag(&self, field: FieldId, flag: Flag) {
        self.warnings.set(field, flag);
    }
}
