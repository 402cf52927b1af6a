//! The locked state of a flow input, and the rules for which templates and options apply to a source port.
//!
//! - **Threads**: any, on the cold path. An exporter's sequences may be locked while the store is, never the reverse.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_record::quota::{Quota, UNLIMITED};
use eventstream_record::time::SECOND_NS;
use eventstream_record::value::Address;

use super::drops::{DROP_KINDS, DropKey};
use super::expiry::{EXPIRY_NS, IDLE_NS};
use super::held::{HeldSet, HeldSets};
use super::interfaces::{Interface, PER_ADDRESS_MAX, REPORT_BYTES, REPORTS_MAX};
use super::long_flows::LongFlows;
use super::monitors::PathKey;
use super::options::{Announcement, DOMAIN, SAMPLER, SELECTION, Scope, Setting};
use super::reboot::Forgotten;
use super::sequence::{Port, Sequences};
use super::session::{BOOT_JITTER_MS, Clock, DELAY_MAX_MS, Session};
use super::totals::FlowTable;
use super::volumes::Path;
use super::{ExporterKey, FlowFormat, FlowLimits, Origin, Template};
use crate::counts::{Counter, Counts};

const EXPORTERS_PER_ADDRESS_MAX: usize = 256;
const PORTS_PER_EXPORTER_MAX: usize = 256;
pub(super) const OPTIONS_PER_ADDRESS_MAX: usize = 1024;
const TEMPLATES_PER_PORT_MAX: usize = 1024;
const DROP_COUNTERS_PER_EXPORTER_MAX: usize = 1024;
const DROP_COUNTERS_PER_ADDRESS_MAX: usize = 32_768;
/// Average number of fields in a template for which there is capacity, and the least capacity of an input.
const FIELDS_PER_TEMPLATE: usize = 64;
const FIELDS_MIN: usize = 32_768;
/// The number of repetitions that a rate must miss, and the shortest time, before it is taken to be replaced.
const LAPSE_ROUNDS: i64 = 3;
const LAPSE_MIN_NS: i64 = 60 * SECOND_NS;

/// The part of an exporter that agents use without the store's lock.
#[derive(Debug, Default)]
pub(super) struct Exporter {
    sequences: Mutex<Sequences>,
    pub(super) datagrams: AtomicU64,
    pub(super) last_seen_ns: AtomicI64,
    pub(super) dropped: [AtomicU64; DROP_KINDS.len()],
    /// Changes with the templates and options of any exporter at the same address.
    pub(super) version: Arc<AtomicU64>,
    /// Whether its flows have stopped [waiting](super::unrated) for their sampling rates.
    pub(super) has_stopped_waiting: AtomicBool,
}

impl Exporter {
    pub(super) fn sequences(&self) -> MutexGuard<'_, Sequences> {
        self.sequences.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
pub(super) struct SharedTemplate {
    pub(super) template: Template,
    pub(super) port: u16,
    /// The store's version at the definition, which orders the templates of different ports.
    pub(super) serial: u64,
    pub(super) defined_ns: i64,
    /// Whether data was waiting for the template, and so is probably waiting for options too.
    pub(super) was_awaited: bool,
    /// The arrival and the export time of the last repetition.
    pub(super) announced_ns: AtomicI64,
    pub(super) export_ms: AtomicI64,
    pub(super) last_used_ns: AtomicI64,
}

impl SharedTemplate {
    pub(super) fn key(&self) -> (u16, u16) {
        (self.template.id, self.port)
    }

    pub(super) fn repeat(&self, clock: Clock) {
        self.announced_ns.store(clock.arrival_ns, Relaxed);
        self.export_ms.store(clock.export_ms, Relaxed);
        self.last_used_ns.fetch_max(clock.arrival_ns, Relaxed);
    }
}

#[derive(Debug, Default)]
pub(super) struct Entry {
    pub(super) exporter: Arc<Exporter>,
    /// The templates by id and port.
    pub(super) templates: BTreeMap<(u16, u16), Arc<SharedTemplate>>,
    pub(super) drops: BTreeMap<DropKey, Arc<AtomicU64>>,
    pub(super) forgotten: Option<Forgotten>,
}

impl Entry {
    fn with_id(&self, id: u16) -> impl Iterator<Item = &Arc<SharedTemplate>> + Clone {
        self.templates.range((id, 0)..=(id, u16::MAX)).map(|(_, shared)| shared)
    }

    fn of_port(&self, port: u16) -> impl Iterator<Item = &Template> {
        self.templates.values().filter(move |shared| shared.port == port).map(|shared| &shared.template)
    }

