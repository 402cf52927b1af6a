//! Turns one input's payloads into events on one ingest agent: decode, filter, summarize, sample, render.
//!
//! - **Overload**: a kept record that does not fit into the caller's buffer waits in the [`FrameWriter`], and decoding
//!   pauses. Nothing is decoded or counted twice.
//! - **Invariant**: no allocation or lock per record.

mod adder;
mod extended;
mod flows;
mod json;
mod sampler;
mod sender;
mod sets;
mod tables;

use std::ops::Range;
use std::sync::Arc;

use eventstream_record::prefetch::prefetch_start;
use eventstream_record::value::{Address, Record};

use self::adder::Adder;
use self::json::JsonDecoder;
use self::sampler::Sampler;
pub use self::sender::SenderSample;
use self::sets::FlowSets;
use self::tables::Tables;
use crate::aggregation::{Partial, Table};
use crate::counts::{Counter, Counts, Dropped, Undecodable};
use crate::encoding::Transcoder;
use crate::flow::{Exporters, FlowDecoder, OriginCache};
use crate::frames::{FrameWriter, Target};
use crate::plan::Plan;
use crate::spec::{Decoder, Keep};
use crate::text::Line;
use crate::{statsd, syslog};

/// A bound on the usual size of a datagram, and of the frame for its flows.
const DATAGRAM_BYTES: usize = 2048;

/// The reason why [`Processor::fill`] stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The next event does not fit. Call `fill` again with another buffer, or use [`Processor::take_pending`].
    Full,
    /// The payload has no more events. Holds the reason if all or part of it could not be decoded.
    Done(Option<Undecodable>),
}

/// The work that an overloaded agent skips for a payload. Its records are still counted, and templates, options and
/// sequence numbers are still read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shed {
    /// No work is skipped.
    #[default]
    Nothing,
    /// Records count in summaries, but do not become events.
    Events,
    /// Records are dropped. The exception is statsd gauges, because later values can be relative to them.
    Records,
}

enum State {
    Syslog,
    Text,
    Flow(Box<FlowDecoder>),
    Statsd,
    Json(JsonDecoder),
}

/// One agent's decoder for one input.
pub struct Processor {
    state: State,
    stages: Stages,
    transcoder: Option<Transcoder>,
    /// The start of the syslog message that the current payload continues, if it does.
    previous: Vec<u8>,
    source: Address,
    now_ns: i64,
    /// Set once the current payload is decoded, although its last event may still be pending.
    outcome: Option<Option<Undecodable>>,
}

/// The steps that follow decoding.
struct Stages {
    plan: Arc<Plan>,
    counts: Counts,
    tables: Tables,
    sampler: Sampler,
    shed: Shed,
    origin: OriginCache,
    frames: FrameWriter,
    adder: Option<Box<Adder>>,
    sets: Option<Box<FlowSets>>,
}

impl Processor {
    /// Allocates all tables and buffers. All processors of a flow input must get the same `exporters`.
    pub fn new(plan: &Arc<Plan>, exporters: &Exporters) -> Self {
        let spec = &plan.spec;
        let state = match spec.decoder {
            Decoder::Text => State::Text,
            Decoder::Syslog => State::Syslog,
            Decoder::Flow => State::Flow(Box::new(FlowDecoder::new(exporters.clone(), &spec.flow_settings()))),
            Decoder::Statsd => State::Statsd,
            Decoder::Json => State::Json(JsonDecoder::new(plan)),
        };
        let stages = Stages {
            plan: plan.clone(),
            counts: Counts::default(),
            tables: Tables::new(plan),
            sampler: Sampler::new(if let Keep::OneIn(count) = spec.keep { count.into() } else { 1 }),
            shed: Shed::Nothing,
            origin: OriginCache::default(),
            frames: FrameWriter::new(spec.event_bytes_max),
            adder: Adder::new(plan, exporters),
            sets: None,
        };
        let transcoder = spec.encoding.map(Transcoder::new);
        // The conversion to UTF-8 turns a byte into at most three.
        let previous = Vec::with_capacity(3 * syslog::INHERITED_BYTES_MAX);
        Self { state, stages, transcoder, previous, source: Address::default(), now_ns: 0, outcome: Some(None) }
    }

    /// Sets the priority in the header of each frame.
    pub fn with_priority(mut self, priority: u8) -> Self {
        self.stages.frames.priority = priority;
        self
    }

    /// Lets [`fill`](Self::fill) write frames with typed rows instead of JSON.
    pub fn with_rows(mut self, keeps_rows: bool) -> Self {
        self.stages.frames.keeps_rows = keeps_rows;
        self
    }

