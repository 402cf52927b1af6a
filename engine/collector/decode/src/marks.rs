//! Marks the flows that report the same packets as others, so that sums can count each packet once. It drops nothing.
//!
//! The marks for the two interfaces trade places in the reverse direction, as all `in_` and `out_` fields do.
//!
//! - **Threads**: each ingest agent runs the plan's [`Marks`] after the lookups. They share a few atomics, which publish
//!   no other data and change at most once a second.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::error::SpecError;
use eventstream_record::filter::Filter;
use eventstream_record::schema::{Phase, Schema, Warnings};
use eventstream_record::set::{Memo, RecordSet, RowMask, first_rows, rows_in, rows_where};
use eventstream_record::time::SECOND_NS;
use eventstream_record::value::{Address, Extensible, FieldId, Flag, Record, SOURCE, Value};
use eventstream_record::vocabulary::{ADDRESS_MARKS, FLOW_MARKS};
use foldhash::quality::FixedState;

use crate::address_marks::{AddressCredits, Report, is_inside};
use crate::aggregation::Aggregation;
use crate::counts::Counts;
use crate::edge::{Edge, KnownEdge};
use crate::flow::{Exporters, FIELDS, Originals, Overlap, PathCache};
use crate::spec::Spec;

/// Time with only internal flows after which `external` no longer counts as matching.
const UNMATCHED_SECONDS: i64 = 600;

#[derive(Debug)]
pub(crate) struct Marks {
    /// The first phase that needs the marks.
    pub(crate) phase: Phase,
    /// In the order of [`FLOW_MARKS`].
    outputs: [FieldId; FLOW_MARKS.len()],
    /// In the order of [`ADDRESS_MARKS`].
    address_outputs: [FieldId; ADDRESS_MARKS.len()],
    /// With `mark_doubts`: `in_doubt_bytes`, `out_doubt_bytes` and `doubled_bytes`.
    doubts: Option<[FieldId; 3]>,
    addresses: [FieldId; 2],
    /// For each of these, the fields that only a lookup of the operator's own addresses can set.
    looked_up: [Vec<FieldId>; 2],
    /// For each of these, whether any address may be translated, and not only an inside one or a listed one.
    tracks_all: [bool; 2],
    /// The fields that identify the address's owner. There are none if summaries name the mark, and only by address.
    owners: [Vec<FieldId>; 2],
    bytes: FieldId,
    sampling_rate: FieldId,
    discarded: FieldId,
    exporter: FieldId,
    direction: FieldId,
    interfaces: [FieldId; 2],
    edge: Edge,
    warnings: Arc<Warnings>,
}

/// One agent's knowledge of earlier records.
pub(crate) struct Evidence {
    paths: PathCache,
    credits: AddressCredits,
    /// The results of `external` for each side.
    external: [Memo; 2],
}

impl Evidence {
    pub(crate) fn new(marks: &Marks, exporters: &Exporters) -> Self {
        let credits = AddressCredits::new(marks.owners.iter().any(|fields| !fields.is_empty()));
        Self { paths: PathCache::new(exporters), credits, external: Default::default() }
    }
}

impl Marks {
    /// Declares the fields. Returns `None` if the input marks nothing.
    pub(crate) fn compile(spec: &Spec, schema: &mut Schema) -> Result<Option<Self>, SpecError> {
        if !spec.mark_copies && spec.external.is_none() {
            return Ok(None);
        }
        let edge =
            Edge::compile(spec.external.as_deref(), schema).map_err(|error| SpecError { key: "external", ..error })?;
        let failed = |message| SpecError::new(if spec.mark_copies { "mark_copies" } else { "external" }, message);
        let mut outputs = [0; FLOW_MARKS.len()];
        for (output, (name, kind, _)) in outputs.iter_mut().zip(FLOW_MARKS) {
            *output = schema.declare(name, kind).map_err(failed)?;
        }
        let mut address_outputs = [0; ADDRESS_MARKS.len()];
        for (output, (name, kind, _)) in address_outputs.iter_mut().zip(ADDRESS_MARKS) {
            *output = schema.declare(name, kind).map_err(failed)?;
        }
        let mut filters = spec.summaries.iter().flat_map(|summary| &summary.filter).chain(&spec.filter);
        let is_named = filters.any(|text| text.contains("_uncounted"));
        let looked_up = ["src_addr", "dst_addr"].map(|address| listing_fields(address, spec, schema));
        let mut field = |name| schema.resolve(name).map(|found| found.0).map_err(failed);
        Ok(Some(Self {
            phase: Phase::Summaries,
            outputs,
            address_outputs,
            doubts: match spec.mark_doubts {
                true => Some([field("in_doubt_bytes")?, field("out_doubt_bytes")?, field("doubled_bytes")?]),
                false => None,
            },
            addresses: [field("src_addr")?, field("dst_addr")?],
            tracks_all: looked_up.each_ref().map(|fields| is_named && fields.is_empty()),
            owners: looked_up.clone(),
            looked_up,
            sampling_rate: field("sampling_rate")?,
            discarded: field("discarded")?,
            bytes: field("bytes")?,
            exporter: field("exporter")?,
            direction: field("direction")?,
            interfaces: [field("in_if")?, field("out_if")?],
            edge,
            warnings: schema.warnings.clone(),
        }))
    }

