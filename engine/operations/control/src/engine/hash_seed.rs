//! The seed of the topic hash. It is random and secret, so that senders cannot choose colliding topics. It outlives a
//! run, so that a topic returns to the worker whose handler has its state.

use std::hash::{BuildHasher as _, RandomState};
use std::path::Path;

use eventstream_core::frame::topic_hash_seed;
use eventstream_handover::state::State;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::state_file::StateFile;

const FILE: StateFile<u64> = StateFile::TOPIC_SEED;

pub(super) fn choose(previous: Option<&State>, data_directory: Option<&Path>) -> u64 {
    let known = previous.and_then(|state| state.hash_seed).or_else(|| FILE.load(data_directory?));
    known.unwrap_or_else(|| topic_hash_seed(RandomState::new().hash_one(0u8)))
}

pub(super) fn save(seed: u64, directory: &DataDirectory) {
    if FILE.read(directory.path()).ok().flatten() != Some(seed)
        && let Err(error) = FILE.save(directory, &seed)
    {
        FILE.warn_unsaved(&error);
    }
}
