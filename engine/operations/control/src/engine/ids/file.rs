//! The file `ids` in the data directory, with which a start reads only the events that were stored after it.
//!
//! - **Overload**: a large table is written less often. If a write fails, the old file stays valid.
//! - **Invariant**: the file is used only if the log still has every event whose id is in it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::dedup::DedupTable;
use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::log::{Position, Start, View};

use super::saved::SavedIds;
use crate::engine::wait_until;

const LOG_TARGET: &str = "eventstream::engine::logging";
const NAME: &str = "ids";
/// Number of stored events after which a checkpoint is due. A start reads them in about a tenth of a second.
const EVENTS_MIN: u64 = 250_000;
/// Maximum number of bytes that checkpoints write for each stored event.
const BYTES_PER_EVENT_MAX: u64 = 4;
/// The rate at which checkpoints write while few events are stored.
const SLOW_BYTES_PER_S: u64 = 100_000;
const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// Time for which a checkpoint waits for the events in flight.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a shutdown waits for a write, and the rate that it expects beyond that.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const CLOSE_BYTES_PER_S: f64 = 50e6;

/// The file's directory, and the streams whose ids it has.
#[derive(Clone)]
struct Target {
    directory: Arc<DataDirectory>,
    views: Vec<Arc<View>>,
}

pub(crate) struct IdFile {
    target: Target,
    /// The time and the number of stored events at the start of the last checkpoint.
    last: (Instant, u64),
    writer: Option<JoinHandle<()>>,
    is_closing: Arc<AtomicBool>,
}

impl Target {
    fn ends(&self) -> Vec<Position> {
        self.views.iter().map(|view| view.end()).collect()
    }

    /// Writes a snapshot that has begun when the streams had the ends `before`.
    fn write(&self, mut saved: SavedIds, before: Vec<Position>) {
        let positions = before.into_iter().zip(self.ends()).map(<[Position; 2]>::from);
        saved.header.streams =
            BTreeMap::from_iter(self.views.iter().map(|view| view.stream.to_string()).zip(positions));
        if let Err(error) = self.directory.replace(NAME, saved.encode()) {
            tracing::debug!(target: LOG_TARGET, %error, "cannot save the event ids; the next start reads them from the log");
        }
    }
}

impl IdFile {
    pub fn new(directory: Arc<DataDirectory>, views: Vec<Arc<View>>) -> Self {
        Self {
            target: Target { directory, views },
            last: (Instant::now(), 0),
            writer: None,
            is_closing: Arc::default(),
        }
    }

    /// Returns the file's contents if they fit the log. Otherwise removes it, before the log reaches its positions again.
    pub fn read(&self) -> Option<SavedIds> {
        let path = self.target.directory.path().join(NAME);
        let is_in_log = |(stream, positions): (&String, &[Position; 2])| {
            let view = self.target.views.iter().find(|view| *view.stream == **stream);
            view.is_some_and(|view| positions.iter().all(|position| view.reader(Start::At(*position), None).is_ok()))
        };
        let saved = SavedIds::decode(std::fs::read(&path).ok()?).filter(|it| it.header.streams.iter().all(is_in_log));
        if saved.is_none() {
            // The next start makes the same checks if this fails.
            let _ = std::fs::remove_file(path);
        }
        saved
    }

    pub(super) fn checkpoint_if_due(
        &mut self,
        table: &Arc<DedupTable>,
        clock: &Clock,
        settings: &str,
        appended_count: u64,
    ) {
        let snapshot_bytes = table.ids().stats().snapshot_bytes;
        let wanted_count = EVENTS_MIN.max(snapshot_bytes / BYTES_PER_EVENT_MAX);
        let (started, count) = self.last;
        // A producer's highest number outlives the window, so reading that at a start would not restore it.
        let config = table.ids().config();
        let pause =
            Duration::from_nanos(config.window_ns / 2).max(Duration::from_secs(snapshot_bytes / SLOW_BYTES_PER_S));
        let has_old_numbers = config.tracks_gaps() && appended_count > count && started.elapsed() >= pause;
        let is_due = appended_count - count >= wanted_count || has_old_numbers;
        if !is_due || started.elapsed() < INTERVAL_MIN || !self.is_idle() {
            return;
        }
        self.last = (Instant::now(), appended_count);
        let (table, clock, settings, is_closing) =
            (table.clone(), clock.clone(), settings.to_owned(), self.is_closing.clone());
        self.spawn(move |target| {
            let before = target.ends();
            let mut checkpoint = table.checkpoint(clock.now());
            let mut bytes = None;
            wait_until(COMPLETE_TIMEOUT, || {
                bytes = checkpoint.complete();
                bytes.is_some() || is_closing.load(Ordering::Relaxed)
            });
            bytes.into_iter().for_each(|bytes| target.write(SavedIds::new(&settings, bytes), before.clone()));
        });
    }

    fn spawn(&mut self, write: impl FnOnce(Target) + Send + 'static) {
        let target = self.target.clone();
        let run = move || {
            threads::begin(ThreadWork::Files);
            write(target);
        };
        self.writer = std::thread::Builder::new().name("ids-file".into()).spawn(run).ok();
    }

    fn is_idle(&self) -> bool {
        self.writer.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Waits briefly for a running write, because it keeps the data directory locked.
    pub(super) fn finish(&mut self) {
        self.is_closing.store(true, Ordering::Relaxed);
        wait_until(CLOSE_TIMEOUT, || self.is_idle());
    }

    /// Writes the ids of a run that has drained.
    pub(super) fn close(mut self, saved: SavedIds) {
        let timeout = CLOSE_TIMEOUT + Duration::from_secs_f64(saved.local.len() as f64 / CLOSE_BYTES_PER_S);
        if self.is_idle() {
            self.spawn(|target| target.write(saved, target.ends()));
            wait_until(timeout, || self.is_idle());
        }
    }
}
