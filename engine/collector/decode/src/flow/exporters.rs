//! The state that a flow input's agents share: exporters, their templates and options, and data without a template.
//!
//! Agents read it through their caches. The control thread lists it, restores it and expires it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};

use eventstream_record::time::SECOND_NS;
use eventstream_record::value::Address;

use super::long_flows::LongFlows;
use super::store::Store;
use super::totals::FlowTable;
use crate::counts::{Counter, Counts, Dropped};

/// Twice the longest common interval between templates.
const HOLD_NS: i64 = 30 * 60 * SECOND_NS;

/// Runs a rare step that locks or allocates, so that the caller can exempt it from the data path's checks.
pub type ColdPath = fn(&mut dyn FnMut());

/// The limits of one flow input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowLimits {
    /// Maximum number of exporters. Each observation domain and protocol of an address counts as one.
    pub max_exporters: usize,
    /// Maximum number of templates of all exporters.
    pub max_templates: usize,
    /// Maximum size of the data that waits for templates and rates. For templates, one exporter may use a quarter of it.
    pub max_held_bytes: usize,
    /// Number of flows whose running totals are remembered, and of long flows whose last report is.
    pub max_flows: usize,
}

impl Default for FlowLimits {
    fn default() -> Self {
        Self { max_exporters: 16_384, max_templates: 65_536, max_held_bytes: 16 << 20, max_flows: 262_144 }
    }
}

/// A handle to the exporters of one flow input. Keep it across reloads.
#[derive(Clone, Debug)]
pub struct Exporters {
    store: Arc<Mutex<Store>>,
    /// Changes when something is removed, which invalidates the caches.
    pub(super) generation: Arc<AtomicU64>,
    /// The same for the paths between interfaces, which expire far more often.
    pub(super) path_generation: Arc<AtomicU64>,
    /// Changes with the names of interfaces.
    pub(super) interface_version: Arc<AtomicU64>,
    pub(super) has_egress: Arc<AtomicBool>,
    due_ns: Arc<AtomicI64>,
    cold_path: ColdPath,
}

impl Default for Exporters {
    fn default() -> Self {
        Self::new(FlowLimits::default(), |step| step())
    }
}

impl Exporters {
    /// Creates an empty set of exporters.
    pub fn new(limits: FlowLimits, cold_path: ColdPath) -> Self {
        let mut store = Store::default();
        store.set_limits(limits);
        let (has_egress, due_ns) = (store.has_egress.clone(), store.held.due_ns.clone());
        let (generation, path_generation, interface_version) = Default::default();
        Self {
            store: Arc::new(Mutex::new(store)),
            generation,
            path_generation,
            interface_version,
            has_egress,
            due_ns,
            cold_path,
        }
    }

    #[cold]
    pub(super) fn cold<T: Default>(&self, step: impl FnOnce() -> T) -> T {
        let (mut step, mut result) = (Some(step), None);
        (self.cold_path)(&mut || result = step.take().map(|step| step()));
        result.unwrap_or_default()
    }

    pub(super) fn with_store<T: Default>(&self, step: impl FnOnce(&mut Store) -> T) -> T {
        self.cold(|| step(&mut self.lock()))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `None` while another thread uses the store.
    pub(super) fn try_lock(&self) -> Option<MutexGuard<'_, Store>> {
        match self.store.try_lock() {
            Ok(store) => Some(store),
            Err(TryLockError::Poisoned(error)) => Some(error.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Changes the limits. Entries beyond them stay until the next [`expire`](Self::expire).
    pub fn set_limits(&self, limits: FlowLimits) {
        let mut store = self.lock();
        if store.limits.max_flows != limits.max_flows {
            let lost_ns = store.totals_lost_ns;
            store.flows =
                store.flows.take().map(|old| Arc::new(FlowTable::new(limits.max_flows, &old.save(), lost_ns)));
            store.long_flows = store.long_flows.take().map(|old| LongFlows::new(limits.max_flows, &old.save()));
            self.generation.fetch_add(1, Relaxed);
        }
        store.set_limits(limits);
    }

    /// Returns the sender that holds the most of each table, by the name under which its refusals are counted.
    pub fn largest_senders(&self) -> [(&'static str, Option<Address>); 3] {
        let store = self.lock();
        let has_more_ports = store.port_quota.count() > store.exporter_quota.count();
        let exporters = if has_more_ports { &store.port_quota } else { &store.exporter_quota };
        let quotas =
            [("exporters", exporters), ("templates", &store.template_quota), ("held_limit", &store.held.quota)];
        quotas.map(|(name, quota)| (name, quota.largest_sender()))
    }

    /// Returns a number that changes with the templates and options, to decide whether to save them.
    pub fn version(&self) -> u64 {
        self.lock().version
    }

    /// Returns whether [`Processor::release_overdue`](crate::Processor::release_overdue) has work at `now_ns`.
    #[inline]
    pub fn has_overdue(&self, now_ns: i64) -> bool {
        (1..=now_ns).contains(&self.due_ns.load(Relaxed))
    }

    /// Returns the arrival of the oldest flow that is waiting for its sampler's rate.
    pub fn waiting_since_ns(&self) -> Option<i64> {
        self.has_overdue(i64::MAX).then(|| self.lock().held.waiting_since_ns())?
    }

    /// Drops data that has waited too long for its template, and removes idle exporters and templates. Call it about once a minute, and
    /// add the result to the input's totals.
    #[must_use]
    pub fn expire(&self, now_ns: i64) -> Counts {
        let store = &mut *self.lock();
        let counts = store.held.drop_all(|set| now_ns - set.arrival_ns >= HOLD_NS);
        if store.expire(now_ns) {
            store.version += 1;
            self.interface_version.fetch_add(1, Relaxed);
            self.generation.fetch_add(1, Relaxed);
        }
        self.path_generation.fetch_add(1, Relaxed);
        counts
    }

    /// Drops all held data, at shutdown or when the input is removed. Add the result to the input's totals.
    #[must_use]
    pub fn drop_held(&self) -> Counts {
        let held = &mut self.lock().held;
        let mut counts = held.drop_all(|_| true);
        // Agents release these before they stop, unless a handover was planned.
        while held.pop_overdue(i64::MAX).is_some() {
            counts.count(Counter::Released);
            counts.count_dropped(Dropped::NoTemplate);
        }
        counts
    }
}
