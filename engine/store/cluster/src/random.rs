//! Random ids for clusters, directories and runs.

use std::hash::{BuildHasher as _, RandomState};

/// Returns a random number other than 0.
pub(crate) fn random_number() -> u64 {
    RandomState::new().hash_one(0u8).max(1)
}
