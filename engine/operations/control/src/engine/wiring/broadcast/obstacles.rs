//! Finds the broadcast buffers that a start would refuse, for `check` and `doctor`. It changes and locks nothing.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt as _;

use eventstream_broadcast::Reader;
use eventstream_broadcast::writer::{Lock, NewFile};
use eventstream_config::Config;
use rustix::fs::{Mode, StatVfsMountFlags};

use super::errors::{BufferErrors, directory_of, lock_holder, readers_of};
use crate::engine::EngineError;
use crate::topology::Plan;

/// Returns the errors that no permission would avoid. `is_own_engine` tells whether a start would replace a process.
pub fn for_any_user(config: &Config, plan: &Plan, is_own_engine: impl Fn(u32) -> bool) -> Vec<EngineError> {
    // By device, because buffers can share a file system.
    let mut free_bytes = HashMap::new();
    let check = |index| {
        let errors = BufferErrors(config, index);
        let path = errors.path();
        let directory = directory_of(&path);
        NewFile::check_directory(directory).map_err(|error| errors.directory(error))?;
        let holder = lock_holder(&path);
        // Only its heartbeat shows an engine in another container.
        let is_written = || Reader::open(&path).is_ok_and(|reader| reader.is_engine_running());
        if holder.map_or_else(is_written, |pid| !is_own_engine(pid)) {
            return Err(errors.in_use());
        }
        let old = path.symlink_metadata().ok();
        if old.as_ref().is_some_and(|old| old.is_dir()) {
            return Err(errors.replace("it is not a file"));
        }
        let Ok(system) = rustix::fs::statvfs(directory) else { return Ok(()) };
        if system.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Err(errors.directory("it is mounted read-only"));
        }
        let device = directory.metadata().map_or(0, |directory| directory.dev());
        let free_bytes = free_bytes.entry(device).or_insert(system.f_bavail * system.f_frsize);
        let needed_bytes = NewFile::size_bytes(plan.worker_count(), config.broadcast[index].ring_bytes);
        // A start deletes the old file if it must, but a takeover cannot.
        if holder.is_none() && readers_of(&path).next().is_none() {
            *free_bytes += old.map_or(0, |old| old.len());
        }
        match free_bytes.checked_sub(needed_bytes) {
            Some(left_bytes) => *free_bytes = left_bytes,
            // A tmpfs without a limit has no blocks.
            None if system.f_blocks == 0 => {}
            None => return Err(errors.no_space(format!("only {free_bytes} bytes are free"), plan)),
        }
        Ok(())
    };
    (0..config.broadcast.len()).map(check).filter_map(Result::err).collect()
}

/// Returns the errors that the files of earlier runs cause for this process's user.
pub fn for_this_user(config: &Config) -> Vec<EngineError> {
    let check = |index| {
        let errors = BufferErrors(config, index);
        let path = errors.path();
        let lock = Lock::path(&path);
        if lock.symlink_metadata().is_ok() && lock_holder(&path).is_none() {
            Lock::open(&lock).map_err(|error| errors.lock_file(error))?;
        }
        let (Ok(old), Ok(directory)) = (path.symlink_metadata(), directory_of(&path).metadata()) else { return Ok(()) };
        // See "sticky bit" in rename(2).
        let may_replace = [0, old.uid(), directory.uid()].contains(&rustix::process::geteuid().as_raw());
        if Mode::from_raw_mode(directory.mode()).contains(Mode::SVTX) && !may_replace {
            return Err(errors.replace(format!("it belongs to the user {}", old.uid())));
        }
        Ok(())
    };
    (0..config.broadcast.len()).map(check).filter_map(Result::err).collect()
}
