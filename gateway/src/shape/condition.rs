//! Evaluates a bridge's `where`, and the conditions of file rules. They have the same names as templates.

use std::time::Instant;

use eventstream_client::EventRef;
use eventstream_record::filter::watch::FieldWatch;
use eventstream_record::{Field, PayloadFilter};

use super::record::{Catalog, RAW, Record, RecordReader, Slot};
use crate::config::Bridge;
use crate::item::without_trailing_nuls;
use crate::template::Source;

pub struct Condition {
    filter: PayloadFilter,
    /// The slot of each field that the filter reads, by its index.
    slots: Vec<Option<Slot>>,
    pub watch: FieldWatch,
}

impl Condition {
    /// A payload's own field takes precedence over a built-in name, except over `syslog.*` in a file rule.
    pub fn new(filter: PayloadFilter, is_rule: bool, catalog: &mut Catalog) -> Self {
        let mut slots = Vec::new();
        for (index, name) in filter.read_fields() {
            let field = Source::Field(name.clone());
            let source = Source::parse(&name).unwrap_or_else(|_| field.clone());
            let is_direct = source == field || is_rule && matches!(source, Source::Syslog(_));
            let slot = if name == RAW { catalog.raw_slot() } else { catalog.value_slot(source) };
            slots.resize_with(index, || None);
            slots.push(Some(if is_direct { slot } else { catalog.field_or(&name, slot) }));
        }
        Self { watch: FieldWatch::new(&filter), filter, slots }
    }

    pub fn holds(&mut self, record: &Record<'_>) -> bool {
        let field = |index: usize| self.slots[index].as_ref().map_or(Field::Absent, |slot| record.get(slot));
        self.watch.note(Instant::now, |index| field(index) != Field::Absent);
        let holds = self.filter.matches_fields(without_trailing_nuls(record.event.payload), field);
        if self.filter.has_warnings() {
            self.filter.take_warnings().iter().for_each(|warning| tracing::warn!("in a bridge's condition, {warning}"));
        }
        holds
    }
}

/// A bridge's `where`, if the gateway evaluates it.
pub struct Selector {
    reader: RecordReader,
    pub condition: Condition,
}

impl Selector {
    pub fn new(bridge: &Bridge) -> Option<Self> {
        Self::of(bridge.payload_filter.as_ref().filter(|_| bridge.filters_in_gateway())?, bridge)
    }

    pub fn of(text: &str, bridge: &Bridge) -> Option<Self> {
        let mut catalog = Catalog::new(bridge.time_zone());
        let condition = Condition::new(PayloadFilter::new(text).ok()?, false, &mut catalog);
        Some(Self { reader: catalog.into_reader(), condition })
    }

    pub fn selects(&mut self, event: EventRef<'_>) -> bool {
        self.condition.holds(&self.reader.read(event))
    }
}
