//! Simulates a power cut on the data directory of an engine that has exited.

use eventstream_tests::data_directory::DataDir;

/// Discards a random part of the last run's unsynced writes. Returns the number of files that changed.
pub fn power_cut(dir: &DataDir, seed: u64) -> usize {
    if !dir.journal().exists() {
        return 0; // the engine had not written anything yet
    }
    let changed = eventstream_storage::disk::power_cut(&dir.journal(), &dir.path(), seed);
    changed.expect("the journal is readable").len()
}
