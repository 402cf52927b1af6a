//! Reads entries from memory or from disk.

use super::segment::Scan;
use super::{Log, OpenError};
use crate::format::{Entry, Head, State, Vote};

impl Log {
    pub fn vote(&self) -> &Vote {
        &self.vote
    }

    /// Returns the state before the first retained entry.
    pub fn base(&self) -> &State {
        &self.base
    }

    /// Returns retained entries from `low` until `high`. After `None`, [`take_unreadable`](Self::take_unreadable) has the
    /// error.
    pub fn entries(&self, low: u64, high: u64, max_bytes: u64) -> Option<Vec<Entry>> {
        if low <= self.before_tail.index {
            let until = high.min(self.before_tail.index + 1);
            return self.read(low, until, max_bytes).map_err(|error| self.unreadable.replace(Some(error))).ok();
        }
        let from = (low - self.before_tail.index - 1) as usize;
        let items = self.tail.iter().skip(from).take((high - low) as usize);
        let mut bytes = 0;
        let fitting = items.take_while(|item| {
            let is_first = bytes == 0;
            bytes += item.bytes() as u64;
            is_first || bytes <= max_bytes
        });
        Some(fitting.map(|item| item.entry.clone()).collect())
    }

    /// Returns the term of the base or of a retained entry.
    pub fn term(&self, index: u64) -> Option<u64> {
        if index == self.base.tip.index {
            return Some(self.base.tip.term);
        }
        let (_, term) = self.terms.iter().rev().find(|(first, _)| *first <= index)?;
        (self.first()..=self.tip().index).contains(&index).then_some(*term)
    }

    /// Reads entries from disk, up to `max_bytes` in total but always at least one.
    fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, OpenError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        self.walk(low, high - 1, |head, payload, _| {
            bytes += head.entry_bytes() as u64;
            let fits = bytes <= max_bytes || entries.is_empty();
            if fits {
                entries.push(head.to_entry(payload));
            }
            fits
        })?;
        Ok(entries)
    }

    /// Reads the entries from `first` to `last` from disk, and calls `each` with every entry and its position until it
    /// returns `false`.
    pub fn walk(
        &self,
        first: u64,
        last: u64,
        mut each: impl FnMut(&Head, &[u8], u64) -> bool,
    ) -> Result<(), OpenError> {
        let mut next = first;
        let skipped = self.segments.partition_point(|segment| segment.last.index < first);
        for segment in self.segments.iter().skip(skipped) {
            let mut scan =
                Scan::new(&self.reader, &segment.file, segment.name.salt, segment.mark_before(next).position);
            while next <= last.min(segment.last.index) {
                let position = scan.position;
                let found = scan.next()?;
                let (head, payload) = found
                    .filter(|(head, _)| head.tip.index <= next)
                    .ok_or_else(|| OpenError::Corrupt(format!("entry {next} in {}", segment.file)))?;
                if head.tip.index == next {
                    if !each(&head, payload, position) {
                        return Ok(());
                    }
                    next += 1;
                }
            }
        }
        Ok(())
    }
}