    /// Returns a port's own template, or else the newest of another port, unless that could misread the data.
    pub(super) fn template(&self, port: u16, id: u16) -> Option<&Arc<SharedTemplate>> {
        if let Some(own) = self.templates.get(&(id, port)) {
            return Some(own);
        }
        let sequences = self.exporter.sequences();
        let session = |port| sequences.index(port).map(|index| &sequences.ports[index].session);
        let reboot_ns = |port| session(port).map_or(0, |session| session.reboot_ns.load(Relaxed));
        let seen_ns = |port| session(port).map(|session| session.arrival_ns.load(Relaxed));
        let is_since_reboot = |time_ns, port| reboot_ns(port) == 0 || time_ns > reboot_ns(port);
        let mut others = self.with_id(id).filter(|other| {
            is_since_reboot(other.announced_ns.load(Relaxed), port)
                && seen_ns(port).is_none_or(|seen_ns| is_since_reboot(seen_ns, other.port))
        });
        let newest = others.clone().max_by_key(|other| other.serial)?;
        let is_ambiguous =
            others.any(|other| other.template != newest.template && seen_ns(other.port) > Some(newest.defined_ns));
        let conflicts =
            |own: &Template| self.templates.get(&(own.id, newest.port)).is_some_and(|it| it.template != *own);
        (!is_ambiguous && !self.of_port(port).any(conflicts)).then_some(newest)
    }
}

/// The exporters at one address. They share options, because devices send those under a domain of their own.
#[derive(Debug, Default)]
pub(super) struct Device {
    pub(super) drop_counter_count: usize,
    /// Ordered from old to new.
    pub(super) options: Vec<Announcement>,
    /// By index, the report of each domain and port, from old to new.
    pub(super) interfaces: BTreeMap<u64, Vec<Arc<Interface>>>,
    pub(super) paths: BTreeMap<PathKey, Arc<Path>>,
    version: Arc<AtomicU64>,
}

impl Drop for Device {
    fn drop(&mut self) {
        self.paths.values().for_each(|path| path.is_removed.store(true, Relaxed));
    }
}

/// The mutex around this orders all changes, so the atomics only signal when agents must lock it.
#[derive(Debug, Default)]
pub(super) struct Store {
    pub(super) limits: FlowLimits,
    pub(super) entries: BTreeMap<ExporterKey, Entry>,
    pub(super) devices: BTreeMap<Address, Device>,
    pub(super) held: HeldSets,
    /// Allocated for the first template that needs it.
    pub(super) flows: Option<Arc<FlowTable>>,
    /// Allocated for the first long flow.
    pub(super) long_flows: Option<Arc<LongFlows>>,
    /// Whether the templates of a previous run were restored, and whether it has passed on its flows too.
    pub(super) has_restored_templates: bool,
    pub(super) has_restored_flows: bool,
    /// The time until which earlier runs may have counted running totals that `flows` lacks.
    pub(super) totals_lost_ns: Option<i64>,
    pub(super) exporter_quota: Quota,
    /// The size of a template is its number of fields.
    pub(super) template_quota: Quota,
    /// Counts each report of an interface, with the size of its texts.
    pub(super) interface_quota: Quota,
    pub(super) path_quota: Quota,
    /// Whether any router has reported egress records. Agents read it without the lock.
    pub(super) has_egress: Arc<AtomicBool>,
    /// A hash of the monitors at their last check.
    pub(super) monitor_hash: u64,
    /// Counts the ports besides each exporter's first.
    pub(super) port_quota: Quota,
    pub(super) version: u64,
}

impl Store {
    pub(super) fn set_limits(&mut self, limits: FlowLimits) {
        self.limits = limits;
        // This follows `max_templates`, so that a memory limit lowers it too.
        let report_count = (4 * limits.max_templates).clamp(PER_ADDRESS_MAX, REPORTS_MAX);
        self.interface_quota.set_limit(report_count, report_count * REPORT_BYTES);
        self.path_quota.set_limit(report_count, UNLIMITED);
        self.exporter_quota.set_limit(limits.max_exporters, UNLIMITED);
        self.port_quota.set_limit(limits.max_exporters, UNLIMITED);
        self.template_quota.set_limit(limits.max_templates, FIELDS_MIN.max(limits.max_templates * FIELDS_PER_TEMPLATE));
    }

