//! Turns one input's payloads into events on one ingest agent: decode, filter, summarize, sample, render.
//!
//! - **Overload**: a kept record that does not fit into the caller's buffer waits here, and decoding pauses. Nothing is
//!   decoded or counted twice.
//! - **Invariant**: no allocation or lock per record.

use std::sync::Arc;

use crate::aggregation::{Aggregation, Partial, Table};
use crate::counts::{Counter, Counts, Dropped, Undecodable};
use crate::flow::{Exporters, Flow, FlowDecoder, Sink};
use crate::json::Scanner;
use crate::plan::Plan;
use crate::spec::{Decoder, Keep};
use crate::value::{Address, Record};
use crate::writer::{MinuteCache, SLACK_BYTES, Writer};
use crate::{statsd, syslog};

/// The result of [`Processor::next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The buffer now starts with an event's topic, directly followed by its payload.
    Event {
        /// Length of the topic.
        topic_bytes: usize,
        /// Length of the payload.
        payload_bytes: usize,
    },
    /// The next event does not fit. Call `next` again with a larger buffer, or use [`Processor::take_pending`].
    Full {
        /// Length of the event's topic and payload together.
        needed_bytes: usize,
    },
    /// The payload has no more events. Holds the reason if all or part of it could not be decoded.
    Done(Option<Undecodable>),
}

enum State {
    Syslog,
    Flow(Box<FlowDecoder>),
    Statsd,
    Json(Scanner),
}

/// One agent's decoder for one input.
pub struct Processor {
    state: State,
    stages: Stages,
    source: Address,
    now_ns: i64,
    /// Set once the current payload is decoded, although its last event may still be pending.
    outcome: Option<Option<Undecodable>>,
}

/// The steps that follow decoding.
struct Stages {
    plan: Arc<Plan>,
    counts: Counts,
    tables: Vec<Partial>,
    sampler: Sampler,
    cache: MinuteCache,
    /// Holds the event that did not fit into the caller's buffer.
    spill: Box<[u8]>,
    /// The lengths of the topic and the payload in `spill`.
    pending: Option<(usize, usize)>,
}

impl Processor {
    /// Allocates all tables and buffers. All processors of a flow input must get the same `exporters`.
    pub fn new(plan: &Arc<Plan>, exporters: &Exporters) -> Self {
        let spec = &plan.spec;
        let state = match spec.decoder {
            Decoder::Syslog => State::Syslog,
            Decoder::Flow => {
                let (default_rate, override_rate) = (spec.default_sampling_rate, spec.override_sampling_rate);
                State::Flow(Box::new(FlowDecoder::new(exporters.clone(), &spec.elements, default_rate, override_rate)))
            }
            Decoder::Statsd => State::Statsd,
            Decoder::Json => State::Json(Scanner::new(&plan.schema, spec.event_bytes_max.max(64 * 1024))),
        };
        let stages = Stages {
            plan: plan.clone(),
            counts: Counts::default(),
            tables: plan.aggregations().iter().map(Aggregation::partial).collect(),
            sampler: Sampler::new(if let Keep::OneIn(count) = spec.keep { count.into() } else { 1 }),
            cache: MinuteCache::default(),
            spill: vec![0; spec.event_bytes_max + SLACK_BYTES].into(),
            pending: None,
        };
        Self { state, stages, source: Address::default(), now_ns: 0, outcome: Some(None) }
    }

    /// Starts a datagram or line. The previous one must have reached [`Step::Done`].
    ///
    /// `source` is the sender's address, IPv6-mapped if it is IPv4. `now_ns` is the arrival time since the Unix epoch.
    #[inline]
    pub fn start(&mut self, source: [u8; 16], now_ns: i64) {
        debug_assert!(self.outcome.is_some() && self.stages.pending.is_none());
        (self.source, self.now_ns, self.outcome) = (Address(u128::from_be_bytes(source)), now_ns, None);
        if let State::Flow(decoder) = &mut self.state {
            decoder.start(self.source, now_ns);
        }
    }

