//! One agent's copy of the exporters that it has seen. A hit takes no lock, and a miss goes through the cold path.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use foldhash::HashMap;

use super::exporters::{Exporter, Exporters, HeldSet, OptionInfo, OptionKey, SharedTemplate, Store};
use super::layout::{Element, Layout, Slot, View};
use super::template::FIELDS_MAX;
use super::{ExporterKey, Header, Template};
use crate::counts::Counts;
use crate::time::SECOND_NS;

pub(super) struct Cache {
    shared: Exporters,
    generation: u64,
    indices: HashMap<ExporterKey, usize>,
    pub(super) exporters: Vec<CachedExporter>,
    pub(super) elements: Vec<Element>,
    /// The template that is being read.
    pub(super) incoming: Template,
}

pub(super) struct CachedExporter {
    key: ExporterKey,
    pub(super) shared: Arc<Exporter>,
    /// The id of each template, with its index in `templates`. Ordered by id.
    ids: Vec<(u16, usize)>,
    pub(super) templates: Vec<(Arc<SharedTemplate>, Layout)>,
    options_version: u64,
    options: Vec<OptionInfo>,
    /// The rate for records that match no sampler or interface. 0 if it is unknown.
    general_rate: u64,
    has_specific_rates: bool,
    pub(super) boot_ms: Option<u64>,
}

impl Exporters {
    #[cold]
    fn with_store(&self, step: impl FnOnce(&mut Store)) {
        let mut step = Some(step);
        (self.cold_path)(&mut || step.take().into_iter().for_each(|step| step(&mut self.lock())));
    }
}

impl Cache {
    pub(super) fn new(shared: Exporters, elements: Vec<Element>) -> Self {
        let incoming = Template { fields: Vec::with_capacity(FIELDS_MAX + 1), ..Template::default() };
        Self { shared, generation: 0, indices: HashMap::default(), exporters: Vec::new(), elements, incoming }
    }

    /// Empties the cache if something has expired. Indices into it become invalid.
    pub(super) fn revalidate(&mut self) {
        let generation = self.shared.generation.load(Relaxed);
        if generation != self.generation {
            self.generation = generation;
            self.cold(|cache| {
                cache.indices.clear();
                cache.exporters.clear();
            });
        }
    }

    #[cold]
    pub(super) fn cold(&mut self, mut step: impl FnMut(&mut Self)) {
        (self.shared.cold_path)(&mut || step(self));
    }

    /// Counts a datagram, and returns the index of its exporter.
    pub(super) fn visit(&mut self, key: ExporterKey, now_ns: i64, counts: &mut Counts) -> Option<usize> {
        let mut index = self.indices.get(&key).copied();
        if index.is_none() {
            self.shared.with_store(|store| {
                let Some(shared) = store.exporter(key, now_ns, counts) else { return };
                index = Some(self.exporters.len());
                self.indices.insert(key, self.exporters.len());
                self.exporters.push(CachedExporter::new(key, shared));
            });
        }
        let shared = &self.exporters[index?].shared;
        shared.datagrams.fetch_add(1, Relaxed);
        shared.last_seen_ns.store(now_ns, Relaxed);
        index
    }

    /// Stores the incoming template, and adds the sets that were waiting for it to `released`.
    pub(super) fn define(&mut self, index: usize, now_ns: i64, released: &mut Vec<HeldSet>, counts: &mut Counts) {
        let (exporter, template) = (&mut self.exporters[index], &self.incoming);
        if exporter.find(template.id, now_ns).is_none_or(|known| exporter.templates[known].0.template != *template) {
            self.shared.with_store(|store| {
                let sets = store.define(exporter.key, template, now_ns, counts);
                released.splice(..0, sets.into_iter().rev());
                exporter.load(store, template.id, &self.elements);
            });
        }
    }

