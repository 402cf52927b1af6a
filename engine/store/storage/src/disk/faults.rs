//! The faults that a [`FaultyDisk`](super::FaultyDisk) injects. They can be changed while the disk is in use.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use rustix::io::Errno;

/// The currently active disk faults.
#[derive(Debug, Default)]
pub struct Faults {
    failing_syncs: AtomicU32,
    write_errno: AtomicI32,
    is_full: AtomicBool,
    pub(super) refuses_readers: AtomicBool,
    slow_us: AtomicU64,
    zeros: AtomicU64,
    /// Number of changes and syncs that may still succeed, if that is limited.
    steps_left: Mutex<Option<u64>>,
    /// Faults apply only to paths that contain this string.
    only: Mutex<String>,
    /// A file that lists the active faults, so that another process can change them. It is read before each write and
    /// sync.
    control: Option<PathBuf>,
    /// The last contents of the control file. A setting such as `sync=1` is applied once per change, not once per read.
    last: Mutex<String>,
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
        let mut faults = Self::default();
        let mut journal = None;
        for word in words(text) {
            match word.split_once('=') {
                Some(("journal", path)) => journal = Some(PathBuf::from(path)),
                Some(("control", path)) => faults.control = Some(PathBuf::from(path)),
                _ => faults.take(word)?,
            }
        }
        Ok((journal.ok_or("EVENTSTREAM_DISK_FAULT must include journal=FILE")?, faults))
    }

    fn take(&self, word: &str) -> Result<(), String> {
        let number = |text: &str| text.parse::<u32>().map_err(|error| format!("disk fault `{word}`: {error}"));
        match word.split_once('=') {
            Some(("sync", count)) => self.fail_syncs(number(count)?),
            Some(("write", "EIO")) => self.fail_writes(Some(Errno::IO)),
            Some(("write", "ENOSPC")) => self.fail_writes(Some(Errno::NOSPC)),
            Some(("only", text)) => self.only.lock().expect("mutex poisoned").push_str(text),
            Some(("slow_ms", count)) => self.slow(Duration::from_millis(number(count)?.into())),
            None if word == "full" => self.fill(true),
            _ => return Err(format!("unknown disk fault `{word}`")),
        }
        Ok(())
    }

    /// Makes the next `count` syncs fail.
    pub fn fail_syncs(&self, count: u32) {
        self.failing_syncs.store(count, SeqCst);
    }

    /// Makes every write fail with `errno`. `None` clears the fault.
    pub(crate) fn fail_writes(&self, errno: Option<Errno>) {
        self.write_errno.store(errno.map_or(0, Errno::raw_os_error), SeqCst);
    }

    /// Simulates a full disk, on which only preallocated space can be written.
    pub fn fill(&self, full: bool) {
        self.is_full.store(full, SeqCst);
    }

    /// Simulates that readers have used up their share of the file descriptors.
    #[cfg(test)]
    pub(crate) fn refuse_readers(&self) {
        self.refuses_readers.store(true, SeqCst);
    }

    /// Lets `steps` more writes, syncs and directory changes succeed, and fails all later ones, as if the process had
    /// crashed.
    #[cfg(test)]
    pub(crate) fn halt_after(&self, steps: u64) {
        *self.steps_left.lock().expect("mutex poisoned") = Some(steps);
    }

    /// Counts one step toward `halt_after`.
    pub(super) fn before_step(&self) -> io::Result<()> {
        if let Some(left) = &mut *self.steps_left.lock().expect("mutex poisoned") {
            *left = left.checked_sub(1).ok_or(Errno::IO)?;
        }
        Ok(())
    }

    pub fn slow(&self, delay: Duration) {
        self.slow_us.store(delay.as_micros() as u64, SeqCst);
    }

    /// Reloads the control file if it has changed. A missing file means no faults.
    fn reload(&self) {
        let Some(path) = &self.control else { return };
        let text = read(path);
        let mut last = self.last.lock().expect("mutex poisoned");
        if *last == text {
            return;
        }
        self.fail_syncs(0);
        self.fail_writes(None);
        self.fill(false);
        self.slow(Duration::ZERO);
        self.only.lock().expect("mutex poisoned").clear();
        for word in words(&text) {
            // Panic, so that a test with a misspelled fault cannot pass by accident.
            self.take(word).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        }
        *last = text;
    }

    /// Reloads the control file, and returns whether the faults apply to `path`.
    fn applies_to(&self, path: &Path) -> bool {
        self.reload();
        path.to_string_lossy().contains(&**self.only.lock().expect("mutex poisoned"))
    }

    /// Injects faults before a write that extends to position `end` in a file with `allocated` bytes reserved.
    pub(super) fn before_write(&self, path: &Path, end: u64, allocated: u64) -> io::Result<()> {
        self.before_step()?;
        if !self.applies_to(path) {
            return Ok(());
        }
        self.wait();
        match self.write_errno.load(SeqCst) {
            0 if self.is_full.load(SeqCst) && end > allocated => Err(Errno::NOSPC.into()),
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    /// Injects faults before preallocating space or creating a file.
    pub(super) fn before_growing(&self, path: &Path) -> io::Result<()> {
        self.before_step()?;
        if !self.applies_to(path) {
            return Ok(());
        }
        match self.write_errno.load(SeqCst) {
            0 if self.is_full.load(SeqCst) => Err(Errno::NOSPC.into()),
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    /// Returns the number of bytes that have been zero-filled in advance.
    #[cfg(test)]
    pub(crate) fn zeros_written(&self) -> u64 {
        self.zeros.load(SeqCst)
    }

    /// Injects faults before a file is zero-filled. Allocation faults apply, but write faults do not.
    pub(super) fn before_zeros(&self, path: &Path, bytes: u64) -> io::Result<()> {
        self.before_growing(path)?;
        self.zeros.fetch_add(bytes, SeqCst);
        Ok(())
    }

    pub(super) fn before_sync(&self, path: &Path) -> io::Result<()> {
        self.before_step()?;
        if !self.applies_to(path) {
            return Ok(());
        }
        self.wait();
        let taken = self.failing_syncs.try_update(SeqCst, SeqCst, |left| left.checked_sub(1));
        taken.map_or(Ok(()), |_| Err(Errno::IO.into()))
    }

    fn wait(&self) {
        let delay = self.slow_us.load(SeqCst);
        if delay > 0 {
            std::thread::sleep(Duration::from_micros(delay));
        }
    }
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split([',', ' ', '\n', '\t']).filter(|word| !word.is_empty())
}
