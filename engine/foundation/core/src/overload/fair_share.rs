//! Divides a bottleneck's capacity: by strict priority, then equally among inputs, then equally among each input's
//! senders. A sender that needs less than its share leaves the rest to the others (max-min fairness).
//!
//! - **Thread**: the agent that sheds.
//! - **Invariant**: the table has a fixed size. It keeps the heaviest senders, and sums up the others per input, so any
//!   number of source addresses costs the same.

use std::hash::BuildHasher as _;

use super::{ShedNote, Total};
use crate::frame::Priority;
use crate::queue::spsc;
use crate::runtime::clock::Nanos;

/// Time constant with which the byte counts decay. At a steady rate, a count equals the traffic of this many seconds.
pub const WINDOW_S: f64 = 1.0;
/// Interval at which the counts decay and losses are reported.
const TICK_NS: Nanos = 50_000_000;
/// The table is set-associative. A sender stays in it if it sends more than about 1/256 of the traffic.
const SETS: usize = 256;
const WAYS: usize = 4;
/// Number of input numbers per priority: the native port, 64 inputs, and 64 that the last reload removed.
const INPUTS: usize = 129;
/// Maximum number of senders that one tick names.
const NAMED_MAX: usize = 8;
/// Number of cells in each row of the count-min sketch that sums a sender's traffic over the dispatchers.
const SKETCH_CELLS: usize = 1024;
const SKETCH_ROWS: usize = 3;
/// The sketch has only the senders with at least this part of a dispatcher's traffic, which keeps collisions rare.
const SKETCHED_FRACTION: f64 = 1.0 / 32.0;

/// The source of a datagram.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    pub address: [u8; 16],
    /// The input's number, or 0 for the native port.
    pub input: u8,
    pub priority: Priority,
}

/// A sender's position in the table. It is valid until the next call to [`FairShare::offer`].
#[derive(Clone, Copy, Debug, Default)]
pub struct SenderSlot(usize);

#[derive(Clone, Copy, Default)]
struct Sender {
    address: [u8; 16],
    bytes: f64,
    /// The same sender's bytes at the other dispatchers, which its source ports may spread over.
    other_bytes: f64,
    shed_count: u32,
    group: u16,
}

/// The traffic of one input at one priority.
#[derive(Clone, Copy, Default)]
struct Group {
    bytes: f64,
    /// The senders that the table has evicted.
    crowd: Demand,
    /// Number of bytes that each sender is entitled to.
    share_bytes: f64,
    /// Number of senders that want more than half of that.
    heavy_count: usize,
    /// The other dispatchers' senders: those within their share, and those above it.
    others: [Demand; 2],
    /// This dispatcher's parts of the [`SharedDemand`].
    published: [[u64; 2]; 2],
}

impl Group {
    fn total_bytes(&self) -> f64 {
        self.bytes + self.others[0].bytes + self.others[1].bytes
    }
}

/// The traffic of all dispatchers at one bottleneck. For each input and priority, it has the count and the bytes of the
/// senders within their share, and of those above it. That is enough for the shares to converge in a few ticks.
pub struct SharedDemand {
    groups: Box<[[[Total; 2]; 2]]>,
    sketch: Box<[Total]>,
    hasher: foldhash::quality::RandomState,
}

impl Default for SharedDemand {
    fn default() -> Self {
        Self {
            groups: (0..Priority::ALL.len() * INPUTS).map(|_| Default::default()).collect(),
            sketch: (0..SKETCH_ROWS * SKETCH_CELLS).map(|_| Total::default()).collect(),
            hasher: foldhash::quality::RandomState::default(),
        }
    }
}

#[inline]
fn group_of(input: u8, priority: Priority) -> u16 {
    (priority as usize * INPUTS + usize::from(input) % INPUTS) as u16
}

