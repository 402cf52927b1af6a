//! Feeds the flushes of statsd inputs to the series that `/metrics/statsd` serves.
//!
//! - **Threads**: the `summaries` thread updates the series, and scrapes copy them. Reports read only the counts, so
//!   they never wait for a flush.
//! - **Overload**: series beyond an input's limit are left out and counted. Their rows are published all the same.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use eventstream_config::{Config, Input};
use eventstream_decode::{Merger, SeriesUpdate, Spec};
use eventstream_exporter::{Exporter, Options, Outcome, Registry, SavedSeries, Snapshot};
use eventstream_metrics::ExportedSeries;
use eventstream_record::{Row, Window};
use eventstream_text::throttle::Throttle;

use super::{DecodingHub, DecodingState, InputDecoder, lock, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";
/// Under a memory limit, the series of all inputs take at most one part in this many of it.
const MEMORY_SHARE: u64 = 16;
/// Number of series that a restart passes on even if the page has never been read.
const UNREAD_SERIES_MAX: usize = 10_000;

/// The series of all inputs.
#[derive(Default)]
pub(super) struct StatsdPage {
    registry: Mutex<Registry>,
    is_scraped: AtomicBool,
    /// The page's share of the memory limit, and whether the engine has users.
    settings: OnceLock<(usize, bool)>,
}

/// One input's share of the page.
#[derive(Default)]
pub(super) struct InputExport {
    /// The input's number in the registry, which is its index among the hub's inputs.
    owner: usize,
    /// The current settings, or `None` if the input is not on the page.
    options: Mutex<Option<Options>>,
    exporter: Mutex<Option<Exporter>>,
    counts: Mutex<ExportedSeries>,
    warnings: Throttle<60>,
}

impl std::fmt::Debug for InputExport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InputExport").field("owner", &self.owner).finish_non_exhaustive()
    }
}

impl InputExport {
    pub fn new(owner: usize) -> Self {
        Self { owner, ..Self::default() }
    }

    /// Applies the settings from the next flush or scrape on.
    pub fn configure(&self, input: &Input, spec: &Spec) {
        let settings = input.decoding.as_ref().map(|decoding| &decoding.prometheus);
        let settings = settings.filter(|settings| spec.decoder.properties().has_series && settings.max_series > 0);
        let topic = spec.topic.replace("{port}", &spec.port.to_string()).replace("{input}", &spec.name);
        *lock(&self.options) = settings.map(|it| Options { scope: Some(topic.into()), ..it.options(spec.flush) });
    }

    pub fn counts(&self) -> Option<ExportedSeries> {
        lock(&self.options).is_some().then(|| lock(&self.counts).clone())
    }
}

impl DecodingState {
    fn is_on_page(&self) -> bool {
        self.is_configured() && lock(&self.export.options).is_some()
    }
}

impl DecodingHub {
    /// Applies the settings that a reload cannot change.
    pub fn configure(&self, config: &Config) {
        self.outbox.fit_memory_limit(config);
        let page_bytes = config.share_of_limit(MEMORY_SHARE, u64::MAX) as usize;
        self.statsd_page.settings.get_or_init(|| (page_bytes, config.access.is_on()));
    }

    fn listed_inputs(&self) -> Vec<Arc<DecodingState>> {
        let inputs = lock(&self.inputs).clone();
        inputs.into_iter().filter(|state| state.is_on_page()).collect()
    }

