//! One step of `cluster verify`: every node reads the same range of entries or of events from its disk, and the
//! checksums are compared.
//!
//! - **Thread**: the caller's, which blocks until the nodes respond. Each step covers a bounded number of bytes, so the
//!   command runs many steps.

use std::time::{Duration, Instant};

use eventstream_cluster::transport::Objection;
use eventstream_cluster::transport::wire::operation::What;
use eventstream_cluster::transport::wire::{ReadRange, ReadStream};
use serde::{Deserialize, Serialize};

use super::link::NodeLink;

/// How long the first step waits for followers to apply the last entry, so that normal replication delay is not
/// reported as lag.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyStep {
    /// The result of each node that took part in this step.
    pub nodes: Vec<(u64, NodeRead)>,
    /// The entry at which the next step begins, or `None` after the last step.
    pub next: Option<u64>,
    /// The entries with no intact copy on any node, each paired with the node that marked it as lost.
    pub lost: Vec<(u64, String)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeRead {
    Intact { first: u64, last: u64, checksum: u32 },
    Corrupt(Vec<String>),
    Failed(String),
}

impl NodeLink {
    /// Verifies the next range of entries on `nodes`, starting at `from` and ending no later than `until`.
    pub fn verify(&self, nodes: &[u64], from: u64, until: u64) -> Result<VerifyStep, String> {
        let operator = self.get().ok_or("this node is not a member of a cluster yet")?.operator();
        let failed = |objection: Objection| NodeRead::Failed(objection.to_string());
        let (mut step, mut kept) = (VerifyStep::default(), Vec::new());
        let (mut states, begun) = (operator.ask(nodes, None), Instant::now());
        while from == 0
            && states.iter().any(|(_, state)| state.as_ref().is_ok_and(|state| state.applied < until))
            && begun.elapsed() < CATCH_UP_TIMEOUT
        {
            std::thread::sleep(POLL_INTERVAL);
            states = operator.ask(nodes, None);
        }
        for (node, state) in states {
            match state {
                Ok(state) => kept.push((node, state.first, state.applied)),
                Err(objection) => step.nodes.push((node, failed(objection))),
            }
        }
        let Some((first, mut last)) = next_range(&kept, from, until) else { return Ok(step) };
        let readers = kept.iter().filter(|(_, oldest, applied)| (*oldest..=*applied).contains(&first));
        let readers: Vec<u64> = readers.map(|(node, ..)| *node).collect();
        let read = What::Read(ReadRange { first, last, wants_entries: false });
        for (node, state) in operator.ask(&readers, Some(read)) {
            let read = match state.map(|state| state.read) {
                Err(objection) => failed(objection),
                Ok(None) => NodeRead::Failed("the node sent an empty response".into()),
                // Retention deleted the start of the range in the meantime.
                Ok(Some(read)) if read.first != first || read.last < first => continue,
                Ok(Some(read)) => {
                    last = last.min(read.last);
                    step.lost.extend(read.lost.into_iter().map(|entry| (node, entry)));
                    // A lost entry keeps its original checksum, so its stored bytes are compared too.
                    let checksum = read.checksum ^ read.lost_checksum.unwrap_or_default();
                    match read.corruption.is_empty() {
                        true => NodeRead::Intact { first, last: read.last, checksum },
                        false => NodeRead::Corrupt(read.corruption),
                    }
                }
            };
            step.nodes.push((node, read));
        }
        step.next = (last < until).then_some(last + 1);
        Ok(step)
    }

    /// Verifies the next events of a stream on `nodes`, starting at the offset `from` and ending before `until`.
    pub fn verify_stream(&self, nodes: &[u64], stream: &str, from: u64, until: u64) -> Result<VerifyStep, String> {
        let operator = self.get().ok_or("this node is not a member of a cluster yet")?.operator();
        let check = |checks_until| {
            let request = What::ReadStream(ReadStream { stream: stream.to_owned(), from, checks_until });
            let responses = operator.ask(nodes, Some(request)).into_iter();
            // A node of 0.6.0 has no streams.
            Vec::from_iter(
                responses.filter_map(|(node, state)| Some((node, state.map(|it| it.stream_read).transpose()?))),
            )
        };
        // The nodes stop at different offsets if one has a gap, or has retained less.
        let mut reads = check(until);
        let ends =
            Vec::from_iter(reads.iter().flat_map(|(_, read)| read).map(|it| it.next).filter(|next| *next > from));
        let next = ends.iter().copied().fold(until, u64::min);
        if ends.iter().any(|end| *end != next) {
            reads = check(next);
        }
        let mut step = VerifyStep { next: (next < until).then_some(next), ..VerifyStep::default() };
        for (node, read) in reads {
            let offsets = format!("offsets {from} to {}", next - 1);
            match read {
                Err(objection) => step.nodes.push((node, NodeRead::Failed(objection.to_string()))),
                Ok(read) if read.is_expired => {}
                Ok(read) if read.is_lost => step.lost.push((node, offsets)),
                Ok(read) if read.is_corrupt => step.nodes.push((node, NodeRead::Corrupt(vec![offsets]))),
                Ok(read) if read.next < next => {
                    step.nodes.push((node, NodeRead::Failed(format!("it lacks {offsets}"))))
                }
                Ok(it) => {
                    step.nodes.push((node, NodeRead::Intact { first: from, last: next - 1, checksum: it.checksum }))
                }
            }
        }
        Ok(step)
    }
}

/// Returns the next range of entries to verify. The range is chosen so that no node stores only part of it. `kept`
/// lists the first and last entry on each node.
fn next_range(kept: &[(u64, u64, u64)], from: u64, until: u64) -> Option<(u64, u64)> {
    let left = || kept.iter().filter(|(_, oldest, applied)| *applied >= from.max(*oldest));
    let first = left().map(|(_, oldest, _)| from.max(*oldest)).min().filter(|first| *first <= until)?;
    let ends = left().map(|(_, oldest, applied)| if *oldest > first { oldest - 1 } else { *applied });
    Some((first, ends.min()?.min(until)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_all_that_any_node_keeps() {
        let kept = [(1, 2, 90), (2, 40, 100), (3, 10, 20), (4, 1, 0)];
        let next = |range: &(u64, u64)| next_range(&kept, range.1 + 1, 95);
        let ranges: Vec<_> = std::iter::successors(next_range(&kept, 0, 95), next).collect();
        assert_eq!(ranges, [(2, 9), (10, 20), (21, 39), (40, 90), (91, 95)]);
    }
}