    /// Processes `payload` up to its next event, and writes that to `buffer`. The payload must have the same content
    /// in every call, but it may move. The buffer may be empty, and its bytes after the event are overwritten.
    pub fn next(&mut self, payload: &[u8], buffer: &mut [u8]) -> Step {
        if self.outcome.is_none() && self.stages.pending.is_none() {
            let mut output = Output { stages: &mut self.stages, buffer, written: None };
            let result = match &mut self.state {
                _ if payload.is_empty() => Err(Undecodable::Empty),
                State::Flow(decoder) => decoder.run(payload, &mut output),
                State::Syslog => Ok(output.syslog(payload, self.source, self.now_ns)),
                State::Statsd => output.stages.statsd(payload, self.source, self.now_ns),
                State::Json(scanner) => {
                    scanner.scan(payload, Some(self.source)).map(|record| output.json(&record, payload))
                }
            };
            let written = output.written;
            if result != Ok(false) {
                self.outcome = Some(result.err());
                self.stages.counts.count_datagram(result.err());
            }
            if let Some((topic_bytes, payload_bytes)) = written {
                return Step::Event { topic_bytes, payload_bytes };
            }
        }
        let Some((topic_bytes, payload_bytes)) = self.stages.pending else { return Step::Done(self.outcome.flatten()) };
        let needed_bytes = topic_bytes + payload_bytes;
        let Some(target) = buffer.get_mut(..needed_bytes) else { return Step::Full { needed_bytes } };
        target.copy_from_slice(&self.stages.spill[..needed_bytes]);
        self.stages.pending = None;
        Step::Event { topic_bytes, payload_bytes }
    }

    /// Removes the event that caused [`Step::Full`], and returns its topic and payload. It is already counted as kept.
    pub fn take_pending(&mut self) -> Option<(&[u8], &[u8])> {
        let (topic_bytes, payload_bytes) = self.stages.pending.take()?;
        Some(self.stages.spill[..topic_bytes + payload_bytes].split_at(topic_bytes))
    }

    /// Exchanges this agent's table for `partial`, which must be empty and come from [`Aggregation::partial`]. Returns
    /// `false` and does nothing if it belongs to another plan.
    #[must_use]
    pub fn swap(&mut self, partial: &mut Partial) -> bool {
        let table = self.stages.tables.iter_mut().find(|table| table.is_like(partial));
        table.map(|table| std::mem::swap(table, partial)).is_some()
    }

    /// Returns this agent's tables in the order of [`Plan::aggregations`], at a reload or shutdown.
    pub fn into_partials(self) -> Vec<Partial> {
        self.stages.tables
    }

    /// Returns the counts since the previous call.
    pub fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.stages.counts)
    }
}

/// Applies the input's filter, and adds a matching record to the summaries.
#[inline(always)]
fn filter_and_summarize(plan: &Plan, tables: &mut [Partial], counts: &mut Counts, record: &impl Record) -> bool {
    if plan.filter.as_ref().is_some_and(|filter| !filter.matches(record)) {
        counts.count(Counter::Filtered);
        return false;
    }
    for table in tables {
        if let Table::Summary(table) = &mut table.0 {
            table.add(record);
        }
    }
    true
}

/// Returns whether a record is to be rendered. Otherwise it counts the outcome.
#[inline(always)]
fn admit(
    plan: &Plan,
    tables: &mut [Partial],
    sampler: &mut Sampler,
    counts: &mut Counts,
    record: &impl Record,
) -> bool {
    if !filter_and_summarize(plan, tables, counts, record) {
        return false;
    }
    match plan.spec.keep {
        Keep::None => counts.count(Counter::SummarizedOnly),
        Keep::OneIn(_) if !sampler.picks() => counts.count(Counter::SampledOut),
        _ => return true,
    }
    false
}