    /// Chooses the phase, and makes the lookups precede it. Call this when all fields have been resolved.
    ///
    /// If possible, it follows the input's filter, because a flow is no copy if that drops its original.
    pub(crate) fn schedule(&mut self, spec: &Spec, summaries: &[Aggregation], schema: &mut Schema) {
        self.choose_owners(spec, summaries, schema);
        let outputs = self.outputs.iter().chain(&self.address_outputs).chain(self.doubts.iter().flatten());
        self.phase = outputs.map(|&field| schema.first_use(field)).fold(self.phase, Phase::min);
        (0..schema.fields.len()).for_each(|field| schema.use_in(field, self.phase));
    }

    /// Narrows the owners to the looked-up keys of the summaries that use an address mark without its exception.
    fn choose_owners(&mut self, spec: &Spec, summaries: &[Aggregation], schema: &Schema) {
        for (side, address) in ["src_addr", "dst_addr"].into_iter().enumerate() {
            let marked = spec.summaries.iter().zip(summaries).filter(|(summary, compiled)| {
                let texts = summary.filter.iter().chain(&spec.filter).map(String::as_str);
                let texts = texts.chain([compiled.counted()]);
                let names = |mark: usize| texts.clone().any(|text| text.contains(ADDRESS_MARKS[mark].0));
                names(side) && !names(2 + side)
            });
            let (by_address, others): (Vec<_>, Vec<_>) =
                marked.map(|(summary, _)| &summary.by).partition(|by| by.iter().any(|key| key.starts_with(address)));
            let is_key = |field: &FieldId| others.iter().any(|by| by.contains(&schema.fields[*field].0));
            if !by_address.is_empty() || self.owners[side].iter().any(is_key) {
                self.owners[side].retain(is_key);
            }
        }
    }

    /// Returns whether flows arrive, but `external` matches none of them.
    pub(crate) fn is_external_unmatched(&self) -> bool {
        let Edge::Known(edge) = &self.edge else { return false };
        let [missed, matched] = &edge.last_seconds;
        missed.load(Relaxed) - matched.load(Relaxed) > UNMATCHED_SECONDS
    }

    /// Marks each flow of a set.
    pub(crate) fn run_on_set(&self, set: &mut RecordSet, evidence: &mut Evidence, now_ns: i64, counts: &mut Counts) {
        if self.run_on_columns(set, evidence, now_ns).is_none() {
            (0..set.row_count()).for_each(|row| self.run(&mut set.row_mut(row), evidence, now_ns, counts));
        }
    }

    /// Does nothing and returns `None`, unless the flows have one router, whole numbers, and paths that are known.
    #[inline(never)]
    fn run_on_columns(&self, set: &mut RecordSet, evidence: &mut Evidence, now_ns: i64) -> Option<()> {
        let Evidence { paths, credits, external } = evidence;
        let all = first_rows(set.row_count());
        let router = [SOURCE, self.exporter].map(|field| address(set.row(0).get(field)));
        (set.run_length(self.exporter, 0) == set.row_count()).then_some(())?;
        let external = self.external_rows((all, router[1]), now_ns, |edge, side| {
            let results =
                external[side].resolve(set, &edge.fields[side], |row| edge.matches(side, &set.row(row)).into());
            let known = rows_where(all, |row| is_known_interface(set.get(self.interfaces[side], row)));
            (known, rows_where(all, |row| results[row] == 1))
        });
        let mut unmarked = all;
        if set.rows_with(self.direction) != 0 {
            unmarked &= !self.compare_columns(set, (paths, credits), router.into(), external, now_ns)?;
        }
        let marks @ [.., uncounted] = self.marked_rows([0; 2], external);
        let all_marks = self.outputs.into_iter().zip(marks).chain(self.address_outputs.into_iter().zip([uncounted; 2]));
        all_marks.for_each(|(field, rows)| set.set_true(field, rows & unmarked));
        Some(())
    }

