//! Creates the files of the broadcast buffers, and gives each worker its rings.

mod errors;
pub mod obstacles;

use std::time::Duration;

use eventstream_broadcast::writer::{Lock, NewFile, Writer};
use eventstream_config::Config;
use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::TopicFilter;

use self::errors::BufferErrors;
use super::reserved::Reserved;
use super::{Context, LOG_TARGET};
use crate::engine::{EngineError, wait_until};
use crate::topology::Plan;

/// Time to wait for a previous run's lock. A process that was killed releases it only as it exits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Buffers {
    pub locks: Vec<Lock>,
    writers: Vec<(TopicFilter, std::vec::IntoIter<Writer>)>,
}

impl Buffers {
    /// Replaces the files of the previous run. A run that resumes after a failed takeover does without a buffer that it
    /// cannot create, because the alternative is to have no engine.
    pub fn open(context: &Context<'_>, reserved: &mut Reserved, is_resuming: bool) -> Result<Self, EngineError> {
        let Context { config, run, .. } = *context;
        let mut buffers = Self::default();
        let mut files = std::mem::take(&mut reserved.broadcast_files).into_iter();
        for (index, buffer) in config.broadcast.iter().enumerate() {
            // A takeover's file was planned before the interface was opened, which can change the number of shards.
            let file = files.next().filter(|file| file.ring_count() >= run.plan.worker_count());
            match open(context, index, file) {
                Ok((lock, writers)) => {
                    buffers.locks.push(lock);
                    buffers.writers.push((buffer.filter.clone(), writers.into_iter()));
                }
                Err(error) if is_resuming => {
                    tracing::error!(target: LOG_TARGET, "{error}; this buffer gets no events until the next restart");
                }
                Err(error) => return Err(error),
            }
        }
        Ok(buffers)
    }

    /// Returns the next worker's ring in each buffer.
    pub fn next_rings(&mut self) -> Vec<(TopicFilter, Writer)> {
        self.writers.iter_mut().filter_map(|(filter, writers)| Some((filter.clone(), writers.next()?))).collect()
    }
}

/// Locks a buffer's name, and gives it to `file` or else to a new one.
fn open(context: &Context<'_>, index: usize, file: Option<NewFile>) -> Result<(Lock, Vec<Writer>), EngineError> {
    let Context { config, run, .. } = *context;
    let mut lock = lock(config, index, &run.id, run.is_restart)?;
    let path = config.broadcast[index].path();
    let file = file.map_or_else(|| allocate(config, index, &run.plan), Ok).or_else(|_| {
        // If this is not enough, the readers report a gap once a later run succeeds.
        lock.make_room();
        allocate(config, index, &run.plan)
    })?;
    let paths = config.broadcast.iter().map(|buffer| (buffer.path(), buffer.ring_bytes));
    let neighbors = paths.filter(|(other, _)| *other != path && other.parent() == path.parent());
    if !file.fits_twice(neighbors.map(|(_, ring_bytes)| ring_bytes * file.ring_count() as u64).sum()) {
        tracing::warn!(
            target: LOG_TARGET, path = %path.display(),
            "the file system has no space for a second file of this broadcast buffer, so a takeover or a restart with \
             readers will fail; enlarge it, or reduce `ring_bytes`"
        );
    }
    let writers = file.publish(&mut lock, unix_now()).map_err(|error| BufferErrors(config, index).replace(error))?;
    Ok((lock, writers))
}

/// Allocates a buffer's next file, which no reader sees yet.
pub(super) fn allocate(config: &Config, index: usize, plan: &Plan) -> Result<NewFile, EngineError> {
    let buffer = &config.broadcast[index];
    let errors = BufferErrors(config, index);
    NewFile::allocate(&buffer.path(), plan.worker_count(), buffer.ring_bytes).map_err(|error| match error.kind() {
        std::io::ErrorKind::StorageFull | std::io::ErrorKind::OutOfMemory => errors.no_space(error, plan),
        _ => errors.directory(error),
    })
}

/// Checks that no engine but the run `predecessor` has the name of a buffer.
pub(crate) fn check_names(config: &Config, predecessor: &str) -> Result<(), EngineError> {
    (0..config.broadcast.len()).try_for_each(|index| match try_lock(config, index, "")? {
        Err(owner) if owner != predecessor => Err(BufferErrors(config, index).in_use()),
        _ => Ok(()),
    })
}

fn lock(config: &Config, index: usize, run_id: &str, is_restart: bool) -> Result<Lock, EngineError> {
    let mut locked = None;
    wait_until(if is_restart { LOCK_TIMEOUT } else { Duration::ZERO }, || {
        locked = try_lock(config, index, run_id).map(Result::ok).transpose();
        locked.is_some()
    });
    locked.unwrap_or_else(|| Err(BufferErrors(config, index).in_use()))
}

fn try_lock(config: &Config, index: usize, run_id: &str) -> Result<Result<Lock, String>, EngineError> {
    let path = config.broadcast[index].path();
    let errors = BufferErrors(config, index);
    NewFile::check_directory(errors::directory_of(&path)).map_err(|error| errors.directory(error))?;
    Lock::take(&path, run_id).map_err(|error| errors.lock_file(error))
}