impl Stages {
    fn statsd(&mut self, datagram: &[u8], source: Address, now_ns: i64) -> Result<bool, Undecodable> {
        let Self { plan, tables, counts, .. } = self;
        let mut result = Ok(true);
        statsd::parse(datagram, source, &plan.schema, |metric| {
            counts.count(Counter::Decoded);
            let outcome = match metric {
                Ok(metric) if !filter_and_summarize(plan, tables, counts, metric) => return,
                Ok(metric) => match tables.last_mut() {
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

/// The stages, together with the caller's buffer for one call of `next`.
struct Output<'a> {
    stages: &'a mut Stages,
    buffer: &'a mut [u8],
    /// The lengths of the topic and the payload in `buffer`.
    written: Option<(usize, usize)>,
}

impl Output<'_> {
    fn syslog(&mut self, text: &[u8], source: Address, now_ns: i64) -> bool {
        let Stages { plan, counts, tables, sampler, cache, spill, pending } = self.stages;
        let message = syslog::Message::new(text, source, &plan.spec.time_zone, now_ns);
        counts.count(Counter::Decoded);
        if admit(plan, tables, sampler, counts, &message) {
            let mut text_bytes_max = None;
            let is_kept = loop {
                let targets = [(&mut *self.buffer, &mut self.written), (&mut **spill, &mut *pending)];
                let is_kept = render(plan, &message, cache, targets, |out, cache| {
                    message.render(out, cache, sampler.one_in, text_bytes_max)
                });
                if is_kept || text_bytes_max == Some(0) {
                    break is_kept;
                }
                text_bytes_max = Some(text_bytes_max.unwrap_or(text.len().min(plan.spec.event_bytes_max)) * 3 / 4);
            };
            if is_kept && text_bytes_max.is_some() {
                counts.count(Counter::Shortened);
            }
            count_rendered(counts, is_kept);
        }
        true
    }

    fn json(&mut self, record: &impl Record, payload: &[u8]) -> bool {
        let Stages { plan, counts, tables, sampler, cache, spill, pending } = self.stages;
        counts.count(Counter::Decoded);
        if admit(plan, tables, sampler, counts, record) {
            let targets = [(&mut *self.buffer, &mut self.written), (&mut **spill, pending)];
            count_rendered(counts, render(plan, record, cache, targets, |out, _| out.raw(payload)));
        }
        true
    }

    #[inline(never)]
    fn keep_flow(&mut self, flow: &Flow<'_>) -> bool {
        let Stages { plan, counts, sampler, cache, spill, pending, .. } = self.stages;
        let targets = [(&mut *self.buffer, &mut self.written), (&mut **spill, pending)];
        let is_kept = render(plan, flow, cache, targets, |out, cache| {
            flow.render(out, cache, sampler.one_in, &plan.element_keys)
        });
        count_rendered(counts, is_kept);
        is_kept
    }
}

impl Sink for Output<'_> {
    #[inline(always)]
    fn flow(&mut self, flow: &Flow<'_>) -> bool {
        let Stages { plan, counts, tables, sampler, .. } = self.stages;
        !(admit(plan, tables, sampler, counts, flow) && self.keep_flow(flow))
    }

    #[inline(always)]
    fn counts(&mut self) -> &mut Counts {
        &mut self.stages.counts
    }
}

/// A buffer, and an output for the lengths of the topic and the payload that are written to it.
type Target<'a> = (&'a mut [u8], &'a mut Option<(usize, usize)>);

/// Renders an event into the first target that it fits. Returns `false` if it is too large.
#[inline(always)]
fn render(
    plan: &Plan,
    record: &impl Record,
    cache: &mut MinuteCache,
    targets: [Target<'_>; 2],
    payload: impl Fn(&mut Writer<'_>, &mut MinuteCache),
) -> bool {
    for (buffer, lengths) in targets {
        let Some(topic_bytes) = plan.topic.render(record, buffer, cache) else { continue };
        let mut out = Writer::new(&mut buffer[topic_bytes..]);
        payload(&mut out, cache);
        if let Some(payload_bytes) = out.finish().filter(|bytes| topic_bytes + bytes <= plan.spec.event_bytes_max) {
            *lengths = Some((topic_bytes, payload_bytes));
            return true;
        }
    }
    false
}

#[inline(always)]
fn count_rendered(counts: &mut Counts, is_kept: bool) {
    if is_kept { counts.count(Counter::Kept) } else { counts.count_dropped(Dropped::TooLarge) }
}

/// Picks one random record from each run, which gives an exact ratio and cannot lock onto a pattern in the traffic.
struct Sampler {
    one_in: u64,
    position: u64,
    pick: u64,
    random: fastrand::Rng,
}

impl Sampler {
    fn new(one_in: u64) -> Self {
        Self { one_in, position: one_in, pick: 0, random: fastrand::Rng::new() }
    }

    #[inline]
    fn picks(&mut self) -> bool {
        if self.position == self.one_in {
            (self.position, self.pick) = (0, self.random.u64(1..=self.one_in));
        }
        self.position += 1;
        self.position == self.pick
    }
}
