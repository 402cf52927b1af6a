//! Deterministic simulation of whole clusters on one thread, from one seed.
//!
//! A run has two phases. In the first, the faults of a [`Profile`] are injected into machines, disks and links, and the
//! invariants are checked after every step. In the second, all but a minority of the nodes are healthy again. Every
//! pending event must then be acknowledged, and the logs must converge.
//!
//! ```text
//! records   the events that clients send
//! disk      a disk with lost and torn writes, no free space, I/O errors and bit flips
//! truth     the reference model of the committed log, and its invariants
//! checks    compares each node with the reference model
//! machine   a node with its disk and its clock
//! clients   senders that retry unacknowledged events
//! feeds     events buffered at any node, and their admission on the leader
//! names     consumer groups, with their leases and the leader's registry
//! world     time, the network and the machines
//! faults    fault types and their schedule
//! operator  replaces lost members and changes the membership
//! repair    restores corrupt entries from other machines
//! healing   the second phase
//! ```

mod checks;
mod clients;
mod disk;
mod faults;
mod feeds;
mod healing;
mod log_tests;
mod machine;
mod names;
mod network;
mod operator;
pub mod records;
mod repair;
mod streams;
#[cfg(test)]
mod tests;
mod truth;
mod world;

pub use disk::SimulatedDisk;
pub use faults::{Fault, Profile};
pub use records::TestRecords;
pub(crate) use world::World;

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs one simulation. Returns its summary, or a description of the failure.
pub fn run(seed: u64, profile: &Profile, is_traced: bool) -> Result<Summary, String> {
    let result = catch_unwind(AssertUnwindSafe(|| World::new(seed, profile, is_traced).run()));
    result.unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        Err(format!("panic: {}", text.unwrap_or("no message")))
    })
}

/// Counters from a run, which tests use to check that it exercised the intended behavior.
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
    /// Responses that have filled a stream after a snapshot, and corrupt events that they have replaced.
    pub fetches: u64,
    pub stream_repairs: u64,
    pub leases: u64,
    /// Confirmed moves, replays and deletions of names.
    pub name_changes: u64,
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
            fetches,
            stream_repairs,
            leases,
            name_changes,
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
        self.fetches += fetches;
        self.stream_repairs += stream_repairs;
        self.repairs += repairs;
        self.leases += leases;
        self.name_changes += name_changes;
    }
}
