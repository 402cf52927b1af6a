//! `eventstream log`: inspects, exports and imports the event log in a data directory.

mod accept;
mod expiry;
mod export;
mod import;
mod replicated;
mod search;
mod unfinished;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Subcommand;
use eventstream_search::time;
use eventstream_storage::backup::check_manifest;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk;
use eventstream_storage::format::LetterQueue;
use eventstream_storage::inventory::{AcceptedOffsets, faulty_files, lost_directories};
use eventstream_storage::log::{Findings, Survey, Trust, View};
use eventstream_storage::replicated::{RAFT_DIRECTORY, relative_path};

use self::accept::accept_loss;
use self::export::Export;
use self::import::Import;
use self::replicated::Replicated;
pub use self::search::search_catalog;
use crate::progress::Progress;
use crate::{Verdict, printed, read_only};

#[derive(Subcommand)]
pub enum LogCommand {
    /// Shows each stream's record count, offsets and times, and any corruption found. Exits with code 1 if there is
    /// corruption.
    Info {
        #[command(flatten)]
        of: Of,
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Reads and verifies every record, without modifying anything. Exits with code 1 if data is corrupt or missing.
    Verify {
        #[command(flatten)]
        of: Of,
        /// Print the result as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Writes records to standard output. Exits with code 1 if any could not be read.
    Export(Export),
    /// Appends records in the format of `export` to a stream.
    Import(Import),
    /// Accepts the corrupt or missing data that `verify` lists, so that it is no longer reported. Deletes no events.
    AcceptLoss {
        /// The data directory (storage.directory). An engine may be running on it.
        #[arg(long)]
        directory: PathBuf,
    },
}

/// Selects the streams that a command reads.
#[derive(clap::Args)]
pub struct Of {
    /// The data directory (storage.directory). An engine may be running on it.
    #[arg(long)]
    directory: PathBuf,
    /// Read only this stream.
    #[arg(long)]
    stream: Option<String>,
}

impl LogCommand {
    pub fn run(&self) -> Result<Verdict, String> {
        match self {
            Self::Info { of, json } => summarize(of, Trust::Indexes, *json),
            Self::Verify { of, json } => summarize(of, Trust::Nothing, *json),
            Self::Export(export) => export.run(),
            Self::Import(import) => import.run(),
            Self::AcceptLoss { directory } => accept_loss(directory),
        }
    }
}

/// Returns the names of the streams that are not replicated, including those whose directory has been lost.
fn local_streams(directory: &DataDirectory) -> Result<Vec<String>, String> {
    let mut names = directory.streams().map_err(|error| error.to_string())?;
    names.extend(
        lost_directories(directory.path()).iter().filter_map(|name| Some(name.strip_prefix("log/")?.to_owned())),
    );
    Ok(names)
}

/// Returns a read-only view of a stream that is not replicated.
fn local_view(directory: &DataDirectory, stream: &str) -> Result<(Arc<View>, Findings), String> {
    let (disk, dir) = (disk::for_process()?, directory.stream(stream));
    let survey = Survey::of_live(&*disk, &dir, stream, Trust::Indexes).map_err(|error| error.to_string())?;
    let (view, findings) = survey.into_view(disk, dir, stream);
    Ok((Arc::new(view), findings))
}

/// A summary of one stream or dead letter queue, of the state files, or of a backup's differences from its manifest.
#[derive(Default, serde::Serialize)]
struct Summary {
    name: String,
    epoch: u32,
    segments: usize,
    records: u64,
    bytes: u64,
    first_offset: u64,
    next_offset: u64,
    first_time_ns: u64,
    last_time_ns: u64,
    /// Whether the stream was closed cleanly. If not, the engine recovers it at the next start.
    closed: bool,
    /// Whether a process is writing to the data directory.
    in_use: bool,
    compressed_segments: usize,
    #[serde(flatten)]
    findings: Findings,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    differences: Vec<String>,
}

impl Summary {
    fn of(name: String, dir: &Path, trust: Trust) -> Result<Self, String> {
        let disk = disk::for_process()?;
        let sizes = dir
            .read_dir()
            .into_iter()
            .flatten()
            .take_while(|_| trust == Trust::Nothing)
            .filter_map(|file| file.ok()?.metadata().ok());
        let (shown, total_mb) = (name.clone(), sizes.map(|file| file.len()).sum::<u64>() / 1_000_000);
        let text = move |bytes: u64, seconds| {
            format!("{shown}: {} of {total_mb} MB verified in {seconds} s", bytes / 1_000_000)
        };
        let progress = Progress::show(trust != Trust::Nothing, text);
        let survey = Survey::with_progress(&*disk, dir, &name, trust, &|bytes| progress.add(bytes))
            .map_err(|error| error.to_string())?;
        let (closed, epoch, next_offset) = (survey.ended_cleanly(), survey.epoch(), survey.next_offset());
        let indexes = || survey.segments.iter().map(|found| &found.index);
        let with_records = || indexes().filter(|index| index.records > 0);
        Ok(Self {
            name,
            epoch: epoch.unwrap_or_default(),
            segments: survey.segments.len(),
            records: indexes().map(|index| index.records).sum(),
            bytes: indexes().map(|index| index.end).sum(),
            first_offset: with_records().next().map_or(next_offset, |index| index.header.name.base_offset),
            next_offset,
            first_time_ns: with_records().next().map_or(0, |index| index.first_time_ns),
            last_time_ns: indexes().map(|index| index.last_time_ns).max().unwrap_or_default(),
            closed,
            in_use: false,
            compressed_segments: indexes().filter(|index| index.is_compressed).count(),
            findings: AcceptedOffsets::of(dir).filter(survey.findings),
            differences: Vec::new(),
        })
    }

    /// Drops the findings that are only writes in progress.
    fn mark_in_use(&mut self) {
        self.in_use = true;
        self.findings.cut.clear();
        self.findings.discarded.clear();
    }

    fn print(&self, out: &mut impl std::io::Write) -> std::io::Result<()> {
        let Self { name, epoch, segments, records, bytes, first_offset, next_offset, .. } = self;
        writeln!(out, "{name}")?;
        if !self.differences.is_empty() {
            return self.differences.iter().try_for_each(|difference| writeln!(out, "  DAMAGE: {difference}"));
        }
        writeln!(out, "  {records} records in {segments} segments, {bytes} bytes")?;
        if self.compressed_segments > 0 {
            writeln!(out, "  {} segments are compressed", self.compressed_segments)?;
        }
        writeln!(out, "  offsets {first_offset} to {next_offset} (exclusive); epoch {epoch}")?;
        writeln!(out, "  times {} to {}", time::shown(self.first_time_ns), time::shown(self.last_time_ns))?;
        if !self.closed && !self.in_use {
            writeln!(out, "  not closed cleanly; the engine will recover it at the next start")?;
        }
        let Findings { cut, quarantined, missing, headers, discarded, superseded, overlaps } = &self.findings;
        overlaps.iter().try_for_each(|overlap| writeln!(out, "  OVERLAP: {overlap}"))?;
        for cut in cut {
            let (bytes, segment, position) = (cut.bytes, &cut.segment, cut.position);
            writeln!(out, "  torn tail: {bytes} bytes at {position} of {segment}, starting at offset {}", cut.offset)?;
        }
        for corrupt in quarantined {
            let range = corrupt.range;
            let (bytes, position, segment) = (range.bytes, range.position, &corrupt.segment);
            writeln!(out, "  DAMAGE: {bytes} bytes at {position} of {segment}: {}", offsets(range.from, range.until))?;
        }
        for missing in missing {
            writeln!(out, "  MISSING: {}", offsets(missing.from, missing.until))?;
        }
        for file in headers {
            writeln!(out, "  DAMAGE: the header of {file} is corrupt; the engine relies on the file name instead")?;
        }
        for file in discarded.iter().chain(superseded) {
            writeln!(out, "  unused leftover file: {file}")?;
        }
        Ok(())
    }
}

fn offsets(from: u64, until: u64) -> String {
    match until.saturating_sub(from) {
        0 => "no records".to_owned(),
        1 => format!("offset {from}"),
        count => format!("offsets {from} to {} ({count} records)", until - 1),
    }
}

fn summarize(of: &Of, trust: Trust, json: bool) -> Result<Verdict, String> {
    let directory = read_only(&of.directory)?;
    let was_in_use = directory.is_in_use();
    let mut replicated = replicated::stream_names(&directory);
    replicated.retain(|(name, _)| of.stream.as_ref().is_none_or(|of| of == name));
    let mut summaries = Vec::new();
    let progress = Progress::show(false, |_, seconds| format!("{} MB read in {seconds} s", bytes_read() / 1_000_000));
    let prefixes = match (&of.stream, replicated.first()) {
        (None, _) => vec![String::new()],
        (Some(_), Some((_, key))) => vec![format!("{RAFT_DIRECTORY}/"), relative_path(key) + "/"],
        (Some(stream), None) => vec![format!("log/{stream}/")],
    };
    let is_wanted = |file: &str| prefixes.iter().any(|prefix| file.starts_with(prefix));
    let differences = check_manifest(&directory).map_err(|error| error.to_string())?.into_iter();
    let differences = differences.filter(|(file, _)| is_wanted(file) || file == "backup");
    let mut differences: Vec<_> =
        differences.map(|(file, difference)| format!("the file {file} {difference}")).collect();
    let read_streams = || {
        if replicated.is_empty() || of.stream.is_none() {
            for (name, dir) in directories(&directory, of.stream.as_deref())? {
                summaries.push(Summary::of(name, &dir, trust)?);
            }
        }
        if !replicated.is_empty() {
            let node = Replicated::open(&directory)?;
            for (name, key) in replicated {
                summaries.push(node.summary(name, &key, trust)?);
            }
            summaries.extend(node.faults(trust)?);
        }
        Ok::<_, String>(())
    };
    if differences.is_empty() {
        read_streams()?;
    } else {
        // The missing files may be the reason why a stream cannot be read.
        differences.extend(read_streams().err());
        summaries.push(Summary { name: "backup manifest".to_owned(), differences, ..Summary::default() });
    }
    let faults = faulty_files(directory.path()).into_iter().filter(|(file, _)| is_wanted(file));
    let mut differences: Vec<_> = faults.map(|(file, fault)| format!("the file {file} {fault}")).collect();
    if of.stream.is_none() && directory.has_identity() {
        differences.extend(directory.identity().err().map(|error| error.to_string()));
    }
    if !differences.is_empty() {
        summaries.push(Summary { name: "state files".to_owned(), differences, ..Summary::default() });
    }
    drop(progress);
    if was_in_use || directory.is_in_use() {
        summaries.iter_mut().for_each(Summary::mark_in_use);
    }
    let corrupt = summaries.iter().any(|summary| summary.findings.is_damage() || !summary.differences.is_empty());
    let mut out = std::io::stdout().lock();
    printed(if json {
        writeln!(out, "{}", serde_json::to_string_pretty(&summaries).map_err(|error| error.to_string())?)
    } else if summaries.is_empty() {
        writeln!(out, "no records yet")
    } else {
        summaries.iter().try_for_each(|summary| summary.print(&mut out))
    })?;
    Ok(Verdict::of(corrupt))
}

/// Returns the number of bytes that this process has read, according to the kernel.
fn bytes_read() -> u64 {
    let counts = std::fs::read_to_string("/proc/self/io").unwrap_or_default();
    counts.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).unwrap_or_default()
}

/// Returns the name and directory of the requested stream, or of all streams and dead letter queues.
fn directories(directory: &DataDirectory, wanted: Option<&str>) -> Result<Vec<(String, PathBuf)>, String> {
    let streams = local_streams(directory)?;
    if let Some(name) = wanted {
        return if streams.iter().any(|stream| stream == name) {
            Ok(vec![(name.to_owned(), directory.stream(name))])
        } else {
            Err(format!(
                "{}: there is no stream {name}; available streams: {}",
                directory.path().display(),
                streams.join(", ")
            ))
        };
    }
    let letters = LetterQueue::ALL.map(|queue| (format!("dlq/{}", queue.as_str()), directory.letters(queue)));
    let streams = streams.into_iter().map(|name| (name.clone(), directory.stream(&name)));
    Ok(streams
        .chain(
            letters.into_iter().filter(|(name, dir)| dir.is_dir() || lost_directories(directory.path()).contains(name)),
        )
        .collect())
}
