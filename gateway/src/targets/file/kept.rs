//! Keeps busy files open from one batch to the next.
//!
//! - **Overload**: the files of all bridges take at most half of the process's descriptors. Any others are opened for
//!   each batch.
//! - **Invariant**: a file is reused only if its path still leads to it, with the same owner and mode. Rotation and
//!   deletion therefore need no signal.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use rustix::process::{Resource, getrlimit};

/// Time after which an unused file is closed, so that deleting it frees its space.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of descriptors that are left to connections and batches, before the rest is halved.
const RESERVED_DESCRIPTORS: u64 = 256;

/// Number of further files that may stay open. Accesses are Relaxed, because it guards no data.
static FREE_DESCRIPTORS: LazyLock<AtomicU64> = LazyLock::new(|| {
    (getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX).saturating_sub(RESERVED_DESCRIPTORS) / 2).into()
});

struct KeptFile {
    file: Arc<File>,
    identity: [u64; 5],
    used_at: Instant,
}

impl Drop for KeptFile {
    fn drop(&mut self) {
        FREE_DESCRIPTORS.fetch_add(1, Ordering::Relaxed);
    }
}

fn identity(file: &Metadata) -> [u64; 5] {
    [file.dev(), file.ino(), file.mode().into(), file.uid().into(), file.gid().into()]
}

#[derive(Default)]
pub struct KeptFiles {
    by_path: HashMap<String, KeptFile>,
    /// The time at which all files are idle, unless another batch comes first.
    pub idle_at: Option<Instant>,
}

impl KeptFiles {
    /// Returns the file that is now at `path`, which `open` supplies unless it is open already.
    pub fn get(
        &mut self,
        path: &str,
        open: impl FnOnce() -> io::Result<(File, Metadata)>,
    ) -> io::Result<(Arc<File>, Metadata)> {
        if let Some(kept) = self.by_path.get_mut(path) {
            if let Some(current) = std::fs::symlink_metadata(path).ok().filter(|it| identity(it) == kept.identity) {
                kept.used_at = Instant::now();
                return Ok((kept.file.clone(), current));
            }
            self.close(path);
        }
        let (file, metadata) = open()?;
        let file = Arc::new(file);
        if FREE_DESCRIPTORS.try_update(Ordering::Relaxed, Ordering::Relaxed, |free| free.checked_sub(1)).is_ok() {
            let kept = KeptFile { file: file.clone(), identity: identity(&metadata), used_at: Instant::now() };
            self.by_path.insert(path.to_owned(), kept);
        }
        Ok((file, metadata))
    }

    pub fn close(&mut self, path: &str) {
        self.by_path.remove(path);
    }

    /// Call this after each batch. `batch_wait` is the time that the next one may take to fill.
    pub fn close_idle(&mut self, batch_start: Instant, batch_wait: Duration) {
        self.by_path.retain(|_, kept| batch_start < kept.used_at + IDLE_TIMEOUT);
        self.idle_at = (!self.by_path.is_empty()).then(|| Instant::now() + batch_wait + IDLE_TIMEOUT);
    }
}
