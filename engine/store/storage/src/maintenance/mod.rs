//! Background work on the closed segments of the event log: compression, checks for corrupt or missing data, and
//! repairs from other nodes.
//!
//! - **Threads**: `compress` and `scrub`, both at the lowest priority. The log writer owns them, and stops them before
//!   it closes the log. `compress` starts further threads for each segment if it has several CPUs.
//! - **In**: the streams' views, which both threads poll. The write path does not signal them.
//! - **Out**: compressed segments, missing index files, catalogs, log messages and a [`StorageReport`].
//! - **Overload**: segments wait uncompressed. The newest is compressed first, because it is still in the page cache,
//!   and because retention may be about to delete the oldest.

mod compressor;
mod scrubber;
mod watcher;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use eventstream_core::runtime::confine;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_core::storage_report::StorageReport;

use super::error::StorageError;
use super::inventory::AcceptedOffsets;
use super::log::{Findings, Segment, View};

const LOG_TARGET: &str = "eventstream::storage::maintenance";

/// Nice value of the threads: the lowest priority.
const NICENESS: i32 = 19;
/// Maximum number of corrupt segments that a report describes.
const DESCRIBED_MAX: usize = 10;

/// Settings for [`Maintenance`].
pub struct MaintenanceSpec {
    /// The data directory, for the report.
    pub directory: PathBuf,
    /// The streams, which must be open for writing.
    pub views: Vec<Arc<View>>,
    pub compresses: bool,
    /// Read rate of the scrub. 0 turns it off.
    pub scrub_bytes_per_s: u64,
    /// The CPUs on which the threads may run.
    pub cpus: Vec<u32>,
}

/// The state that the threads share with each other and with the control plane.
pub struct MaintenanceStatus {
    spec: MaintenanceSpec,
    /// The streams and dead letter queues that are checked, but not compressed.
    other_views: Vec<Arc<View>>,
    stop: AtomicBool,
    is_directory_replaced: AtomicBool,
    scrubbed_bytes: AtomicU64,
    scrub_passes: AtomicU64,
    problems: Mutex<Problems>,
    /// Set by the log writer, which must not wait for a lock that a low-priority thread holds.
    retention_problems: ArcSwap<Vec<String>>,
}

#[derive(Default)]
struct Problems {
    compression_error: Option<String>,
    /// The corrupt segments, by directory and segment number.
    corrupt: BTreeMap<(PathBuf, u64), Corruption>,
    /// The watcher's descriptions of the losses that have not been accepted, by directory or file.
    losses: BTreeMap<PathBuf, String>,
}

struct Corruption {
    description: String,
    /// Empty if the affected records are unknown.
    offsets: Vec<Range<u64>>,
    is_accepted: bool,
}

impl Corruption {
    fn apply(&mut self, accepted: &AcceptedOffsets) {
        self.is_accepted = !self.offsets.is_empty() && self.offsets.iter().all(|offsets| accepted.covers(offsets));
    }
}

fn is_queue(view: &View) -> bool {
    view.directory.parent().is_some_and(|parent| parent.ends_with("dlq"))
}

fn label(view: &View) -> String {
    format!("{} {}", if is_queue(view) { "dead letter queue" } else { "stream" }, view.stream)
}

impl MaintenanceStatus {
    pub fn report(&self) -> StorageReport {
        let views = &self.spec.views;
        let backlog: Vec<_> = views.iter().flat_map(|view| self.backlog(view)).collect();
        let bytes = |segments: &[Arc<Segment>]| segments.iter().map(|segment| segment.current_bytes()).sum::<u64>();
        let mut problems = self.problems();
        problems.corrupt.retain(|(directory, number), _| {
            let is_kept = |view: &View| view.segments().first().is_some_and(|first| first.number() <= *number);
            self.all_views().any(|view| view.directory == *directory && is_kept(view))
        });
        let corrupt = problems.corrupt.iter().filter(|(_, corruption)| !corruption.is_accepted);
        // The watcher and the scrub can find the same fault.
        let uncounted =
            problems.losses.keys().filter(|path| corrupt.clone().all(|((directory, _), _)| directory != *path));
        let descriptions = problems.losses.values().chain(corrupt.clone().map(|(_, found)| &found.description));
        StorageReport {
            directory: crate::pinned::shown(&self.spec.directory).display().to_string(),
            is_directory_replaced: self.is_directory_replaced(),
            log_bytes: views.iter().map(|view| view.outline().bytes(Segment::current_bytes)).sum(),
            compression_backlog_segments: backlog.len() as u64,
            compression_backlog_bytes: bytes(&backlog),
            compression_saved_bytes: views.iter().map(|view| view.saved_bytes()).sum(),
            compression_error: problems.compression_error.clone(),
            scrubbed_bytes: self.scrubbed_bytes.load(Ordering::Relaxed),
            scrub_passes: self.scrub_passes.load(Ordering::Relaxed),
            corrupt_segments: (corrupt.clone().count() + uncounted.count()) as u64,
            corruption: descriptions.take(DESCRIBED_MAX).cloned().collect(),
            retention_problems: self.retention_problems.load().to_vec(),
        }
    }

