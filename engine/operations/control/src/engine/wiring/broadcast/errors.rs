//! The reasons why a broadcast buffer cannot be created, each with the file or process at fault, and the remedy.

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use eventstream_broadcast::writer::Lock;
use eventstream_config::Config;
use eventstream_text::escape::escaped;

use crate::engine::EngineError;
use crate::topology::Plan;

/// Maximum number of readers that an error names.
const NAMED_READERS: usize = 5;

/// The errors of the buffer with this index.
#[derive(Clone, Copy)]
pub(super) struct BufferErrors<'a>(pub &'a Config, pub usize);

impl BufferErrors<'_> {
    pub fn path(self) -> PathBuf {
        self.0.broadcast[self.1].path()
    }

    fn failed(self, verb: &str, cause: impl Display) -> EngineError {
        let place = self.0.places.of(&format!("broadcast[{}]", self.1));
        EngineError(format!("{place}: cannot {verb} the broadcast buffer {}: {cause}", self.path().display()))
    }

    pub fn directory(self, error: impl Display) -> EngineError {
        let advice = "create it in a tmpfs, and let the engine's user write it, or change `directory`";
        self.failed("create", format!("cannot use {}: {error}; {advice}", directory_of(&self.path()).display()))
    }

    pub fn lock_file(self, error: impl Display) -> EngineError {
        let lock = Lock::path(&self.path());
        if lock.symlink_metadata().is_err() {
            return self.directory(error);
        }
        if lock_holder(&self.path()).is_some() {
            return self.in_use();
        }
        let advice = "unless an engine is writing this buffer, delete that stale lock file";
        self.failed("lock", format!("cannot open {}: {error}; {advice}", lock.display()))
    }

    pub fn in_use(self) -> EngineError {
        let holder = lock_holder(&self.path()).map_or_else(|| "another engine".to_owned(), process_name);
        self.failed("lock", format!("{holder} is writing it; stop that engine, or change `name` or `directory`"))
    }

    pub fn replace(self, error: impl Display) -> EngineError {
        let temporary = self.path().with_added_extension("new");
        let advice = match temporary.symlink_metadata() {
            Ok(_) => format!("delete the stale file {}", temporary.display()),
            Err(_) => "if another user has left it, or it is a directory, delete it; if it is a mount, mount its \
                       directory instead"
                .to_owned(),
        };
        self.failed("replace", format!("{error}; {advice}"))
    }

    pub fn no_space(self, error: impl Display, plan: &Plan) -> EngineError {
        let readers = Vec::from_iter(readers_of(&self.path()).take(NAMED_READERS).map(process_name));
        let known = if readers.is_empty() { String::new() } else { format!(". Readers: {}", readers.join(", ")) };
        let cause = format!(
            "{error}. It needs {} rings of {} bytes, beside each earlier file that an engine or a reader still maps. \
             Enlarge the file system, reduce `ring_bytes`, or kill any stopped reader{known}",
            plan.worker_count(),
            self.0.broadcast[self.1].ring_bytes
        );
        self.failed("allocate", cause)
    }
}

pub(super) fn directory_of(buffer: &Path) -> &Path {
    buffer.parent().unwrap_or(buffer)
}

/// Returns the process that has locked a buffer, unless it is in another PID namespace. Trying the lock instead could
/// keep an engine from starting.
pub(super) fn lock_holder(buffer: &Path) -> Option<u32> {
    let lock = Lock::path(buffer).symlink_metadata().ok()?;
    let file = format!("{:02x}:{:02x}:{}", rustix::fs::major(lock.dev()), rustix::fs::minor(lock.dev()), lock.ino());
    // See proc_locks(5).
    let holder = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [_, "FLOCK", _, _, pid, locked, ..] if locked == file => pid.parse().ok().filter(|pid| *pid > 0),
        _ => None,
    };
    fs::read_to_string("/proc/locks").ok()?.lines().find_map(holder)
}

/// Returns the visible processes that map a buffer's current file or an earlier one.
pub(super) fn readers_of(buffer: &Path) -> impl Iterator<Item = u32> {
    // A container can have the directory at another path, or its own file at this one.
    let device = directory_of(buffer).metadata().map_or(0, |directory| directory.dev());
    let device = format!(" {:02x}:{:02x} ", rustix::fs::major(device), rustix::fs::minor(device));
    let name = format!("/{}", buffer.file_name().unwrap_or_default().display());
    let is_reader = move |pid: &u32| {
        let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
        maps.lines().any(|line| line.contains(&device) && line.trim_end_matches(" (deleted)").ends_with(&name))
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_reader)
}

fn process_name(pid: u32) -> String {
    let name = fs::read(format!("/proc/{pid}/comm")).unwrap_or_else(|_| b"another user's program".into());
    format!("{} (process {pid})", escaped(name.trim_ascii_end()))
}
