//! One agent's copy of the exporters that it has seen. A hit takes no lock, and a miss goes through the cold path.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use eventstream_record::amount::Rate;
use eventstream_record::time::SECOND_NS;
use foldhash::HashMap;

use super::drops::{self, DropKey};
use super::held::HeldSet;
use super::layout::Layout;
use super::long_flows::LongFlows;
use super::losses::Losses;
use super::options::{Announcement, DOMAIN, Setting};
use super::rates::{DefaultRate, Rates, combine};
use super::sequence::Message;
use super::session::{CLOCK_STEP_MS, Clock, Session};
use super::store::{Exporter, OPTIONS_PER_ADDRESS_MAX, SharedTemplate, Store};
use super::template::FIELDS_MAX;
use super::totals::FlowTable;
use super::{Cursor, Element, ExporterKey, Exporters, FlowFormat, FlowSettings, Header, Origin, Template};
use crate::counts::{Counter, Counts};

#[derive(Default)]
pub(super) struct Cache {
    pub(super) shared: Exporters,
    generation: u64,
    indices: HashMap<Origin, usize>,
    /// The entry for each of an exporter's port indices. A port that replaces another also takes over its entry.
    slots: HashMap<(ExporterKey, usize), usize>,
    pub(super) exporters: Vec<CachedExporter>,
    template_count: usize,
    pub(super) elements: Vec<Element>,
    default_rates: Vec<DefaultRate>,
    default_rate: Option<u32>,
    /// The template that is being read.
    pub(super) incoming: Template,
    /// Loaded for the first long flow.
    pub(super) long_flows: OnceLock<Option<Arc<LongFlows>>>,
}

/// One source port of an exporter.
#[derive(Default)]
pub(super) struct CachedExporter {
    origin: Origin,
    pub(super) shared: Arc<Exporter>,
    pub(super) session: Arc<Session>,
    pub(super) default_rate: Rate,
    /// Ordered by id.
    pub(super) templates: Vec<(u16, Box<CachedTemplate>)>,
    /// The options that the store already has from the current second of export time, and the version after them.
    announced: (Vec<Announcement>, u64),
    drops: HashMap<DropKey, Arc<AtomicU64>>,
    losses: Losses,
}

pub(super) struct CachedTemplate {
    pub(super) shared: Arc<SharedTemplate>,
    /// The exporter's version when this was loaded.
    pub(super) version: u64,
    /// The arrival times of the flows to which `rates` applies.
    period_ns: Range<i64>,
    /// Whether the port still uses this template. A held set can need one that has been replaced.
    is_current: bool,
    /// Whether the store has seen a repetition in this version. It may be the one that another port waits for.
    is_repeated: bool,
    pub(super) layout: Layout,
    pub(super) rates: Rates,
    pub(super) boot_ms: Option<u64>,
    /// The table and the exporter's seed, if records can repeat earlier ones.
    pub(super) flows: Option<(Arc<FlowTable>, u64)>,
}

impl Cache {
    pub(super) fn new(shared: Exporters, settings: &FlowSettings) -> Self {
        Self {
            shared,
            elements: settings.elements.clone(),
            default_rates: settings.default_sampling_rates.clone(),
            default_rate: settings.default_sampling_rate,
            incoming: Template { fields: Vec::with_capacity(FIELDS_MAX + 1), ..Template::default() },
            ..Self::default()
        }
    }

    /// Empties the cache if something has expired. Indices into it become invalid.
    #[inline]
    pub(super) fn revalidate(&mut self) {
        let generation = self.shared.generation.load(Relaxed);
        if generation != self.generation {
            (self.generation, self.template_count) = (generation, 0);
            self.shared.cold(|| {
                self.indices.clear();
                self.slots.clear();
                self.exporters.clear();
                self.long_flows.take();
            });
        }
    }

    pub(super) fn default_rate(&self, key: &ExporterKey) -> Rate {
        Rate::whole(DefaultRate::find(&self.default_rates, key).or(self.default_rate).unwrap_or(0).into())
    }

    /// Returns the index of a message's exporter and port, or `None` if it is beyond the limit.
    #[inline(always)]
    pub(super) fn find(&mut self, header: &Header, now_ns: i64, counts: &mut Counts) -> Option<usize> {
        let known = self.indices.get(&header.origin()).copied();
        let known = known.filter(|&index| !self.exporters[index].session.is_retired.load(Relaxed));
        known.or_else(|| self.add(header, now_ns, counts))
    }