    /// Finds or adds an exporter. Returns `None` if it is beyond a limit.
    pub(super) fn exporter(&mut self, key: ExporterKey, now_ns: i64, counts: &mut Counts) -> Option<Arc<Exporter>> {
        if !self.entries.contains_key(&key) {
            let siblings = self.exporter_quota.count_of(key.source);
            if siblings >= EXPORTERS_PER_ADDRESS_MAX || !self.exporter_quota.admit(key.source, 0) {
                counts.count(Counter::ExportersRefused);
                return None;
            }
            let device = self.devices.entry(key.source).or_default();
            let exporter =
                Exporter { last_seen_ns: now_ns.into(), version: device.version.clone(), ..Exporter::default() };
            self.entries.insert(key, Entry { exporter: Arc::new(exporter), ..Entry::default() });
        }
        self.entries.get(&key).map(|entry| entry.exporter.clone())
    }

    /// Finds or adds a port, and returns its index. At the limit, it replaces the one that has been silent the longest.
    pub(super) fn port(
        &mut self,
        sequences: &mut Sequences,
        origin: Origin,
        clock: Clock,
        counts: &mut Counts,
    ) -> usize {
        if let Some(index) = sequences.index(origin.port) {
            return index;
        }
        let (port, ports) = (Port::new(origin.port), &mut sequences.ports);
        let seen_ns = |port: &Port| port.session.arrival_ns.load(Relaxed);
        let latest = ports.iter().max_by_key(|port| seen_ns(port)).map(|latest| {
            port.session.clock_offset.inherit(&latest.session.clock_offset);
            latest.session.clock()
        });
        if let Some(previous) =
            ports.iter().find(|other| !other.is_superseded() && other.leads_to(clock, origin.key.format))
        {
            port.session.first_port.store(previous.session.first_port.load(Relaxed), Relaxed);
            port.session.reboot_ns.store(previous.session.reboot_ns.load(Relaxed), Relaxed);
        } else if let Some(latest) = latest.filter(|latest| clock.shows_reboot(*latest, origin.key.format)) {
            // This may also be a second exporter, so the other port keeps its templates.
            port.session.reboot_ns.store(latest.arrival_ns, Relaxed);
            self.invalidate(origin.key.source);
        }
        port.session.set_clock(clock);
        let is_full =
            ports.len() >= PORTS_PER_EXPORTER_MAX || !ports.is_empty() && !self.port_quota.admit(origin.key.source, 0);
        let oldest = (0..ports.len()).min_by_key(|&index| (!ports[index].is_superseded(), seen_ns(&ports[index])));
        let Some(index) = oldest.filter(|_| is_full) else {
            ports.push(port);
            return ports.len() - 1;
        };
        let old = std::mem::replace(&mut ports[index], port);
        old.session.is_retired.store(true, Relaxed);
        if !old.is_superseded() {
            counts.count(Counter::ExportersRefused);
        }
        index
    }

    /// Makes the agents load the templates and options of an address again.
    fn invalidate(&self, source: Address) {
        self.devices.get(&source).into_iter().for_each(|device| _ = device.version.fetch_add(1, Relaxed));
    }

    pub(super) fn note_change(&mut self, source: Address) {
        self.invalidate(source);
        self.version += 1;
    }

    /// Removes the templates, options and held data that a port exported before `boot_ms`.
    pub(super) fn forget(&mut self, Origin { key, port }: Origin, boot_ms: i64, counts: &mut Counts) {
        let Some((entry, device)) = self.entries.get_mut(&key).zip(self.devices.get_mut(&key.source)) else { return };
        let is_stale = |owner: u16, export_ms: i64| (owner == port || owner == 0) && export_ms < boot_ms;
        for (_, old) in
            entry.templates.extract_if(.., |_, shared| is_stale(shared.port, shared.export_ms.load(Relaxed)))
        {
            self.template_quota.remove(key.source, old.template.fields.len());
        }
        device.options.retain(|option| option.domain != key.domain || !is_stale(option.port, option.export_ms));
        self.held.drop_from(key, |set| is_stale(set.header.port, set.header.export_ms), counts);
        self.note_change(key.source);
    }

    /// Stores a template, and returns the sets that were waiting for it. An invalid template only removes the old one,
    /// which would misread the data that follows.
    pub(super) fn define(
        &mut self,
        origin: Origin,
        template: &Template,
        clock: Clock,
        counts: &mut Counts,
    ) -> Vec<HeldSet> {
        let (Origin { key, port }, id) = (origin, template.id);
        let Some(entry) = self.entries.get(&key) else { return Vec::new() };
        match entry.templates.get(&(id, port)).filter(|old| old.template == *template) {
            Some(old) => old.repeat(clock),
            None => self.replace(origin, template, clock, counts),
        }
        let entry = &self.entries[&key];
        self.held.release(key, id, |port| entry.template(port, id).cloned())
    }

