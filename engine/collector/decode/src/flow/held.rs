//! Sets of flows that wait for their template, or for their sampling rate.
//!
//! - **Overload**: beyond `max_held_bytes`, a set without a template is dropped, and one without a rate does not wait.
//!   Sets without a rate leave a quarter of that limit to the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;

use eventstream_record::quota::{Quota, UNLIMITED};
use eventstream_record::value::Address;

use super::store::SharedTemplate;
use super::unrated::RATE_WAIT_NS;
use super::{ExporterKey, Header};
use crate::counts::{Counter, Counts, Dropped};

/// Bytes charged for a set besides its content.
const OVERHEAD_BYTES: usize = 256;
/// The deadline of a set that is due at once.
pub(super) const OVERDUE_NS: i64 = 1;

#[derive(Debug)]
pub(super) struct HeldSet {
    pub(super) header: Header,
    pub(super) template_id: u16,
    /// Set once the template has arrived, so that a later one cannot change the meaning of the bytes.
    pub(super) template: Option<Arc<SharedTemplate>>,
    pub(super) arrival_ns: i64,
    pub(super) bytes: Vec<u8>,
}

impl HeldSet {
    fn size(&self) -> usize {
        self.bytes.len() + OVERHEAD_BYTES
    }
}

/// One exporter's sets without a template.
#[derive(Debug, Default)]
struct Backlog {
    sets: BTreeMap<u16, Vec<HeldSet>>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct HeldSets {
    backlogs: BTreeMap<ExporterKey, Backlog>,
    /// The sets without a rate, by their deadline and the order of their arrival.
    delayed: BTreeMap<(i64, u64), HeldSet>,
    delayed_count: u64,
    delayed_bytes: usize,
    /// The first deadline in `delayed`, or 0.
    pub(super) due_ns: Arc<AtomicI64>,
    pub(super) quota: Quota,
}

impl HeldSets {
    pub(super) fn hold(&mut self, set: HeldSet, bytes_max: usize, counts: &mut Counts) {
        let backlog = self.backlogs.entry(set.header.key).or_default();
        counts.count(Counter::Decoded);
        self.quota.set_limit(UNLIMITED, bytes_max);
        if backlog.bytes + set.size() > bytes_max / 4 || !self.quota.admit(set.header.key.source, set.size()) {
            return counts.count_dropped(Dropped::HeldLimit);
        }
        backlog.bytes += set.size();
        backlog.sets.entry(set.template_id).or_default().push(set);
        counts.count(Counter::Held);
    }

    pub(super) fn awaits(&self, key: ExporterKey, id: u16) -> bool {
        self.backlogs.get(&key).is_some_and(|backlog| backlog.sets.contains_key(&id))
    }