    /// Lets [`fill`](Self::fill) write one frame for several flows, where the template and the settings allow it.
    pub fn with_sets(mut self, keeps_sets: bool) -> Self {
        self.stages.sets = keeps_sets.then(|| FlowSets::new(&self.stages.plan)).flatten();
        self
    }

    /// Starts a datagram or line. The previous one must have reached [`Step::Done`].
    ///
    /// `source` is the sender's address, IPv6-mapped if it is IPv4. `now_ns` is the arrival time since the Unix epoch.
    /// The source `port` separates flow exporters at one address.
    #[inline]
    pub fn start(&mut self, source: [u8; 16], port: u16, now_ns: i64) {
        debug_assert!(self.outcome.is_some() && !self.stages.frames.has_pending());
        (self.source, self.now_ns, self.outcome) = (Address(u128::from_be_bytes(source)), now_ns, None);
        self.previous.clear();
        self.stages.shed = Shed::Nothing;
        if let Some(adder) = &mut self.stages.adder {
            adder.now_ns = now_ns;
        }
        if let State::Flow(decoder) = &mut self.state {
            decoder.start(self.source, port, now_ns);
        }
    }

    /// Decodes one set of flows whose sampling rate has not arrived by `due_ns`, and passes the sender's address and
    /// port, the topic and the payload of each event to `emit`. Returns `false` if there is no such set.
    ///
    /// Call it between payloads: regularly, and with `i64::MAX` before the processor is dropped.
    pub fn release_overdue(&mut self, due_ns: i64, mut emit: impl FnMut(([u8; 16], u16), &[u8], &[u8])) -> bool {
        let State::Flow(decoder) = &mut self.state else { return false };
        let Some((source, port)) = decoder.start_overdue(due_ns, self.now_ns) else { return false };
        self.stages.shed = Shed::Nothing;
        self.stages.adder.iter_mut().filter(|_| due_ns < i64::MAX).for_each(|adder| adder.now_ns = due_ns);
        let mut output = Output { stages: &mut self.stages, target: Target { buffer: &mut [], used: 0 } };
        while decoder.run(&[], &mut output) == Ok(false) {
            if let Some((topic, payload)) = output.stages.frames.take_pending() {
                emit((source.0.to_be_bytes(), port), topic, payload);
            }
        }
        self.stages.tables.flush();
        true
    }

    /// Declares that the payloads that are started during `stall` may have arrived at any time in it. Summaries with
    /// `spread` distribute flows without times evenly over it, and the delay is not taken for a wrong clock.
    pub fn set_stall(&mut self, stall: Range<i64>) {
        self.stages.tables.batch.iter_mut().for_each(|batch| batch.set_stall(stall.clone()));
        if let State::Flow(decoder) = &mut self.state {
            decoder.stall = stall;
        }
    }

    /// Skips work for the payload that has just been [started](Self::start).
    pub fn shed(&mut self, shed: Shed) {
        self.stages.shed = shed;
    }

    /// Gives the line that has just been [started](Self::start) the syslog header of `previous`, which it continues.
    #[cold]
    pub fn inherit_header(&mut self, previous: &[u8]) {
        let start = &previous[..previous.len().min(syslog::INHERITED_BYTES_MAX)];
        self.previous.extend_from_slice(self.transcoder.as_mut().map_or(start, |it| it.convert(start)));
    }

    /// Returns the counts since the last call to [`take_counts`](Self::take_counts).
    pub fn counts(&self) -> &Counts {
        &self.stages.counts
    }

    /// Processes `payload`, and writes its events to `buffer` as frames. Returns their total size.
    ///
    /// The payload must have the same content in every call, but it may move. The buffer may be empty, and its bytes
    /// after the frames are overwritten.
    pub fn fill(&mut self, payload: &[u8], buffer: &mut [u8]) -> (usize, Step) {
        if let State::Flow(_) = self.state {
            self.stages.tables.partials.iter_mut().for_each(|table| table.set_time(self.now_ns));
            prefetch_start(payload, DATAGRAM_BYTES);
        }
        let payload = self.transcoder.as_mut().map_or(payload, |transcoder| transcoder.convert(payload));
        let mut output = Output { stages: &mut self.stages, target: Target { buffer, used: 0 } };
        while output.stages.frames.flush(&mut output.target) && output.write_set() {
            if let Some(outcome) = self.outcome {
                return (output.target.used, Step::Done(outcome));
            }
            let result = match &mut self.state {
                _ if payload.is_empty() => Err(Undecodable::Empty),
                State::Flow(decoder) => decoder.run(payload, &mut output),
                State::Syslog => Ok(output.syslog(payload, &self.previous, self.source, self.now_ns)),
                State::Text => Ok(output.text(payload, self.source)),
                State::Statsd => output.stages.statsd(payload, self.source, self.now_ns),
                State::Json(decoder) => output.scan_json(decoder, payload, self.source),
            };
            if result != Ok(false) {
                self.outcome = Some(result.err());
                output.stages.tables.flush();
                output.stages.counts.count_datagram(result.err());
            }
        }
        (output.target.used, Step::Full)
    }