    /// Returns whether the configured path no longer leads to the data directory.
    pub fn is_directory_replaced(&self) -> bool {
        // Relaxed: the flag guards no data.
        self.is_directory_replaced.load(Ordering::Relaxed)
    }

    fn all_views(&self) -> impl Iterator<Item = &View> {
        self.spec.views.iter().chain(&self.other_views).map(|view| &**view)
    }

    fn problems(&self) -> MutexGuard<'_, Problems> {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the segments of a stream that are waiting for compression, oldest first.
    fn backlog(&self, view: &View) -> Vec<Arc<Segment>> {
        let mut segments = if self.spec.compresses { view.compressible() } else { Vec::new() };
        let problems = self.problems();
        segments.retain(|segment| view.copy().is_none_or(|copy| !copy.has_fault_in(segment)));
        segments.retain(|segment| !problems.corrupt.contains_key(&(view.directory.clone(), segment.number())));
        segments
    }

    /// Records that a segment is corrupt, and logs that the first time. One of a replicated stream is repaired instead.
    fn found_corrupt(&self, view: &View, segment: &Segment, found: Result<Findings, StorageError>) {
        let (findings, offsets) = match found {
            Ok(findings) => (findings.describe_corruption(), findings.lost_offsets()),
            Err(error) => {
                let is_missing = error.error.kind() == io::ErrorKind::NotFound;
                (error.to_string(), Vec::from_iter(is_missing.then(|| segment.base_offset()..segment.next_offset())))
            }
        };
        if let Some(copy) = view.copy() {
            return copy.suspect(segment.base_offset());
        }
        view.note_unreadable(offsets.iter().cloned());
        let mut corruption =
            Corruption { description: format!("{}: {findings}", label(view)), offsets, is_accepted: false };
        corruption.apply(&AcceptedOffsets::of(&view.directory));
        let (stream, is_accepted) = (&view.stream, corruption.is_accepted);
        let is_new = self.problems().corrupt.insert((view.directory.clone(), segment.number()), corruption).is_none();
        if is_new && !is_accepted {
            tracing::error!(
                target: LOG_TARGET, %stream, %findings,
                "a segment of the event log is corrupt; readers skip the affected events. Check the disk, and run \
                 `eventstream log verify` for details"
            );
        }
    }

    fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Sleeps, unless the threads are stopped first. Returns whether they should continue.
    fn sleep(&self, duration: Duration) -> bool {
        let until = Instant::now() + duration;
        while let Some(left) = until.checked_duration_since(Instant::now()).filter(|_| !self.is_stopping()) {
            std::thread::park_timeout(left);
        }
        !self.is_stopping()
    }
}

/// The running threads. Dropping this stops them, and discards a partly compressed segment.
///
/// The threads are not joined, because a busy host can starve them for seconds. They no longer change the data
/// directory, and exit when they next run.
pub struct Maintenance {
    status: Arc<MaintenanceStatus>,
    threads: Vec<JoinHandle<()>>,
}

impl Maintenance {
    /// Starts the threads, which also check `other_views` for corrupt or missing data. They change no file until
    /// `is_allowed` returns `true`.
    pub fn start(
        spec: MaintenanceSpec,
        other_views: Vec<Arc<View>>,
        is_allowed: impl Fn() -> bool + Send + 'static,
    ) -> io::Result<Self> {
        let status = Arc::new(MaintenanceStatus {
            spec,
            other_views,
            stop: AtomicBool::new(false),
            is_directory_replaced: AtomicBool::new(false),
            scrubbed_bytes: AtomicU64::new(0),
            scrub_passes: AtomicU64::new(0),
            problems: Mutex::default(),
            retention_problems: ArcSwap::default(),
        });
        let mut this = Self { status, threads: Vec::new() };
        let watcher = watcher::Watcher::new(&this.status);
        this.spawn("compress", |status| compressor::run(status, watcher, is_allowed))?;
        if this.status.spec.scrub_bytes_per_s > 0 {
            this.spawn("scrub", scrubber::run)?;
        }
        Ok(this)
    }

    pub fn status(&self) -> Arc<MaintenanceStatus> {
        self.status.clone()
    }

    pub(crate) fn set_retention_problems(&self, problems: &[String]) {
        self.status.retention_problems.store(Arc::new(problems.to_vec()));
    }

    fn spawn(&mut self, name: &str, run: impl FnOnce(&MaintenanceStatus) + Send + 'static) -> io::Result<()> {
        let status = self.status.clone();
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            // The control thread uses the same CPUs, and warns if this fails.
            let _ = confine(&status.spec.cpus);
            threads::begin(ThreadWork::Files);
            // On Linux, pid 0 means the calling thread.
            let _ = rustix::process::setpriority_process(None, NICENESS);
            run(&status);
        });
        self.threads.push(thread?);
        Ok(())
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        self.status.stop.store(true, Ordering::Relaxed);
        self.threads.iter().for_each(|thread| thread.thread().unpark());
        self.status.all_views().for_each(View::discard_replacement);
    }
}
