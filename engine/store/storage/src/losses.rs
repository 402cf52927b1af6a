//! Records the losses that a data directory has at startup, and those that the operator accepts.

use std::collections::BTreeSet;
use std::fs::File;

use crate::backup::{check_manifest, stream_directories};
use crate::directory::DataDirectory;
use crate::disk::RealDisk;
use crate::error::{StorageError, if_present};
use crate::inventory::accepted::{ACCEPTED, AcceptedLosses};
use crate::inventory::state_files::{LOST_FILES, UNREADABLE, faults_among, irreplaceable, recorded_losses};
use crate::inventory::{AcceptedOffsets, VERSION, faulty_files, forget_file, lost_directories};
use crate::log::{Survey, Trust};

const LOG_TARGET: &str = "eventstream::storage::maintenance";

/// Records the faulty state files, and those that a restored backup lacks, before an engine writes new ones. Fails for
/// a backup that is in a newer format, or whose files cannot be opened: they may be intact.
pub fn record_lost_files(directory: &DataDirectory) -> Result<(), StorageError> {
    let root = directory.path();
    let has_data =
        |name: &String| irreplaceable().any(|own| own == name) || name.starts_with("log/") || name.starts_with("dlq/");
    let restored = Vec::from_iter(check_manifest(directory)?.into_iter().map(|(name, _)| name).filter(has_data));
    for path in restored.iter().map(|name| root.join(name)) {
        if_present(File::open(&path)).map_err(StorageError::at(&path, "open"))?;
    }
    let faulty = faults_among(root, irreplaceable()).into_iter().filter(|(_, fault)| *fault != UNREADABLE);
    let names: BTreeSet<_> = faulty.map(|(name, _)| name).chain(restored).collect();
    if names != recorded_losses(root)
        && let Err(error) = LOST_FILES.save(directory, &(VERSION, names.clone()))
    {
        tracing::error!(target: LOG_TARGET, %error, ?names, "cannot record that files are corrupt or missing");
    }
    Ok(())
}

/// Verifies a data directory, and accepts all that is corrupt or missing in it. Describes what is newly accepted.
pub fn accept_losses(directory: &DataDirectory) -> Result<Vec<String>, StorageError> {
    let (root, mut described) = (directory.path(), Vec::new());
    let mut accepted = AcceptedLosses { version: VERSION, ..AcceptedLosses::read(root) };
    for name in stream_directories(directory)?.into_iter().chain(lost_directories(root)) {
        let findings = Survey::of_live(&RealDisk, &root.join(&name), "", Trust::Nothing)?.findings;
        let before = accepted.streams.insert(name.clone(), AcceptedOffsets::merged(findings.lost_offsets()));
        let new = before.unwrap_or_default().filter(findings);
        described.extend(new.is_damage().then(|| format!("{name}: {}", new.describe_corruption())));
    }
    for (name, fault) in faulty_files(root) {
        described.push(format!("the file {name} {fault}"));
        let path = root.join(&name);
        match std::fs::read(&path) {
            Ok(bytes) => _ = accepted.files.insert(name, crc32c::crc32c(&bytes)),
            Err(_) => forget_file(&path),
        }
    }
    if !described.is_empty() {
        ACCEPTED.save(directory, &accepted)?;
    }
    let path = root.join(LOST_FILES.name);
    if_present(std::fs::remove_file(&path)).map_err(StorageError::at(&path, "remove"))?;
    Ok(described)
}
