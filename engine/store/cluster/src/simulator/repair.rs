//! Simulates how the driver repairs a log that fails to open, using entries from the other machines.

use super::world::World;
use crate::log::{Archive, Unavailable};

impl World<'_> {
    /// Returns whether opening the log again may succeed.
    pub fn repair(&mut self, at: usize) -> bool {
        let mut disk = self.machines[at].disk.directory();
        let Ok(archive) = Archive::survey(&disk) else { return false };
        if archive.create_missing(&mut disk).is_err() {
            return true;
        }
        let mut fetch = |range: std::ops::RangeInclusive<u64>| {
            let mut unavailable = Unavailable::Everywhere;
            for machine in self.machines.iter().filter(|machine| machine.id != at as u64 + 1) {
                let Some(node) = machine.node.as_ref().filter(|node| node.state().tip.index >= *range.start()) else {
                    if !self.is_healed {
                        unavailable = Unavailable::ForNow("a node is down or lagging".into());
                    }
                    continue;
                };
                let theirs = node.log().archive(node.state().tip.index, node.state().members.clone());
                let mut entries = Vec::new();
                let wanted = *range.start()..=theirs.committed.min(*range.end());
                let checked = theirs.check(&machine.disk.directory(), wanted, |head, payload| {
                    let follows = head.tip.index == range.start() + entries.len() as u64;
                    entries.extend(follows.then(|| head.to_entry(payload)));
                    follows
                });
                if checked.is_ok() && !entries.is_empty() {
                    return Ok(entries);
                }
            }
            Err(unavailable)
        };
        let (mut repaired, mut may_succeed) = (0, false);
        for extent in archive.extents() {
            let Ok(repairs) = archive.repair(&mut disk, extent.number, &mut fetch) else { return true };
            repaired += repairs.iter().filter(|(_, result)| result.is_ok()).count() as u64;
            may_succeed |= repairs.iter().any(|(_, result)| *result != Err(Unavailable::Everywhere));
        }
        self.summary.repairs += repaired;
        may_succeed
    }
}
