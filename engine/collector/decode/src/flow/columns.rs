//! Reads flows that share a layout into columns, with one loop for each field.
//!
//! The loops evaluate the [same expressions](super::fields) as a single flow does.

use std::ops::Range;

use eventstream_record::amount::Rate;
use eventstream_record::schema::Kind;
use eventstream_record::set::{ROWS_MAX, RecordSet, RowMask};
use eventstream_record::value::{Address, FieldId, Value};

use super::fields::Id;
use super::layout::{Slot, Spans, View};
use super::times::time_of_uptime;
use super::totals::Delta;
use super::{FIELDS, Flow, Header};

/// The properties in which flows with the same layout and header can differ, other than their bytes.
#[derive(Default)]
pub(super) struct Details {
    pub(super) count: usize,
    pub(super) rates: [Rate; ROWS_MAX],
    pub(super) deltas: [Delta; ROWS_MAX],
    pub(super) has_several_rates: bool,
    pub(super) with_delta: RowMask,
    pub(super) with_out_counters: RowMask,
}

/// A copy of records of up to 255 bytes, followed by padding. Reading a field from it needs no bounds check.
pub(super) type Padded = [u8; PADDED_POSITIONS + (3 << u8::BITS)];

const PADDED_POSITIONS: usize = ROWS_MAX << u8::BITS;

/// The flows of one layout, with their bytes.
pub(super) struct Flows<'a> {
    pub(super) common: Flow<'a>,
    pub(super) details: &'a Details,
    pub(super) records: &'a Padded,
}

/// Something that can make a field differ between the flows of a set.
pub(super) trait Variable {
    /// `earlier` has the fields that precede this one.
    fn varies_in(self, flows: &Flows<'_>, earlier: &RecordSet) -> bool;
}

impl Variable for Slot {
    #[inline(always)]
    fn varies_in(self, flows: &Flows<'_>, _: &RecordSet) -> bool {
        flows.common.view.spans.has(self)
    }
}

/// The variables that the template does not reveal.
pub(super) enum Derived {
    OwnRate,
    EarlierReport,
    Icmp,
}

impl Variable for Derived {
    #[inline(always)]
    fn varies_in(self, Flows { details, .. }: &Flows<'_>, earlier: &RecordSet) -> bool {
        match self {
            Self::OwnRate => details.has_several_rates,
            Self::EarlierReport => details.with_delta != 0,
            Self::Icmp => earlier.numbers(Id::protocol as usize).is_some_and(|protocols| {
                protocols[..details.count].iter().fold(false, |any, protocol| any | matches!(protocol, 1 | 58))
            }),
        }
    }
}

impl<'a> Flows<'a> {
    pub(super) fn read(&self, set: &mut RecordSet) {
        self.read_built_in(set);
        for index in 0..self.common.elements.len() {
            set.fill(FIELDS.len() + index, |row| self.at(row).configured(index));
        }
    }

    #[inline(always)]
    pub(super) fn at(&self, row: usize) -> Flow<'a> {
        let details = self.details;
        let bytes = &self.records[row * usize::from(self.common.view.spans.record_bytes) % PADDED_POSITIONS..];
        Flow {
            view: View { bytes, ..self.common.view },
            rate: details.rates[row],
            delta: (details.with_delta >> row & 1 == 1).then_some(&details.deltas[row]),
            has_out_counters: details.with_out_counters >> row & 1 == 1,
            ..self.common
        }
    }

    #[inline(always)]
    pub(super) fn read_each(&self, column: usize, set: &mut RecordSet, value: impl Fn(&Flow<'_>) -> Value<'static>) {
        self.read_with(self.common.view.spans, self.common.header, column, set, value);
    }

    /// As arguments, `spans` and `header` are known not to change, so the compiler moves their tests out of the loop.
    #[inline(never)]
    fn read_with(
        &self,
        spans: &Spans,
        header: &Header,
        column: usize,
        set: &mut RecordSet,
        value: impl Fn(&Flow<'_>) -> Value<'static>,
    ) {
        set.fill(
            column,
            #[inline(always)]
            |row| {
                let flow = self.at(row);
                value(&Flow { view: View { spans, ..flow.view }, header, ..flow })
            },
        );
    }

    /// Copies a field from the wire. Returns `false` unless the template has exactly one of `slots`, at a usual length.
    #[inline(always)]
    pub(super) fn copy_only_slot<const COUNT: usize>(
        &self,
        slots: [Slot; COUNT],
        field: FieldId,
        set: &mut RecordSet,
    ) -> bool {
        let mut present = slots.into_iter().filter(|slot| self.common.view.spans.has(*slot));
        present.next().is_some_and(|slot| present.next().is_none() && self.copy_slot(slot, field, set).is_some())
    }

    #[inline(always)]
    fn copy_slot(&self, slot: Slot, field: FieldId, set: &mut RecordSet) -> Option<()> {
        let Flow { view, header, .. } = self.common;
        let Range { start, end } = view.spans.range(slot as usize);
        match (FIELDS[field].1, end - start) {
            (Kind::Number, 1) => self.copy(start, field, set, |[byte]| Value::Unsigned(byte.into())),
            (Kind::Number, 2) => self.copy(start, field, set, |it| Value::Unsigned(u16::from_be_bytes(it).into())),
            (Kind::Number, 4) => self.copy(start, field, set, |it| Value::Unsigned(u32::from_be_bytes(it).into())),
            (Kind::Number, 8) => self.copy(start, field, set, |it| Value::Unsigned(u64::from_be_bytes(it))),
            (Kind::Address, 4) => {
                self.copy(start, field, set, |it| Value::Address(Address::of_v4(u32::from_be_bytes(it))))
            }
            (Kind::Time, 4) if matches!((slot, view.spans.time_element(slot)), (Slot::Start, 22) | (Slot::End, 21)) => {
                let uptime_ms = header.uptime_ms.filter(|_| header.shift_ns == 0)?;
                let export_ms = header.export_ms;
                let time = move |sent| Value::Time(time_of_uptime(export_ms, uptime_ms, u32::from_be_bytes(sent)));
                self.copy(start, field, set, time)
            }
            _ => None,
        }
    }

    /// Converts the bytes at `offset` in each record.
    #[inline(never)]
    fn copy<const WIDTH: usize>(
        &self,
        offset: usize,
        field: FieldId,
        set: &mut RecordSet,
        value: impl Fn([u8; WIDTH]) -> Value<'static>,
    ) -> Option<()> {
        let stride = Some(usize::from(self.common.view.spans.record_bytes))
            .filter(|stride| stride.saturating_sub(offset) >= WIDTH)?;
        let bytes = self.records[offset..].first_chunk::<{ PADDED_POSITIONS + size_of::<u64>() }>()?;
        set.fill(field, |row| value(*bytes[row * stride % PADDED_POSITIONS..].first_chunk().unwrap_or(&[0; WIDTH])));
        Some(())
    }
}