    #[cold]
    fn add(&mut self, header: &Header, now_ns: i64, counts: &mut Counts) -> Option<usize> {
        let (origin, default_rate) = (header.origin(), self.default_rate(&header.key));
        self.shared.with_store(|store| {
            let shared = store.exporter(origin.key, now_ns, counts)?;
            let mut sequences = shared.sequences();
            let slot = store.port(&mut sequences, origin, Clock::new(header, now_ns), counts);
            let index = *self.slots.entry((origin.key, slot)).or_insert(self.exporters.len());
            self.exporters.resize_with(self.slots.len(), CachedExporter::default);
            let cached = &mut self.exporters[index];
            self.indices.remove(&cached.origin);
            self.indices.insert(origin, index);
            (cached.origin, cached.shared, cached.default_rate) = (origin, shared.clone(), default_rate);
            cached.session = sequences.ports[slot].session.clone();
            cached.templates.iter_mut().for_each(|(_, template)| template.version = u64::MAX);
            cached.drops.clear();
            Some(index)
        })
    }

    /// Counts the message whose header is in `cursor`, finds its exporter, and checks for a reboot.
    pub(super) fn visit(&mut self, cursor: &mut Cursor, counts: &mut Counts) {
        (cursor.exporter, cursor.is_stale) = (self.find(&cursor.header, cursor.now_ns, counts), false);
        let Some(exporter) = cursor.exporter.map(|index| &mut self.exporters[index]) else { return };
        cursor.header.lost_share = exporter.losses.take();
        exporter.shared.datagrams.fetch_add(1, Relaxed);
        exporter.shared.last_seen_ns.store(cursor.now_ns, Relaxed);
        let (clock, last) = (Clock::new(&cursor.header, cursor.now_ns), exporter.session.clock());
        // sFlow's export time is the arrival, which does not show whether a datagram is late.
        let is_sflow = cursor.header.key.format == FlowFormat::Sflow5;
        cursor.pause_ms = if is_sflow { 0 } else { clock.export_ms - last.export_ms };
        if clock.is_irregular(last, cursor.header.key.format) {
            cursor.is_stale = self.shared.with_store(|store| exporter.check_reboot(store, clock, counts));
            cursor.exporter = cursor.exporter.filter(|_| !cursor.is_stale);
        } else {
            exporter.session.set_clock(clock);
        }
    }

    /// Records the sequence number in `cursor`, for a message that uses up `count` numbers.
    #[inline]
    pub(super) fn observe(&mut self, cursor: &Cursor, count: Option<u32>, option_count: u32) {
        let Some(exporter) = cursor.exporter.map(|index| &mut self.exporters[index]) else { return };
        let (count, option_count) = (count.map(|count| count as u16), option_count as u16);
        let (message, Origin { key, port }) =
            (Message { number: cursor.header.sequence, count, option_count }, exporter.origin);
        count.into_iter().for_each(|count| exporter.losses.note_message(count));
        let observe_locked = || {
            let mut sequences = exporter.shared.sequences();
            let lost = sequences.certain_loss(port);
            let is_split = sequences.observe(port, message, cursor.pause_ms);
            exporter.losses.unreported += sequences.certain_loss(port).wrapping_sub(lost) as i64 as f32;
            is_split
        };
        if !message.advance(&exporter.session) && self.shared.cold(observe_locked) {
            self.shared.with_store(|store| store.note_change(key.source));
        }
    }

    /// Stores the incoming template, and adds the sets that were waiting for it to `released`.
    pub(super) fn define(&mut self, index: usize, clock: Clock, released: &mut Vec<HeldSet>, counts: &mut Counts) {
        let (exporter, id) = (&self.exporters[index], self.incoming.id);
        match exporter.find(id).map(|at| &exporter.templates[at].1) {
            Some(known) if known.is_repeated && known.shared.template == self.incoming => known.shared.repeat(clock),
            _ => self.with_store(|cache, store| {
                let sets = store.define(cache.exporters[index].origin, &cache.incoming, clock, counts);
                released.splice(..0, sets.into_iter().rev());
                if let Some(at) = cache.load(store, index, id, None) {
                    cache.exporters[index].templates[at].1.is_repeated = true;
                }
            }),
        }
    }

