//! A hash map that the upkeep resizes in small steps, so that no insertion pays for moving all entries.
//!
//! - **Overload**: if the upkeep is late, an insertion grows the map itself.

use serde::ser::SerializeSeq as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::flat::FlatMap;
use super::key::MapKey;
use crate::memory::off_data_path;

/// Number of places that one step empties, during which its stripe is held.
const STEP_PLACES: usize = 8192;
const HOMES_MIN: usize = 8;

#[repr(C)]
pub(super) struct GrowingMap<V> {
    current: FlatMap<V>,
    previous: Option<Box<Previous<V>>>,
}

/// The entries that have yet to move, which are at `moved_count` and after it.
struct Previous<V> {
    map: FlatMap<V>,
    moved_count: usize,
}

impl<V> Default for GrowingMap<V> {
    fn default() -> Self {
        Self { current: FlatMap::default(), previous: None }
    }
}

impl<V> GrowingMap<V> {
    #[inline]
    fn previous(&self) -> Option<&FlatMap<V>> {
        self.previous.as_ref().map(|previous| &previous.map)
    }

    #[inline]
    fn previous_mut(&mut self) -> Option<&mut FlatMap<V>> {
        self.previous.as_mut().map(|previous| &mut previous.map)
    }

    #[inline(always)]
    pub fn get(&self, key: &MapKey) -> Option<&V> {
        match self.current.find(key) {
            Ok(place) => self.current.at(place),
            Err(_) => self.previous().and_then(|map| map.at(map.find(key).ok()?)),
        }
    }

    #[inline(always)]
    pub fn get_mut(&mut self, key: &MapKey) -> Option<&mut V> {
        match self.current.find(key) {
            Ok(place) => self.current.at_mut(place),
            Err(_) => self.previous_mut().and_then(|map| map.at_mut(map.find(key).ok()?)),
        }
    }

    /// Returns the address to prefetch for `key`.
    #[inline]
    pub fn address_of(&self, key: &MapKey) -> *const u8 {
        self.current.address_of(key)
    }

    /// Returns the value of `key`, which starts as that of `new`.
    #[inline]
    pub fn get_or_insert_with(&mut self, key: MapKey, new: impl FnOnce() -> V) -> &mut V {
        let found = match self.current.find(&key) {
            Ok(place) => self.current.at_mut(place),
            Err(_) if let Some(place) = self.previous().and_then(|map| map.find(&key).ok()) => {
                self.previous_mut().and_then(|map| map.at_mut(place))
            }
            Err(_) if self.len() >= self.current.home_count() / 8 * 7 => Some(self.grow_at_once().add((key, new()))),
            Err(place) => Some(self.current.put(place, (key, new()))),
        };
        found.expect("a key that was found has an entry")
    }

    /// Returns the value of `key`, which starts as the default.
    #[inline]
    pub fn entry(&mut self, key: MapKey) -> &mut V
    where
        V: Default,
    {
        self.get_or_insert_with(key, || off_data_path(V::default))
    }

    #[cold]
    fn grow_at_once(&mut self) -> &mut FlatMap<V> {
        off_data_path(|| {
            let finish = |map: &mut Self| {
                while map.is_resizing() {
                    map.step();
                }
            };
            finish(self);
            self.resize(FlatMap::new(HOMES_MIN.max(2 * self.len()), self.current.seed()));
            finish(self);
        });
        &mut self.current
    }

    pub fn remove(&mut self, key: &MapKey) -> Option<V> {
        self.current.remove(key).or_else(|| self.previous_mut()?.remove(key))
    }

    pub fn retain(&mut self, mut keeps: impl FnMut(&MapKey, &mut V) -> bool) {
        self.current.retain(&mut keeps);
        self.previous_mut().into_iter().for_each(|map| map.retain(&mut keeps));
    }

    pub fn iter(&self) -> impl Iterator<Item = (&MapKey, &V)> {
        self.current.iter().chain(self.previous().into_iter().flat_map(FlatMap::iter))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&MapKey, &mut V)> {
        self.current.iter_mut().chain(self.previous.iter_mut().flat_map(|previous| previous.map.iter_mut()))
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.current.len() + self.previous().map_or(0, FlatMap::len)
    }

    pub const fn is_resizing(&self) -> bool {
        self.previous.is_some()
    }

    /// Returns the size and the seed of a map for [`resize`](Self::resize), if this one is too full or nearly empty.
    pub fn wanted_size(&self) -> Option<(usize, [u64; 2])> {
        let home_count = self.current.home_count();
        let is_fitting = (home_count / 8..=home_count * 7 / 10).contains(&self.len());
        let is_wanted = !is_fitting && home_count > 4 * HOMES_MIN && !self.is_resizing();
        is_wanted.then(|| (self.len() * 5 / 2, self.current.seed()))
    }

    /// Starts moving the entries to `new`, unless insertions have outgrown it meanwhile.
    pub fn resize(&mut self, new: FlatMap<V>) {
        if !self.is_resizing() && self.len() <= new.home_count() * 3 / 4 {
            self.previous = Some(Box::new(Previous { map: std::mem::replace(&mut self.current, new), moved_count: 0 }));
        }
    }

    /// Moves some entries. Returns the emptied map after the last step, for the caller to free at its leisure.
    pub fn step(&mut self) -> Option<FlatMap<V>> {
        let Previous { map, moved_count } = self.previous.as_deref_mut()?;
        let end = *moved_count + STEP_PLACES;
        while map.len() > 0 {
            match map.take(*moved_count) {
                Some(entry) => _ = self.current.add(entry),
                // The entries after a free place can still be found.
                None if *moved_count >= end => return None,
                None => {}
            }
            *moved_count += 1;
        }
        self.previous.take().map(|previous| previous.map)
    }
}

impl<V: Serialize> Serialize for GrowingMap<V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut entries = serializer.serialize_seq(Some(self.len()))?;
        self.iter().try_for_each(|entry| entries.serialize_element(&entry))?;
        entries.end()
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for GrowingMap<V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let entries = Vec::<(MapKey, V)>::deserialize(deserializer)?;
        let mut map = Self::default();
        map.current = FlatMap::new(2 * entries.len(), map.current.seed());
        entries.into_iter().for_each(|entry| _ = map.current.add(entry));
        Ok(map)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn it_agrees_with_the_standard_map_while_it_grows_and_shrinks() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut map, mut model) = (GrowingMap::default(), HashMap::new());
        for step in 0..100_000_u64 {
            let key = [random.u64(..200), random.u64(..200)];
            match random.u16(..1000) {
                0..700 => assert_eq!(*map.get_or_insert_with(key, || step), *model.entry(key).or_insert(step)),
                700..800 => assert_eq!(map.remove(&key), model.remove(&key)),
                800 if let Some((count, seed)) = map.wanted_size() => map.resize(FlatMap::new(count, seed)),
                801 => _ = map.step(),
                _ => assert_eq!(map.get(&key), model.get(&key)),
            }
            if step % 40_000 == 39_999 {
                map.retain(|_, value| *value % 16 == 0);
                model.retain(|_, value| *value % 16 == 0);
            }
        }
        assert_eq!(
            (map.len(), HashMap::from_iter(map.iter().map(|(key, value)| (*key, *value)))),
            (model.len(), model)
        );
    }
}