    /// Returns an input's exporter, after applying any new settings to its series.
    fn exporter<'a>(&self, export: &'a InputExport) -> MutexGuard<'a, Option<Exporter>> {
        let (page_bytes, has_users) = self.statsd_page.settings.get().copied().unwrap_or((usize::MAX, false));
        let max_bytes = (page_bytes < usize::MAX).then(|| page_bytes / self.listed_inputs().len().max(1));
        let mut exporter = lock(&export.exporter);
        let options = lock(&export.options).clone();
        let options = options.map(|own| Options { max_bytes, scope: own.scope.filter(|_| has_users), ..own });
        if exporter.as_ref().map(Exporter::options) != options.as_ref() {
            let old = std::mem::replace(&mut *exporter, options.map(|options| Exporter::new(export.owner, options)));
            if let Some(new) = &mut *exporter {
                let has_changed = old.is_some_and(|old| old.options().mapping != new.options().mapping);
                new.adopt(&mut lock(&self.statsd_page.registry), has_changed);
            }
        }
        exporter
    }

    /// Passes the rows of a statsd flush to `publish`, and adds its series to the page.
    pub(super) fn flush_series(
        &self,
        input: &InputDecoder,
        merger: &mut Merger,
        (window, is_last): (Window, bool),
        publish: &mut dyn FnMut(Row),
    ) {
        let export = &input.state.export;
        let mut exporter = self.exporter(export);
        let Some(exporter) = &mut *exporter else { return merger.flush(window, is_last, &mut |_| {}, publish) };
        let mut registry = lock(&self.statsd_page.registry);
        if registry.series_count(export.owner) >= exporter.options().max_series {
            registry.expire(unix_now_ns(), |_| true);
        }
        let (now_ns, mut outcomes, mut example) = (unix_now_ns(), [0; Outcome::NAMES.len()], None);
        let mut observe = |update: SeriesUpdate<'_>| {
            let outcome = exporter.update(&mut registry, update, now_ns);
            outcomes[outcome as usize] += 1;
            if !matches!(outcome, Outcome::Exported | Outcome::Dropped) {
                example.get_or_insert_with(|| (update.name.to_owned(), Outcome::NAMES[outcome as usize]));
            }
        };
        merger.flush(window, is_last, &mut observe, publish);
        let evicted_count = exporter.evict(&mut registry, now_ns);
        let mut counts = lock(&export.counts);
        counts.series = registry.series_count(export.owner) as u64;
        counts.is_scraped = self.is_scraped();
        for (name, count) in Outcome::NAMES.into_iter().zip(outcomes) {
            *counts.updates.entry(name.to_owned()).or_default() += count;
        }
        outcomes[Outcome::Limit as usize] += evicted_count;
        if outcomes[Outcome::Limit as usize] > 0 {
            input.state.set_largest_sender("limit", registry.largest_sender(export.owner));
        }
        let omitted = Outcome::NAMES.into_iter().zip(outcomes).skip(Outcome::Conflict as usize);
        counts.last_omitted =
            omitted.filter(|(_, count)| *count > 0).map(|(name, count)| (name.into(), count)).collect();
        if let Some((name, reason)) = example.filter(|_| counts.is_scraped)
            && export.warnings.allows()
        {
            let input = &input.plan.spec().name;
            tracing::warn!(target: LOG_TARGET, %input, ?name, reason, "left a series out of /metrics/statsd");
        }
    }

    /// Removes the expired series, and those of inputs that are no longer on the page.
    pub(super) fn expire_series(&self) {
        let inputs = lock(&self.inputs).clone();
        let listed = Vec::from_iter(inputs.iter().map(|state| state.is_on_page()));
        let mut registry = lock(&self.statsd_page.registry);
        registry.expire(unix_now_ns(), |owner| listed.get(owner).is_none_or(|is_listed| *is_listed));
        for export in inputs.iter().map(|state| &state.export) {
            lock(&export.counts).series = registry.series_count(export.owner) as u64;
        }
    }

    /// Returns the series for a scrape.
    pub fn statsd_snapshot(&self) -> Snapshot {
        // Relaxed: the flag publishes no other data.
        self.statsd_page.is_scraped.store(true, Ordering::Relaxed);
        self.listed_inputs().iter().for_each(|state| drop(self.exporter(&state.export)));
        lock(&self.statsd_page.registry).snapshot(unix_now_ns())
    }

    /// Returns whether the page has been read, in this run or in one that it continues.
    pub(super) fn is_scraped(&self) -> bool {
        self.statsd_page.is_scraped.load(Ordering::Relaxed)
    }

    /// Returns an input's series for the next run. Many series delay a restart, which only a reader of the page justifies.
    pub(super) fn save_series(&self, state: &DecodingState) -> Vec<SavedSeries> {
        let (registry, owner) = (lock(&self.statsd_page.registry), state.export.owner);
        let is_wanted = self.is_scraped() || registry.series_count(owner) <= UNREAD_SERIES_MAX;
        if is_wanted { registry.save(owner) } else { Vec::new() }
    }

    pub(super) fn restore_series(&self, state: &DecodingState, saved: Vec<SavedSeries>, was_scraped: bool) {
        self.statsd_page.is_scraped.fetch_or(was_scraped, Ordering::Relaxed);
        // The next flush or scrape checks the series against the mapping, so that a restart does not wait for it.
        let (mut exporter, mut registry) = (lock(&state.export.exporter), lock(&self.statsd_page.registry));
        *exporter = None;
        registry.restore(state.export.owner, saved);
        lock(&state.export.counts).series = registry.series_count(state.export.owner) as u64;
    }
}
