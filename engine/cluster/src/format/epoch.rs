//! Epochs of the stream. A [recovery](crate::recovery) begins a new one, because lost nodes may have given its next offsets to other events.
//!
//! Each epoch has a range of raft's terms. Entries and snapshots carry their term anyway, so a node that joins later learns from them where
//! each epoch began.

/// Of the stream, until a lost cluster is replaced by a new one.
pub const FIRST_EPOCH: u32 = 1;

/// Thirty years of an election each millisecond. Decimal, so that an operator can read a term.
const TERMS: u64 = 1_000_000_000_000;

/// The epoch of the entries of a term.
pub const fn epoch_of(term: u64) -> u32 {
    FIRST_EPOCH + (term / TERMS) as u32
}

/// The lowest term of an epoch.
pub const fn first_term(epoch: u32) -> u64 {
    (epoch.saturating_sub(FIRST_EPOCH) as u64).saturating_mul(TERMS)
}
