//! Window limits for batch topics. Each distinct set of limits is stored as a numbered profile, and each event carries
//! the number of its topic's profile.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use eventstream_core::runtime::clock::Nanos;

use super::topic_word;

/// The limits of a window, which closes as soon as it reaches any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct WindowLimits {
    pub max_events: u32,
    /// Maximum total size of the events' frames, in bytes.
    pub max_bytes: u32,
    /// Maximum time that a window stays open after its first event, in nanoseconds.
    pub max_ns: Nanos,
}

#[derive(Default)]
struct Profile {
    max_events: AtomicU32,
    max_bytes: AtomicU32,
    max_ns: AtomicU64,
}

/// The active window limits, which the control plane updates when it publishes a topic table. An event routed under the
/// previous table may see the new limits, which only makes its window close earlier or later.
#[derive(Default)]
pub struct WindowProfiles([Profile; Self::COUNT]);

impl WindowProfiles {
    /// Maximum number of distinct window limits at one time, including the class default.
    pub const COUNT: usize = 31;

    /// Returns the window limits for a topic word, or `None` if the topic's events are handled individually.
    #[inline]
    pub fn limits(&self, word: u32) -> Option<WindowLimits> {
        let number = (word & topic_word::WINDOW) >> topic_word::WINDOW.trailing_zeros();
        self.0.get((number as usize).wrapping_sub(1)).map(Profile::get)
    }

    /// Finds the active profile with these limits, and returns its number encoded as bits of a topic word.
    pub(super) fn place_of(&self, limits: WindowLimits) -> Option<u32> {
        self.0.iter().position(|profile| profile.get() == limits).map(flag)
    }

    /// Assigns a profile to each set of limits in `wanted`, and returns the profile numbers encoded as bits of a topic
    /// word.
    ///
    /// Limits that are already active keep their profile. Configuration validation ensures that there are at most
    /// [`COUNT`](Self::COUNT) distinct sets.
    pub(super) fn assign(&self, wanted: impl Iterator<Item = WindowLimits>) -> HashMap<WindowLimits, u32> {
        let mut missing: Vec<WindowLimits> = Vec::new();
        let mut assigned = HashMap::new();
        for limits in wanted {
            if assigned.contains_key(&limits) || missing.contains(&limits) {
                continue;
            }
            match self.0.iter().position(|profile| profile.get() == limits) {
                Some(index) => drop(assigned.insert(limits, flag(index))),
                None => missing.push(limits),
            }
        }
        let free = (0..Self::COUNT).filter(|index| !assigned.values().any(|used| *used == flag(*index)));
        for (index, limits) in free.collect::<Vec<_>>().into_iter().zip(missing) {
            self.0[index].set(limits);
            assigned.insert(limits, flag(index));
        }
        assigned
    }
}

fn flag(index: usize) -> u32 {
    (index as u32 + 1) << topic_word::WINDOW.trailing_zeros()
}

impl Profile {
    // Relaxed (all accesses): the limits are independent, and publish no other data.
    fn get(&self) -> WindowLimits {
        WindowLimits {
            max_events: self.max_events.load(Ordering::Relaxed),
            max_bytes: self.max_bytes.load(Ordering::Relaxed),
            max_ns: self.max_ns.load(Ordering::Relaxed),
        }
    }

    fn set(&self, limits: WindowLimits) {
        self.max_events.store(limits.max_events, Ordering::Relaxed);
        self.max_bytes.store(limits.max_bytes, Ordering::Relaxed);
        self.max_ns.store(limits.max_ns, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(max_events: u32) -> WindowLimits {
        WindowLimits { max_events, max_bytes: 1000, max_ns: 1 }
    }

    #[test]
    fn limits_keep_their_profile_while_in_use() {
        let profiles = WindowProfiles::default();
        let first = profiles.assign([10, 20, 10, 30].map(limits).into_iter());
        assert_eq!(first.len(), 3);
        let second = profiles.assign([40, 30, 10].map(limits).into_iter());
        for (limits, flag) in &second {
            assert_eq!(profiles.limits(*flag | topic_word::NAMED | 5), Some(*limits));
        }
        for kept in [10, 30] {
            assert_eq!(first[&limits(kept)], second[&limits(kept)]);
        }
        assert_eq!(profiles.limits(!topic_word::WINDOW), None);
    }

    #[test]
    fn all_profiles_are_available_after_any_reload() {
        let profiles = WindowProfiles::default();
        let count = WindowProfiles::COUNT as u32;
        for start in [2, 2 + count / 2, 200] {
            let assigned = profiles.assign((start..start + count).map(limits));
            let flags: std::collections::HashSet<u32> = assigned.values().copied().collect();
            assert_eq!((assigned.len(), flags.len()), (count as usize, count as usize));
            assert!(assigned.iter().all(|(limits, flag)| profiles.limits(*flag) == Some(*limits)));
        }
        assert_eq!(
            profiles.assign((2..3 + count).map(limits)).len(),
            count as usize,
            "the extra limits get no profile"
        );
    }
}
