//! Decodes the data sets of NetFlow v9 and IPFIX, from a datagram or after they were held.

use std::ops::Range;

use eventstream_record::time::SECOND_NS;
use eventstream_record::value::Flag;
use eventstream_record::vocabulary::Incomplete;

use super::cache::{CachedExporter, CachedTemplate};
use super::drops::DROP_KINDS;
use super::fields::Id;
use super::held::HeldSet;
use super::interfaces::Interface;
use super::layout::{Slot, Stop, View};
use super::options::{Announcement, Scope, Setting};
use super::rates::combine;
use super::totals::Delta;
use super::{Flow, FlowDecoder, Header, Sink, be16};
use crate::counts::{Counter, Counts, Dropped, Undecodable};

/// Time after a new template for which flows wait for the rate of the sampler that they name, if there is a default
/// rate. Otherwise they [wait longer](super::unrated).
pub(super) const SAMPLER_WAIT_NS: i64 = 5 * SECOND_NS;
/// The same for held flows that name no sampler. It is shorter, because most of them are not sampled at all.
const OPTIONS_WAIT_NS: i64 = SECOND_NS;
/// Number of sets after a set of flows that are searched for options.
const LOOKAHEAD_SETS: usize = 32;

/// A set of flow or options records that is being decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct DataSet {
    header: Header,
    exporter: usize,
    template: usize,
    position: usize,
    end: usize,
    /// Whether the bytes are those of the last released set instead of the datagram.
    is_released: bool,
    /// Whether the set is still counted as one waiting record.
    is_waiting: bool,
    /// Whether its flows have uptimes, but the uptime at their export has yet to be estimated.
    needs_uptime: bool,
    /// Whether the flows without their sampler's rate are held. It is decided at the first one.
    holds_unrated: Option<bool>,
}

impl FlowDecoder {
    #[inline(always)]
    pub(super) fn open(
        &mut self,
        mut header: Header,
        (exporter, template): (usize, usize),
        range: Range<usize>,
        is_released: bool,
    ) {
        let since_boot = |boot_ms| (header.export_ms as u64).wrapping_sub(boot_ms) as u32;
        let CachedTemplate { boot_ms, layout, .. } = &*self.cache.exporters[exporter].templates[template].1;
        header.uptime_ms = header.uptime_ms.or(boot_ms.map(since_boot));
        let needs_uptime = header.uptime_ms.is_none() && layout.spans.time_element(Slot::End) == 21;
        let (position, end) = (range.start, range.end);
        self.cursor.set = Some(DataSet {
            header,
            exporter,
            template,
            position,
            end,
            is_released,
            is_waiting: is_released,
            needs_uptime,
            holds_unrated: None,
        });
    }

    /// Opens the oldest released set, unless it has to wait for its rate.
    #[cold]
    pub(super) fn open_released(&mut self, counts: &mut Counts) {
        let Some(held) = self.released.pop() else { return };
        let found = self.cache.template_of(&held, counts);
        let is_delayed = found.is_some_and(|found| self.delay(&held.header, found, &held.bytes).is_some());
        let (header, length) = (held.header, held.bytes.len());
        self.released.push(held);
        match found {
            Some(found) if !is_delayed => self.open(header, found, 0..length, true),
            _ => self.close_released(found.is_none().then_some(Dropped::NoTemplate), counts),
        }
    }

    fn close_released(&mut self, dropped: Option<Dropped>, counts: &mut Counts) {
        if let Some(reason) = dropped {
            counts.count(Counter::Released);
            counts.count_dropped(reason);
        }
        self.cache.shared.cold(|| {
            self.released.pop();
            if self.released.is_empty() {
                self.released = Vec::new();
            }
        });
    }

