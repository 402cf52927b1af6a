//! Stream epochs. A recovery starts a new epoch, because the lost nodes may have assigned the next
//! offsets to different events.
//!
//! Each epoch owns a range of raft terms. Entries and snapshots already carry their term, so a node that joins later
//! can derive where each epoch began.

/// The stream's epoch until the first recovery of a lost cluster.
pub const FIRST_EPOCH: u32 = 1;

/// Number of terms per epoch, enough for one election per millisecond for thirty years. A power of ten keeps term
/// numbers easy to read.
const TERMS: u64 = 1_000_000_000_000;

/// Returns the epoch that `term` belongs to.
pub const fn epoch_of(term: u64) -> u32 {
    FIRST_EPOCH + (term / TERMS) as u32
}

/// Returns the lowest term of `epoch`.
pub const fn first_term(epoch: u32) -> u64 {
    (epoch.saturating_sub(FIRST_EPOCH) as u64).saturating_mul(TERMS)
}

/// The key in `State::positions` that lists the cluster's earlier ids, so that events keep their keys after a
/// recovery. Each line has an id and the offset that follows its events. Older releases ignore keys with this prefix.
pub const FORMER_IDS_KEY: &str = "owner former ids";

/// Returns the first offset and the id of each range of the log, given the value of [`FORMER_IDS_KEY`].
pub fn log_ids(former_ids: &str, current_id: String) -> Vec<(u64, String)> {
    let former = former_ids.lines().filter_map(|line| line.split_once(' '));
    let starts = std::iter::once(0).chain(former.clone().map_while(|(_, end)| end.parse().ok()));
    starts.zip(former.map(|(id, _)| id.to_owned()).chain([current_id])).collect()
}
