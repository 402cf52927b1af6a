//! Gathers the flows of a message in one set, in their order, however the exporter has framed them.
//!
//! As long as the flows share a layout, their records are only copied, and are read [as columns](super::columns) at the
//! end. Otherwise, each flow is appended by itself, which costs less than a loop for each layout and field.

use eventstream_record::amount::{COUNTERS, Rate, amount};
use eventstream_record::schema::Schema;
use eventstream_record::set::{ROWS_MAX, RecordSet, RowMask, rows_in};
use eventstream_record::value::{FieldId, SOURCE, Value};

use super::cache::Cache;
use super::columns::{Details, Flows, Padded};
use super::layout::{Element, Spans, View};
use super::long_flows::{DurationTest, PreparedReport};
use super::totals::Delta;
use super::{Flow, Header, Sink};
use crate::counts::Counter;

/// The fewest flows that cost less as columns than one by one.
const COLUMN_FLOWS_MIN: usize = 5;

pub(crate) struct Gathered {
    pub(crate) set: RecordSet,
    /// The fields whose amounts are needed, each with its position in [`COUNTERS`].
    measured: Vec<(FieldId, usize)>,
    elements: Vec<Element>,
    /// The header of the first flow. The others can differ only in its uptime.
    header: Header,
    /// The layout that all flows share. If there is none, they are already in `set`.
    spans: Option<Spans>,
    /// Whether the next flow is known to have the layout and the header of the last one.
    pub(crate) is_in_run: bool,
    details: Details,
    records: Padded,
}

impl Gathered {
    pub(crate) fn new(schema: &Schema, elements: &[Element], needs_amounts: bool) -> Self {
        let counter = |(field, name)| Some((field, COUNTERS.iter().position(|counter| *counter == name)?));
        let measured = Vec::from_iter(schema.names().enumerate().filter_map(counter).filter(|_| needs_amounts));
        let fields = Vec::from_iter(measured.iter().map(|(field, _)| *field));
        Self {
            set: RecordSet::new(schema.fields.len(), &fields, schema.warnings.clone()),
            measured,
            elements: elements.to_vec(),
            header: Header::default(),
            spans: None,
            is_in_run: false,
            details: Details::default(),
            records: [0; _],
        }
    }

    #[inline(always)]
    pub(crate) fn is_empty(&self) -> bool {
        self.details.count == 0
    }

    /// Adds a flow. Returns whether there is space for another.
    #[inline(always)]
    pub(crate) fn push(&mut self, flow: &Flow<'_>) -> bool {
        if !self.is_in_run {
            self.start_run(flow);
        }
        let row = self.details.count % ROWS_MAX;
        match self.spans.as_ref().map(|spans| usize::from(spans.record_bytes)) {
            Some(bytes) => self.records[row * bytes..][..bytes].copy_from_slice(&flow.view.bytes[..bytes]),
            None => flow.append_to(&mut self.set),
        }
        self.set_delta(row, flow.delta.copied());
        let details = &mut self.details;
        details.rates[row] = flow.rate;
        details.has_several_rates |= flow.rate != details.rates[0];
        details.with_out_counters |= RowMask::from(flow.has_out_counters) << row;
        details.count += 1;
        details.count < ROWS_MAX
    }

    #[inline(never)]
    fn start_run(&mut self, Flow { view, header, .. }: &Flow<'_>) {
        self.is_in_run = true;
        if self.is_empty() {
            self.set.reset(0);
            self.header = **header;
            self.spans = (view.spans.record_bytes > 0).then(|| view.spans.clone());
        } else if self
            .spans
            .as_ref()
            .is_some_and(|spans| spans != view.spans || self.header.uptime_ms != header.uptime_ms)
        {
            self.append_copies();
        }
    }

    #[inline(always)]
    fn set_delta(&mut self, row: usize, delta: Option<Delta>) {
        if let Some(delta) = delta {
            self.details.deltas[row] = delta;
            self.details.with_delta |= 1 << row;
        }
    }

