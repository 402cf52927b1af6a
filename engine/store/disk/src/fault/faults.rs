//! The faults that a disk injects. They can be changed while the disk is in use.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rustix::io::Errno;

#[derive(Debug, Default)]
pub struct Faults(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    active: Active,
    /// A file that lists the active faults, so that another process can change them, and its last contents. It is read
    /// before each write and sync, but a setting such as `sync=1` is applied once per change.
    control: Option<(PathBuf, String)>,
    /// Number of changes and syncs that may still succeed, if that is limited.
    steps_left: Option<u64>,
    refuses_readers: bool,
    zeroed_bytes: u64,
}

#[derive(Debug, Default)]
struct Active {
    failing_syncs: u32,
    write_error: Option<Errno>,
    is_full: bool,
    delay: Duration,
    only: String,
}

impl Active {
    fn add(&mut self, word: &str) -> Result<(), String> {
        let number = |text: &str| text.parse::<u32>().map_err(|error| format!("disk fault `{word}`: {error}"));
        match word.split_once('=') {
            Some(("sync", count)) => self.failing_syncs = number(count)?,
            Some(("write", "EIO")) => self.write_error = Some(Errno::IO),
            Some(("write", "ENOSPC")) => self.write_error = Some(Errno::NOSPC),
            Some(("only", text)) => self.only += text,
            Some(("slow_ms", count)) => self.delay = Duration::from_millis(number(count)?.into()),
            None if word == "full" => self.is_full = true,
            _ => return Err(format!("unknown disk fault `{word}`")),
        }
        Ok(())
    }

    fn write(&mut self, needs_space: bool) -> Option<Errno> {
        self.write_error.or((self.is_full && needs_space).then_some(Errno::NOSPC))
    }
}

impl Faults {
    /// Parses a list of settings separated by commas or whitespace, and returns the journal path and the faults.
    ///
    /// - `journal=FILE`, `control=FILE`: the paths of the journal and the control file.
    /// - `sync=N`: the next N syncs fail.
    /// - `write=EIO`, `write=ENOSPC`: every write fails.
    /// - `full`: only preallocated space can be written.
    /// - `slow_ms=N`: each write and sync takes N milliseconds longer.
    /// - `only=TEXT`: faults apply only to paths that contain TEXT.
    pub(super) fn parse(text: &str) -> Result<(PathBuf, Self), String> {
        let (mut state, mut journal) = (State::default(), None);
        for word in words(text) {
            match word.split_once('=') {
                Some(("journal", path)) => journal = Some(PathBuf::from(path)),
                Some(("control", path)) => state.control = Some((path.into(), String::new())),
                _ => state.active.add(word)?,
            }
        }
        Ok((journal.ok_or("EVENTSTREAM_DISK_FAULT must include journal=FILE")?, Self(state.into())))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("mutex poisoned")
    }

    /// Makes the next `count` syncs fail.
    pub fn fail_syncs(&self, count: u32) {
        self.lock().active.failing_syncs = count;
    }

    /// Makes every write fail with `errno`. `None` clears the fault.
    pub fn fail_writes(&self, errno: Option<Errno>) {
        self.lock().active.write_error = errno;
    }

    /// Simulates a full disk, on which only preallocated space can be written.
    pub fn fill(&self, is_full: bool) {
        self.lock().active.is_full = is_full;
    }

    pub fn slow(&self, delay: Duration) {
        self.lock().active.delay = delay;
    }

    /// Simulates that readers have used up their share of the file descriptors.
    pub fn refuse_readers(&self) {
        self.lock().refuses_readers = true;
    }

    /// Lets `steps` more writes, syncs and directory changes succeed, and fails all later ones, as if the process had
    /// crashed. `None` lifts the limit.
    pub fn halt_after(&self, steps: impl Into<Option<u64>>) {
        self.lock().steps_left = steps.into();
    }

    /// Returns the number of bytes that have been zero-filled in advance.
    pub fn zeros_written(&self) -> u64 {
        self.lock().zeroed_bytes
    }

    pub(super) fn before_reading(&self) -> io::Result<()> {
        if self.lock().refuses_readers { Err(Errno::MFILE.into()) } else { Ok(()) }
    }

    /// Counts one step toward `halt_after`.
    pub fn before_step(&self) -> io::Result<()> {
        if let Some(left) = &mut self.lock().steps_left {
            *left = left.checked_sub(1).ok_or(Errno::IO)?;
        }
        Ok(())
    }

    /// Counts a step, and fails it with the result of `error` if the faults apply to `path`.
    fn before(&self, path: &Path, is_slow: bool, error: impl FnOnce(&mut Active) -> Option<Errno>) -> io::Result<()> {
        self.before_step()?;
        let mut state = self.lock();
        if let State { active, control: Some((file, last)), .. } = &mut *state
            && let text = std::fs::read_to_string(file).unwrap_or_default()
            && text != *last
        {
            *active = Active::default();
            // Panic, so that a test with a misspelled fault cannot pass by accident.
            words(&text).try_for_each(|word| active.add(word)).expect("the control file is valid");
            *last = text;
        }
        if !state.active.only.is_empty() && !path.to_string_lossy().contains(&state.active.only) {
            return Ok(());
        }
        let delay = if is_slow { state.active.delay } else { Duration::ZERO };
        drop(state);
        std::thread::sleep(delay);
        error(&mut self.lock().active).map_or(Ok(()), |errno| Err(errno.into()))
    }

    /// Injects faults before a write that extends to position `end` in a file with `allocated` bytes reserved.
    pub fn before_write(&self, path: &Path, end: u64, allocated: u64) -> io::Result<()> {
        self.before(path, true, |active| active.write(end > allocated))
    }

    /// Injects faults before preallocating space or creating a file.
    pub fn before_growing(&self, path: &Path) -> io::Result<()> {
        self.before(path, false, |active| active.write(true))
    }

    /// Injects faults before a file is zero-filled.
    pub(super) fn before_zeros(&self, path: &Path, bytes: u64) -> io::Result<()> {
        self.before_growing(path).map(|()| self.lock().zeroed_bytes += bytes)
    }

    pub fn before_sync(&self, path: &Path) -> io::Result<()> {
        self.before(path, true, |active| {
            active.failing_syncs = active.failing_syncs.checked_sub(1)?;
            Some(Errno::IO)
        })
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', ' ', '\n', '\t']).filter(|word| !word.is_empty())
}
