//! Reads all rings of one file, the oldest record first.
//!
//! A takeover can move a sender to another ring. A reader that is behind would otherwise get its old events after its
//! new ones. Arrival times come from the wall clock, so this order is a best effort.

use std::path::Path;

use rustix::fs::OFlags;
use rustix::mm::ProtFlags;

use crate::error::Cause;
use crate::file::{self, Header, Mapping};
use crate::ring::{Chunk, Event, ReadCursor};

/// The file of one run of the engine.
pub struct OpenFile {
    pub mapping: Mapping,
    pub identity: (u64, u64),
    rings: Vec<(ReadCursor, Chunk)>,
    /// The ring that is being read.
    ring: usize,
    /// The arrival time of the oldest record in the other rings.
    until_ns: u64,
}

impl OpenFile {
    /// Opens a file at its first records.
    pub fn open(path: &Path) -> Result<Self, Cause> {
        let file = file::open(path, OFlags::RDONLY)?;
        let mapping = Mapping::new(&file, Header::read(&file)?, ProtFlags::READ)?;
        let rings = mapping.rings().map(|_| Default::default()).collect();
        Ok(Self { identity: file::identity(&file.metadata()?), mapping, rings, ring: 0, until_ns: 0 })
    }

    pub fn skip_published(&mut self) {
        for ((cursor, _), ring) in self.rings.iter_mut().zip(self.mapping.rings()) {
            *cursor = ReadCursor::after_newest(ring);
        }
    }

    /// Returns the number of events in the series that have been read, missed or skipped.
    pub fn seen_count(&self) -> u64 {
        self.rings.iter().fold(self.mapping.header.earlier_count, |sum, (cursor, _)| sum.wrapping_add(cursor.sequence))
    }

    /// Moves to the next record. Returns the number of records that were missed before it in its ring.
    #[inline]
    pub fn read(&mut self) -> Result<Option<u64>, Cause> {
        loop {
            let (cursor, chunk) = &mut self.rings[self.ring];
            let missed = cursor.advance(chunk, self.until_ns);
            if missed.is_some() || !self.choose_ring()? {
                return Ok(missed);
            }
        }
    }

    /// Returns the event to which [`read`](Self::read) has moved.
    #[inline]
    pub fn event(&self) -> Event<'_> {
        self.rings[self.ring].1.event(self.ring)
    }

    /// Chooses the ring with the oldest next record. Returns `false` if all are empty.
    fn choose_ring(&mut self) -> Result<bool, Cause> {
        // Each copy is followed by a look at all other rings, which finds any record that was published before it.
        let mut index = self.ring;
        let mut unchecked_count = self.rings.len();
        let mut has_records = false;
        while unchecked_count > 0 {
            let (cursor, chunk) = &mut self.rings[index];
            if chunk.next_arrival_ns().is_some() {
                has_records = true;
            } else if cursor.copy(self.mapping.ring(index), chunk).map_err(|_| Cause::Corrupt)? {
                has_records = true;
                unchecked_count = self.rings.len();
            }
            unchecked_count -= 1;
            index = if index + 1 < self.rings.len() { index + 1 } else { 0 };
        }
        if !has_records {
            return Ok(false);
        }
        let mut oldest_ns = u64::MAX;
        self.until_ns = u64::MAX;
        for (index, (_, chunk)) in self.rings.iter().enumerate().rev() {
            let Some(arrival_ns) = chunk.next_arrival_ns() else { continue };
            self.until_ns = self.until_ns.min(arrival_ns.max(oldest_ns));
            if arrival_ns <= oldest_ns {
                oldest_ns = arrival_ns;
                self.ring = index;
            }
        }
        Ok(true)
    }
}