    /// Calls `read` with the copied flows, and the set. Without a shared layout, only their header is valid.
    #[inline(always)]
    fn with_copies(&mut self, read: impl FnOnce(&Flows<'_>, &mut RecordSet)) {
        let common = Flow {
            view: View { bytes: &[], spans: self.spans.as_ref().unwrap_or(&Spans::EMPTY) },
            header: &self.header,
            elements: &self.elements,
            rate: Rate::default(),
            delta: None,
            has_out_counters: false,
        };
        read(&Flows { common, details: &self.details, records: &self.records }, &mut self.set);
    }

    fn append_copies(&mut self) {
        self.with_copies(|flows, set| (0..flows.details.count).for_each(|row| flows.at(row).append_to(set)));
        self.spans = None;
    }

    /// Completes the set, which must have a flow. The next flow starts another.
    pub(crate) fn finish(&mut self) {
        let count = self.details.count;
        if count < COLUMN_FLOWS_MIN && self.spans.is_some() {
            self.append_copies();
        }
        if let Some(bytes) = self.spans.as_ref().map(|spans| usize::from(spans.record_bytes)) {
            self.records[count * bytes..][..3 * bytes].fill(0);
            self.set.reset(count);
            self.with_copies(|flows, set| flows.read(set));
        } else {
            self.set.fill_constant(SOURCE, Value::Address(self.header.key.source));
            self.with_copies(|flows, set| flows.common.push_origin(set, 0));
        }
        self.set.origin = (self.header.key.domain, self.header.port);
        self.set.lost_share = self.header.lost_share;
        self.measure();
        self.is_in_run = false;
        let details = &mut self.details;
        details.count = 0;
        details.has_several_rates = false;
        details.with_delta = 0;
        details.with_out_counters = 0;
    }

    /// Fills the columns with the amounts that the counters stand for.
    fn measure(&mut self) {
        let Self { set, measured, details: Details { rates, deltas, has_several_rates, with_delta, .. }, .. } = self;
        let is_scaled = *has_several_rates || ![0, 1].map(Rate::whole).contains(&rates[0]);
        for &(field, counter) in measured.iter() {
            let rows = set.rows_with(field);
            let column = set.measure_column(field);
            if let Some(&sent) = set.numbers(field).filter(|_| is_scaled && *with_delta == 0) {
                set.fill(column, |row| amount(Some(sent[row]), None, rates[row]));
            } else if rows != 0 {
                set.copy_column(field, column);
                for row in rows_in(if is_scaled { rows } else { rows & *with_delta }) {
                    let delta = deltas[row].counters[counter].filter(|_| *with_delta >> row & 1 == 1);
                    if let Value::Unsigned(sent) = set.get(field, row) {
                        set.set(column, row, amount(Some(sent), delta, rates[row]));
                    }
                }
            }
        }
    }
}

impl Cache {
    /// Starts a set with up to `count` consecutive flows that differ from `first` only in their bytes, and leaves space
    /// for another. Returns their number, which is 0 if they must be gathered one by one.
    #[inline(always)]
    pub(super) fn gather_run(
        &self,
        (exporter, duration): (Option<usize>, DurationTest),
        first: &Flow<'_>,
        count: usize,
        sink: &mut impl Sink,
    ) -> usize {
        let View { bytes, spans } = first.view;
        let record_bytes = usize::from(spans.record_bytes);
        let is_long_run = count >= COLUMN_FLOWS_MIN && bytes.len() >= COLUMN_FLOWS_MIN * record_bytes;
        let Some(gathered) = sink.unfiltered().filter(|gathered| is_long_run && gathered.is_empty()) else { return 0 };
        let count = count.min(bytes.len() / record_bytes).min(ROWS_MAX - 1);
        gathered.start_run(first);
        gathered.records[..count * record_bytes].copy_from_slice(&bytes[..count * record_bytes]);
        gathered.details.rates.fill(first.rate);
        gathered.details.count = count;
        let record = |row: usize| &bytes[row * record_bytes..];
        let long = (0..count).rev().fold(0, |rows, row| rows << 1 | RowMask::from(duration.may_be_long(record(row))));
        // Preparing all reports first lets their cache misses overlap.
        let mut reports = [None; ROWS_MAX];
        for row in rows_in(long) {
            let flow = Flow { view: View { bytes: record(row), spans }, ..*first };
            reports[row] = exporter.and_then(|exporter| self.prepare_report(exporter, &flow));
        }
        rows_in(long).flat_map(|row| &reports[row]).for_each(PreparedReport::prefetch);
        rows_in(long).for_each(|row| gathered.set_delta(row, reports[row].and_then(PreparedReport::submit)));
        sink.counts().add(Counter::Decoded, count);
        count
    }
}
