//! Snapshots of a flow input's state, for reports and for the next run.
//!
//! The state files of older versions have neither ports nor most scopes. They are restored under port 0, which every
//! port may use.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::amount::Rate;
use serde::{Deserialize, Serialize};

use super::drops::{DROP_KINDS, DropKey};
use super::held::HeldSet;
use super::interfaces::Interface;
use super::monitors::{Monitor, by_path};
use super::options::{Announcement, IN_IF, SAMPLER, Scope, Setting};
use super::sequence::{Message, Numbering, Port};
use super::session::Clock;
use super::sets::SAMPLER_WAIT_NS;
use super::store::{Entry, Exporter, SharedTemplate, Store};
use super::totals::{FlowTable, SavedFlow};
use super::{ExporterKey, Exporters, FlowFormat, Header, Origin, Template};
use crate::counts::{Counter, Counts};

/// Marks [`SavedSequence::state`] as set.
const KNOWN: u64 = 1 << 63;

/// The subject of a value from an options record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OptionKey {
    /// The sampling rate of the whole domain.
    SamplingRate,
    /// The sampling rate of a sampler or selector.
    Sampler(u64),
    /// The sampling rate of an input interface.
    Interface(u64),
    /// The time at which the uptime started, in milliseconds since the Unix epoch.
    BootTime,
}

/// A value from an options record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionInfo {
    /// The subject of the value.
    pub key: OptionKey,
    /// The observation domain that reported it.
    pub domain: u32,
    /// The value.
    pub value: u64,
}

/// A snapshot of one exporter, for listing it and for restoring it after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExporterInfo {
    /// The sender's address.
    pub source: IpAddr,
    /// The agent address for sFlow, otherwise the sender's address.
    pub agent: IpAddr,
    /// The protocol.
    pub format: FlowFormat,
    /// The observation domain, source id, engine or sub-agent.
    pub domain: u32,
    /// Arrival of the last datagram, in nanoseconds since the Unix epoch.
    #[serde(default)]
    pub last_seen_ns: i64,
    /// Datagrams received.
    #[serde(default)]
    pub datagrams: u64,
    /// Missing sequence numbers: records for NetFlow v5 and IPFIX, datagrams for NetFlow v9 and sFlow. It decreases
    /// when a datagram arrives late.
    #[serde(default)]
    pub lost: u64,
    /// Whether `lost` omits the engine's downtime, because a crash has lost the sequence numbers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_loss_incomplete: bool,
    /// Number of times that the sequence restarted.
    #[serde(default)]
    pub restarts: u64,
    /// The drops that the exporter has reported about itself, by kind.
    #[serde(default)]
    pub dropped: BTreeMap<String, u64>,
    /// Whether flows have stopped waiting for their samplers' rates.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_stopped_waiting: bool,
    /// Sets that are waiting for a template.
    #[serde(default)]
    pub held_sets: usize,
    /// The newest template with each id, in order.
    #[serde(default)]
    pub templates: Vec<Template>,
    /// Sampling rates and boot time.
    #[serde(default)]
    pub options: Vec<OptionInfo>,
    by_port: Option<ByPort>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    interfaces: Vec<Interface>,
    /// The form of `paths` in older files. It is only read.
    #[serde(default, skip_serializing)]
    monitors: Vec<Monitor<u32>>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    paths: Vec<Monitor<[u32; 2]>>,
}

/// A set that is waiting for its template or its sampling rate, in the form in which it passes to the next run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeldData {
    source: IpAddr,
    agent: IpAddr,
    format: FlowFormat,
    domain: u32,
    #[serde(default)]
    port: u16,
    #[serde(default)]
    sequence: u32,
    export_ms: i64,
    uptime_ms: Option<u32>,
    #[serde(default)]
    shift_ns: i64,
    template_id: u16,
    /// Set if the exporter has replaced the set's template since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    template: Option<Template>,
    arrival_ns: i64,
    bytes: Vec<u8>,
}

