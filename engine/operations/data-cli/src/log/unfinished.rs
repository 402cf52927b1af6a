//! Makes interrupted imports resumable: repeating the command skips the records that were already stored.
//!
//! A file next to the stream's directory records where each attempt started. The next attempt compares its input with
//! those records by content, so lines may be corrected, removed or reordered in between.
//!
//! The next attempt may also read a pipe, or a corrected copy that starts with one of those records. Once another
//! import has succeeded, only the same file continues an attempt, because unrelated files can have equal lines.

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
#[derive(Debug, Serialize, Deserialize)]
struct Attempt {
    first: Position,
    /// The offset after the attempt's last record, or `None` if the process was killed.
    end: Option<u64>,
    /// The input's absolute path, unless it was a pipe.
    file: Option<String>,
    /// Whether another input has been imported since.
    #[serde(default)]
    is_superseded: bool,
}

/// The unfinished attempts to import into a stream. The last attempt may still be in progress.
pub(super) struct Unfinished {
    path: PathBuf,
    file: Option<String>,
    attempts: Vec<Attempt>,
    stored: Stored,
}

/// The records that earlier attempts stored and that have not yet been matched to an input line, counted by content
/// hash.
///
/// Each record is hashed both with and without its timestamp, because a line may omit the timestamp.
#[derive(Default)]
pub(super) struct Stored {
    hasher: RandomState,
    counts: HashMap<u64, u32>,
    /// Set until the first record shows whether the input is a copy of the file that these came from.
    is_of_other_file: bool,
}

impl Unfinished {
    /// Loads the earlier attempts for the stream in `dir`, given the `input` of this one. Call this before opening the
    /// stream for appending.
    pub fn of(dir: &Path, input: &Path) -> Result<Self, String> {
        let path = dir.with_extension("import");
        let attempts: Vec<Attempt> = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(format!("{}: {error}", path.display())),
            Ok(text) => serde_json::from_slice(&text).map_err(|error| format!("{}: {error}", path.display()))?,
        };
        let file = input.canonicalize().ok().filter(|file| file.is_file()).map(|file| file.display().to_string());
        let repeated = Vec::from_iter(attempts.iter().filter(|attempt| !attempt.is_superseded || attempt.file == file));
        let is_of_other_file =
            file.is_some() && repeated.iter().all(|attempt| attempt.file.is_some() && attempt.file != file);
        let mut stored = Stored { is_of_other_file, ..Stored::default() };
        if !repeated.is_empty() && dir.is_dir() {
            stored.read(dir, &repeated)?;
        }
        Ok(Self { path, file, attempts, stored })
    }

    /// Records that a new attempt starts at `first`.
    pub fn begin(mut self, first: Position) -> Result<(Self, Stored), String> {
        // No new epoch starts after an attempt that was killed before it wrote anything.
        for attempt in self.attempts.iter_mut().filter(|attempt| attempt.first.epoch == first.epoch) {
            attempt.end.get_or_insert(first.offset);
        }
        self.attempts.push(Attempt { first, end: None, file: self.file.clone(), is_superseded: false });
        self.write()?;
        let stored = std::mem::take(&mut self.stored);
        Ok((self, stored))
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

    /// Forgets all attempts but those for other files, so that a later import of the same input appends all of its
    /// records again. If this one `has_skipped` records although its file is new, it has completed those files.
    pub fn finished(mut self, has_skipped: bool) -> Result<(), String> {
        self.attempts.pop();
        let is_copy = has_skipped && self.attempts.iter().all(|attempt| attempt.file != self.file);
        self.attempts.retain_mut(|attempt| {
            let is_recent = !std::mem::replace(&mut attempt.is_superseded, true);
            let is_completed = attempt.file == self.file || is_copy && is_recent;
            attempt.file.is_some() && !is_completed && attempt.end != Some(attempt.first.offset)
        });
        if !self.attempts.is_empty() {
            return self.write();
        }
        fs::remove_file(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

impl Stored {
    /// Loads the records that `attempts` stored.
    ///
    /// An attempt that was killed has no recorded end. It is assumed to extend to the end of its epoch, because
    /// reopening the stream starts a new epoch.
    fn read(&mut self, dir: &Path, attempts: &[&Attempt]) -> Result<(), String> {
        let disk = disk::for_process()?;
        let stream = dir.file_name().unwrap_or_default().to_string_lossy();
        let survey = Survey::of(&*disk, dir, &stream, Trust::Indexes).map_err(|error| error.to_string())?;
        let (view, _) = survey.into_view(disk, dir.to_owned(), &stream);
        let (view, first) =
            (Arc::new(view), attempts.first().map_or(Start::Earliest, |attempt| Start::At(attempt.first)));
        // Recovery may have truncated the log before the position where the first attempt started.
        let reader = view.clone().reader(first, None).or_else(|_| view.reader(Start::Earliest, None));
        let mut reader = reader.map_err(|_| "the stream cannot be read".to_owned())?;
        while let Some(item) = reader.read().map_err(|error| error.to_string())? {
            let Item::Record(record) = item else { continue };
            let is_of = |Attempt { first, end, .. }: &&Attempt| {
                record.epoch == first.epoch
                    && record.offset >= first.offset
                    && end.is_none_or(|end| record.offset < end)
            };
            if attempts.iter().any(is_of) {
                let record = record.to_record();
                for has_time in [true, false] {
                    *self.counts.entry(self.sum(&record, has_time)).or_default() += 1;
                }
            }
        }
        Ok(())
    }

    /// Returns whether `record` is already stored. Each stored record matches only once. If `has_time` is true, the
    /// input specified a timestamp, which must also match.
    pub fn take(&mut self, record: &Record<'_>, has_time: bool) -> bool {
        let is_undecided = std::mem::take(&mut self.is_of_other_file);
        if self.counts.is_empty() || !self.remove(record, has_time) {
            if is_undecided {
                self.counts.clear();
            }
            return false;
        }
        if has_time {
            self.remove(record, false);
        }
        true
    }

    fn remove(&mut self, record: &Record<'_>, has_time: bool) -> bool {
        let sum = self.sum(record, has_time);
        let Some(count) = self.counts.get_mut(&sum) else { return false };
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&sum);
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
