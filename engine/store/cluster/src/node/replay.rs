//! Rebuilds the state and the table of committed ids at startup, from checkpoints and the entries that they lack.

use std::sync::Arc;

use super::apply::for_each_id;
use super::{CommittedIds, IdWindow, Records};
use crate::LoggedId;
use crate::format::{Kind, State};
use crate::log::{Log, OpenError};
use crate::safeguard::{Safeguard, is_enabled};

/// Bytes of entries that are read before they are applied.
const BATCH_BYTES: usize = 4 << 20;

/// Returns the state and the ids after the entry at `commit`.
pub(super) fn replay(
    log: &mut Log,
    commit: u64,
    records: &impl Records,
    shared: Arc<CommittedIds>,
) -> Result<(State, IdWindow), OpenError> {
    let mut state = log.state_before_window(commit);
    let mut ids = IdWindow::new(shared.clone(), &state.tip);
    let mut add = |logged: LoggedId<'_>, time_ns| {
        let key = records.key(logged);
        ids.follow(records, key, logged, time_ns);
        ids.insert(&key, logged.digest, time_ns);
    };
    while state.tip.index < commit {
        let first = state.tip.index + 1;
        for checkpoint in log.resume_checkpoints(first, commit) {
            if is_enabled(Safeguard::CheckpointsHaveIds) {
                checkpoint.ids.iter().for_each(|(logged, time_ns)| add(logged, time_ns));
            }
            state = checkpoint.index.state;
        }
        if state.tip.index >= first {
            log.note_applied(&state);
            continue;
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        log.walk(first, commit, |head, payload, _| {
            batch.push((*head, payload.to_vec()));
            bytes += head.entry_bytes();
            bytes < BATCH_BYTES && !log.ends_segment(head.tip.index)
        })?;
        if batch.is_empty() {
            return Err(OpenError::Corrupt(format!("entry {first} is missing")));
        }
        for (head, payload) in batch {
            state.apply(head.kind, &payload);
            state.tip = head.tip;
            let saved_ids = log.note_entry(head.tip.index, payload.len());
            if !head.is_lost {
                for_each_id(records, head.kind, &payload, &mut |logged| {
                    saved_ids.push(logged, head.tip.time_ns);
                    add(logged, head.tip.time_ns);
                });
            }
            if head.kind == Kind::Position {
                shared.drop_reported_gaps(&payload);
            }
            log.note_applied(&state);
        }
    }
    ids.advance(state.tip.time_ns);
    shared.drop_stale_gaps(state.tip.time_ns);
    Ok((state, ids))
}
