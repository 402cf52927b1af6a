//! Stream epochs. A recovery starts a new epoch, because the lost nodes may have assigned the next
//! offsets to different events.
//!
//! Each epoch owns a range of raft terms. Entries and snapshots already carry their term, so a node that joins later
//! can derive where each epoch began.

use super::{MAIN_STREAM, StreamEnds};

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
/// recovery. Each line has an id, the offset that follows its events in the main stream, and `NAME=OFFSET` for each other
/// stream. Older releases ignore keys with this prefix.
pub const FORMER_IDS_KEY: &str = "owner former ids";

/// Returns the line of [`FORMER_IDS_KEY`] for a cluster whose streams end at `ends`.
pub fn former_id_line(cluster: u64, ends: &StreamEnds) -> String {
    let named =
        ends.iter().filter(|(stream, _)| *stream != MAIN_STREAM).map(|(stream, end)| format!(" {stream}={end}"));
    format!("{cluster:016x} {}{}\n", ends.get(MAIN_STREAM).unwrap_or(&0), String::from_iter(named))
}

/// Returns the first offset and the id of each range of a stream, given the value of [`FORMER_IDS_KEY`].
pub fn log_ids(former_ids: &str, current_id: String, stream: &str) -> Vec<(u64, String)> {
    let prefix = if stream == MAIN_STREAM { String::new() } else { format!("{stream}=") };
    let end_of = |ends: &str| ends.split(' ').find_map(|end| end.strip_prefix(&prefix)?.parse::<u64>().ok());
    let former = former_ids.lines().filter_map(|line| line.split_once(' '));
    let former = former.filter_map(|(id, ends)| Some((id.to_owned(), end_of(ends)?)));
    let starts = std::iter::once(0).chain(former.clone().map(|(_, end)| end));
    starts.zip(former.map(|(id, _)| id).chain([current_id])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stream_changes_its_id_at_its_own_offset() {
        let lines = "a 5\n".to_owned() + &former_id_line(11, &[(MAIN_STREAM.into(), 9), ("orders".into(), 3)].into());
        let ids = |stream| Vec::from_iter(log_ids(&lines, "c".into(), stream).iter().map(|(at, id)| (*at, id.len())));
        assert_eq!(ids(MAIN_STREAM), [(0, 1), (5, 16), (9, 1)]);
        assert_eq!(ids("orders"), [(0, 16), (3, 1)]);
    }
}