    /// Counts the flows on their paths. Returns the rows that it has marked.
    #[inline(always)]
    fn compare_columns(
        &self,
        set: &mut RecordSet,
        (paths, credits): (&mut PathCache, &mut AddressCredits),
        router: (Address, Address),
        external: [RowMask; 2],
        now_ns: i64,
    ) -> Option<RowMask> {
        let columns = [self.direction, self.interfaces[0], self.interfaces[1], set.measure_column(self.bytes)];
        let [Some(directions), Some(inputs), Some(outputs), Some(amounts)] = columns.map(|it| set.numbers(it)) else {
            return None;
        };
        let discarded = set.rows_with(self.discarded);
        let placed = rows_where(first_rows(set.row_count()), |row| {
            place(directions[row], Some(inputs[row]), outputs[row]).is_some()
        });
        let count = placed.count_ones() as usize;
        let has_egress = rows_where(placed, |row| directions[row] == 1) != 0;
        let interfaces = |row: usize| (inputs[row] as u32, outputs[row] as u32);
        let rate = |set: &RecordSet, row| number(set.row(row).get(self.sampling_rate)) as f64;
        if paths.admit(has_egress) && credits.is_paused() {
            let bytes = |row: usize| volume(0, discarded >> row & 1 == 1, amounts[row]);
            paths.defer_all((router, placed), interfaces, bytes, || rate(set, 0), now_ns)?;
            credits.admit(count, false, now_ns);
            return Some(0);
        }
        let paths = paths.find_all(router, placed, interfaces)?;
        let (directions, inputs, outputs, amounts) = (*directions, *inputs, *outputs, *amounts);
        let found = rows_in(placed).filter_map(|row| Some((row, paths[row]?, directions[row] as usize % 2)));
        found.clone().for_each(|(_, path, direction)| path.prefetch_interface(direction));
        let mut credits = credits.admit(count, has_egress, now_ns);
        let mut marked = 0;
        for (row, path, direction) in found {
            let bytes = volume(direction, discarded >> row & 1 == 1, amounts[row]);
            let overlap = path.observe(direction, bytes, || rate(set, row), now_ns);
            if credits.is_some() || !overlap.is_empty() {
                let place = place(directions[row], Some(inputs[row]), outputs[row]);
                let is_external = external.map(|rows| rows >> row & 1 == 1);
                self.mark(&mut set.row_mut(row), (place, bytes, overlap), is_external, credits.as_deref_mut(), now_ns);
                marked |= 1 << row;
            }
        }
        Some(marked)
    }

    #[inline]
    pub(crate) fn run(&self, flow: &mut impl Extensible, evidence: &mut Evidence, now_ns: i64, counts: &mut Counts) {
        let mut overlap = Overlap::default();
        let mut bytes = 1.0;
        let mut credits = None;
        let place = self.place(flow);
        if let Some((direction, [input, output])) = place {
            bytes = volume(direction, !flow.get(self.discarded).is_absent(), number(flow.measure(self.bytes)));
            let key = (address(flow.get(SOURCE)), (address(flow.get(self.exporter)), input, output));
            let rate = || number(flow.get(self.sampling_rate)) as f64;
            overlap = evidence.paths.observe(key, direction, bytes, rate, now_ns, counts);
            credits = evidence.credits.admit(1, direction == 1, now_ns);
        }
        let external = self.external_rows((1, address(flow.get(self.exporter))), now_ns, |edge, side| {
            (is_known_interface(flow.get(self.interfaces[side])).into(), edge.matches(side, flow).into())
        });
        self.mark(flow, (place, bytes, overlap), external.map(|rows| rows == 1), credits, now_ns);
    }

    /// Returns the rows that have each of the [`FLOW_MARKS`]. The arguments have the rows for each side.
    #[inline(always)]
    fn marked_rows(&self, copies: [RowMask; 2], external: [RowMask; 2]) -> [RowMask; FLOW_MARKS.len()] {
        let entering = if matches!(self.edge, Edge::Unknown(_)) { RowMask::MAX } else { external[0] };
        let counted = entering & !copies[0] | !entering & external[1] & !copies[1];
        [copies[0], copies[1], external[0], external[1], !counted]
    }

