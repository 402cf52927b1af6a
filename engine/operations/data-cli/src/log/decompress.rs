//! `eventstream log decompress`: converts a data directory to the formats that an earlier release reads.

use std::io::Write as _;
use std::path::Path;

use eventstream_storage::backup::{known_differences, relist_converted};
use eventstream_storage::format::SegmentName;

use super::local_view;
use crate::progress::Progress;
use crate::{Verdict, locked, printed};

/// Decompresses every segment in a data directory that no engine is using.
#[doc(hidden)]
pub fn decompress(directory: &Path) -> Result<Verdict, String> {
    decompress_newer_than(directory, 2)
}

/// Like [`decompress`], but keeps the segments whose format is at most `version`.
#[doc(hidden)]
pub fn decompress_newer_than(directory: &Path, version: u32) -> Result<Verdict, String> {
    let directory = locked(directory, "log decompress")?;
    // After a conversion, the manifest could no longer show that a segment has lost its end.
    let differences = known_differences(&directory).map_err(|error| error.to_string())?;
    let is_truncated = |name: &String| name.ends_with(SegmentName::SEGMENT) && directory.path().join(name).exists();
    if let Some((name, what)) = differences.iter().find(|(name, _)| is_truncated(name)) {
        return Err(format!(
            "{}: cannot convert this backup: {name} {what}; back up again to repair it, or restore it, run the engine \
             once, and convert the result",
            directory.path().display()
        ));
    }
    let progress = Progress::shown_unless(false, "segments decompressed");
    let (mut segments, mut lost) = (0, 0);
    for stream in directory.streams().map_err(|error| error.to_string())? {
        let (view, findings) = local_view(&directory, &stream)?;
        lost += findings.missing.iter().map(|lost| lost.until - lost.from).sum::<u64>();
        let converted = view.decompress_newer_than(version, |index| {
            segments += 1;
            lost += index.quarantined.iter().map(|range| range.until - range.from).sum::<u64>();
            progress.set(segments);
        });
        converted.map_err(|error| error.to_string())?;
    }
    drop(progress);
    relist_converted(&directory).map_err(|error| error.to_string())?;
    if lost > 0 {
        eprintln!("eventstream: {lost} records are corrupt or missing; `eventstream log verify` lists their offsets");
    }
    printed(writeln!(std::io::stdout(), "decompressed {segments} segments"))?;
    Ok(Verdict::of(lost > 0))
}
