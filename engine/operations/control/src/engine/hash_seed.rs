//! The seed of the topic hash. It is random and secret, so that senders cannot choose colliding topics. It outlives a
//! run, so that a topic returns to the worker whose handler has its state.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use eventstream_core::frame::topic_hash_seed;
use eventstream_handover::state::State;
use eventstream_storage::checked_line;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::inventory::{TOPIC_SEED, expect_file};

const LOG_TARGET: &str = "eventstream::engine";

pub(super) fn choose(previous: Option<&State>, data_directory: Option<&Path>) -> u64 {
    let known = previous.and_then(|state| state.hash_seed).or_else(|| read(data_directory?));
    known.unwrap_or_else(|| topic_hash_seed(RandomState::new().hash_one(0u8)))
}

/// Returns `None` for a file that is missing or corrupt, which the inventory reports.
fn read(data_directory: &Path) -> Option<u64> {
    checked_line::decode(&std::fs::read(data_directory.join(TOPIC_SEED)).ok()?)
}

pub(super) fn save(seed: u64, directory: &DataDirectory) {
    if read(directory.path()) == Some(seed) {
        return;
    }
    match directory.replace(TOPIC_SEED, &checked_line::encode(&seed)) {
        Ok(()) => expect_file(&directory.path().join(TOPIC_SEED), 1),
        Err(error) => tracing::warn!(
            target: LOG_TARGET, %error,
            "cannot save the topic hash's seed; unless a takeover follows, topics change workers at the next start"
        ),
    }
}
