//! Makes each stream end at the first record that a power cut has lost.
//!
//! A disk can keep unsynced records while it loses earlier ones, and recovery keeps every intact record. An event could
//! thus survive without the events that its handler emitted, and its resend would be acknowledged as a duplicate.
//!
//! - **Invariant**: only a hole beyond the offset that the inventory records as durable ends a stream.

use crate::directory::DataDirectory;
use crate::disk::{Disk as _, RealDisk};
use crate::error::StorageError;
use crate::inventory::Bounds;
use crate::log::Survey;
use crate::run_file::last_run;

const LOG_TARGET: &str = "eventstream::storage::recovery";

/// Call this before the run begins. Does nothing after a graceful shutdown.
pub fn cut_at_first_hole(directory: &DataDirectory) -> Result<(), StorageError> {
    if last_run(directory.path()).is_none_or(|run| run.ended_in_order) {
        return Ok(());
    }
    for stream in directory.streams()? {
        let path = directory.stream(&stream);
        let Some(durable) = Bounds::read(&path) else { continue };
        // Opening the stream reports the error.
        let Ok(survey) = Survey::with_catalog(&RealDisk, &path, &stream, false) else { continue };
        let Some(last) = survey.segments.last().filter(|last| !last.has_index_file) else { continue };
        let (name, mut holes) = (last.index.header.name.segment_file(), survey.findings.quarantined.iter());
        let Some(hole) = holes.find(|hole| hole.segment == name && hole.range.from >= durable.end) else { continue };
        let segment = path.join(name);
        let cut = RealDisk.open(&segment).and_then(|file| file.truncate(hole.range.position).and(file.fdatasync()));
        cut.map_err(StorageError::at(&segment, "truncate"))?;
        tracing::warn!(
            target: LOG_TARGET, %stream, offset = hole.range.from, records = survey.next_offset() - hole.range.from,
            "discarded the records from an incomplete write on, so that no event lacks the events emitted for it"
        );
    }
    Ok(())
}