/// An exporter's next sequence number, in the form in which it passes to the next run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SavedSequence {
    source: IpAddr,
    agent: IpAddr,
    format: FlowFormat,
    domain: u32,
    /// The size of the last message above the expected number, and whether numbers are inclusive. Older files
    /// have it instead of `ports`, so it is only read.
    #[serde(default, skip_serializing)]
    state: (u64, bool),
    #[serde(default)]
    ports: Vec<(SavedPort, Message, Numbering)>,
    #[serde(default)]
    drops: Vec<(DropKey, u64)>,
}

/// The state that older versions do not have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ByPort {
    ports: Vec<SavedPort>,
    /// Ordered from old to new.
    templates: Vec<SavedTemplate>,
    options: Vec<Announcement>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SavedPort {
    port: u16,
    first_port: u16,
    reboot_ns: i64,
    clock: Clock,
    #[serde(skip_serializing_if = "Option::is_none")]
    clock_offset_ns: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SavedTemplate {
    id: u16,
    port: u16,
    announced_ns: i64,
    export_ms: i64,
    /// Set if the template differs from the one in [`ExporterInfo::templates`].
    #[serde(skip_serializing_if = "Option::is_none")]
    template: Option<Template>,
}

impl SavedPort {
    fn new(Port { session, .. }: &Port) -> Self {
        let (first_port, reboot_ns) = (session.first_port.load(Relaxed), session.reboot_ns.load(Relaxed));
        Self {
            port: session.port,
            first_port,
            reboot_ns,
            clock: session.clock(),
            clock_offset_ns: session.clock_offset.get(),
        }
    }
}

impl OptionInfo {
    fn new(option: &Announcement) -> Option<Self> {
        let key =
            option.scope.get(SAMPLER).map(OptionKey::Sampler).or(option.scope.get(IN_IF).map(OptionKey::Interface));
        let (key, value) = match option.setting {
            Setting::Rate(rate) => (key.unwrap_or(OptionKey::SamplingRate), rate.rounded()?),
            Setting::BootTime(boot_ms) => (OptionKey::BootTime, boot_ms),
            Setting::Selectors(_) => return None,
        };
        Some(Self { key, domain: option.domain, value })
    }

    fn announcement(&self, arrival_ns: i64) -> Announcement {
        let (rate, scope) = (Setting::Rate(Rate::whole(self.value)), Scope::default());
        let (setting, scope) = match self.key {
            OptionKey::SamplingRate => (rate, scope),
            OptionKey::Sampler(id) => (rate, scope.with(SAMPLER, id)),
            OptionKey::Interface(index) => (rate, scope.with(IN_IF, index)),
            OptionKey::BootTime => (Setting::BootTime(self.value), scope),
        };
        Announcement::new(setting, scope, self.domain, 0, 0, arrival_ns)
    }
}

impl ExporterInfo {
    fn with_counters(key: ExporterKey, exporter: &Exporter) -> Self {
        let dropped = DROP_KINDS.iter().zip(&exporter.dropped).map(|(kind, count)| (kind.0, count.load(Relaxed)));
        // Every sFlow sample reports drops, so there a zero is a measurement.
        let dropped =
            dropped.filter(|&(kind, count)| count > 0 || (key.format, kind) == (FlowFormat::Sflow5, DROP_KINDS[0].0));
        let sequences = exporter.sequences();
        Self {
            source: key.source.ip(),
            agent: key.agent.ip(),
            format: key.format,
            domain: key.domain,
            last_seen_ns: exporter.last_seen_ns.load(Relaxed),
            datagrams: exporter.datagrams.load(Relaxed),
            lost: sequences.lost,
            is_loss_incomplete: false,
            restarts: sequences.restarts,
            dropped: dropped.map(|(kind, count)| (kind.to_owned(), count)).collect(),
            has_stopped_waiting: exporter.has_stopped_waiting.load(Relaxed),
            held_sets: 0,
            templates: Vec::new(),
            options: Vec::new(),
            by_port: None,
            interfaces: Vec::new(),
            monitors: Vec::new(),
            paths: Vec::new(),
        }
    }

    /// Returns whether the next run needs anything of this exporter.
    pub fn is_worth_saving(&self) -> bool {
        let mut ports = self.by_port.iter().flat_map(|by_port| &by_port.ports);
        let has_monitors = !self.paths.is_empty() || !self.monitors.is_empty();
        !self.templates.is_empty() || has_monitors || ports.any(|port| port.clock_offset_ns.is_some())
    }

    /// Returns the templates that differ from those in `templates`, each with the source port that uses it.
    pub fn other_templates(&self) -> impl Iterator<Item = (u16, &Template)> {
        let saved = self.by_port.iter().flat_map(|by_port| &by_port.templates);
        saved.filter_map(|saved| Some((saved.port, saved.template.as_ref()?)))
    }

    fn without_ports(&self) -> ByPort {
        let announced_ns = self.last_seen_ns;
        let template = |one: &Template| SavedTemplate { id: one.id, announced_ns, ..SavedTemplate::default() };
        let options = self.options.iter().map(|option| option.announcement(announced_ns)).collect();
        ByPort { ports: Vec::new(), templates: self.templates.iter().map(template).collect(), options }
    }
}

impl Exporters {
    /// Returns all exporters, ordered by address. It locks once per exporter, so that agents never wait long.
    pub fn list(&self) -> Vec<ExporterInfo> {
        let keys: Vec<_> = self.lock().entries.keys().copied().collect();
        keys.into_iter().filter_map(|key| self.lock().info(key)).collect()
    }

    /// Returns the counters of the exporters that have lost or dropped data. It omits templates, options and held
    /// sets, so it costs far less than [`list`](Self::list).
    pub fn losses(&self) -> Vec<ExporterInfo> {
        let all: Vec<_> = self.lock().entries.iter().map(|(key, entry)| (*key, entry.exporter.clone())).collect();
        let counters = all.into_iter().map(|(key, exporter)| ExporterInfo::with_counters(key, &exporter));
        counters.filter(|info| info.lost > 0 || info.dropped.values().any(|count| *count > 0)).collect()
    }

    /// Restores the templates and options of a saved [`list`](Self::list). Call it before any agent starts. Returns the
    /// counts of the entries that exceeded a limit.
    pub fn restore(&self, saved: &[ExporterInfo], now_ns: i64) -> Counts {
        let (mut store, mut counts) = (self.lock(), Counts::default());
        for info in saved.iter().filter(|info| info.is_worth_saving()) {
            let (source, agent) = (info.source.into(), info.agent.into());
            let key = ExporterKey { source, agent, format: info.format, domain: info.domain };
            if store.exporter(key, now_ns, &mut counts).is_none() {
                continue;
            }
            store.has_restored_templates = true;
            let paths = if info.paths.is_empty() { &info.monitors.iter().map(by_path).collect() } else { &info.paths };
            store.restore_monitors(source, paths, now_ns, &mut counts);
            let ByPort { ports, templates, options } = info.by_port.clone().unwrap_or_else(|| info.without_ports());
            ports.into_iter().for_each(|port| store.restore_port(key, port, None));
            for SavedTemplate { id, port, announced_ns, export_ms, template } in templates {
                if let Some(template) = template.as_ref().or_else(|| info.templates.iter().find(|one| one.id == id)) {
                    let clock = Clock { arrival_ns: announced_ns, export_ms, ..Clock::default() };
                    store.replace(Origin { key, port }, template, clock, &mut counts);
                }
            }
            store.entries[&key].templates.values().for_each(|shared| shared.last_used_ns.store(now_ns, Relaxed));
            options.into_iter().for_each(|option| _ = store.announce(key, option, &mut counts));
            store.entries[&key].exporter.has_stopped_waiting.store(info.has_stopped_waiting, Relaxed);
            info.interfaces.iter().for_each(|one| self.describe(&mut store, source, one.clone(), &mut counts));
        }
        counts
    }

    /// Returns each exporter's sequence numbers and drop counters.
    pub fn sequences(&self) -> Vec<SavedSequence> {
        let save = |(&ExporterKey { source, agent, format, domain }, entry): (&ExporterKey, &Entry)| {
            let save = |port: &Port| Some((SavedPort::new(port), port.position()?, port.numbering));
            let ports: Vec<_> = entry.exporter.sequences().ports.iter().filter_map(save).collect();
            let drops = entry.drops.iter().map(|(key, last)| (*key, last.load(Relaxed))).collect();
            let (source, agent) = (source.ip(), agent.ip());
            SavedSequence { source, agent, format, domain, state: Default::default(), ports, drops }
        };
        self.lock().entries.iter().map(save).collect()
    }

    /// Continues the sequences of the previous run, so that numbers that neither run received count as lost.
    pub fn restore_sequences(&self, saved: &[SavedSequence], now_ns: i64) {
        let mut store = self.lock();
        for &SavedSequence { source, agent, format, domain, state: (state, is_inclusive), ref ports, ref drops } in
            saved
        {
            let key = ExporterKey { source: source.into(), agent: agent.into(), format, domain };
            store.exporter(key, now_ns, &mut Counts::default());
            ports.iter().for_each(|&(port, last, numbering)| store.restore_port(key, port, Some((last, numbering))));
            if ports.is_empty() && state & KNOWN != 0 {
                let last = Message { number: state as u32, count: Some(0), option_count: 0 };
                store.restore_port(key, SavedPort::default(), Some((last, Numbering::new(is_inclusive))));
            }
            for &(counter, value) in drops {
                store.drop_counter(key, counter).into_iter().for_each(|last| last.store(value, Relaxed));
            }
        }
    }

    /// Returns the counters of the unfinished flows whose later records repeat them.
    pub fn flows(&self) -> Vec<SavedFlow> {
        let table = self.lock().flows.clone();
        table.map(|table| table.save()).unwrap_or_default()
    }

    /// Returns the time until which earlier runs may have counted totals that [`flows`](Self::flows) lacks.
    pub fn totals_lost_ns(&self) -> Option<i64> {
        self.lock().totals_lost_ns
    }

    /// Returns the Unix time in seconds at which [`flows`](Self::flows) has last changed, or 0 if not in this run.
    /// Returns `None` if there are no running totals.
    pub fn totals_changed_seconds(&self) -> Option<i64> {
        Some(self.lock().flows.as_ref()?.reported_seconds.load(Relaxed))
    }

    /// Continues the flows that the previous run has passed on. Call it before any agent starts.
    pub fn restore_flows(&self, saved: &[SavedFlow], lost_ns: Option<i64>) {
        self.recover_flows(saved, lost_ns);
        self.lock().has_restored_flows = true;
    }

    /// Like [`restore_flows`](Self::restore_flows), if the previous run has passed nothing on.
    pub fn recover_flows(&self, saved: &[SavedFlow], lost_ns: Option<i64>) {
        let mut store = self.lock();
        store.totals_lost_ns = lost_ns;
        store.flows = (!saved.is_empty()).then(|| Arc::new(FlowTable::new(store.limits.max_flows, saved, lost_ns)));
    }

    /// Returns whether the previous run has passed on its flows.
    pub fn has_restored_flows(&self) -> bool {
        self.lock().has_restored_flows
    }

    /// Returns a copy of the sets that are waiting for a template or a sampling rate.
    pub fn held(&self) -> Vec<HeldData> {
        let store = self.lock();
        let copy = |&HeldSet { header, template_id, ref template, arrival_ns, ref bytes }: &HeldSet| {
            let Header { key, port, sequence, export_ms, uptime_ms, shift_ns, .. } = header;
            let ExporterKey { source, agent, format, domain } = key;
            let (source, agent, bytes) = (source.ip(), agent.ip(), bytes.clone());
            let current = store.entries.get(&key).and_then(|entry| entry.template(port, template_id));
            let replaced = template.as_ref().filter(|own| current.is_none_or(|it| it.template != own.template));
            HeldData {
                source,
                agent,
                format,
                domain,
                port,
                sequence,
                export_ms,
                uptime_ms,
                shift_ns,
                template_id,
                template: replaced.map(|shared| shared.template.clone()),
                arrival_ns,
                bytes,
            }
        };
        store.held.all().map(copy).collect()
    }

    /// Holds the sets that were waiting in the previous run. Add the result to the input's totals.
    #[must_use]
    pub fn restore_held(&self, held: &[HeldData]) -> Counts {
        let (store, mut counts) = (&mut *self.lock(), Counts::default());
        for set in held {
            let HeldData { format, domain, port, sequence, export_ms, uptime_ms, template_id, arrival_ns, .. } = *set;
            let key = ExporterKey { source: set.source.into(), agent: set.agent.into(), format, domain };
            let shift_ns = set.shift_ns;
            let header = Header { key, port, sequence, export_ms, uptime_ms, arrival_ns, shift_ns, lost_share: 0.0 };
            let bytes_max = store.exporter(key, arrival_ns, &mut counts).map_or(0, |_| store.limits.max_held_bytes);
            // A set whose template is known was waiting for its sampling rate.
            let template = match set.template.clone() {
                Some(template) => Some(Arc::new(SharedTemplate { template, port, ..SharedTemplate::default() })),
                None => store.entries.get(&key).and_then(|entry| entry.template(port, template_id)).cloned(),
            };
            let set = HeldSet { header, template_id, template, arrival_ns, bytes: set.bytes.clone() };
            if set.template.is_none() {
                store.held.hold(set, bytes_max, &mut counts);
                continue;
            }
            counts.count(Counter::Decoded);
            counts.count(Counter::Held);
            // An agent then decides whether it waits longer.
            store.held.insert_delayed(set, arrival_ns.saturating_add(SAMPLER_WAIT_NS));
        }
        counts
    }
}

impl Store {
    /// Restores a port. Only a run that stopped in order has saved its position, and that state is the newer one.
    fn restore_port(&mut self, key: ExporterKey, saved: SavedPort, position: Option<(Message, Numbering)>) {
        let Some(exporter) = self.entries.get(&key).map(|entry| entry.exporter.clone()) else { return };
        let mut sequences = exporter.sequences();
        let index = self.port(&mut sequences, Origin { key, port: saved.port }, saved.clock, &mut Counts::default());
        let port = &mut sequences.ports[index];
        if port.position().is_none() {
            port.session.set_clock(saved.clock);
            port.session.clock_offset.set(saved.clock_offset_ns);
            port.session.first_port.store(saved.first_port, Relaxed);
            port.session.reboot_ns.store(saved.reboot_ns, Relaxed);
        }
        if let Some((last, numbering)) = position {
            (port.numbering, port.is_restored) = (numbering, true);
            port.set_position(last);
        }
    }

    fn info(&self, key: ExporterKey) -> Option<ExporterInfo> {
        let Entry { exporter, templates, .. } = self.entries.get(&key)?;
        let mut templates = Vec::from_iter(templates.values().map(Arc::as_ref));
        templates.sort_by_key(|shared| shared.serial);
        let newest = BTreeMap::from_iter(templates.iter().map(|shared| (shared.template.id, &shared.template)));
        let save = |SharedTemplate { template, port, announced_ns, export_ms, .. }: &SharedTemplate| SavedTemplate {
            id: template.id,
            port: *port,
            announced_ns: announced_ns.load(Relaxed),
            export_ms: export_ms.load(Relaxed),
            template: (newest[&template.id] != template).then(|| template.clone()),
        };
        let options = self.devices.get(&key.source)?.options.iter().filter(|option| option.domain == key.domain);
        let plain = BTreeMap::from_iter(options.clone().filter_map(OptionInfo::new).map(|option| (option.key, option)));
        let interfaces =
            self.devices.get(&key.source)?.interfaces.values().flatten().filter(|one| one.domain == key.domain);
        let counters = ExporterInfo::with_counters(key, exporter);
        let sequences = exporter.sequences();
        Some(ExporterInfo {
            held_sets: self.held.count(key),
            is_loss_incomplete: self.has_restored_templates && !self.has_restored_flows,
            templates: newest.values().copied().cloned().collect(),
            options: plain.into_values().collect(),
            interfaces: interfaces.map(|one| Interface::clone(one)).collect(),
            paths: self.saved_monitors(key),
            by_port: Some(ByPort {
                ports: sequences.ports.iter().map(SavedPort::new).collect(),
                templates: templates.iter().copied().map(save).collect(),
                options: options.copied().collect(),
            }),
            ..counters
        })
    }
}