    /// Moves a set to the end of its message if its template is new, and the `following` sets may have its rate. Later
    /// flows move too, which keeps their order. Returns the set's number of records.
    #[inline(always)]
    pub(super) fn defer(
        &mut self,
        (exporter, template): (usize, usize),
        bytes: &[u8],
        following: &[u8],
    ) -> Option<u32> {
        if following.is_empty() && !self.cursor.is_deferring {
            return None;
        }
        let (exporter, arrival_ns) = (&self.cache.exporters[exporter], self.cursor.now_ns);
        let CachedTemplate { shared, layout, rates, .. } = &*exporter.templates[template].1;
        let needs_rate = arrival_ns < shared.defined_ns + SAMPLER_WAIT_NS && rates.general.known().is_none();
        if layout.is_options || !(self.cursor.is_deferring || needs_rate && has_options(exporter, following)) {
            return None;
        }
        self.cache.shared.cold(|| {
            let (mut rest, mut count) = (bytes, 0);
            loop {
                match layout.next(&mut rest, &mut self.spans) {
                    Ok(_) => count += 1,
                    Err(Stop::End) if count > 0 => break,
                    Err(_) => return None,
                }
            }
            let (header, template_id, template) = (self.cursor.header, shared.template.id, Some(shared.clone()));
            self.released.insert(0, HeldSet { header, template_id, template, arrival_ns, bytes: bytes.to_vec() });
            self.cursor.is_deferring = true;
            Some(count)
        })
    }

    /// Keeps a set for later if its template is new and its rate may be about to arrive. Returns its number of records.
    #[inline(always)]
    pub(super) fn delay(&mut self, header: &Header, (exporter, template): (usize, usize), bytes: &[u8]) -> Option<u32> {
        let exporter = &self.cache.exporters[exporter];
        let cached @ CachedTemplate { shared, layout, .. } = &*exporter.templates[template].1;
        let may_wait = shared.was_awaited || layout.has_sampler();
        let is_new = may_wait && self.cursor.now_ns < shared.defined_ns + SAMPLER_WAIT_NS;
        if !is_new || layout.is_options || self.cursor.is_overdue || self.override_rate.known().is_some() {
            return None;
        }
        let has_default = exporter.default_rate.known().is_some();
        self.cache.shared.cold(|| {
            let (mut rest, mut count, mut wait_ns) = (bytes, 0, None);
            let stop = loop {
                match layout.next(&mut rest, &mut self.spans) {
                    Ok(view) if cached.has_rate_of(view) || view.names_sampler() && !has_default => {}
                    Ok(view) if view.names_sampler() => wait_ns = Some(SAMPLER_WAIT_NS),
                    Ok(_) => wait_ns = wait_ns.or(shared.was_awaited.then_some(OPTIONS_WAIT_NS)),
                    Err(stop) => break stop,
                }
                count += 1;
            };
            let arrival_ns = self.cursor.now_ns;
            let due_ns =
                Some(shared.defined_ns + wait_ns?).filter(|due_ns| arrival_ns < *due_ns && stop == Stop::End)?;
            let (template_id, template) = (shared.template.id, Some(shared.clone()));
            let set = HeldSet { header: *header, template_id, template, arrival_ns, bytes: bytes.to_vec() };
            let store = &mut *self.cache.shared.lock();
            store.held.delay(set, due_ns, store.limits.max_held_bytes).then_some(count)
        })
    }

    /// Decodes the rest of the open set, if there is one. Returns `false` if the sink paused.
    #[inline(always)]
    pub(super) fn run_records(&mut self, datagram: &[u8], sink: &mut impl Sink) -> bool {
        let Some(mut set) = self.cursor.set else { return true };
        let (stop, count) = match self.cache.exporters[set.exporter].templates[set.template].1.layout.is_options {
            // Options may rename the interfaces of the flows before them.
            true if !sink.end_set() => return false,
            true => self.run_options(set, datagram, sink.counts()),
            false => self.run_flows(&mut set, datagram, sink),
        };
        if let Some(total) = self.cursor.record_count.as_mut().filter(|_| !set.is_released) {
            *total += count;
        }
        self.cursor.set = (stop == Stop::Paused).then_some(set);
        match stop {
            Stop::Paused => return false,
            _ if set.is_released => self.close_released(set.is_waiting.then_some(Dropped::NoFlows), sink.counts()),
            Stop::Truncated => self.fail(Undecodable::BadLength),
            Stop::End => {}
        }
        true
    }

