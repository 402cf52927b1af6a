//! Finds out whether a sum includes several routers. All threads of a search share the result.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::columns::{Cells, ColumnReader, Kind};
use crate::value::{Address, FieldId, Record, Value};

#[derive(Default)]
pub(super) struct Routers {
    exporter: FieldId,
    /// The address of the first router, also as text: comparing a record with that is faster than parsing the record.
    first: OnceLock<(Address, String)>,
    has_several: AtomicBool,
}

impl Routers {
    pub(super) fn new(exporter: FieldId) -> Self {
        Self { exporter, ..Self::default() }
    }

    pub(super) fn has_several(&self) -> bool {
        self.has_several.load(Relaxed)
    }

    fn add(&self, exporter: Value<'_>) {
        let address = match exporter {
            Value::Address(address) => Some(address),
            Value::Text(text) if self.first.get().is_none_or(|first| first.1.as_bytes() != text) => {
                Address::parse(text)
            }
            _ => None,
        };
        if address.is_some_and(|it| self.first.get_or_init(|| (it, it.ip().to_string())).0 != it) {
            self.has_several.store(true, Relaxed);
        }
    }

    pub(super) fn add_record(&self, record: &impl Record) {
        self.add(record.get(self.exporter));
    }

    /// Records the routers of a block's matching `rows`. If the block's statistics show a single IPv4 address, the
    /// exporter's column is not decompressed. Returns `None` if that column cannot be read.
    pub(super) fn add_rows(&self, reader: &mut ColumnReader, fields: &mut [Cells], rows: &[u32]) -> Option<()> {
        let cells = &mut fields[self.exporter];
        let bounds = Vec::from_iter(cells.statistics(reader).map(|(kind, range)| (kind, range.into_inner())));
        match bounds[..] {
            [] => {}
            [(Kind::Ipv4, (min, max))] if min == max => self.add(Value::Address(Address::of_v4(min as u32))),
            _ => {
                cells.load(reader, rows)?;
                for run in rows.chunk_by(|one, other| cells.stored(*one) == cells.stored(*other)) {
                    self.add(cells.typed(reader, reader.shape(run[0]), run[0]));
                }
            }
        }
        Some(())
    }
}