/// Returns the demands of this dispatcher's senders in the group at `index`.
fn own_demands(senders: &[Sender], index: usize, group: Group) -> impl Iterator<Item = Demand> {
    let candidates = if group.bytes >= 1.0 { senders } else { &[] };
    let own = candidates.iter().filter(move |sender| usize::from(sender.group) == index);
    own.map(|sender| Demand { count: sender.bytes / (sender.bytes + sender.other_bytes), bytes: sender.bytes })
        .chain([group.crowd])
        .filter(|own| own.bytes >= 1.0)
}

/// A number of claimants that want `bytes` in total, in equal parts.
#[derive(Clone, Copy, Default)]
struct Demand {
    count: f64,
    bytes: f64,
}

/// Returns the highest limit per claimant at which `demands` fit in `allowance`. If they all fit, the largest claimant
/// could also have what is left.
fn water_level(demands: &mut [Demand], mut allowance: f64) -> f64 {
    demands.sort_unstable_by(|one, other| (one.bytes / one.count).total_cmp(&(other.bytes / other.count)));
    let (mut count, mut level) = (demands.iter().map(|demand| demand.count).sum::<f64>(), 0.0);
    for demand in demands {
        level = demand.bytes / demand.count;
        if level * count >= allowance {
            return allowance / count;
        }
        (allowance, count) = (allowance - demand.bytes, count - demand.count);
    }
    level + allowance
}

/// The recent traffic of the senders at one bottleneck, and their shares.
pub struct FairShare {
    senders: Box<[Sender]>,
    /// Indexed by priority, then by input.
    groups: Box<[Group]>,
    /// Recent bytes that passed the bottleneck.
    served_bytes: f64,
    /// The most recent sender, which usually has the next event too.
    last: SenderSlot,
    /// The losses of evicted senders since the last tick.
    unnamed: Option<ShedNote>,
    ticked_ns: Nanos,
    /// Senders choose their addresses, so they must not be able to predict collisions.
    hasher: foldhash::fast::RandomState,
    random: fastrand::Rng,
    demands: Vec<Demand>,
    /// This dispatcher's part of the shared sketch.
    sketched: Box<[u64]>,
}

impl Default for FairShare {
    fn default() -> Self {
        Self {
            senders: vec![Sender::default(); SETS * WAYS].into(),
            groups: vec![Group::default(); Priority::ALL.len() * INPUTS].into(),
            served_bytes: 0.0,
            last: SenderSlot::default(),
            unnamed: None,
            ticked_ns: 0,
            hasher: foldhash::fast::RandomState::default(),
            random: fastrand::Rng::new(),
            demands: Vec::with_capacity(SETS * WAYS + 3),
            sketched: vec![0; SKETCH_ROWS * SKETCH_CELLS].into(),
        }
    }
}

impl FairShare {
    /// Records `bytes` of traffic, whether or not it will be shed.
    #[inline]
    pub fn offer(&mut self, Origin { address, input, priority }: Origin, bytes: u64) -> SenderSlot {
        let group = group_of(input, priority);
        let last = &self.senders[self.last.0];
        if (last.address, last.group) != (address, group) {
            self.last = self.find_or_insert(address, group);
        }
        self.senders[self.last.0].bytes += bytes as f64;
        self.groups[usize::from(group)].bytes += bytes as f64;
        self.last
    }

    fn first_way(&self, address: [u8; 16], group: u16) -> usize {
        self.hasher.hash_one((u128::from_ne_bytes(address), group)) as usize % SETS * WAYS
    }

    fn find_or_insert(&mut self, address: [u8; 16], group: u16) -> SenderSlot {
        let first = self.first_way(address, group);
        let mut lightest = first;
        for index in first..first + WAYS {
            let sender = &self.senders[index];
            if (sender.address, sender.group) == (address, group) {
                return SenderSlot(index);
            }
            lightest = if sender.bytes < self.senders[lightest].bytes { index } else { lightest };
        }
        let evicted = std::mem::replace(&mut self.senders[lightest], Sender { address, group, ..Sender::default() });
        if evicted.bytes >= 1.0 {
            let crowd = &mut self.groups[usize::from(evicted.group)].crowd;
            *crowd = Demand { count: crowd.count + 1.0, bytes: crowd.bytes + evicted.bytes };
        }
        add_unnamed(&mut self.unnamed, &evicted);
        SenderSlot(lightest)
    }

