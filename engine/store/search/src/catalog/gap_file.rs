//! Saves the [gaps](super::gaps), and collects those of the other cluster nodes, whose rows share the replicated stream.
//!
//! - **Threads**: `summary-gaps`, which runs only in a cluster or after a failed write.
//! - **Overload**: if the file cannot be written, searches still know the gaps, and the write is repeated.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;

use super::gaps::SummaryGap;
use super::{Catalog, Interruption};

pub(super) const FILE: StateFile<Vec<SummaryGap>> = StateFile::SUMMARY_GAPS;
const INTERVAL: Duration = Duration::from_secs(1);
/// The interval of a node that replicates no summaries or flows itself.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Offers this node's gaps to the other members, and returns theirs, or `None` for a member that does not respond.
/// Returns nothing until this node has joined the cluster.
pub type GapExchange = Box<dyn Fn(Vec<u8>) -> Option<Vec<(u64, Option<Vec<u8>>)>> + Send>;

pub(crate) struct GapFile {
    /// A strong reference would keep the directory locked after the engine has stopped.
    directory: Weak<DataDirectory>,
    gaps: Arc<ArcSwap<Vec<SummaryGap>>>,
    saved: Arc<Vec<SummaryGap>>,
    has_failed: bool,
}

impl GapFile {
    pub(crate) fn new(directory: &Arc<DataDirectory>, Catalog { gaps, .. }: &Catalog) -> Self {
        Self { directory: Arc::downgrade(directory), gaps: gaps.clone(), saved: gaps.load_full(), has_failed: false }
    }

    /// Writes the gaps if they have changed. Returns `false` on failure.
    pub(crate) fn save(&mut self) -> bool {
        let gaps = self.gaps.load_full();
        let Some(directory) = self.directory.upgrade().filter(|_| gaps != self.saved) else { return true };
        match FILE.save(&directory, &gaps.iter().filter(|gap| !gap.is_waiting()).cloned().collect()) {
            Ok(_) => (self.saved, self.has_failed) = (gaps, false),
            Err(_) if std::mem::replace(&mut self.has_failed, true) => {}
            Err(error) => FILE.warn_unsaved(&error),
        }
        !self.has_failed
    }

    pub(crate) fn maintain(mut self, catalog: &Weak<ArcSwap<Catalog>>, exchange: Option<&GapExchange>) {
        let current = || catalog.upgrade().map(|catalog| catalog.load_full());
        // The time of each member's last response.
        let mut seen_ns = BTreeMap::<u64, u64>::new();
        while self.directory.strong_count() > 0 && (!self.save() || exchange.is_some()) {
            let started_ns = unix_now();
            let is_urgent = self.has_failed || current().is_some_and(|catalog| catalog.can_have_replicated_gaps());
            std::thread::sleep(if is_urgent { INTERVAL } else { IDLE_INTERVAL });
            let is_former = |node| !seen_ns.is_empty() && !seen_ns.contains_key(&node);
            let own = current().map(|catalog| catalog.replicated_gaps(is_former));
            let Some(notes) = exchange.zip(own).and_then(|(exchange, own)| exchange(own)) else { continue };
            // A removed node can no longer publish its open windows, but a silent one may only be restarting.
            let mut down =
                Vec::from_iter(seen_ns.extract_if(.., |node, _| notes.iter().all(|(member, _)| member != node)));
            for (node, note) in &notes {
                let since_ns = seen_ns.entry(*node).or_insert(started_ns);
                if note.is_some() {
                    *since_ns = started_ns;
                } else if started_ns > *since_ns + Interruption::RESTART_MAX.as_nanos() as u64 {
                    down.push((*node, *since_ns));
                }
            }
            current().inspect(|catalog| catalog.merge_gaps(&notes, &down));
        }
    }
}