    pub(super) fn replace(
        &mut self,
        Origin { key, port }: Origin,
        template: &Template,
        clock: Clock,
        counts: &mut Counts,
    ) {
        self.note_change(key.source);
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let is_gone = |other| other == 0 || entry.exporter.sequences().index(other).is_none();
        let same = entry.with_id(template.id).filter(|old| old.port == port || is_gone(old.port));
        let others = entry.templates.values().filter(|old| old.port == port && old.template.id != template.id);
        let is_full = others.clone().count() >= TEMPLATES_PER_PORT_MAX;
        let idle = is_full.then(|| others.min_by_key(|old| old.last_used_ns.load(Relaxed))).flatten();
        let idle = idle.filter(|old| clock.arrival_ns - old.last_used_ns.load(Relaxed) >= IDLE_NS);
        let (fits, is_update) =
            (!is_full || idle.is_some(), same.clone().any(|old| old.template.fields.len() >= template.fields.len()));
        for old in Vec::from_iter(same.chain(idle).cloned()) {
            entry.templates.remove(&old.key());
            self.template_quota.remove(key.source, old.template.fields.len());
        }
        if fits && template.is_valid() && is_update {
            self.template_quota.add(key.source, template.fields.len());
        } else if !(fits && template.is_valid() && self.template_quota.admit(key.source, template.fields.len())) {
            return counts.count(Counter::TemplatesRefused);
        }
        let shared = SharedTemplate {
            template: template.clone(),
            port,
            serial: self.version,
            defined_ns: clock.arrival_ns,
            was_awaited: self.held.awaits(key, template.id),
            ..SharedTemplate::default()
        };
        shared.repeat(clock);
        entry.templates.insert((template.id, port), Arc::new(shared));
    }

    /// Returns the options that can apply to a port: all at its address, except those from before its reboot, and
    /// those of another process that exports flows. Line cards have their own domains, but may share samplers.
    pub(super) fn options(&self, key: ExporterKey, session: &Session, names_sampler: bool) -> Vec<Announcement> {
        let Some((entry, device)) = self.entries.get(&key).zip(self.devices.get(&key.source)) else {
            return Vec::new();
        };
        let (sequences, reboot_ns) = (entry.exporter.sequences(), session.reboot_ns.load(Relaxed));
        let exports_flows = |port| port != 0 && entry.of_port(port).any(|template| template.scope_count.is_none());
        let is_other_process = |port| {
            let first_port = sequences.index(port).map(|at| sequences.ports[at].session.first_port.load(Relaxed));
            first_port.is_some_and(|first| first != session.first_port.load(Relaxed))
                && exports_flows(port)
                && exports_flows(session.port)
        };
        let has_own_flows = |option: &Announcement, format| {
            let has_flows = |other: &Entry| other.of_port(option.port).any(|template| template.scope_count.is_none());
            ![0, session.port].contains(&option.port)
                && sequences.index(option.port).is_none()
                && self.entries.get(&ExporterKey { domain: option.domain, format, ..key }).is_some_and(has_flows)
        };
        let is_other_exporter = |option: &Announcement| {
            // Domain 0 is no exception, because it is the default of many probes.
            option.scope.get(DOMAIN) != Some(key.domain.into())
                && !(names_sampler && option.scope.get(SAMPLER).or(option.scope.get(SELECTION)).is_some())
                && has_own_flows(option, key.format)
        };
        let other_format = if key.format == FlowFormat::Ipfix { FlowFormat::Netflow9 } else { FlowFormat::Ipfix };
        let applies = |option: &&Announcement| {
            if has_own_flows(option, other_format) {
                return false;
            }
            if option.domain != key.domain {
                return option.boot_ms().is_some() || !is_other_exporter(option);
            }
            option.port == session.port
                || (reboot_ns == 0 || option.arrival_ns > reboot_ns) && !is_other_process(option.port)
        };
        device.options.iter().filter(applies).copied().collect()
    }

