//! Which node of which cluster a directory belongs to.

use super::fields::{put_u32, put_u64, seal, unseal};

pub const IDENTITY_FILE: &str = "identity";

/// Written last of all that a new directory gets: a directory without it has never been a member's. Only a recovery replaces it.
///
/// Raft counts votes by node id. So an id belongs to one directory for ever: a node that has lost its disk comes back with a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: u64,
    pub node: u64,
    /// The epoch of the stream, the same on all nodes. A restart does not change it.
    pub epoch: u32,
    /// A random number that the directory got when it was made. It tells the directory from any other that is given the same node id.
    pub directory: u64,
}

impl Identity {
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_u64(&mut bytes, self.cluster);
        put_u64(&mut bytes, self.node);
        put_u32(&mut bytes, self.epoch);
        put_u64(&mut bytes, self.directory);
        seal(bytes)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = unseal(bytes)?;
        Some(Self { cluster: fields.u64()?, node: fields.u64()?, epoch: fields.u32()?, directory: fields.u64()? })
    }
}