    /// Returns the index of a template. If there is none, it holds `set` under the same lock, so that no other agent
    /// can define the template in between.
    pub(super) fn template(
        &mut self,
        index: usize,
        id: u16,
        now_ns: i64,
        set: Option<(Header, &[u8])>,
        counts: &mut Counts,
    ) -> Option<usize> {
        let exporter = &mut self.exporters[index];
        let mut found = exporter.find(id, now_ns);
        if found.is_none() || exporter.shared.options_version.load(Relaxed) != exporter.options_version {
            self.shared.with_store(|store| {
                found = found.or_else(|| exporter.load(store, id, &self.elements));
                exporter.load_options(store);
                if let (None, Some((header, bytes))) = (found, set) {
                    store.hold(header, id, bytes, now_ns, counts);
                }
            });
        }
        found
    }

    pub(super) fn set_option(&self, index: usize, option: OptionInfo, counts: &mut Counts) {
        let exporter = &self.exporters[index];
        let is_current = exporter.shared.options_version.load(Relaxed) == exporter.options_version;
        if !is_current || exporter.option(option.key) != Some(option) {
            self.shared.with_store(|store| store.set_option(exporter.key.source, option, counts));
        }
    }
}

impl CachedExporter {
    fn new(key: ExporterKey, shared: Arc<Exporter>) -> Self {
        let (ids, templates, options) = Default::default();
        Self {
            key,
            shared,
            ids,
            templates,
            options_version: 0,
            options,
            general_rate: 0,
            has_specific_rates: false,
            boot_ms: None,
        }
    }

    fn find(&self, id: u16, now_ns: i64) -> Option<usize> {
        let index = self.ids[self.ids.binary_search_by_key(&id, |entry| entry.0).ok()?].1;
        let shared = &self.templates[index].0;
        // Rare writes keep the cache line shared between agents.
        if now_ns - shared.last_used_ns.load(Relaxed) > 60 * SECOND_NS {
            shared.last_used_ns.store(now_ns, Relaxed);
        }
        (!shared.is_replaced.load(Relaxed)).then_some(index)
    }

    fn load(&mut self, store: &Store, id: u16, elements: &[Element]) -> Option<usize> {
        let shared = store.template(self.key, id)?;
        let layout = Layout::new(&shared.template, self.key.format, elements);
        // Reusing the entries of replaced templates keeps the cache as small as the store.
        let stale = self.templates.iter().position(|(old, _)| old.template.id == id);
        let stale = stale.or_else(|| self.templates.iter().position(|(old, _)| old.is_replaced.load(Relaxed)));
        let index = stale.unwrap_or(self.templates.len());
        self.templates.splice(index..index + usize::from(stale.is_some()), [(shared, layout)]);
        self.ids.retain(|entry| entry.1 != index);
        self.ids.insert(self.ids.partition_point(|entry| entry.0 < id), (id, index));
        Some(index)
    }

    fn load_options(&mut self, store: &Store) {
        self.options_version = self.shared.options_version.load(Relaxed);
        store.options(self.key.source).clone_into(&mut self.options);
        self.boot_ms = self.option(OptionKey::BootTime).map(|option| option.value);
        let rates = self.options.iter().filter(|option| option.key != OptionKey::BootTime);
        self.has_specific_rates = rates.clone().any(|option| option.key != OptionKey::SamplingRate);
        // If all samplers agree, their rate also applies to records that name none.
        let common = rates.map(|option| option.value).reduce(|a, b| if a == b { a } else { 0 });
        self.general_rate = self.option(OptionKey::SamplingRate).map(|option| option.value).or(common).unwrap_or(0);
    }

    /// Returns an option of this domain, or else of another domain at the same address.
    fn option(&self, key: OptionKey) -> Option<OptionInfo> {
        let own = self.options.binary_search_by_key(&(key, self.key.domain), |option| (option.key, option.domain));
        let index = own.unwrap_or_else(|_| self.options.partition_point(|option| option.key < key));
        self.options.get(index).filter(|option| option.key == key).copied()
    }

    /// Returns the rate that the options give for a record, or 0.
    #[inline(always)]
    pub(super) fn sampling_rate(&self, view: View<'_>) -> u64 {
        if !self.has_specific_rates {
            return self.general_rate;
        }
        let sampler = view.number(Slot::Sampler).and_then(|id| self.option(OptionKey::Sampler(id)));
        let option = sampler.or_else(|| self.option(OptionKey::Interface(view.number(Slot::InIf)?)));
        option.map_or(self.general_rate, |option| option.value)
    }
}
