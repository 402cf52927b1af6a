//! Makes interrupted imports resumable: repeating the command skips the records that were already stored.
//!
//! A file next to the stream's directory records where each attempt started. The next attempt compares its input with
//! those records by content, so lines may be corrected, removed or reordered in between. An attempt is
//! forgotten once an import that has some of its records succeeds, so other files may be imported in between too.

use std::collections::HashMap;
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use eventstream_storage::disk;
use eventstream_storage::format::{Record, Reference};
use eventstream_storage::log::{Item, Position, Start, Survey, Trust};
use eventstream_text::replace::{self, Access};
use serde::{Deserialize, Serialize};

/// The range of the stream that one attempt wrote.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Attempt {
    first: Position,
    /// The offset after the attempt's last record, or `None` if the process was killed.
    end: Option<u64>,
}

/// The unfinished attempts to import into a stream. The last attempt may still be in progress.
pub(super) struct Unfinished {
    path: PathBuf,
    attempts: Vec<Attempt>,
    hasher: RandomState,
    /// The records of each earlier attempt.
    stored: Vec<Stored>,
}

#[derive(Clone, Default)]
struct Stored {
    /// The records that no input line has matched yet, counted by content hash. Each is hashed both with and without
    /// its timestamp, because a line may omit the timestamp.
    counts: HashMap<u64, u32>,
    is_repeated: bool,
}

impl Unfinished {
    /// Loads the earlier attempts for the stream in `dir`. Call this before opening the stream for appending.
    pub fn of(dir: &Path) -> Result<Self, String> {
        let path = dir.with_extension("import");
        let attempts: Vec<Attempt> = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(format!("{}: {error}", path.display())),
            Ok(text) => serde_json::from_slice(&text).map_err(|error| format!("{}: {error}", path.display()))?,
        };
        let stored = vec![Stored::default(); attempts.len()];
        let mut unfinished = Self { path, attempts, hasher: RandomState::new(), stored };
        if !unfinished.attempts.is_empty() && dir.is_dir() {
            unfinished.read(dir)?;
        }
        Ok(unfinished)
    }

    /// Records that a new attempt starts at `first`.
    pub fn begin(&mut self, first: Position) -> Result<(), String> {
        self.attempts.push(Attempt { first, end: None });
        self.write()
    }

    /// Records the offset at which the current attempt failed.
    pub fn ended(mut self, end: u64) -> Result<(), String> {
        self.attempts.last_mut().into_iter().for_each(|attempt| attempt.end = Some(end));
        self.write()
    }

    fn write(&self) -> Result<(), String> {
        let text = serde_json::to_vec(&self.attempts).map_err(|error| error.to_string())?;
        let replaced = replace::replace(&Access::Default, &self.path, &text);
        replaced.map_err(|error| format!("{}: {error}", self.path.display()))
    }

    /// Forgets this attempt and those that it has repeated, so that a later import of the same input appends all of
    /// its records again.
    pub fn finished(mut self) -> Result<(), String> {
        let earlier = self.attempts.iter().zip(&self.stored);
        let unrelated = earlier.filter(|(_, stored)| !stored.is_repeated && !stored.counts.is_empty());
        self.attempts = Vec::from_iter(unrelated.map(|(attempt, _)| *attempt));
        if !self.attempts.is_empty() {
            return self.write();
        }
        fs::remove_file(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))
    }

    /// Loads the records that the attempts stored.
    ///
    /// An attempt that was killed has no recorded end. It is assumed to extend to the end of its epoch, because
    /// reopening the stream starts a new epoch.
    fn read(&mut self, dir: &Path) -> Result<(), String> {
        let disk = disk::for_process()?;
        let stream = dir.file_name().unwrap_or_default().to_string_lossy();
        let survey = Survey::of(&*disk, dir, &stream, Trust::Indexes).map_err(|error| error.to_string())?;
        let (view, _) = survey.into_view(disk, dir.to_owned(), &stream);
        let view = Arc::new(view);
        let first = self.attempts.first().map_or(Start::Earliest, |attempt| Start::At(attempt.first));
        // Recovery may have truncated the log before the position where the first attempt started.
        let reader = view.clone().reader(first, None).or_else(|_| view.reader(Start::Earliest, None));
        let mut reader = reader.map_err(|_| "the stream cannot be read".to_owned())?;
        while let Some(item) = reader.read().map_err(|error| error.to_string())? {
            let Item::Record(record) = item else { continue };
            let is_of = |Attempt { first, end }: &Attempt| {
                record.epoch == first.epoch
                    && record.offset >= first.offset
                    && end.is_none_or(|end| record.offset < end)
            };
            if let Some(index) = self.attempts.iter().position(is_of) {
                let record = record.to_record();
                for sum in [true, false].map(|has_time| self.sum(&record, has_time)) {
                    *self.stored[index].counts.entry(sum).or_default() += 1;
                }
            } else if self.attempts.iter().all(|attempt| attempt.first.epoch < record.epoch) {
                break;
            }
        }
        Ok(())
    }

    /// Returns whether `record` is already stored. Each stored record matches only once. If `has_time` is true, the
    /// input specified a timestamp, which must also match.
    pub fn take(&mut self, record: &Record<'_>, has_time: bool) -> bool {
        if self.stored.iter().all(|stored| stored.counts.is_empty()) {
            return false;
        }
        let sum = self.sum(record, has_time);
        let Some(index) = self.stored.iter_mut().position(|stored| stored.remove(sum)) else { return false };
        if has_time {
            let timeless = self.sum(record, false);
            self.stored[index].remove(timeless);
        }
        true
    }

    fn sum(&self, record: &Record<'_>, has_time: bool) -> u64 {
        let Record { time_ns, class, kind, reason, arrival_ns, reference, consumer, rejection, frame, .. } = record;
        let reference = reference.map(|Reference { queue, epoch, offset }| (queue, epoch, offset));
        let time = has_time.then_some(time_ns);
        self.hasher.hash_one((time, class, kind, reason, arrival_ns, reference, consumer, rejection, frame))
    }
}

impl Stored {
    fn remove(&mut self, sum: u64) -> bool {
        let Some(count) = self.counts.get_mut(&sum) else { return false };
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&sum);
        }
        self.is_repeated = true;
        true
    }
}
