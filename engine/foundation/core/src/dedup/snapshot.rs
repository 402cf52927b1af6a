//! Writes a table as bytes, and reads it back in the next run.
//!
//! A snapshot is a series of parts in postcard's encoding. It is valid only with the secret of the run that wrote it.
//! The workers continue while it is written, so a stripe is held for one part at a time.

use std::borrow::Cow;

use foldhash::HashMap;
use serde::{Deserialize, Serialize};

use super::claims::{DedupTable, FormerIds, Settled};
use super::growing::GrowingMap;
use super::key::{EventId, IdKey, MapKey};
use super::runs::Run;
use super::stripe::{Counter, Single, Stripe};
use super::table::IdTable;

/// The version of the encoding, which any change to a serialized type must raise. Other versions are not read.
const VERSION: u32 = 1;
/// Number of tags after which a stripe is released.
const PART_TAGS_MAX: u64 = 1 << 16;

/// `S` is a stripe and `F` the former ids, or references to them.
#[derive(Serialize, Deserialize)]
enum Part<'a, S, F> {
    Start {
        version: u32,
        time_ns: u64,
    },
    Counter(MapKey, Cow<'a, Counter>),
    /// Some runs of a counter.
    Runs(MapKey, Cow<'a, [Run]>),
    /// The rest of the stripe that the preceding counters belong to.
    Stripe(S),
    /// Ids that are in the earlier parts, but whose events were not stored.
    Withdrawn(Vec<IdKey>),
    Former(F),
}

fn write(bytes: &mut Vec<u8>, part: &Part<'_, &Stripe, &FormerIds>) {
    postcard::to_extend(part, bytes).expect("every part has a known length");
}

/// Returns the leading runs that make one part, and the start of the last of them if there are further runs.
fn leading(runs: &[Run]) -> (&[Run], Option<u64>) {
    let totals = runs.iter().scan(0, |total, run| Some(std::mem::replace(total, *total + run.tag_count())));
    let (part, rest) = runs.split_at(totals.take_while(|before| *before < PART_TAGS_MAX).count());
    (part, part.last().filter(|_| !rest.is_empty()).map(Run::start))
}

/// The parts of a snapshot that are valid for the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restore {
    /// Time that counts as having passed since the snapshot.
    pub elapsed_ns: u64,
    /// Whether no event has arrived since. If one has, only the producers with stored ids keep their highest numbers.
    pub is_current: bool,
    pub has_ids: bool,
    pub has_dead_letters: bool,
}

impl IdTable {
    pub fn snapshot(&self, now_ns: u64) -> Vec<u8> {
        let mut bytes = Vec::new();
        write(&mut bytes, &Part::Start { version: VERSION, time_ns: now_ns });
        for index in 0..self.stripes.len() {
            let mut unfinished = Vec::new();
            for (key, counter) in self.stripe(index).counters.iter_mut() {
                write(&mut bytes, &Part::Counter(*key, Cow::Borrowed(counter)));
                let (runs, last_start) = leading(counter.runs.list());
                write(&mut bytes, &Part::Runs(*key, runs.into()));
                unfinished.extend(last_start.map(|start| (*key, start)));
            }
            while let Some((key, last_start)) = unfinished.pop() {
                let mut stripe = self.stripe(index);
                let Some(counter) = stripe.counters.get_mut(&key) else { continue };
                let next = counter.runs.index_after(last_start);
                let (runs, last_start) = leading(&counter.runs.list()[next..]);
                write(&mut bytes, &Part::Runs(key, runs.into()));
                unfinished.extend(last_start.map(|start| (key, start)));
            }
            // This comes last, because it names the topics of the tags.
            write(&mut bytes, &Part::Stripe(&self.stripe(index)));
        }
        bytes
    }

    /// Forgets all ids, but not the producers' highest numbers and gaps.
    pub fn forget_ids(&self) {
        let how = Restore { elapsed_ns: 0, is_current: true, has_ids: false, has_dead_letters: false };
        self.each_stripe().for_each(|mut stripe| stripe.adapt(how, true, |time_ns| time_ns));
    }

    /// Fills an empty table from a snapshot. Returns `None`, and leaves it empty, if the snapshot is invalid.
    pub fn restore(&self, bytes: &[u8], now_ns: u64, how: Restore) -> Option<()> {
        self.restore_with_former(bytes, now_ns, how).map(drop)
    }

    fn restore_with_former(&self, bytes: &[u8], now_ns: u64, how: Restore) -> Option<Option<FormerIds>> {
        let mut rest = bytes;
        let mut parts = std::iter::from_fn(|| {
            (!rest.is_empty()).then(|| {
                let part;
                (part, rest) = postcard::take_from_bytes::<Part<'_, Stripe, FormerIds>>(rest).ok()?;
                Some(part)
            })
        });
        let Part::Start { version: VERSION, time_ns: saved_ns } = parts.next()?? else { return None };
        let shift =
            |time_ns: u64| time_ns.saturating_add(now_ns).saturating_sub(saved_ns.saturating_add(how.elapsed_ns));
        let mut stripes = Vec::new();
        let mut counters = GrowingMap::<Box<Counter>>::default();
        let mut withdrawn = Vec::new();
        let mut former = None;
        for part in parts {
            match part? {
                Part::Start { .. } => return None,
                Part::Counter(key, counter) => **counters.entry(key) = counter.into_owned(),
                Part::Runs(key, more) => {
                    let runs = counters.get_mut(&key)?.runs.list();
                    runs.reserve_exact(more.len());
                    let end = runs.last().map_or(0, Run::end);
                    runs.extend(more.into_owned().into_iter().filter(|run| run.start() >= end));
                }
                Part::Stripe(mut stripe) => {
                    stripe.counters = std::mem::take(&mut counters);
                    stripe.adapt(how, self.config.tracks_gaps(), shift);
                    stripes.push(stripe);
                }
                Part::Withdrawn(keys) => withdrawn = keys,
                Part::Former(FormerIds { mut times, latest_ns }) => {
                    times.values_mut().for_each(|time_ns| *time_ns = shift(*time_ns));
                    former = how.has_ids.then(|| FormerIds { times, latest_ns: shift(latest_ns) });
                }
            }
        }
        if stripes.len() != self.stripes.len() {
            return None;
        }
        for (mut stripe, mut restored) in self.each_stripe().zip(stripes) {
            restored.singles_max = stripe.singles_max;
            *stripe = restored;
        }
        self.set_used();
        withdrawn.iter().for_each(|key| self.stripe_of(key).remove(key));
        Some(former)
    }
}