    /// Sets the marks of a flow, whose `bytes` have been counted on its path.
    #[inline(never)]
    fn mark(
        &self,
        flow: &mut impl Extensible,
        (place, bytes, overlap): (Option<Place>, f64, Overlap),
        is_external: [bool; 2],
        credits: Option<&mut AddressCredits>,
        now_ns: i64,
    ) {
        let exporter = address(flow.get(self.exporter));
        let copy_direction = place.filter(|_| !matches!(overlap.originals, Originals::Missing)).map(|place| place.0);
        let is_copy = [1, 0].map(|direction| copy_direction == Some(direction));
        let marks =
            self.marked_rows(is_copy.map(RowMask::from), is_external.map(RowMask::from)).map(|rows| rows & 1 == 1);
        let [.., is_uncounted] = marks;
        let is_internal = is_external == [false; 2] && !matches!(self.edge, Edge::Unknown(_));
        let mut sides = [[is_uncounted; 2]; 2];
        if !flow.get(self.discarded).is_absent() {
            sides = [[is_internal || is_copy[0]; 2]; 2];
        } else if let Some(((direction, [input, _]), credits)) = place.zip(credits) {
            let report = Report {
                input,
                exporter,
                direction,
                bytes: bytes as f32,
                originals: overlap.originals,
                is_uncounted,
                sampling_rate: number(flow.get(self.sampling_rate)) as f32,
                now_ns,
            };
            sides = self.address_marks(flow, credits, &report, is_internal);
            if credits.has_overflowed {
                self.warnings.set(self.address_outputs[1], Flag::AddressesUntracked);
            }
        }
        let [[source, source_itself], [destination, destination_itself]] = sides;
        let counts_by_address = is_uncounted && sides != [[true; 2]; 2];
        let address_marks =
            [source, destination, source != source_itself, destination != destination_itself, counts_by_address];
        let outputs = self.outputs.iter().zip(marks).chain(self.address_outputs.iter().zip(address_marks));
        for (&field, _) in outputs.filter(|(_, is_set)| *is_set) {
            flow.set(field, Value::Bool(true));
        }
        if overlap.own_doubt_bytes + overlap.other_doubt_bytes > 0.0
            && let Some((doubts, (direction, _))) = self.doubts.zip(place)
        {
            let outputs = [doubts[direction], doubts[1 - direction], doubts[2]];
            let amounts = [overlap.own_doubt_bytes, overlap.other_doubt_bytes, overlap.doubled_bytes];
            for (field, bytes) in outputs.into_iter().zip(amounts).filter(|(_, bytes)| *bytes >= 1.0) {
                flow.set(field, Value::Unsigned(bytes.round() as u64));
            }
        }
    }

    /// Returns for its source and its destination whether a record is left out for the owner, and for the address itself.
    #[inline]
    fn address_marks(
        &self,
        flow: &impl Record,
        credits: &mut AddressCredits,
        report: &Report,
        is_internal: bool,
    ) -> [[bool; 2]; 2] {
        let address_at = |side: usize| address(flow.get(self.addresses[side]));
        // Only the operator's own addresses need slots, and not the whole internet.
        let is_listed = [0, 1].map(|side| {
            let is_found = || self.looked_up[side].iter().any(|&field| !flow.get(field).is_absent());
            self.tracks_all[side] || is_inside(address_at(side)) || is_found()
        });
        let mut counts = [!is_internal; 2];
        // Behind source NAT, the only record with a customer's address may not show that it crosses the edge.
        if let Edge::Known(edge) = &self.edge
            && (!is_listed[1] || self.tracks_all[1])
            && !self.tracks_all[0]
            && !matches!(report.originals, Originals::OfPair(_))
        {
            if report.direction == 1 {
                credits.note_exit(
                    report,
                    !is_internal && !is_listed[0],
                    (is_internal && is_listed[0]).then(|| address_at(1)),
                );
            } else if is_internal && is_listed[0] && number(flow.get(self.interfaces[1])) == 0 {
                counts[0] =
                    self.may_select_router(&edge.filter, flow) && credits.may_leave_translated(report, address_at(1));
            }
        }
        [0, 1].map(|side| {
            if !(counts[side] && is_listed[side]) {
                return [report.is_uncounted; 2];
            }
            let mut is_repeated = |owner| credits.is_repeated(report, side, address_at(side), owner);
            let for_address = is_repeated(None);
            [self.owner(flow, side).map_or(for_address, |owner| is_repeated(Some(owner))), for_address]
        })
    }

    /// Returns a hash of the values that the lookups have found for an address.
    fn owner(&self, flow: &impl Record, side: usize) -> Option<u64> {
        self.owners[side].iter().fold(None, |hash, &field| {
            let hasher = FixedState::with_seed(hash.unwrap_or(0));
            Some(match flow.get(field) {
                Value::Text(text) => hasher.hash_one(text),
                value => hasher.hash_one((number(value), address(value))),
            })
        })
    }