    /// Records `bytes` that have passed the bottleneck.
    #[inline]
    pub fn serve(&mut self, bytes: u64) {
        self.served_bytes += bytes as f64;
    }

    pub fn served_bytes(&self) -> f64 {
        self.served_bytes
    }

    pub fn offered_bytes(&self) -> f64 {
        self.groups.iter().map(|group| group.bytes).sum()
    }

    /// Divides `allowance`, in bytes per [window](WINDOW_S), among the recent traffic.
    pub fn divide(&mut self, mut allowance: f64) {
        let Self { senders, groups, demands, .. } = self;
        for (priority, inputs) in groups.chunks_mut(INPUTS).enumerate().rev() {
            let is_active = |demand: &Demand| demand.bytes >= 1.0;
            demands.clear();
            demands
                .extend(inputs.iter().map(|group| Demand { count: 1.0, bytes: group.total_bytes() }).filter(is_active));
            let input_bytes = water_level(demands, allowance);
            allowance = (allowance - demands.iter().map(|demand| demand.bytes).sum::<f64>()).max(0.0);
            for (index, group) in (priority * INPUTS..).zip(inputs) {
                demands.clear();
                demands.extend(own_demands(senders, index, *group).chain(group.others).filter(is_active));
                group.share_bytes = water_level(demands, input_bytes);
                let heavy = demands.iter().filter(|demand| demand.bytes > demand.count * group.share_bytes / 2.0);
                group.heavy_count = heavy.count();
            }
        }
    }

    /// Publishes this dispatcher's traffic, and reads that of the others for the next division.
    pub fn exchange(&mut self, shared: &SharedDemand) {
        self.exchange_senders(shared);
        for (index, (group, totals)) in self.groups.iter_mut().zip(&shared.groups).enumerate() {
            let mut own = [Demand::default(); 2];
            for Demand { count, bytes } in own_demands(&self.senders, index, *group) {
                let sum = &mut own[usize::from(bytes > count * group.share_bytes)];
                *sum = Demand { count: sum.count + count, bytes: sum.bytes + bytes };
            }
            for (side, ([counts, bytes], published)) in totals.iter().zip(&mut group.published).enumerate() {
                // The two totals do not change together, so the count, in thousandths, may lag behind.
                let count =
                    counts.replace(&mut published[0], (own[side].count * 1e3).ceil() as u64).max(1) as f64 / 1e3;
                let bytes = bytes.replace(&mut published[1], own[side].bytes as u64) as f64;
                group.others[side] = Demand { count, bytes };
            }
        }
    }

    /// Finds each sender's bytes at the other dispatchers, so that it gets one share in all.
    fn exchange_senders(&mut self, shared: &SharedDemand) {
        let least_bytes = (self.offered_bytes() * SKETCHED_FRACTION).max(1.0);
        let cells_of = |sender: &Sender| {
            let hash = shared.hasher.hash_one((sender.address, sender.group));
            let rows = if sender.bytes >= least_bytes { SKETCH_ROWS } else { 0 };
            (0..rows).map(move |row| row * SKETCH_CELLS + (hash >> (16 * row)) as usize % SKETCH_CELLS)
        };
        let mut cells = [0; SKETCH_ROWS * SKETCH_CELLS];
        self.senders.iter().for_each(|sender| cells_of(sender).for_each(|index| cells[index] += sender.bytes as u64));
        for ((cell, total), published) in cells.iter_mut().zip(&shared.sketch).zip(&mut self.sketched) {
            *cell = total.replace(published, *cell);
        }
        for sender in &mut self.senders {
            sender.other_bytes = cells_of(sender).map(|index| cells[index]).min().unwrap_or(0) as f64;
        }
    }