    pub(super) fn count(&self, key: ExporterKey) -> usize {
        self.backlogs.get(&key).map_or(0, |backlog| backlog.sets.values().map(Vec::len).sum())
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &HeldSet> {
        self.backlogs.values().flat_map(|backlog| backlog.sets.values().flatten()).chain(self.delayed.values())
    }

    /// Removes the sets with a template id for whose port `template` has a result.
    pub(super) fn release(
        &mut self,
        key: ExporterKey,
        id: u16,
        template: impl Fn(u16) -> Option<Arc<SharedTemplate>>,
    ) -> Vec<HeldSet> {
        self.take(key, id, |set| {
            set.template = template(set.header.port);
            set.template.is_some()
        })
    }

    fn take(&mut self, key: ExporterKey, id: u16, is_taken: impl FnMut(&mut HeldSet) -> bool) -> Vec<HeldSet> {
        let Some(backlog) = self.backlogs.get_mut(&key) else { return Vec::new() };
        let mut sets = backlog.sets.remove(&id).unwrap_or_default();
        let taken: Vec<_> = sets.extract_if(.., is_taken).collect();
        backlog.sets.extend((!sets.is_empty()).then_some((id, sets)));
        for set in &taken {
            backlog.bytes -= set.size();
            self.quota.remove(key.source, set.size());
        }
        taken
    }

    pub(super) fn drop_from(&mut self, key: ExporterKey, is_due: impl Fn(&HeldSet) -> bool, counts: &mut Counts) {
        for id in Vec::from_iter(self.backlogs.get(&key).into_iter().flat_map(|backlog| backlog.sets.keys().copied())) {
            for _ in self.take(key, id, |set| is_due(set)) {
                counts.count(Counter::Released);
                counts.count_dropped(Dropped::NoTemplate);
            }
        }
    }

    pub(super) fn drop_all(&mut self, is_due: impl Fn(&HeldSet) -> bool) -> Counts {
        let mut counts = Counts::default();
        for key in Vec::from_iter(self.backlogs.keys().copied()) {
            self.drop_from(key, &is_due, &mut counts);
        }
        self.backlogs.retain(|_, backlog| !backlog.sets.is_empty());
        counts
    }

    /// Keeps a set until `due_ns`. Returns `false` if there is no capacity.
    pub(super) fn delay(&mut self, set: HeldSet, due_ns: i64, bytes_max: usize) -> bool {
        let fits =
            self.delayed_bytes + set.size() <= bytes_max - bytes_max / 4 && self.quota.size() + set.size() <= bytes_max;
        if fits {
            self.insert_delayed(set, due_ns);
        }
        fits
    }

    /// Like [`delay`](Self::delay), whatever the limit is.
    pub(super) fn insert_delayed(&mut self, set: HeldSet, due_ns: i64) {
        self.quota.add(set.header.key.source, set.size());
        self.delayed_bytes += set.size();
        self.delayed_count += 1;
        self.delayed.insert((due_ns, self.delayed_count), set);
        self.publish_deadline();
    }

    /// Returns the sets that wait for the rate of a sampler, as opposed to briefly after a new template.
    fn unrated(&self) -> impl Iterator<Item = (&(i64, u64), &HeldSet)> {
        self.delayed.iter().filter(|(key, set)| key.0 == OVERDUE_NS || key.0 == set.arrival_ns + RATE_WAIT_NS)
    }

    pub(super) fn waiting_since_ns(&self) -> Option<i64> {
        self.unrated().next().map(|(_, set)| set.arrival_ns)
    }

    /// Ends the wait for a sampler's rate for the selected exporters. Their sets keep their order.
    pub(super) fn end_wait(&mut self, is_selected: impl Fn(&ExporterKey) -> bool) {
        let selected = self.unrated().filter(|(_, set)| is_selected(&set.header.key));
        for key in Vec::from_iter(selected.map(|(key, _)| *key)) {
            self.take_delayed(key).into_iter().for_each(|set| self.insert_delayed(set, OVERDUE_NS));
        }
    }

    /// Removes the delayed sets of an address.
    pub(super) fn resume(&mut self, source: Address) -> Vec<HeldSet> {
        let own = self.delayed.iter().filter(|(_, set)| set.header.key.source == source);
        Vec::from_iter(own.map(|(key, _)| *key)).into_iter().filter_map(|key| self.take_delayed(key)).collect()
    }

    pub(super) fn pop_overdue(&mut self, now_ns: i64) -> Option<HeldSet> {
        self.take_delayed(*self.delayed.keys().next().filter(|key| key.0 <= now_ns)?)
    }

    fn take_delayed(&mut self, key: (i64, u64)) -> Option<HeldSet> {
        let set = self.delayed.remove(&key)?;
        self.quota.remove(set.header.key.source, set.size());
        self.delayed_bytes -= set.size();
        self.publish_deadline();
        Some(set)
    }

    fn publish_deadline(&self) {
        self.due_ns.store(self.delayed.keys().next().map_or(0, |key| key.0), Relaxed);
    }
}