impl Stripe {
    /// Drops the restored entries that are not valid, and moves the others to this run's clock.
    fn adapt(&mut self, how: Restore, tracks_gaps: bool, shift: impl Fn(u64) -> u64) {
        for (_, counter) in self.counters.iter_mut() {
            let is_stored = counter.is_idle || !counter.runs.list().is_empty();
            counter.progress.take_if(|_| !(tracks_gaps && (how.is_current || is_stored)));
            counter.runs.list().retain(|_| how.has_ids);
            counter.runs.list().iter_mut().for_each(|run| run.opened_ns = shift(run.opened_ns));
            counter.referred_ns = counter.referred_ns.map(&shift);
            if let Some(progress) = &mut counter.progress {
                progress.advanced_ns = shift(progress.advanced_ns);
                progress.may_be_behind |= !how.is_current && progress.has_several_topics;
            }
            counter.reboot.take_if(|_| !tracks_gaps);
            counter.reboot.iter_mut().for_each(|reboot| reboot.time_ns = shift(reboot.time_ns));
        }
        self.singles.retain(|_, entry| {
            *entry = Single::at(shift(entry.time_ns()));
            how.has_ids
        });
        self.tags.by_topic.iter_mut().for_each(|(_, tag)| tag.used_ns = shift(tag.used_ns));
        self.tags.expire(if how.has_ids { 0 } else { u64::MAX });
        self.unusual.retain(|_, unusual| {
            unusual.time_ns = shift(unusual.time_ns);
            how.has_dead_letters && unusual.outcome == Settled::DeadLettered
        });
        self.userless_ns = self.userless_ns.map(&shift);
        self.gaps.shift_times(&shift);
        if !(tracks_gaps && how.is_current) {
            *self.gaps = Default::default();
        }
    }
}

/// A snapshot that waits for the outcomes of the events that were in flight, since it has their ids too.
pub struct Checkpoint<'t> {
    table: &'t DedupTable,
    bytes: Vec<u8>,
    in_flight: Vec<(u32, u64)>,
}

impl Checkpoint<'_> {
    /// Returns the snapshot once all of its ids belong to completed events.
    pub fn complete(&mut self) -> Option<Vec<u8>> {
        self.in_flight.retain(|slot| self.table.slots.still_has(*slot));
        if !self.in_flight.is_empty() {
            return None;
        }
        let mut withdrawn = Vec::new();
        for mut stripe in self.table.ids.each_stripe() {
            withdrawn.extend(stripe.withdrawn.take().into_iter().flatten());
            withdrawn.extend(stripe.unusual.iter().filter(|(_, it)| it.is_pending).map(|(_, unusual)| unusual.key));
        }
        write(&mut self.bytes, &Part::Withdrawn(withdrawn));
        Some(std::mem::take(&mut self.bytes))
    }
}

impl Drop for Checkpoint<'_> {
    fn drop(&mut self) {
        self.table.ids.each_stripe().for_each(|mut stripe| stripe.withdrawn = None);
    }
}

impl DedupTable {
    /// Returns a snapshot of a table that has no event in flight.
    pub fn snapshot(&self, now_ns: u64) -> Vec<u8> {
        let mut bytes = self.ids.snapshot(now_ns);
        if let Some(former) = self.former.get().filter(|former| former.latest_ns >= self.ids.times(now_ns).since_ns) {
            write(&mut bytes, &Part::Former(former));
        }
        bytes
    }

    /// Starts a snapshot while the workers run. Only one may be in progress.
    pub fn checkpoint(&self, now_ns: u64) -> Checkpoint<'_> {
        self.ids.each_stripe().for_each(|mut stripe| stripe.withdrawn = Some(Vec::new()));
        let bytes = self.snapshot(now_ns);
        Checkpoint { table: self, bytes, in_flight: self.slots.taken() }
    }

    /// Like [`IdTable::restore`].
    pub fn restore(&self, bytes: &[u8], now_ns: u64, how: Restore) -> Option<()> {
        let former = self.ids.restore_with_former(bytes, now_ns, how)?;
        former.into_iter().for_each(|former| drop(self.former.set(former)));
        Some(())
    }

    /// Adds the keys and times of the processed ids that a predecessor of release 0.6.0 has saved.
    pub fn restore_former(&self, ids: impl IntoIterator<Item = (EventId, u64)>) {
        let times: HashMap<MapKey, u64> = ids.into_iter().map(|(id, time_ns)| (id.parts().into(), time_ns)).collect();
        if let Some(&latest_ns) = times.values().max() {
            drop(self.former.set(FormerIds { times, latest_ns }));
        }
    }
}
