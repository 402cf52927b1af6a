//! A buffer's file: a header, followed by one ring per worker.
//!
//! Another process changes the memory, so it is only accessed through atomic words.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use rustix::fs::{Mode, OFlags};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use crate::error::Cause;
use crate::ring::{CONTROL_WORDS, Ring};

const _: () = assert!(cfg!(all(target_endian = "little", target_pointer_width = "64")));

const MAGIC: u64 = u64::from_le_bytes(*b"ESBCAST\0");
const VERSION: u32 = 1;

const HEADER_WORDS: usize = 32;
/// The word that has the number of events in this file and all earlier ones, plus one, once the file is closed.
pub const CLOSED: usize = 5;
/// The word that has the engine's last sign of life, in nanoseconds since 1970. It is zero once the engine has left.
pub const HEARTBEAT: usize = 16;
/// The word that has the arrival time of the oldest event that the engine is holding back, or else zero.
pub const DELAYED_SINCE: usize = 17;
/// Age of a heartbeat from which its writer counts as stopped. An idle engine renews it twice per second.
pub const SILENCE_NS: u64 = 2_000_000_000;

/// The smallest size of a ring.
pub const RING_BYTES_MIN: u64 = 64 << 10;
/// The largest size of a ring.
pub const RING_BYTES_MAX: u64 = 1 << 30;
const RING_COUNT_MAX: usize = 65_535;

/// The part of the header that never changes.
#[derive(Clone, Copy)]
pub struct Header {
    pub ring_count: usize,
    pub ring_bytes: u64,
    /// Identifies a series of files in which every event is counted.
    pub series: u64,
    /// Number of events in the earlier files of the series.
    pub earlier_count: u64,
}

impl Header {
    pub fn read(file: &File) -> Result<Self, Cause> {
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(Cause::Foreign);
        }
        let mut words = [[0; 8]; CLOSED];
        let read_bytes = file.read_at(words.as_flattened_mut(), 0)?;
        if !MAGIC.to_le_bytes().starts_with(&words[0][..read_bytes.min(8)]) {
            return Err(Cause::Foreign);
        }
        let [_, format, ring_bytes, series, earlier_count] = words.map(u64::from_le_bytes);
        let header = Self { ring_count: (format >> 32) as usize, ring_bytes, series, earlier_count };
        let has_valid_sizes = (1..=RING_COUNT_MAX).contains(&header.ring_count)
            && (RING_BYTES_MIN..=RING_BYTES_MAX).contains(&ring_bytes)
            && ring_bytes.is_power_of_two();
        match format as u32 {
            version if version > VERSION => Err(Cause::Newer(version)),
            _ if read_bytes < size_of_val(&words) => Err(Cause::Truncated),
            version if version < VERSION || !has_valid_sizes => Err(Cause::Corrupt),
            _ if metadata.len() < header.file_bytes() => Err(Cause::Truncated),
            _ => Ok(header),
        }
    }

    pub fn write(&self, file: &File) -> io::Result<()> {
        let format = (self.ring_count as u64) << 32 | u64::from(VERSION);
        let words = [MAGIC, format, self.ring_bytes, self.series, self.earlier_count];
        file.write_all_at(words.map(u64::to_le_bytes).as_flattened(), 0)
    }

    #[inline]
    fn ring_words(&self) -> usize {
        CONTROL_WORDS + self.ring_bytes as usize / 8
    }

    pub fn file_bytes(&self) -> u64 {
        8 * (HEADER_WORDS + self.ring_count * self.ring_words()) as u64
    }
}

/// Opens an existing file, without blocking if it is a pipe.
pub fn open(path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(rustix::fs::open(path, flags | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())?.into())
}

/// Returns a value that is equal for the same file under any name.
pub fn identity(metadata: &std::fs::Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

pub struct Mapping {
    words: NonNull<[AtomicU64]>,
    pub header: Header,
}

// SAFETY: the mapping is only reachable as atomics, and any thread may unmap it.
unsafe impl Send for Mapping {}
// SAFETY: as above.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps a file of at least the header's size, and takes its page faults now.
    pub fn new(file: &File, header: Header, protection: ProtFlags) -> io::Result<Self> {
        let bytes = header.file_bytes() as usize;
        let flags = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe { mmap(std::ptr::null_mut(), bytes, protection, flags, file, 0) }?;
        let start = NonNull::new(start.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { words: NonNull::slice_from_raw_parts(start, bytes / 8), header })
    }

    #[inline]
    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the words are aligned, and mapped until `drop`. An engine never truncates a file. A reader's mapping is
        // read-only, which allows the relaxed loads that are its only accesses.
        unsafe { self.words.as_ref() }
    }

    #[inline]
    pub fn ring(&self, index: usize) -> Ring<'_> {
        let count = self.header.ring_words();
        Ring::new(&self.words()[HEADER_WORDS + index * count..][..count])
    }

    pub fn rings(&self) -> impl Iterator<Item = Ring<'_>> {
        (0..self.header.ring_count).map(|index| self.ring(index))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` mapped this range, and no reference to it outlives `self`.
        let _ = unsafe { munmap(self.words.as_ptr().cast(), 8 * self.words.len()) };
    }
}
