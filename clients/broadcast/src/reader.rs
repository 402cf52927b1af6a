//! Reads all rings of a buffer, and follows it to the file of the engine's next run.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::fs::OFlags;
use rustix::mm::ProtFlags;

use crate::error::{Cause, Error};
use crate::file::{self, HEARTBEAT, Header, Mapping};
use crate::ring::{Chunk, Event, ReadCursor, load_acquire};

/// Age of the heartbeat from which the engine counts as stopped. An idle engine renews it twice per second.
const SILENCE_NS: u64 = 2_000_000_000;
/// Interval at which a reader looks for a new file while the engine is stopped.
const LOOK_INTERVAL: Duration = Duration::from_millis(1);
/// The longest sleep of [`Reader::wait`]. A default ring holds this much of 60 million small events per second.
const SLEEP_MAX: Duration = Duration::from_millis(1);

/// The next item in a buffer.
#[derive(Debug, PartialEq, Eq)]
pub enum Delivery<'a> {
    /// An event, which is valid until the reader is used again.
    Event(Event<'a>),
    /// The engine overwrote this many events before they were read.
    Missed(u64),
    /// An unknown number of events is missing, because the engine crashed or the file was deleted.
    Gap,
}

/// A [`Delivery`] that does not borrow the reader.
#[derive(Clone, Copy)]
enum Step {
    Event,
    Missed(u64),
    Gap,
}

/// The file of one run of the engine.
struct OpenFile {
    mapping: Mapping,
    identity: (u64, u64),
    cursors: Vec<ReadCursor>,
    /// The ring from which `chunk` was copied.
    ring: usize,
    chunk: Chunk,
}

impl OpenFile {
    fn open(path: &Path) -> Result<Self, Cause> {
        let file = file::open(path, OFlags::RDONLY)?;
        let mapping = Mapping::new(&file, Header::read(&file)?, ProtFlags::READ)?;
        Ok(Self {
            identity: file::identity(&file.metadata()?),
            cursors: vec![ReadCursor::default(); mapping.header.ring_count],
            ring: 0,
            chunk: Chunk::new(mapping.ring(0)),
            mapping,
        })
    }

    /// Moves to the next record of any ring. Returns the number of records that were missed before it.
    #[inline]
    fn read(&mut self) -> Result<Option<u64>, Cause> {
        loop {
            let missed = self.cursors[self.ring].advance(&mut self.chunk);
            if missed.is_some() || !self.copy_chunk()? {
                return Ok(missed);
            }
        }
    }

    /// Copies from the next ring that has records. The rings take turns, so that a busy one cannot starve the others.
    fn copy_chunk(&mut self) -> Result<bool, Cause> {
        for _ in 0..self.cursors.len() {
            self.ring = if self.ring + 1 < self.cursors.len() { self.ring + 1 } else { 0 };
            let has_records = self.cursors[self.ring].copy(self.mapping.ring(self.ring), &mut self.chunk);
            if has_records.map_err(|_| Cause::Corrupt)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// A reader of one broadcast buffer. It continues across restarts and takeovers of the engine.
pub struct Reader {
    path: PathBuf,
    file: OpenFile,
    /// Whether a newer file has the name, so that this one gets no more records.
    is_replaced: bool,
    /// Whether the copied event has not been returned, because the events missed before it were reported first.
    has_event: bool,
    next_look: Instant,
}

impl Reader {
    /// Opens the buffer at `path`, such as `/dev/shm/prices.broadcast`. The reader gets the events from now on.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = std::path::absolute(&path).unwrap_or_else(|_| path.as_ref().to_owned());
        let mut file = OpenFile::open(&path).map_err(|cause| Error { path: path.clone(), cause })?;
        file.cursors = file.mapping.rings().map(ReadCursor::after_newest).collect();
        Ok(Self { path, file, is_replaced: false, has_event: false, next_look: Instant::now() })
    }

    /// Returns the next delivery, or `None` if there is none yet. While the engine runs, this makes no system call.
    ///
    /// If the file of the engine's next run cannot be opened, a later call tries again.
    #[inline]
    pub fn poll(&mut self) -> Result<Option<Delivery<'_>>, Error> {
        Ok(self.step()?.map(|step| self.delivery(step)))
    }

    /// Like [`poll`](Self::poll), but waits up to `timeout`. It sleeps between polls, for longer as it waits, and for at
    /// most 1 ms.
    pub fn wait(&mut self, timeout: Duration) -> Result<Option<Delivery<'_>>, Error> {
        let mut started = None;
        loop {
            if let Some(step) = self.step()? {
                return Ok(Some(self.delivery(step)));
            }
            let waited = started.get_or_insert_with(Instant::now).elapsed();
            let Some(left) = timeout.checked_sub(waited) else { return Ok(None) };
            std::thread::sleep((waited / 4).min(SLEEP_MAX).min(left));
        }
    }

    /// Returns `false` if the engine has stopped, or has shown no sign of life for two seconds.
    pub fn is_engine_running(&self) -> bool {
        let now_ns = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_nanos() as u64);
        load_acquire(&self.file.mapping.words()[HEARTBEAT]).abs_diff(now_ns) < SILENCE_NS
    }

    #[inline]
    fn delivery(&self, step: Step) -> Delivery<'_> {
        match step {
            Step::Event => Delivery::Event(self.file.chunk.event(self.file.ring)),
            Step::Missed(count) => Delivery::Missed(count),
            Step::Gap => Delivery::Gap,
        }
    }

    #[inline]
    fn step(&mut self) -> Result<Option<Step>, Error> {
        if std::mem::take(&mut self.has_event) {
            return Ok(Some(Step::Event));
        }
        loop {
            match self.file.read().map_err(|cause| self.error(cause))? {
                Some(0) => return Ok(Some(Step::Event)),
                Some(missed) => {
                    self.has_event = true;
                    return Ok(Some(Step::Missed(missed)));
                }
                None if self.is_replaced => match self.follow().map_err(|cause| self.error(cause))? {
                    Step::Missed(0) => {}
                    step => return Ok(Some(step)),
                },
                None if self.is_engine_running() => return Ok(None),
                // If the file was replaced, it may have got its last records since they were read.
                None if self.look_for_next_file().map_err(|cause| self.error(cause))? => self.is_replaced = true,
                None => return Ok(None),
            }
        }
    }

    #[cold]
    fn look_for_next_file(&mut self) -> Result<bool, Cause> {
        let now = Instant::now();
        if now < self.next_look {
            return Ok(false);
        }
        self.next_look = now + LOOK_INTERVAL;
        match std::fs::metadata(&self.path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            metadata => Ok(file::identity(&metadata?) != self.file.identity),
        }
    }

    /// Changes to the next file. Returns the loss between the two, which includes all files that were skipped.
    #[cold]
    fn follow(&mut self) -> Result<Step, Cause> {
        self.is_replaced = false;
        let old = std::mem::replace(&mut self.file, OpenFile::open(&self.path)?);
        let Header { series, earlier_count, .. } = old.mapping.header;
        let seen_count = old.cursors.iter().fold(earlier_count, |sum, cursor| sum.wrapping_add(cursor.sequence));
        let new = self.file.mapping.header;
        let missed = new.earlier_count.checked_sub(seen_count).filter(|_| new.series == series);
        Ok(missed.map_or(Step::Gap, Step::Missed))
    }

    #[cold]
    fn error(&self, cause: Cause) -> Error {
        Error { path: self.path.clone(), cause }
    }
}