    /// Returns whether to keep the traffic that a sender has just offered. A sender within its share keeps everything.
    /// Any other keeps a random part, which amounts to `fraction` of its share.
    #[inline]
    pub fn admits(&mut self, slot: SenderSlot, fraction: f64) -> bool {
        let sender = &self.senders[slot.0];
        let share_bytes = self.groups[usize::from(sender.group)].share_bytes;
        let bytes = sender.bytes + sender.other_bytes;
        bytes <= share_bytes || self.random.f64() * bytes < fraction * share_bytes
    }

    /// Returns the sender's position if its recent traffic exceeds its share. Records nothing.
    pub fn find_excessive(&self, Origin { address, input, priority }: Origin) -> Option<SenderSlot> {
        let group = group_of(input, priority);
        let first = self.first_way(address, group);
        let share_bytes = self.groups[usize::from(group)].share_bytes;
        let is_excessive = |sender: &Sender| {
            (sender.address, sender.group) == (address, group) && sender.bytes + sender.other_bytes > share_bytes
        };
        self.senders[first..first + WAYS].iter().position(is_excessive).map(|way| SenderSlot(first + way))
    }

    /// Returns how many senders of the same input wanted more than half of their share at the last division.
    #[inline]
    pub fn heavy_count(&self, slot: SenderSlot) -> usize {
        self.groups[usize::from(self.senders[slot.0].group)].heavy_count
    }

    #[inline]
    pub fn count_shed(&mut self, slot: SenderSlot, count: u64) {
        self.senders[slot.0].shed_count += count as u32;
    }

    /// Lets the counts decay and reports the losses, if that is due. Returns whether it was.
    pub fn tick(&mut self, now: Nanos, notes: &mut spsc::Producer<ShedNote>) -> bool {
        let elapsed_ns = now.saturating_sub(self.ticked_ns);
        if elapsed_ns < TICK_NS {
            return false;
        }
        self.ticked_ns = now;
        let factor = (-(elapsed_ns as f64) / 1e9 / WINDOW_S).exp();
        // Flush to zero, because arithmetic on subnormal numbers is slow.
        let decay = |value: &mut f64| *value = if *value * factor < 1e-9 { 0.0 } else { *value * factor };
        self.senders.iter_mut().for_each(|sender| decay(&mut sender.bytes));
        for Group { bytes, crowd, .. } in &mut self.groups {
            [bytes, &mut crowd.count, &mut crowd.bytes].into_iter().for_each(decay);
        }
        decay(&mut self.served_bytes);
        self.report(notes);
        true
    }

    /// A full ring drops the notes. The ledger does not depend on them.
    fn report(&mut self, notes: &mut spsc::Producer<ShedNote>) {
        for _ in 0..NAMED_MAX {
            let losers = self.senders.iter_mut().filter(|sender| sender.shed_count > 0);
            let Some(sender) = losers.max_by_key(|sender| sender.shed_count) else { break };
            let (address, priority) = (Some(sender.address), sender.priority());
            let _ = notes.push(ShedNote { address, priority, count: std::mem::take(&mut sender.shed_count).into() });
        }
        for sender in &mut self.senders {
            add_unnamed(&mut self.unnamed, sender);
            sender.shed_count = 0;
        }
        self.unnamed.take().into_iter().for_each(|note| _ = notes.push(note));
        notes.publish();
    }
}

impl Sender {
    fn priority(&self) -> Priority {
        Priority::ALL[usize::from(self.group) / INPUTS]
    }
}