    /// Returns the index of a set's template. If there is none, it holds the set under the same lock, so that no other
    /// agent can define the template in between.
    #[inline]
    pub(super) fn template(
        &mut self,
        index: usize,
        cursor: &Cursor,
        id: u16,
        bytes: &[u8],
        counts: &mut Counts,
    ) -> Option<usize> {
        let exporter = &self.exporters[index];
        let found = exporter.find(id).filter(|&at| exporter.templates[at].1.is_current).or_else(|| {
            self.with_store(|cache, store| {
                let found = cache.load(store, index, id, None);
                if found.is_none() {
                    let (header, arrival_ns) = (cursor.header, cursor.now_ns);
                    let set = HeldSet { header, template_id: id, template: None, arrival_ns, bytes: bytes.to_vec() };
                    store.held.hold(set, store.limits.max_held_bytes, counts);
                }
                found
            })
        })?;
        let last_used_ns = &self.exporters[index].templates[found].1.shared.last_used_ns;
        // Rare writes keep the cache line shared between agents.
        if cursor.now_ns - last_used_ns.load(Relaxed) > 60 * SECOND_NS {
            last_used_ns.store(cursor.now_ns, Relaxed);
        }
        Some(found)
    }

    /// Returns the indices of a released set's exporter and template.
    #[cold]
    pub(super) fn template_of(&mut self, set: &HeldSet, counts: &mut Counts) -> Option<(usize, usize)> {
        let (index, wanted) = (self.find(&set.header, set.arrival_ns, counts)?, set.template.as_ref()?);
        let exporter = &self.exporters[index];
        let known = exporter.find(set.template_id).filter(|&at| Arc::ptr_eq(&exporter.templates[at].1.shared, wanted));
        let known = known.filter(|&at| exporter.templates[at].1.period_ns.contains(&set.arrival_ns));
        let load = || self.with_store(|cache, store| cache.load(store, index, set.template_id, Some(set)));
        Some((index, known.or_else(load)?))
    }

    #[cold]
    fn with_store<T: Default>(&mut self, step: impl FnOnce(&mut Self, &mut Store) -> T) -> T {
        self.shared.clone().with_store(|store| step(self, store))
    }

    /// Compiles the template and rates of a held set, or else the port's current ones.
    fn load(&mut self, store: &mut Store, index: usize, id: u16, held: Option<&HeldSet>) -> Option<usize> {
        let exporter = &mut self.exporters[index];
        let (origin, key) = (exporter.origin, exporter.origin.key);
        let current = store.entries.get(&key)?.template(origin.port, id);
        let shared = held.and_then(|set| set.template.as_ref()).or(current)?.clone();
        let is_current = current.is_some_and(|current| Arc::ptr_eq(current, &shared));
        let found = exporter.templates.binary_search_by_key(&id, |entry| entry.0);
        let old = found.ok().map(|at| exporter.templates.remove(at).1);
        self.template_count += usize::from(old.is_none());
        // Removed templates, and the copies of ports that borrow them, must not accumulate.
        if self.template_count > 2 * store.limits.max_templates {
            self.generation = u64::MAX;
        }
        let old = old.filter(|old| old.shared.template == shared.template);
        let layout = old.map_or_else(|| Layout::new(&shared.template, key.format, &self.elements), |old| old.layout);
        let names_sampler = layout.has_sampler();
        let mut options =
            if layout.is_options { Vec::new() } else { store.options(key, &exporter.session, names_sampler) };
        let mut period_ns = i64::MIN..i64::MAX;
        for option in &mut options {
            let Some((changed_ns, rate)) = option.previous else { continue };
            if held.is_some_and(|set| set.arrival_ns < changed_ns) {
                (option.setting, period_ns.end) = (Setting::Rate(rate), period_ns.end.min(changed_ns));
            } else {
                period_ns.start = period_ns.start.max(changed_ns);
            }
        }
        let is_own =
            |option: &Announcement| option.scope.get(DOMAIN).unwrap_or(option.domain.into()) == u64::from(key.domain);
        let boots = options.iter().filter(|option| option.boot_ms().is_some());
        let boot = boots.max_by_key(|option| (is_own(option), option.port == origin.port));
        let flows = layout.repetition.map(|_| {
            let empty = || Arc::new(FlowTable::new(store.limits.max_flows, &[], store.totals_lost_ns));
            (store.flows.get_or_insert_with(empty).clone(), exporter.seed())
        });
        let cached = CachedTemplate {
            version: exporter.shared.version.load(Relaxed),
            is_current: is_current && period_ns.end == i64::MAX,
            period_ns,
            is_repeated: false,
            rates: Rates::new(&options, origin, id, &layout),
            boot_ms: boot.and_then(Announcement::boot_ms),
            shared,
            layout,
            flows,
        };
        let (Ok(at) | Err(at)) = found;
        exporter.templates.insert(at, (id, Box::new(cached)));
        Some(at)
    }

