//! Imports that end early: what they have stored is not imported once more when the command is repeated.
//!
//! A file beside the stream's folder says where each attempt began. The next one compares its input with the records there, by their content:
//! it does not matter whether a line was corrected, left out or moved.

use std::collections::HashMap;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::storage::disk::{self, keep_owner};
use crate::storage::format::{Record, RecordView, Reference};
use crate::storage::log::{Item, Position, Start, Survey, Trust};

/// One attempt's place in the stream.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Attempt {
    first: Position,
    /// Behind its last record; not known of one that was killed.
    end: Option<u64>,
}

/// Attempts to import one input into a stream, the last of which may be under way.
pub(super) struct Unfinished {
    path: PathBuf,
    attempts: Vec<Attempt>,
    stored: Stored,
}

/// How many records there are of each content that was stored, and not met in the input yet. Each is there with its time and without, since a
/// line may leave that to the import.
#[derive(Default)]
pub(super) struct Stored {
    hasher: RandomState,
    counts: HashMap<u64, u32>,
}

impl Unfinished {
    /// Of the stream in this folder, before it is opened to append.
    pub fn of(folder: &Path) -> Result<Self, String> {
        let path = folder.with_extension("import");
        let attempts: Vec<Attempt> = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(format!("{}: {error}", path.display())),
            Ok(text) => serde_json::from_slice(&text).map_err(|error| format!("{}: {error}", path.display()))?,
        };
        let mut stored = Stored::default();
        if !attempts.is_empty() && folder.is_dir() {
            stored.read(folder, &attempts)?;
        }
        Ok(Self { path, attempts, stored })
    }

    /// Notes that another attempt begins here.
    pub fn begin(mut self, first: Position) -> Result<(Self, Stored), String> {
        self.attempts.push(Attempt { first, end: None });
        self.write()?;
        let stored = std::mem::take(&mut self.stored);
        Ok((self, stored))
    }

    /// Notes where the attempt ended that could not go on.
    pub fn ended(mut self, end: u64) -> Result<(), String> {
        self.attempts.last_mut().into_iter().for_each(|attempt| attempt.end = Some(end));
        self.write()
    }

    fn write(&self) -> Result<(), String> {
        let text = serde_json::to_vec(&self.attempts).map_err(|error| error.to_string())?;
        // In place of the old one only when it is whole: on a full disk the old one stays.
        let new = self.path.with_extension("import.new");
        let written = File::create(&new).and_then(|mut file| file.write_all(&text).and_then(|()| file.sync_all()));
        keep_owner(&new);
        let replaced = written.and_then(|()| fs::rename(&new, &self.path));
        replaced.map_err(|error| format!("{}: {error}", self.path.display()))
    }

    /// Forgets the attempts: the same input would be new.
    pub fn finished(self) -> Result<(), String> {
        fs::remove_file(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))
    }
}

impl Stored {
    /// Takes in the records of the attempts. Of one that was killed those are all of its epoch: a later one has begun since.
    fn read(&mut self, folder: &Path, attempts: &[Attempt]) -> Result<(), String> {
        let disk = disk::for_process()?;
        let stream = folder.file_name().unwrap_or_default().to_string_lossy();
        let survey = Survey::of(&*disk, folder, &stream, Trust::Indexes).map_err(|error| error.to_string())?;
        let (view, _) = survey.into_view(disk, folder.to_owned(), &stream);
        let (view, first) =
            (Arc::new(view), attempts.first().map_or(Start::Earliest, |attempt| Start::At(attempt.first)));
        // A recovery may have cut the place where the first attempt began.
        let reader = view.clone().reader(first, None).or_else(|_| view.reader(Start::Earliest, None));
        let mut reader = reader.map_err(|_| "the stream cannot be read".to_owned())?;
        while let Some(item) = reader.read().map_err(|error| error.to_string())? {
            let Item::Record(record) = item else { continue };
            let is_of = |Attempt { first, end }: &Attempt| {
                record.epoch == first.epoch
                    && record.offset >= first.offset
                    && end.is_none_or(|end| record.offset < end)
            };
            if attempts.iter().any(is_of) {
                let record = content_of(&record);
                for has_time in [true, false] {
                    *self.counts.entry(self.sum(&record, has_time)).or_default() += 1;
                }
            }
        }
        Ok(())
    }

    /// Whether the record is there; each that is there counts once. `has_time`: the input gave its time, so it has to be the same.
    pub fn take(&mut self, record: &Record<'_>, has_time: bool) -> bool {
        if self.counts.is_empty() || !self.remove(record, has_time) {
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
        let Record { time_ns, class, kind, reason, arrival_ns, reference, consumer, rejection, frame } = record;
        let reference = reference.map(|Reference { queue, epoch, offset }| (queue, epoch, offset));
        let time = has_time.then_some(time_ns);
        self.hasher.hash_one((time, class, kind, reason, arrival_ns, reference, consumer, rejection, frame))
    }
}

fn content_of<'a>(record: &RecordView<'a>) -> Record<'a> {
    let RecordView { time_ns, class, kind, reason, arrival_ns, reference, consumer, rejection, frame, .. } = *record;
    Record { time_ns, class, kind, reason, arrival_ns, reference, consumer, rejection, frame }
}