    #[inline(always)]
    fn run_flows(&mut self, set: &mut DataSet, datagram: &[u8], sink: &mut impl Sink) -> (Stop, u32) {
        let exporter = &self.cache.exporters[set.exporter];
        let CachedTemplate { layout, rates, flows, .. } = &*exporter.templates[set.template].1;
        let source = self.released.last().filter(|_| set.is_released).map_or(datagram, |held| &held.bytes);
        let (mut bytes, mut count) = (&source[set.position..set.end], 0);
        if std::mem::take(&mut set.needs_uptime) {
            set.header.uptime_ms = exporter.session.boot_estimate.for_set(&set.header, layout, bytes, &mut self.spans);
        }
        let rate = self.override_rate.known().or(rates.general.known()).unwrap_or(exporter.default_rate);
        let has_own_rates = self.override_rate.known().is_none() && (layout.has_sampling_rate || !rates.is_uniform());
        let may_lack_rates = rate.known().is_none() && layout.has_sampler();
        let is_plain = !has_own_rates && !may_lack_rates && flows.is_none() && !layout.has_out_counters;
        let is_last = bytes.len() < 2 * layout.record_bytes_min && self.cursor.position >= self.cursor.message_end;
        let gathers = sink.begin_run(is_last);
        let common = Flow {
            view: View { bytes, spans: &layout.spans },
            header: &set.header,
            elements: &self.cache.elements,
            rate,
            delta: None,
            has_out_counters: false,
        };
        if gathers && is_plain && !set.is_waiting && layout.has_stride() {
            count = self.cache.gather_run((Some(set.exporter), layout.duration), &common, usize::MAX, sink) as u32;
            bytes = &bytes[count as usize * layout.record_bytes_min..];
        }
        let stop = loop {
            let records = bytes;
            let view = match layout.next(&mut bytes, &mut self.spans) {
                Ok(view) => view,
                Err(stop) => break stop,
            };
            count += 1;
            let delta;
            let continued;
            let marked;
            let mut is_unrated = false;
            let mut flow = Flow { view, ..common };
            if !is_plain {
                if has_own_rates {
                    let own = if layout.has_sampling_rate { view.sampling_rate().known() } else { None };
                    flow.rate = own.or_else(|| rates.of(view).known()).unwrap_or(rate);
                }
                is_unrated = may_lack_rates && flow.rate.known().is_none() && view.names_sampler();
                let hold = || {
                    sink.warn(Id::sampling_rate as usize, Flag::RateAwaited);
                    let is_held = !self.cursor.is_last
                        && exporter.waits_for_rates()
                        && self.cache.hold_unrated(
                            (set.exporter, set.template),
                            &set.header,
                            records,
                            self.cursor.now_ns,
                        );
                    // A released set passes its place in the ledger on to the new one.
                    if is_held && !std::mem::take(&mut set.is_waiting) {
                        sink.counts().count(Counter::Decoded);
                        sink.counts().count(Counter::Held);
                    }
                    is_held
                };
                if is_unrated && *set.holds_unrated.get_or_insert_with(hold) {
                    continue;
                }
                if layout.has_out_counters {
                    match (view.number(Slot::Bytes), view.number(Slot::OutBytes)) {
                        (Some(0), Some(1..)) => flow.has_out_counters = true,
                        (bytes, out_bytes @ Some(1..)) if bytes != out_bytes => {
                            sink.warn(Id::bytes as usize, Flag::OutCountersDiffer)
                        }
                        _ => {}
                    }
                }
                if let (Some((table, seed)), Some(repetition)) = (flows, layout.repetition) {
                    delta = table.report(&flow, repetition, *seed, self.cursor.now_ns, sink.counts());
                    flow.delta = delta.as_ref();
                }
            }
            if self.tracks_long_flows && layout.duration.may_be_long(view.bytes) && flows.is_none() {
                continued = self.cache.continue_flow(set.exporter, &flow);
                flow.delta = continued.as_ref();
            }
            if is_unrated {
                marked =
                    Delta { incomplete: Some(Incomplete::NoSamplingRate), ..flow.delta.copied().unwrap_or_default() };
                flow.delta = Some(&marked);
            }
            sink.counts().count(if std::mem::take(&mut set.is_waiting) { Counter::Released } else { Counter::Decoded });
            let has_space = if gathers { sink.gather(&flow) } else { sink.flow(&flow) };
            if !has_space {
                break Stop::Paused;
            }
        };
        set.position = set.end - bytes.len();
        (stop, count)
    }

