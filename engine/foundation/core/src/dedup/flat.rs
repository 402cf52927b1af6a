//! A hash map in one array, so that the place of a key can be prefetched. The standard map hides it.
//!
//! An entry is at the first free place from its *home* on. Homes are in the order of the hashes, whatever their number,
//! so moving all entries to a larger map reads and writes memory in order.
//!
//! - **Invariant**: no place between an entry and its home is free. The array grows at its end instead of wrapping around.

use super::key::MapKey;
use crate::fold::fold;
use crate::memory::off_data_path;

/// Number of places after the last home that are allocated in advance.
const SPARE_COUNT: usize = 32;

pub(super) struct FlatMap<V> {
    places: Vec<Option<(MapKey, V)>>,
    home_count: usize,
    len: usize,
    seed: [u64; 2],
}

impl<V> Default for FlatMap<V> {
    fn default() -> Self {
        // Each map has its own order, because filling a small map in the order of its hashes takes quadratic time.
        Self::new(0, [(); 2].map(|()| fastrand::u64(..)))
    }
}

impl<V> FlatMap<V> {
    /// Creates a map whose memory has been touched.
    pub fn new(home_count: usize, seed: [u64; 2]) -> Self {
        let mut places = Vec::with_capacity(home_count + home_count.min(SPARE_COUNT));
        places.resize_with(home_count, || None);
        Self { places, home_count, len: 0, seed }
    }

    #[inline]
    pub const fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub const fn home_count(&self) -> usize {
        self.home_count
    }

    pub const fn seed(&self) -> [u64; 2] {
        self.seed
    }

    #[inline]
    fn home(&self, key: &MapKey) -> usize {
        let hash = fold(fold(key[0] ^ self.seed[0], key[1] ^ self.seed[1]), super::key::SPREAD);
        ((u128::from(hash) * self.home_count as u128) >> 64) as usize
    }

    /// Returns the place of `key`, or else the free one that it would take.
    #[inline]
    pub fn find(&self, key: &MapKey) -> Result<usize, usize> {
        let mut at = self.home(key);
        while let Some(Some((found, _))) = self.places.get(at) {
            if found[0] == key[0] && found[1] == key[1] {
                return Ok(at);
            }
            at += 1;
        }
        Err(at)
    }

    /// Returns the address at which a search for `key` starts.
    #[inline]
    pub fn address_of(&self, key: &MapKey) -> *const u8 {
        self.places.as_ptr().wrapping_add(self.home(key)).cast()
    }

    #[inline]
    pub fn at(&self, place: usize) -> Option<&V> {
        self.places[place].as_ref().map(|(_, value)| value)
    }

    #[inline]
    pub fn at_mut(&mut self, place: usize) -> Option<&mut V> {
        self.places[place].as_mut().map(|(_, value)| value)
    }

    /// Adds an entry at the free place that [`find`](Self::find) has returned.
    #[inline]
    pub fn put(&mut self, place: usize, entry: (MapKey, V)) -> &mut V {
        if place == self.places.len() {
            off_data_path(|| self.places.push(None));
        }
        self.len += 1;
        &mut self.places[place].insert(entry).1
    }

    /// Adds an entry whose key the map does not have.
    #[inline]
    pub fn add(&mut self, entry: (MapKey, V)) -> &mut V {
        let (Ok(place) | Err(place)) = self.find(&entry.0);
        self.put(place, entry)
    }

    /// Removes an entry, which makes those after it unreachable until they are added again.
    #[inline]
    pub fn take(&mut self, place: usize) -> Option<(MapKey, V)> {
        self.places.get_mut(place)?.take().inspect(|_| self.len -= 1)
    }

    pub fn remove(&mut self, key: &MapKey) -> Option<V> {
        let place = self.find(key).ok()?;
        let (_, value) = self.take(place)?;
        for next in place + 1.. {
            let Some(entry) = self.take(next) else { break };
            self.add(entry);
        }
        Some(value)
    }

    pub fn retain(&mut self, mut keeps: impl FnMut(&MapKey, &mut V) -> bool) {
        let mut follows_removal = false;
        for place in 0..self.places.len() {
            let Some((key, value)) = &mut self.places[place] else {
                follows_removal = false;
                continue;
            };
            if !keeps(key, value) {
                follows_removal = self.take(place).is_some();
            } else if follows_removal && let Some(entry) = self.take(place) {
                self.add(entry);
            }
        }
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&MapKey, &mut V)> {
        self.places.iter_mut().flatten().map(|(key, value)| (&*key, value))
    }

    pub fn iter(&self) -> impl Iterator<Item = (&MapKey, &V)> {
        self.places.iter().flatten().map(|(key, value)| (key, value))
    }
}
