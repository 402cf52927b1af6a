//! Opens the streams of a data directory for `eventstream search`, with the faults that a scan cannot notice.

use std::path::Path;
use std::sync::Arc;

use eventstream_collect::decoding::saved_wait_ns;
use eventstream_search::{Catalog, Stream};
use eventstream_storage::backup::{self, known_differences};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk;
use eventstream_storage::inventory::AcceptedOffsets;
use eventstream_storage::log::Survey;

use super::replicated::{self, Replicated};
use super::{local_streams, read_only};

/// Returns all streams in a data directory, whether or not an engine is running on it.
pub fn search_catalog(directory: &Path) -> Result<Catalog, String> {
    let directory = read_only(directory)?;
    let names = local_streams(&directory)?;
    let replicated = replicated::stream_names(&directory).into_iter();
    let replicated = replicated.map(|(name, key)| replicated_stream(&directory, &name, &key));
    let streams = names.iter().map(|name| local_stream(&directory, name)).chain(replicated);
    let mut differences = known_differences(&directory).map_err(|error| error.to_string())?.into_iter();
    let lost = differences.find(|(file, _)| file.ends_with(".segment") && !file.starts_with("dlq/"));
    let has_crashed = directory.crashed_run().is_some_and(|run| run != backup::RUN_ID);
    // A stop stores the flows that were waiting.
    let waiting_since_ns = (has_crashed || directory.is_in_use()).then(|| saved_wait_ns(&directory)).flatten();
    let loss = lost.map(|(file, difference)| format!("the backup's file {file} {difference}"));
    Ok(Catalog::of_streams(streams.collect::<Result<_, _>>()?)
        .with_loss(loss)
        .with_saved_sources(directory.path())
        .with_gaps(directory.path())
        .with_unrecorded_gap(has_crashed, waiting_since_ns))
}

fn local_stream(directory: &DataDirectory, name: &str) -> Result<Stream, String> {
    let (disk, dir) = (disk::for_process()?, directory.stream(name));
    let survey = Survey::with_catalog(&*disk, &dir, name, true).map_err(|error| error.to_string())?;
    let (view, findings) = survey.into_view(disk, dir, name);
    let findings = AcceptedOffsets::of(&view.directory).filter(findings);
    let end = view.end_offset();
    // A torn tail was never acknowledged. But if the header is corrupt, corrupt records also look like a torn tail.
    let has_lost_tail = findings.cut.iter().any(|cut| findings.headers.contains(&cut.segment))
        || findings.quarantined.iter().any(|corrupt| corrupt.range.from >= end);
    Ok(Stream { has_lost_tail, ..Stream::new(Arc::new(view)) })
}

fn replicated_stream(directory: &DataDirectory, name: &str, key: &str) -> Result<Stream, String> {
    let node = Replicated::open(directory)?;
    let (view, committed_offset) = node.view(name, key)?;
    Ok(Stream { committed_offset, has_lost_tail: node.has_lost_tail(), ..Stream::new(view) })
}