    /// Returns the size of the frame that caused [`Step::Full`].
    pub fn pending_bytes(&self) -> usize {
        self.stages.frames.pending_bytes()
    }

    /// Moves only that frame to `buffer`, and returns its size. Returns 0 if it does not fit.
    pub fn write_pending(&mut self, buffer: &mut [u8]) -> usize {
        let mut target = Target { buffer, used: 0 };
        self.stages.frames.flush(&mut target);
        target.used
    }

    /// Removes the event that caused [`Step::Full`], and returns its topic and payload. It is already counted as kept.
    pub fn take_pending(&mut self) -> Option<(&[u8], &[u8])> {
        self.stages.frames.take_pending()
    }

    /// Exchanges this agent's table for `partial`, which must be empty and come from [`crate::Aggregation::partial`].
    /// Returns `false` and does nothing if it belongs to another plan.
    #[must_use]
    pub fn swap(&mut self, partial: &mut Partial) -> bool {
        self.stages.tables.flush();
        let table = self.stages.tables.partials.iter_mut().find(|table| table.is_like(partial));
        table.map(|table| table.exchange(partial)).is_some()
    }

    /// Returns the sender that holds the most of the statsd table whose limit has caused a drop.
    pub fn largest_sender(&self, reason: Dropped) -> Option<Address> {
        let Some(Partial(Table::Series(table))) = self.stages.tables.partials.last() else { return None };
        table.largest_sender(reason)
    }

    /// Returns this agent's tables in the order of [`Plan::aggregations`], at a reload or shutdown.
    pub fn into_partials(mut self) -> Vec<Partial> {
        self.stages.tables.flush();
        self.stages.tables.partials
    }

    /// Returns the counts since the previous call.
    pub fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.stages.counts)
    }
}

/// Applies the input's filter, and adds a matching record to the summaries.
#[inline(always)]
fn filter_and_summarize(plan: &Plan, tables: &mut Tables, counts: &mut Counts, record: &impl Record) -> bool {
    if !passes_filter(plan, counts, record) {
        return false;
    }
    tables.add(record);
    true
}

#[inline(always)]
fn meets_filter(plan: &Plan, record: &impl Record) -> bool {
    plan.filter.as_ref().is_none_or(|filter| filter.matches(record))
}

#[inline(always)]
fn passes_filter(plan: &Plan, counts: &mut Counts, record: &impl Record) -> bool {
    if !meets_filter(plan, record) {
        counts.count(Counter::Filtered);
        return false;
    }
    true
}

/// Returns whether a record is to be rendered. Otherwise it counts the outcome.
#[inline(always)]
fn admit(
    plan: &Plan,
    tables: &mut Tables,
    (sampler, shed): (&mut Sampler, Shed),
    counts: &mut Counts,
    record: &impl Record,
) -> bool {
    if shed == Shed::Records {
        counts.count_dropped(Dropped::Overload);
        return false;
    }
    filter_and_summarize(plan, tables, counts, record) && is_kept(plan, (sampler, shed), counts)
}

/// Returns whether a matching record is to be rendered. Otherwise it counts the outcome.
#[inline(always)]
fn is_kept(plan: &Plan, (sampler, shed): (&mut Sampler, Shed), counts: &mut Counts) -> bool {
    match plan.spec.keep {
        Keep::None => counts.count(Counter::SummarizedOnly),
        Keep::OneIn(_) if !sampler.picks() => counts.count(Counter::SampledOut),
        _ if shed == Shed::Events => counts.count_dropped(Dropped::Overload),
        _ => return true,
    }
    false
}

