//! Tracks the packets that a device drops before the XDP program sees them.
//!
//! - **Thread**: control.
//! - **Invariant**: the counts start at zero and never decrease, even if the driver resets its own.

use std::collections::BTreeMap;

use eventstream_text::throttle::Throttle;

use super::LOG_TARGET;
use crate::drivers::InterfaceDrops;
use crate::interface::Interface;

/// The losses of one device since the engine opened it. They include traffic that is not for the engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeviceLosses {
    /// Packets dropped for lack of a buffer. `None` if the driver does not count them.
    pub missed: Option<u64>,
    /// Number of times that the driver found a zero-copy fill ring empty.
    pub fill_ring_empty: u64,
    /// The driver's drop counters, by name.
    pub counters: BTreeMap<String, u64>,
}

#[derive(Default)]
pub(super) struct LossWatch {
    pub losses: DeviceLosses,
    /// The device's index and its counters at the last update.
    last: Option<(u32, InterfaceDrops)>,
    warning: Throttle<60>,
}

impl LossWatch {
    /// Reads the device's counters, and adds `fill_ring_empty`. Logs new losses.
    pub fn update(&mut self, device: &Interface, fill_ring_empty: u64) {
        // The query fails while the device is gone.
        let missed = device.drops().map_or(0, |drops| self.add(device.index, drops));
        self.losses.fill_ring_empty += fill_ring_empty;
        let message = match self.losses.missed {
            Some(_) if missed > 0 => format!("the NIC dropped {missed} packets before the engine could count them"),
            None if fill_ring_empty > 0 => {
                "the NIC ran out of UMEM frames, and its driver does not count drops: the loss is unknown".to_owned()
            }
            _ => return,
        };
        if self.warning.allows() {
            tracing::warn!(target: LOG_TARGET, interface = %device.name, "{message}. Run `eventstream doctor`");
        }
    }

    /// Returns the device's count of received packets at the last update.
    pub fn received(&self) -> u64 {
        self.last.as_ref().map_or(0, |(_, drops)| drops.received)
    }

    /// Adds the growth of the counters, and returns that of the missed packets.
    fn add(&mut self, index: u32, now: InterfaceDrops) -> u64 {
        let growth = |before: u64, now: u64| now.checked_sub(before).unwrap_or(now);
        let before = self.last.as_ref().filter(|(known, _)| *known == index).map_or(&now, |(_, before)| before);
        let mut all_growth = 0;
        for (name, count) in &now.counters {
            let earlier = before.counters.iter().find(|(known, _)| known == name).map_or(*count, |(_, count)| *count);
            *self.losses.counters.entry(name.clone()).or_default() += growth(earlier, *count);
            all_growth += growth(earlier, *count);
        }
        // One counter can wrap around while the others keep their totals.
        let missed = growth(before.missed, now.missed).min(all_growth);
        if now.counts_missed {
            *self.losses.missed.get_or_insert(0) += missed;
        }
        self.last = Some((index, now));
        missed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_growth_counts_across_resets_and_new_devices() {
        let mut watch = LossWatch::default();
        let drops =
            |missed| InterfaceDrops { missed, counts_missed: true, counters: vec![("a".into(), missed)], received: 0 };
        let readings = [(2, 500), (2, 520), (2, 3), (7, 900), (7, 901)];
        assert_eq!(readings.map(|(index, missed)| watch.add(index, drops(missed))), [0, 20, 3, 0, 1]);
        assert_eq!((watch.losses.missed, watch.losses.counters["a"]), (Some(24), 24));

        let two = |a, b| InterfaceDrops { counters: vec![("a".into(), a), ("b".into(), b)], ..drops(a + b) };
        watch.add(8, two(u32::MAX.into(), 9000));
        assert_eq!(watch.add(8, two(5, 9001)), 6);

        let mut watch = LossWatch::default();
        watch.add(2, InterfaceDrops { counts_missed: false, ..drops(0) });
        assert_eq!(watch.losses.missed, None);
    }
}
