//! Follows a buffer from the file of one run of the engine to the next.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use crate::error::{Cause, Error};
use crate::file::{self, DELAYED_SINCE, HEARTBEAT, SILENCE_NS};
use crate::merge::OpenFile;
use crate::ring::{Event, load_acquire};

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

/// A reader of one broadcast buffer. It continues across restarts and takeovers of the engine.
pub struct Reader {
    path: PathBuf,
    /// `None` until the engine has created its first file.
    file: Option<OpenFile>,
    /// Whether a newer file has the name, so that this one gets no more records.
    is_replaced: bool,
    /// Whether the last look found a deleted file or directory at the path.
    has_seen_deleted: bool,
    /// Whether the copied event has not been returned, because the events missed before it were reported first.
    has_event: bool,
    next_look: Instant,
}

impl Reader {
    /// Opens the buffer at `path`, such as `/dev/shm/prices.broadcast`. The reader gets the events from now on.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let mut reader = Self::without_file(path.as_ref());
        let mut file = OpenFile::open(&reader.path).map_err(|cause| reader.error(cause))?;
        file.skip_published();
        reader.file = Some(file);
        Ok(reader)
    }

    /// Like [`open`](Self::open), but a missing file counts as a stopped engine, as after a boot. The reader then gets
    /// the file's events from the first one on.
    pub fn watch(path: impl AsRef<Path>) -> Result<Self, Error> {
        Self::open(path).or_else(|error| match &error.cause {
            Cause::Io(cause) if cause.kind() == ErrorKind::NotFound => Ok(Self::without_file(&error.path)),
            _ => Err(error),
        })
    }

    fn without_file(path: &Path) -> Self {
        Self {
            path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()),
            file: None,
            is_replaced: false,
            has_seen_deleted: false,
            has_event: false,
            next_look: Instant::now(),
        }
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
        self.header_word(HEARTBEAT).abs_diff(now_ns()) < SILENCE_NS
    }

    /// Returns the age of the oldest event that the running engine is holding back, if that is over 100 ms. A stalled
    /// disk or a slow handler causes this, so the newest event in the buffer may be out of date.
    #[inline]
    pub fn delay(&self) -> Option<Duration> {
        let since_ns = self.header_word(DELAYED_SINCE);
        (since_ns != 0 && self.is_engine_running()).then(|| Duration::from_nanos(now_ns().saturating_sub(since_ns)))
    }

    #[inline]
    fn header_word(&self, index: usize) -> u64 {
        self.file.as_ref().map_or(0, |file| load_acquire(&file.mapping.words()[index]))
    }

    #[inline]
    fn delivery(&self, step: Step) -> Delivery<'_> {
        match step {
            Step::Event => Delivery::Event(self.file.as_ref().expect("the event is from a file").event()),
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
            match self.file.as_mut().map_or(Ok(None), OpenFile::read).map_err(|cause| self.error(cause))? {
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
        let is_deleted = match std::fs::metadata(&self.path) {
            Ok(found) if self.file.as_ref().is_some_and(|file| file.identity == file::identity(&found)) => {
                found.nlink() == 0
            }
            Ok(_) => return Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.path.parent().is_some_and(|parent| parent.metadata().is_ok_and(|it| it.nlink() == 0))
            }
            Err(error) => return Err(error.into()),
        };
        // A single look can overlap the rename that deletes the file.
        let was_deleted = std::mem::replace(&mut self.has_seen_deleted, is_deleted);
        if is_deleted && was_deleted { Err(Cause::StaleMount) } else { Ok(false) }
    }

    /// Changes to the next file. Returns the loss between the two, which includes all files that were skipped.
    #[cold]
    fn follow(&mut self) -> Result<Step, Cause> {
        self.is_replaced = false;
        self.has_seen_deleted = false;
        let next = OpenFile::open(&self.path)?;
        let new = next.mapping.header;
        let Some(old) = self.file.replace(next) else { return Ok(Step::Missed(new.earlier_count)) };
        let missed = new.earlier_count.checked_sub(old.seen_count());
        Ok(missed.filter(|_| new.series == old.mapping.header.series).map_or(Step::Gap, Step::Missed))
    }

    #[cold]
    fn error(&self, cause: Cause) -> Error {
        Error { path: self.path.clone(), cause }
    }
}

fn now_ns() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |elapsed| elapsed.as_nanos() as u64)
}