    /// Stores an option, unless a newer one has overtaken it. Returns whether that can change the value for any flow.
    pub(super) fn announce(&mut self, key: ExporterKey, new: Announcement, counts: &mut Counts) -> bool {
        let is_same = |old: &Announcement| old.has_subject_of(&new) && old.port == new.port;
        let old = self.devices.get(&key.source).and_then(|device| device.options.iter().copied().find(is_same));
        let previous = match old {
            Some(old) if (1..DELAY_MAX_MS).contains(&(old.export_ms - new.export_ms)) => return false,
            Some(old) if old.setting == new.setting => old.previous,
            Some(Announcement { setting: Setting::Rate(rate), .. }) => rate.known().map(|rate| (new.arrival_ns, rate)),
            _ => new.previous,
        };
        if let Some((old, boot_ms)) = old.zip(new.boot_ms().map(|boot_ms| boot_ms as i64))
            && old.setting != new.setting
            && (old.export_ms..=new.export_ms + BOOT_JITTER_MS).contains(&boot_ms)
        {
            self.forget(Origin { key, port: new.port }, boot_ms - BOOT_JITTER_MS, counts);
        }
        let Some(Device { options, .. }) = self.devices.get_mut(&key.source) else { return false };
        let count = options.len();
        options.retain(|old| {
            // Port 0 marks an option from an older version's file, which does not have all scopes.
            let is_vague = old.port == 0 && new.port != 0 && [Scope::default(), new.scope].contains(&old.scope);
            let is_sibling = old.domain == new.domain && old.boot_ms().is_some() == new.boot_ms().is_some();
            !(is_same(old) || is_sibling && is_vague)
        });
        if options.len() >= OPTIONS_PER_ADDRESS_MAX {
            let is_spare = |old: &Announcement| old.has_subject_of(&new) || new.arrival_ns - old.arrival_ns > EXPIRY_NS;
            let Some(index) = options.iter().position(is_spare) else {
                counts.count(Counter::OptionsRefused);
                return false;
            };
            options.remove(index);
        }
        let has_lapses = old.is_some_and(|old| mark_lapsed(options, &old, new.arrival_ns));
        // Copies within one round must not erase the period.
        let period_ns = old.map_or(new.period_ns, |old| (new.arrival_ns - old.arrival_ns).max(old.period_ns / 2));
        options.push(Announcement { previous, period_ns, ..new });
        let is_before_reboot = |old: Announcement| {
            let has_rebooted = |port: &Port| port.session.reboot_ns.load(Relaxed) >= old.arrival_ns;
            self.entries.get(&key).is_some_and(|entry| entry.exporter.sequences().ports.iter().any(has_rebooted))
        };
        let is_changed = has_lapses
            || options.len() != count
            || old.is_none_or(|old| old.is_lapsed || old.setting != new.setting || is_before_reboot(old));
        if is_changed {
            self.note_change(key.source);
        }
        // A device that announces a further sampler is worth waiting for again.
        if old.is_none() && matches!(new.setting, Setting::Rate(rate) if rate.known().is_some()) {
            let first = ExporterKey { source: key.source, ..ExporterKey::default() };
            for (_, entry) in self.entries.range(first..).take_while(|(other, _)| other.source == key.source) {
                entry.exporter.has_stopped_waiting.store(false, Relaxed);
            }
        }
        is_changed
    }

    /// Finds or adds the last value of one of an exporter's drop counters.
    pub(super) fn drop_counter(&mut self, key: ExporterKey, counter: DropKey) -> Option<Arc<AtomicU64>> {
        let (Entry { drops, .. }, device) = self.entries.get_mut(&key).zip(self.devices.get_mut(&key.source))?;
        if !drops.contains_key(&counter) {
            if drops.len() >= DROP_COUNTERS_PER_EXPORTER_MAX
                || device.drop_counter_count >= DROP_COUNTERS_PER_ADDRESS_MAX
            {
                return None;
            }
            device.drop_counter_count += 1;
        }
        Some(drops.entry(counter).or_default().clone())
    }
}

/// Marks the options that are no longer sent along with `repeated`, which has arrived again at `now_ns`. Exporters
/// never withdraw a sampler that was removed. Returns whether there were any.
fn mark_lapsed(options: &mut [Announcement], repeated: &Announcement, now_ns: i64) -> bool {
    let (period_ns, mut has_lapses) = (now_ns - repeated.arrival_ns, false);
    if period_ns < SECOND_NS || repeated.boot_ms().is_some() {
        return false;
    }
    for option in options.iter_mut().filter(|option| (option.domain, option.port) == (repeated.domain, repeated.port)) {
        let age_max_ns = period_ns.max(option.period_ns).saturating_mul(LAPSE_ROUNDS).max(LAPSE_MIN_NS);
        if !option.is_lapsed && option.boot_ms().is_none() && now_ns - option.arrival_ns > age_max_ns {
            (option.is_lapsed, has_lapses) = (true, true);
        }
    }
    has_lapses
}