    /// Stores an option. Returns whether it is new or has changed.
    pub(super) fn announce(&mut self, index: usize, option: Announcement, counts: &mut Counts) -> bool {
        let CachedExporter { origin, shared, announced: (known, version), .. } = &mut self.exporters[index];
        let (timeless, is_current) =
            (Announcement { arrival_ns: 0, ..option }, *version == shared.version.load(Relaxed));
        if is_current && known.contains(&timeless) {
            return false;
        }
        self.shared.with_store(|store| {
            let is_changed = store.announce(origin.key, option, counts);
            known.retain(|old| is_current && old.export_ms == option.export_ms && !old.has_subject_of(&option));
            known.truncate(OPTIONS_PER_ADDRESS_MAX);
            known.push(timeless);
            *version = shared.version.load(Relaxed);
            is_changed
        })
    }

    /// Records an exporter's running total of one kind of drops.
    #[inline(never)]
    pub(super) fn report_drops(
        &mut self,
        index: usize,
        (kind, id): (usize, u64),
        order: u32,
        total: u64,
        counts: &mut Counts,
    ) {
        let CachedExporter { origin, shared, session, drops, .. } = &mut self.exporters[index];
        let key = (session.first_port.load(Relaxed), kind, id);
        let add = |last: &AtomicU64| shared.dropped[kind].fetch_add(drops::increase(last, order, total), Relaxed);
        if let Some(last) = drops.get(&key) {
            add(last);
            return;
        }
        self.shared.with_store(|store| match store.drop_counter(origin.key, key) {
            Some(last) => _ = add(drops.entry(key).or_insert(last)),
            None => counts.count(Counter::OptionsRefused),
        });
    }
}

impl CachedExporter {
    #[inline(always)]
    fn find(&self, id: u16) -> Option<usize> {
        let index = self.templates.binary_search_by_key(&id, |entry| entry.0).ok()?;
        (self.templates[index].1.version == self.shared.version.load(Relaxed)).then_some(index)
    }

    /// Returns a number that identifies this run of the exporting process, also after the engine restarts.
    pub(super) fn seed(&self) -> u64 {
        let ExporterKey { source, format, domain, .. } = self.origin.key;
        let (port, reboot_ns) = (self.session.first_port.load(Relaxed), self.session.reboot_ns.load(Relaxed));
        let words = [(source.0 >> 64) as u64, source.0 as u64, format as u64, domain.into(), port.into()];
        words.into_iter().fold(reboot_ns as u64, combine)
    }

    /// Handles a message that does not follow the last one. Returns whether it is from before a reboot.
    fn check_reboot(&self, store: &mut Store, mut clock: Clock, counts: &mut Counts) -> bool {
        let (last, format, mut sequences) = (self.session.clock(), self.origin.key.format, self.shared.sequences());
        let Some(index) = sequences.index(self.origin.port) else { return false };
        if sequences.ports[index].before_reboot.is_some_and(|old| clock.precedes_reboot(old, last, format)) {
            return true;
        }
        if clock.shows_reboot(last, format) {
            store.reboot(&mut sequences, index, self.origin, last, counts);
            self.session.boot_estimate.reset();
        } else if format == FlowFormat::Ipfix
            && sequences.ports[index].before_reboot.is_some_and(|old| clock.resumes(old, last))
        {
            store.undo_reboot(&mut sequences, index, self.origin);
        } else if format == FlowFormat::Ipfix && (1..=CLOCK_STEP_MS).contains(&(last.export_ms - clock.export_ms)) {
            // A late message must not make the next one look as if it followed a pause.
            clock = Clock { arrival_ns: clock.arrival_ns, ..last };
        }
        self.session.set_clock(clock);
        false
    }
}
