//! Reports what a stream has lost in the source, and records the part that the backup lacks too.
//!
//! No neighboring segment shows a gap at either end of a stream. The backup therefore gets an
//! [inventory](crate::inventory) entry, which `log verify`, searches and a restored engine read as in the source.
//!
//! - **Invariant**: the entry exists only while both copies lack records whose loss has not been accepted or expired.

use std::sync::Arc;

use super::survey;
use super::target::Target;
use crate::directory::DataDirectory;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::inventory::{Bounds, BoundsFile, forget_file};
use crate::log::Findings;

/// Handles the `findings` of the source's stream or dead letter queue in `directory`.
pub(super) fn report(
    disk: &Arc<dyn Disk>,
    directory: &str,
    findings: &Findings,
    source: &DataDirectory,
    target: &mut Target,
) -> Result<(), StorageError> {
    if findings.is_damage() {
        target.report(directory, format!("in the source, {}", findings.describe_corruption()));
    }
    let (path, mut missing) = (target.path(directory), findings.missing.clone());
    if !missing.is_empty() && path.is_dir() {
        let (copy, _) = survey(disk, &path)?;
        if let Some((first, last)) = copy.segments().first().zip(copy.segments().last()) {
            missing.retain(|gap| gap.from < first.base_offset() || last.next_offset() < gap.until);
        }
    }
    match missing.first().zip(missing.last()) {
        Some((first, last)) => {
            // A restored engine must not reuse the lost segments' numbers and epochs.
            let Bounds { number, epoch, .. } = Bounds::read(&source.path().join(directory)).unwrap_or_default();
            BoundsFile::open(&path, Bounds { start: first.from, end: last.until, number, epoch, ..Bounds::default() })
                .sync();
        }
        None => forget_file(&path),
    }
    Ok(())
}
