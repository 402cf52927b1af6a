//! The Parquet target, which collects events into large files, partitioned by the hour in which they were received.
//!
//! The files themselves record which events are stored, so there is no other state to lose:
//!
//! 1. An event always belongs to the same partition, and each row contains its event's position.
//! 2. The files of one bridge, log and partition are numbered, and a file is never replaced.
//! 3. Before it takes the next number, a writer lists the partition and drops the rows that other files already have.
//!
//! If two writers race, such as a restarted gateway and the last upload of a killed one, only one gets the number. The
//! other repeats step 3.
//!
//! Partitions use the arrival time, so that a sender with a wrong clock cannot scatter files. Files are still small if
//! arrival times alternate among more hours than there are open files, as they can in imported data.
//!
//! - **Thread**: the bridge's only writer thread.
//! - **Overload**: at most [`OPEN_FILES_MAX`] files are being filled. While a finished file cannot be stored, the
//!   failure policy sends no more events.

mod credentials;
mod directory;
mod file;
mod partition;
mod s3;
mod stored;
#[cfg(test)]
mod tests;
mod transport;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use self::file::Format;
use self::partition::{HOUR_NS, Partition};
use super::columns::{Layout, Warnings};
use super::{Failure, Fault, Receipt, Response, Target};
use crate::config::ParquetTarget;
use crate::item::Item;

/// Maximum number of files that are filled at the same time. Events from two hours can alternate around the full hour.
const OPEN_FILES_MAX: usize = 2;

/// A directory or a bucket. Paths are relative to its root, and contain only characters that are safe in both.
trait Store: Send {
    /// Returns the name and size of each file in `directory` whose name starts with `prefix`.
    fn list(&self, directory: &str, prefix: &str) -> Result<Vec<(String, u64)>, String>;

    fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes, String>;

    /// Creates a file atomically and durably. Returns `false` if the file already exists.
    fn create(&self, path: &str, content: &Bytes) -> Result<bool, String>;
}

pub struct Parquet {
    store: Box<dyn Store>,
    /// The bridge's durable name, which separates its files from those of other bridges.
    writer: String,
    layout: Layout,
    format: Arc<Format>,
    age_max: Duration,
    /// The partitions in use, with the most recently used one last.
    partitions: Vec<Partition>,
}

impl Parquet {
    pub fn new(config: &ParquetTarget, writer: &str, memory_bytes: usize) -> Result<Self, String> {
        let store: Box<dyn Store> = match &config.s3 {
            Some(s3) => Box::new(s3::Bucket::new(s3)?),
            None => Box::new(directory::Directory(config.directory.clone().unwrap_or_default())),
        };
        let layout = Layout::new(file::columns(config), true, Warnings::about(writer));
        let format = Format::new(layout.columns(), config.file_bytes(memory_bytes));
        let format = Arc::new(format.map_err(|error| error.to_string())?);
        let age_max = Duration::from_millis(config.file_age_ms);
        Ok(Self { store, writer: writer.to_owned(), layout, format, age_max, partitions: Vec::new() })
    }

    /// Moves an event's partition to the end of the list, and finishes the file that has been unused for longest.
    fn select_partition(&mut self, item: &Item<'_>) -> Result<(), String> {
        let partition = match self.partitions.iter().rposition(|partition| partition.is_for(item)) {
            Some(index) => self.partitions.remove(index),
            None => Partition::open(&*self.store, &self.writer, item)?,
        };
        self.partitions.push(partition);
        if let Some(unused) = self.partitions.iter_mut().nth_back(OPEN_FILES_MAX) {
            unused.finish_file();
        }
        Ok(())
    }

    fn append(&mut self, items: &[Item<'_>]) -> Result<Vec<(usize, Failure)>, String> {
        let (mut invalid, mut index) = (Vec::new(), 0);
        let hour = |item: &Item<'_>| item.event.received_time_ns / HOUR_NS;
        for run in items.chunk_by(|a, b| hour(a) == hour(b) && a.is_from(b.log)) {
            self.select_partition(&run[0])?;
            let Some(partition) = self.partitions.last_mut() else { continue };
            partition.forget_positions_before(run[0].position());
            let due = Instant::now() + self.age_max;
            for item in run {
                if !partition.skip_if_stored(&*self.store, item)? {
                    let appended = partition.append(item, &mut self.layout, &self.format, due);
                    invalid.extend(appended.err().map(|failure| (index, failure)));
                }
                index += 1;
            }
        }
        Ok(invalid)
    }
}

impl Target for Parquet {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        match self.append(items) {
            Ok(invalid) => Response::stored_except(items.len(), invalid),
            Err(reason) => Response::unavailable(reason),
        }
    }

    fn flush_at(&self) -> Option<Instant> {
        self.partitions.iter().filter_map(Partition::due).min()
    }

    fn flush(&mut self) -> Result<Option<Receipt>, Failure> {
        let waiting = self.partitions.iter_mut().filter(|partition| partition.due().is_some());
        let Some(partition) = waiting.min_by_key(|partition| partition.due()) else { return Ok(None) };
        let receipt = partition.flush(&*self.store, &self.format);
        let mut later_count = self.partitions.len();
        self.partitions.retain(|partition| {
            later_count -= 1;
            later_count < OPEN_FILES_MAX || partition.due().is_some()
        });
        receipt.map_err(|reason| Fault::UNAVAILABLE.because(reason))
    }
}

/// Checks the content of `customer_key_file`, the only file that is needed at startup.
pub fn check(config: &ParquetTarget) -> Result<(), String> {
    let s3 = config.s3.as_ref().filter(|s3| s3.customer_key_file.is_some());
    s3.map_or(Ok(()), |s3| s3::Bucket::new(s3).map(drop))
}

/// Returns an error message if the credentials must come from the environment, but are not there.
pub fn missing_credentials(config: &ParquetTarget) -> Option<String> {
    credentials::missing(config.s3.as_ref()?)
}
