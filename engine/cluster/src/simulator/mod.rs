//! Whole clusters on one thread, from one seed.
//!
//! A run has two parts. In the first, faults of a [`Profile`] hit machines, disks and links, and the invariants are checked after every step. In the
//! second, everything but a minority works again, and all events that clients still wait for must be answered, and all nodes become equal.
//!
//! ```text
//! records   the events that clients send
//! disk      loses, tears, fills, fails and flips
//! truth     what is committed, and what must hold of it
//! checks    compares each node with the truth
//! machine   a node with its disk and its clock
//! clients   senders that repeat what is not answered
//! feeds     events that wait at any node, and their admission at the leader
//! world     time, network, and the machines in it
//! faults    what goes wrong, and when
//! operator  replaces lost members, and changes others
//! repair    restores corrupt entries from other machines
//! healing   the second part
//! ```

mod checks;
mod clients;
mod disk;
mod faults;
mod feeds;
mod healing;
mod machine;
mod operator;
mod records;
mod repair;
#[cfg(test)]
mod tests;
mod truth;
mod world;

pub use disk::SimulatedDisk;
pub use faults::{Fault, Profile};
pub use records::TestRecords;
pub use world::World;

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a cluster, and gives what went wrong.
pub fn run(seed: u64, profile: &Profile, is_traced: bool) -> Result<Summary, String> {
    let result = catch_unwind(AssertUnwindSafe(|| World::new(seed, profile, is_traced).run()));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("without a text")))
    })
}

/// What happened in a run, so that a test can tell that it was worth it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    pub entries: u64,
    pub events_answered: u64,
    pub duplicates: u64,
    pub expired: u64,
    pub terms: u64,
    pub starts: u64,
    pub snapshots: u64,
    pub members_changed: u64,
    pub disks_lost: u64,
    pub repairs: u64,
}

impl std::ops::AddAssign for Summary {
    fn add_assign(&mut self, other: Self) {
        let Self {
            entries,
            events_answered,
            duplicates,
            expired,
            terms,
            starts,
            snapshots,
            members_changed,
            disks_lost,
            repairs,
        } = other;
        self.entries += entries;
        self.events_answered += events_answered;
        self.duplicates += duplicates;
        self.expired += expired;
        self.terms += terms;
        self.starts += starts;
        self.snapshots += snapshots;
        self.members_changed += members_changed;
        self.disks_lost += disks_lost;
        self.repairs += repairs;
    }
}
