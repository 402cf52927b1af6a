//! The changes to a file that no sync has made durable, and the part of them that a power cut loses.

use std::collections::BTreeSet;

use fastrand::Rng;
use serde::{Deserialize, Serialize};

/// A change of `bytes` bytes at `position`, with what is needed to undo it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Write {
    pub position: u64,
    pub bytes: u64,
    /// The previous contents, without any number of trailing zeros.
    pub old: Vec<u8>,
    pub old_length: u64,
    pub new_length: u64,
}

/// A step that takes a file to its state after a power cut.
pub enum Undo {
    Write(u64, Vec<u8>),
    SetLength(u64),
}

#[derive(Clone, Debug)]
struct Pending {
    number: u64,
    write: Write,
    /// Whether a sync has failed since. The data then stays in the page cache, but later syncs do not cover it.
    is_forgotten: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Unsynced(Vec<Pending>);

impl Unsynced {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Adds a change. Numbers must not decrease.
    pub fn add(&mut self, number: u64, write: Write) {
        self.0.push(Pending { number, write, is_forgotten: false });
    }

    /// Records a sync of the changes before number `until`. It also settles the forgotten ones that they overwrite.
    pub fn sync(&mut self, until: u64) {
        let range = |it: &Pending| it.write.position..it.write.position + it.write.bytes;
        let synced = Vec::from_iter(self.0.extract_if(.., |it| !it.is_forgotten && it.number < until));
        self.0.retain(|old| {
            let covers = |new: &Pending| range(new).start <= range(old).start && range(old).end <= range(new).end;
            !(old.is_forgotten && synced.iter().any(covers))
        });
    }

    pub fn fail_sync(&mut self, until: u64) {
        self.0.iter_mut().filter(|it| it.number < until).for_each(|it| it.is_forgotten = true);
    }

    /// Lets all changes survive, or none, or those up to some point, or random sectors. Sectors are written
    /// atomically, so one that survives keeps the contents from its last change.
    pub fn cut_power(self, sector_bytes: u64, random: &mut Rng) -> Vec<Undo> {
        let first_lost = match random.u64(..4) {
            0 => return Vec::new(),
            1 => Some((0, false)),
            2 => Some((random.usize(..self.0.len().max(1)), true)),
            _ => None,
        };
        let mut survives = |index: usize| match first_lost {
            Some((first, is_torn)) => index < first || index == first && is_torn && random.bool(),
            None => random.bool(),
        };
        let (mut steps, mut settled) = (Vec::new(), BTreeSet::new());
        for (index, Pending { write, .. }) in self.0.iter().enumerate().rev() {
            let Write { position, bytes, old, old_length, new_length } = write;
            let step_count = steps.len();
            for sector in (position / sector_bytes..(position + bytes).div_ceil(sector_bytes)).filter(|_| *bytes > 0) {
                let (start, end) =
                    ((sector * sector_bytes).max(*position), ((sector + 1) * sector_bytes).min(position + bytes));
                if survives(index) {
                    settled.insert(sector);
                } else if !settled.contains(&sector) {
                    let old = old.iter().copied().skip((start - position) as usize).chain(std::iter::repeat(0));
                    steps.push(Undo::Write(start, old.take((end - start) as usize).collect()));
                }
            }
            // An extension is undone only if no sector in the new part has survived.
            let has_settled = settled.last().is_some_and(|last| (last + 1) * sector_bytes > *old_length);
            let is_extension_lost = new_length > old_length && !survives(index) && !has_settled;
            if is_extension_lost || new_length < old_length && steps.len() > step_count {
                steps.push(Undo::SetLength(*old_length));
            }
        }
        steps
    }
}
