//! The persisted term and the candidate that the node voted for in that term.
//!
//! The file holds two copies, and both are synced before the node responds to a candidate. If the copies were written
//! alternately, corruption of the newer one would restore an older vote, and the node could vote twice in the same
//! term.

use super::fields::{put_u64s, seal, unseal};

pub const VOTE_FILE: &str = "vote";
/// Byte positions of the two copies, far enough apart that no device writes both in the same block.
pub const VOTE_COPY_POSITIONS: [u64; 2] = [0, 4096];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Vote {
    /// Sequence number, incremented on each change. The copy with the higher number is newer.
    pub number: u64,
    pub term: u64,
    /// Id of the node voted for, or 0 if no vote has been cast.
    pub candidate: u64,
}

impl Vote {
    pub const BYTES: usize = 28;

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(Self::BYTES);
        put_u64s(&mut bytes, [self.number, self.term, self.candidate]);
        seal(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes.get(..Self::BYTES)?)?;
        Some(Self { number: fields.u64()?, term: fields.u64()?, candidate: fields.u64()? })
    }
}