impl Stages {
    fn statsd(&mut self, datagram: &[u8], source: Address, now_ns: i64) -> Result<bool, Undecodable> {
        let Self { plan, tables, counts, shed, adder, .. } = self;
        let mut result = Ok(true);
        let has_summaries = !matches!(tables.partials[..], [Partial(Table::Series(_))]);
        let reads_values = has_summaries || plan.filter.is_some() || adder.is_some();
        statsd::parse(datagram, source, &plan.schema, |metric| {
            counts.count(Counter::Decoded);
            let passes = |metric: &statsd::Metric<'_>| match adder {
                None => filter_and_summarize(plan, tables, counts, metric),
                Some(adder) => extended::filter_and_summarize(plan, tables, counts, adder, (metric, &[]), false),
            };
            let outcome = match metric {
                Ok(metric) if *shed == Shed::Records && !metric.is_gauge() => Err(Dropped::Overload),
                Ok(metric) if reads_values && !metric.with_sorted_name(passes) => return,
                Ok(metric) => match tables.partials.last_mut() {
                    Some(Partial(Table::Series(table))) => table.add(metric, now_ns),
                    _ => Ok(()),
                },
                Err(reason) => Err(reason),
            };
            match outcome {
                Ok(()) => counts.count(Counter::SummarizedOnly),
                Err(reason) => counts.count_dropped(reason),
            }
            if outcome == Err(Dropped::Malformed) {
                result = Err(Undecodable::Syntax);
            }
        });
        result
    }
}

/// The stages, together with the caller's buffer for one call of `fill`.
struct Output<'a> {
    stages: &'a mut Stages,
    target: Target<'a>,
}

impl Output<'_> {
    fn syslog(&mut self, text: &[u8], previous: &[u8], source: Address, now_ns: i64) -> bool {
        if let Some((mut steps, _)) = self.stages.extended() {
            let mut message = syslog::Message::new(text, source, &steps.plan.syslog, now_ns);
            message.inherit_header(previous);
            let one_in = steps.sampler.one_in;
            steps.counts.count(Counter::Decoded);
            steps.text((&message, text.len()), &mut self.target, |row, max| message.build(row, one_in, max));
            return true;
        }
        let Stages { plan, counts, tables, sampler, shed, frames, .. } = self.stages;
        let mut message = syslog::Message::new(text, source, &plan.syslog, now_ns);
        message.inherit_header(previous);
        counts.count(Counter::Decoded);
        if admit(plan, tables, (sampler, *shed), counts, &message) {
            message.parse_header();
            write_or_shorten(plan, counts, text.len(), |text_bytes_max| {
                message.build(&mut frames.row, sampler.one_in, text_bytes_max);
                frames.write_row(plan, &message, &mut self.target)
            });
        }
        true
    }

    #[inline(never)]
    fn text(&mut self, text: &[u8], source: Address) -> bool {
        let (line, one_in) = (Line::new(text, source), self.stages.sampler.one_in);
        self.stages.counts.count(Counter::Decoded);
        if let Some((mut steps, _)) = self.stages.extended() {
            steps.text((&line, text.len()), &mut self.target, |row, max| line.build(row, one_in, max));
            return true;
        }
        let Stages { plan, counts, tables, sampler, shed, frames, .. } = self.stages;
        if admit(plan, tables, (sampler, *shed), counts, &line) {
            write_or_shorten(plan, counts, text.len(), |max| {
                line.build(&mut frames.row, one_in, max);
                frames.write_row(plan, &line, &mut self.target)
            });
        }
        true
    }
}

/// Calls `write` with decreasing limits on the length of a record's text until the record fits, and counts the outcome.
#[inline(always)]
fn write_or_shorten(plan: &Plan, counts: &mut Counts, text_bytes: usize, mut write: impl FnMut(Option<usize>) -> bool) {
    let mut bytes_max = None;
    while !write(bytes_max) {
        bytes_max = shorter_limit(plan, text_bytes, bytes_max);
        if bytes_max.is_none() {
            return counts.count_dropped(Dropped::TooLarge);
        }
    }
    counts.count(Counter::Kept);
    if bytes_max.is_some() {
        counts.count(Counter::Shortened);
    }
}

/// Returns the limit to try after a record did not fit with `bytes_max`, or `None` if even an empty text did not.
#[cold]
fn shorter_limit(plan: &Plan, text_bytes: usize, bytes_max: Option<usize>) -> Option<usize> {
    let event_bytes_max = plan.spec.event_bytes_max;
    match bytes_max {
        Some(0) => None,
        // The whole text may fit once `raw` is omitted.
        None if plan.spec.raw => Some(text_bytes),
        // A small cut makes space for the other fields, unless the text has many escapes.
        Some(bytes) if bytes < text_bytes => Some(bytes * 3 / 4),
        _ => Some(text_bytes.min(event_bytes_max) * 31 / 32),
    }
}

#[inline(always)]
fn count_rendered(counts: &mut Counts, is_kept: bool) {
    if is_kept { counts.count(Counter::Kept) } else { counts.count_dropped(Dropped::TooLarge) }
}
