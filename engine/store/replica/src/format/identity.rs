//! The identity file, which records the cluster and node that a directory belongs to.

use super::fields::{put_u32, put_u64, seal, unseal};

pub const IDENTITY_FILE: &str = "identity";

/// The identity of a data directory. This file is written last when a directory is initialized, so a directory without
/// it has never belonged to a member. Only a recovery replaces it.
///
/// Raft counts votes by node id, so an id is permanently tied to one directory. A node that loses its disk must rejoin
/// with a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster: u64,
    pub node: u64,
    /// The stream's epoch. It is the same on all nodes and does not change on restart.
    pub epoch: u32,
    /// A random number assigned when the directory was created. It distinguishes directories that were given the same
    /// node id.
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
