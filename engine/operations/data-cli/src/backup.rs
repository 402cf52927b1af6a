//! Runs `eventstream backup` and prints its result.

use std::io::Write as _;
use std::path::Path;

use eventstream_storage::backup::{self, BackupReport};
use eventstream_storage::disk;

use super::progress::Progress;
use super::{Verdict, printed, read_only};

/// Creates or updates a backup of the data directory `source` in `target`.
/// With `only_new`, the segments that an earlier run has verified are not read again.
pub fn back_up(source: &Path, target: &Path, only_new: bool, json: bool) -> Result<Verdict, String> {
    let source = read_only(source)?;
    let progress = Progress::show(false, |bytes, seconds| format!("{} MB copied in {seconds} s", bytes / 1_000_000));
    let copy = if only_new { backup::back_up_new } else { backup::back_up };
    let report = copy(&disk::for_process()?, &source, target, &|bytes| progress.set(bytes));
    drop(progress);
    let report = report.map_err(|error| error.to_string())?;
    let BackupReport { copied_bytes, total_bytes, corruption, repaired } = &report;
    repaired.iter().for_each(|name| eprintln!("eventstream: repaired the backup's copy of {name}"));
    corruption.iter().for_each(|found| eprintln!("eventstream: found corrupt or missing data in {found}"));
    let text = if json {
        serde_json::to_string(&report).map_err(|error| error.to_string())?
    } else {
        format!("copied {copied_bytes} bytes; the backup in {} has {total_bytes} bytes", target.display())
    };
    printed(writeln!(std::io::stdout(), "{text}"))?;
    Ok(Verdict::of(!corruption.is_empty()))
}