    /// Returns whether `external` can match any interface of a flow's router.
    fn may_select_router(&self, filter: &Filter, flow: &impl Record) -> bool {
        match filter {
            Filter::All(terms) => terms.iter().all(|term| self.may_select_router(term, flow)),
            Filter::Any(terms) => terms.iter().any(|term| self.may_select_router(term, flow)),
            Filter::Test(field, _) if [self.exporter, SOURCE].contains(field) => filter.matches(flow),
            _ => true,
        }
    }

    #[inline(always)]
    fn place(&self, flow: &impl Record) -> Option<Place> {
        let Value::Unsigned(direction) = flow.get(self.direction) else { return None };
        let input = Some(flow.get(self.interfaces[0])).filter(|input| !input.is_absent());
        place(direction, input.map(number), number(flow.get(self.interfaces[1])))
    }

    /// Returns those of one router's rows whose input and whose output interface is external, and notices if the edge is
    /// in doubt. `examine` returns the rows whose interface on a side is known, and those that match the filter there.
    #[inline(always)]
    fn external_rows(
        &self,
        (all, exporter): (RowMask, Address),
        now_ns: i64,
        mut examine: impl FnMut(&KnownEdge, usize) -> (RowMask, RowMask),
    ) -> [RowMask; 2] {
        match &self.edge {
            Edge::Known(edge) => {
                let [(with_in, in_matches), (with_out, out_matches)] = [0, 1].map(|side| examine(edge, side));
                // `in_if != 2` must not select an unknown interface. A probe that knows neither matches by its address.
                let sides = [(with_in | !with_out) & in_matches, (with_out | !with_in) & out_matches];
                let matched = sides[0] | sides[1];
                for (last_second, rows) in edge.last_seconds.iter().zip([all & !matched, matched]) {
                    if rows != 0 && last_second.load(Relaxed) != now_ns / SECOND_NS {
                        last_second.store(now_ns / SECOND_NS, Relaxed);
                    }
                }
                return sides;
            }
            Edge::Unknown(first) => {
                let hash = ((exporter.0 >> 64) as u64).rotate_left(32) ^ exporter.0 as u64;
                match first.load(Relaxed) {
                    0 => first.store(hash, Relaxed),
                    known if known != hash => self.warnings.set(self.exporter, Flag::SeveralRouters),
                    _ => {}
                }
            }
            Edge::Elsewhere => {}
        }
        [0; 2]
    }
}

/// Returns the fields that show that a lookup has found an address among the operator's own.
fn listing_fields(address: &str, spec: &Spec, schema: &Schema) -> Vec<FieldId> {
    let own = spec.lookups.iter().filter(|lookup| !lookup.is_worldwide && lookup.key.iter().any(|key| key == address));
    let names = own.flat_map(|lookup| lookup.fields.iter().flatten().map(|it| format!("{}{}", lookup.prefix, it.name)));
    let added = names.filter(|name| FIELDS.iter().all(|built_in| built_in.0 != name));
    added.filter_map(|name| schema.names().position(|known| known == name)).collect()
}

#[inline(always)]
fn is_known_interface(index: Value<'_>) -> bool {
    matches!(index, Value::Unsigned(1..))
}

/// The direction and the interfaces of a record that the other direction may report too.
type Place = (usize, [u32; 2]);

#[inline(always)]
fn place(direction: u64, input: Option<u64>, output: u64) -> Option<Place> {
    let indices = [input.unwrap_or(0) as u32, output as u32];
    // Juniper's direction 255 is neither ingress nor egress, and softflowd reports its only interface on both sides.
    (direction <= 1 && (indices[0] != indices[1] || input.is_none())).then_some((direction as usize, indices))
}

/// Returns the bytes that a record adds to its path. Dropped traffic never reaches an egress monitor.
#[inline(always)]
fn volume(direction: usize, is_discarded: bool, bytes: u64) -> f64 {
    if direction == 0 && is_discarded { 1.0 } else { bytes.max(1) as f64 }
}

#[inline(always)]
fn address(value: Value<'_>) -> Address {
    if let Value::Address(address) = value { address } else { Address::default() }
}

#[inline(always)]
fn number(value: Value<'_>) -> u64 {
    match value {
        Value::Unsigned(number) => number,
        Value::Float(number) => number as u64,
        _ => 0,
    }
}
