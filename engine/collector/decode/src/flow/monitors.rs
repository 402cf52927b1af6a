//! Learns in which directions each interface of a router is monitored, from the records that it exports.
//!
//! A router is a sender and an `exporter`, with all of its domains, because a packet can leave by another line card.
//!
//! A copy that arrives before its interface's first own record cannot be recognized. The bytes of such records are
//! remembered for one to two minutes, so that the originals can report how much may have counted twice.
//!
//! - **Threads**: agents share each [`Monitor`], and write to an active one at most twice a minute. Its next record
//!   repairs a lost update. They lock the store only for a new interface, and when a monitor starts or stops.
//! - **Overload**: an interface beyond the limit has no copies, and its records count as `OptionsRefused`.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use eventstream_record::time::SECOND_NS;
use eventstream_record::value::Address;
use foldhash::HashMap;

use super::store::Store;
use super::{ExporterKey, Exporters};
use crate::counts::{Counter, Counts};

const MINUTE_NS: i64 = 60 * SECOND_NS;
/// Time without records after which a monitor has stopped. It exceeds the longest common active timeout.
const SILENT_MINUTES_MAX: i64 = 35;
/// The same for minutes in which other interfaces have reported traffic that it should have seen.
const CREDIT_MINUTES: i64 = 10;

/// An exporter, the index of an interface, and whether the direction is egress.
pub(super) type MonitorKey<A = Address> = (A, u32, bool);

/// One direction of one interface.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    /// The minute of its own last record.
    reported_minute: AtomicI64,
    /// The minute of the last record about its traffic, from any interface.
    used_minute: AtomicI64,
    /// The rest of [`CREDIT_MINUTES`]. 0 if the direction is not monitored.
    credit: AtomicI64,
    /// The traffic that other interfaces reported while it was inactive, in `used_minute` and in the minute before.
    early_bytes: [AtomicU64; 2],
}

/// The part of a record's traffic on one interface that other records report too.
#[derive(Default)]
pub(crate) enum Overlap {
    #[default]
    None,
    /// All of it, because that interface has its own records.
    Copy,
    /// Any of it, if these bytes of copies came too early to be marked.
    Early(u64),
}

impl Monitor {
    fn is_active(&self) -> bool {
        self.credit.load(Relaxed) > 0
    }

    #[inline]
    fn overlap(&self, is_own: bool, bytes: impl Fn() -> u64) -> Overlap {
        let [current, previous] = &self.early_bytes;
        if is_own {
            Overlap::Early(current.load(Relaxed).saturating_add(previous.load(Relaxed)))
        } else if self.is_active() {
            Overlap::Copy
        } else {
            // A router's exports mostly reach one agent, so an estimate needs no locked addition.
            current.store(current.load(Relaxed).saturating_add(bytes()), Relaxed);
            Overlap::None
        }
    }

    /// Accounts for a record. Returns whether the monitor has started or stopped.
    #[inline]
    fn observe(&self, is_own: bool, minute: i64) -> bool {
        let (silent_minutes, credit) = (minute - self.reported_minute.load(Relaxed), self.credit.load(Relaxed));
        if silent_minutes == 0 && credit > 0 || !is_own && self.used_minute.load(Relaxed) == minute {
            return false;
        }
        if let elapsed_minutes @ 1.. = minute - self.used_minute.swap(minute, Relaxed) {
            let last_bytes = self.early_bytes[0].swap(0, Relaxed);
            self.early_bytes[1].store(if elapsed_minutes == 1 { last_bytes } else { 0 }, Relaxed);
        }
        if is_own {
            self.reported_minute.store(minute, Relaxed);
        }
        let credit = match silent_minutes {
            _ if is_own => CREDIT_MINUTES,
            ..=SILENT_MINUTES_MAX => (credit - 1).max(0),
            _ => 0,
        };
        (self.credit.swap(credit, Relaxed) > 0) != (credit > 0)
    }
}

/// One agent's references to the monitors.
pub(crate) struct MonitorCache {
    shared: Exporters,
    generation: u64,
    monitors: HashMap<(Address, MonitorKey), Arc<Monitor>>,
}

impl MonitorCache {
    pub(crate) fn new(shared: &Exporters) -> Self {
        Self { shared: shared.clone(), generation: 0, monitors: HashMap::default() }
    }

    /// Accounts for a record about the traffic of `key`, which `is_own` if it was taken there.
    #[inline]
    pub(crate) fn observe(
        &mut self,
        (source, key): (Address, MonitorKey),
        is_own: bool,
        bytes: impl Fn() -> u64,
        now_ns: i64,
        counts: &mut Counts,
    ) -> Overlap {
        let Self { shared, generation, monitors } = self;
        let current = shared.generation.load(Relaxed);
        if std::mem::replace(generation, current) != current {
            shared.cold(|| monitors.clear());
        }
        let observe = |monitor: &Monitor| {
            if monitor.observe(is_own, now_ns / MINUTE_NS) {
                shared.with_store(|store| store.version += 1);
            }
            monitor.overlap(is_own, &bytes)
        };
        match monitors.get(&(source, key)) {
            Some(monitor) => observe(monitor),
            None => shared.cold(|| {
                let monitor = shared.lock().monitor(source, key, counts);
                monitor.map_or(Overlap::None, |monitor| observe(monitors.entry((source, key)).or_insert(monitor)))
            }),
        }
    }
}

impl Store {
    /// Finds or adds a monitor. Returns `None` if it is beyond the limit.
    fn monitor(&mut self, source: Address, key: MonitorKey, counts: &mut Counts) -> Option<Arc<Monitor>> {
        let monitors = &mut self.devices.get_mut(&source)?.monitors;
        if !monitors.contains_key(&key) && !self.monitor_quota.admit(source, 0) {
            counts.count(Counter::OptionsRefused);
            return None;
        }
        Some(monitors.entry(key).or_default().clone())
    }

    /// Returns the active monitors of a sender, which are saved with the first of its exporters.
    pub(super) fn saved_monitors(&self, key: ExporterKey) -> Vec<MonitorKey<IpAddr>> {
        let is_first = self.entries.range(..key).next_back().is_none_or(|(other, _)| other.source != key.source);
        let all = self.devices.get(&key.source).filter(|_| is_first).into_iter().flat_map(|device| &device.monitors);
        let active = all.filter(|(_, monitor)| monitor.is_active());
        active.map(|(&(exporter, index, is_egress), _)| (exporter.ip(), index, is_egress)).collect()
    }

    pub(super) fn restore_monitors(
        &mut self,
        source: Address,
        saved: &[MonitorKey<IpAddr>],
        now_ns: i64,
        counts: &mut Counts,
    ) {
        for &(exporter, index, is_egress) in saved {
            if let Some(monitor) = self.monitor(source, (exporter.into(), index, is_egress), counts) {
                self.version += u64::from(monitor.observe(true, now_ns / MINUTE_NS));
            }
        }
    }

    pub(super) fn remove_unused_monitors(&mut self, now_ns: i64) {
        self.monitor_quota.clear();
        let oldest_minute = now_ns / MINUTE_NS - SILENT_MINUTES_MAX;
        for (&source, device) in &mut self.devices {
            device.monitors.retain(|_, monitor| monitor.used_minute.load(Relaxed) >= oldest_minute);
            device.monitors.keys().for_each(|_| self.monitor_quota.add(source, 0));
        }
    }
}