    #[cold]
    fn run_options(&mut self, set: DataSet, datagram: &[u8], counts: &mut Counts) -> (Stop, u32) {
        let source = self.released.last().filter(|_| set.is_released).map_or(datagram, |held| &held.bytes);
        let (mut bytes, mut count) = (&source[set.position..set.end], 0);
        let (Header { key, port, export_ms, .. }, arrival_ns) = (set.header, self.cursor.now_ns);
        loop {
            let CachedTemplate { shared, layout, .. } = &*self.cache.exporters[set.exporter].templates[set.template].1;
            let view = match layout.next(&mut bytes, &mut self.spans) {
                Ok(view) => view,
                Err(stop) => return (stop, count),
            };
            count += 1;
            self.cursor.option_count += 1;
            counts.count(Counter::Metadata);
            if self.reads_interfaces {
                let exporters = &self.cache.shared;
                exporters.cold(|| {
                    let interface = Interface::read(&shared.template, set.header.origin(), view.bytes)?;
                    exporters.describe(&mut exporters.lock(), key.source, interface, counts);
                    Some(())
                });
            }
            if !layout.has_known_options {
                continue;
            }
            let scope = Scope::read(&shared.template, key.format, view);
            let boot = view.number(Slot::BootTime).filter(|boot_ms| *boot_ms > 0).map(Setting::BootTime);
            let sampling = Setting::sampling(&shared.template, view, layout.has_sampling_rate);
            let drops = DROP_KINDS.map(|(_, element)| shared.template.numbers(view.bytes, element).next());
            for setting in boot.into_iter().chain(sampling) {
                let option = Announcement::new(setting, scope, key.domain, port, export_ms, arrival_ns);
                self.cursor.has_new_options |= self.cache.announce(set.exporter, option, counts);
            }
            let id = scope.entries().map(|entry| entry.1).fold(0, combine);
            for (kind, total) in drops.into_iter().enumerate().skip(1).filter_map(|(kind, total)| Some((kind, total?)))
            {
                self.cache.report_drops(set.exporter, (kind, id), (export_ms / 1000) as u32, total, counts);
            }
        }
    }
}

/// Returns whether `sets` include an options template, or options with a rate.
#[cold]
fn has_options(exporter: &CachedExporter, sets: &[u8]) -> bool {
    let starts = std::iter::successors(Some(0), |&at| Some(at + usize::from(be16(sets, at + 2)?)));
    starts.take(LOOKAHEAD_SETS).filter_map(|at| be16(sets, at)).any(|id| {
        let found = exporter.templates.binary_search_by_key(&id, |entry| entry.0);
        let layout = found.map(|at| &exporter.templates[at].1.layout);
        matches!(id, 1 | 3) || layout.is_ok_and(|layout| layout.is_options && layout.has_sampling_rate)
    })
}