fn add_unnamed(unnamed: &mut Option<ShedNote>, sender: &Sender) {
    if sender.shed_count > 0 {
        let note = unnamed.get_or_insert(ShedNote { address: None, priority: Priority::Batch, count: 0 });
        note.priority = note.priority.max(sender.priority());
        note.count += u64::from(sender.shed_count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::overload::shed_notes;

    /// A number of senders with consecutive addresses, and their total events per tick.
    #[derive(Clone, Copy)]
    struct Load {
        input: u8,
        priority: Priority,
        senders: u32,
        events: u32,
    }

    const fn load(input: u8, senders: u32, events: u32) -> Load {
        Load { input, priority: Priority::Medium, senders, events }
    }

    /// Offers the loads to a bottleneck for 1,000 events per tick. Returns the percentage that each one kept at the
    /// end, and the last tick's notes.
    fn kept_percent<const N: usize>(loads: [Load; N]) -> ([u32; N], Vec<ShedNote>) {
        // The counts need five windows, or 100 ticks, to come within 1 % of their steady values.
        const TICKS: u32 = 120;
        let mut shares = FairShare { random: fastrand::Rng::with_seed(1), ..FairShare::default() };
        let ((mut notes, mut noted), mut kept) = (shed_notes(), [0; N]);
        let mut last_notes = Vec::new();
        for tick in 0..TICKS {
            shares.divide(1000.0 * 100.0 * WINDOW_S * 1e9 / TICK_NS as f64);
            for step in 0..100 {
                for (index, &Load { input, priority, senders, events }) in loads.iter().enumerate() {
                    for event in step * events / 100..(step + 1) * events / 100 {
                        let address = (index as u128) << 64 | u128::from((tick * events + event) % senders);
                        let slot = shares.offer(Origin { address: address.to_be_bytes(), input, priority }, 100);
                        let is_kept = shares.admits(slot, 1.0);
                        shares.count_shed(slot, u64::from(!is_kept));
                        kept[index] += u32::from(is_kept && tick >= TICKS - 20);
                    }
                }
            }
            assert!(shares.tick(u64::from(tick + 1) * TICK_NS, &mut notes));
            last_notes = std::iter::from_fn(|| noted.take()).collect();
            noted.release();
        }
        (std::array::from_fn(|index| kept[index] * 100 / (20 * loads[index].events)), last_notes)
    }

    #[test]
    fn quiet_senders_lose_nothing_to_a_flood_on_their_input() {
        let ([flood, quiet], notes) = kept_percent([load(1, 1, 4000), load(1, 100, 200)]);
        assert!((18..=22).contains(&flood) && quiet == 100, "{flood} {quiet}");
        assert!(matches!(notes[..], [ShedNote { address: Some([0, ..]), count: 3000..3400, .. }]), "{notes:?}");
    }

    #[test]
    fn many_addresses_get_only_their_inputs_share() {
        let ([crowd, other], notes) = kept_percent([load(1, 100_000, 4000), load(2, 1, 400)]);
        assert!((12..=18).contains(&crowd) && other == 100, "{crowd} {other}");
        let shed: u64 = notes.iter().map(|note| note.count).sum();
        assert!(notes.len() == NAMED_MAX + 1 && (3200..3600).contains(&shed), "{notes:?}");
    }

    #[test]
    fn heavy_senders_get_equal_shares() {
        let ([larger, smaller], _) = kept_percent([load(1, 1, 5000), load(1, 1, 1000)]);
        assert!((8..=12).contains(&larger) && (45..=55).contains(&smaller), "{larger} {smaller}");
    }

    #[test]
    fn lower_priorities_get_what_is_left() {
        let at = |priority, events| Load { priority, ..load(1, 1, events) };
        let ([batch, low, medium], _) =
            kept_percent([at(Priority::Batch, 100), at(Priority::Low, 1000), at(Priority::Medium, 800)]);
        assert!(batch == 0 && (15..=25).contains(&low) && medium == 100, "{batch} {low} {medium}");
    }
}
