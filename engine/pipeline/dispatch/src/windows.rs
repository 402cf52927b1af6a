//! Window limits for batch topics. Each distinct set of limits is stored as a numbered profile, and each event carries
//! the number of its topic's profile.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use eventstream_core::runtime::clock::Nanos;

use super::topic_word;

/// The limits of a window, which closes as soon as it reaches any of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
        let index = self.0.iter().position(|profile| profile.get() == limits)?;
        Some((index as u32 + 1) << topic_word::WINDOW.trailing_zeros())
    }

    /// Assigns a profile to each set of limits in `wanted`. Limits that are already active keep their profile.
    ///
    /// Configuration validation ensures that there are at most [`COUNT`](Self::COUNT) distinct sets.
    pub(super) fn assign(&self, wanted: &[WindowLimits]) {
        let mut free = self.0.iter().filter(|profile| !wanted.contains(&profile.get()));
        for limits in wanted {
            if self.place_of(*limits).is_none()
                && let Some(profile) = free.next()
            {
                profile.set(*limits);
            }
        }
    }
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
    use std::collections::HashMap;

    use super::*;

    fn limits(max_events: u32) -> WindowLimits {
        WindowLimits { max_events, max_bytes: 1000, max_ns: 1 }
    }

    /// Assigns the limits with these values of `max_events`, and returns the profile of each.
    fn assign(profiles: &WindowProfiles, wanted: impl IntoIterator<Item = u32>) -> HashMap<u32, u32> {
        let wanted: Vec<_> = wanted.into_iter().map(limits).collect();
        profiles.assign(&wanted);
        wanted.iter().filter_map(|limits| Some((limits.max_events, profiles.place_of(*limits)?))).collect()
    }

    #[test]
    fn limits_keep_their_profile_while_in_use() {
        let profiles = WindowProfiles::default();
        let first = assign(&profiles, [10, 20, 10, 30]);
        assert_eq!(first.len(), 3);
        let second = assign(&profiles, [40, 30, 10]);
        for (max_events, flag) in &second {
            assert_eq!(profiles.limits(*flag | topic_word::NAMED | 5), Some(limits(*max_events)));
        }
        for kept in [10, 30] {
            assert_eq!(first[&kept], second[&kept]);
        }
        assert_eq!(profiles.limits(!topic_word::WINDOW), None);
    }

    #[test]
    fn all_profiles_are_available_after_any_reload() {
        let profiles = WindowProfiles::default();
        let count = WindowProfiles::COUNT as u32;
        for start in [2, 2 + count / 2, 200] {
            let assigned = assign(&profiles, start..start + count);
            let flags: std::collections::HashSet<u32> = assigned.values().copied().collect();
            assert_eq!((assigned.len(), flags.len()), (count as usize, count as usize));
            assert!(assigned.iter().all(|(max_events, flag)| profiles.limits(*flag) == Some(limits(*max_events))));
        }
        assert_eq!(assign(&profiles, 2..3 + count).len(), count as usize, "the extra limits get no profile");
    }
}
