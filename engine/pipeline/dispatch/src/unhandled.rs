//! A memory file in which a restart passes on the events that no handler has seen. The next run puts them in its backlog.
//!
//! ```text
//!   u32 length, u32 shape, u64 arrival as Unix time, sender, u64 user tag, frame without its length │ …
//! ```
//!
//! Integers are big-endian. Typed rows are printed, because they refer to their process's texts.
//!
//! - **Threads**: the workers append during a restart, and the first dispatcher of the next run reads. Both are off the
//!   data path.
//! - **Overload**: the file has a size limit. Workers dead-letter the events beyond it.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_core::frame::Shape;
use eventstream_core::memory::{BYTES_BEFORE_COPY, CopyPrefix, Event, Frames, Peer};
use eventstream_core::runtime::clock::{Nanos, unix_now};
use eventstream_core::runtime::lock;
use eventstream_core::user::UserTag;
use eventstream_storage::format::rows::FramePrinter;

const HEADER_BYTES: usize = 16;

/// The events that pass between two runs. Relaxed accesses publish no other data.
pub struct UnhandledEvents {
    file: File,
    /// The file's size.
    end: Mutex<u64>,
    /// Zero unless the run is restarting.
    limit_bytes: AtomicU64,
    passed_count: AtomicU64,
}

/// One event of the previous run.
pub(crate) struct UnhandledEvent<'a> {
    pub shape: Shape,
    pub unix_ns: u64,
    pub prefix: CopyPrefix,
    /// The frame without its length.
    pub frame: &'a [u8],
}

impl UnhandledEvents {
    /// Maximum size of a frame. It must fit in a slot of a spill pool.
    pub const FRAME_BYTES_MAX: u32 = (64 << 10) - BYTES_BEFORE_COPY as u32;

    pub fn open(file: File) -> io::Result<Self> {
        let end = file.metadata()?.len().into();
        Ok(Self { file, end, limit_bytes: 0.into(), passed_count: 0.into() })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    pub fn is_empty(&self) -> bool {
        *lock(&self.end) == 0
    }

    /// Lets the workers append until the file has `limit_bytes`.
    pub fn start_restart(&self, limit_bytes: u64) {
        self.limit_bytes.store(limit_bytes, Ordering::Relaxed);
    }

    pub fn is_restarting(&self) -> bool {
        self.limit_bytes.load(Ordering::Relaxed) > 0
    }

    /// Returns the number of events that this run has appended.
    pub fn passed_count(&self) -> u64 {
        self.passed_count.load(Ordering::Relaxed)
    }

    /// Appends all of `events` or none, and returns whether it has.
    pub fn append<'a>(
        &self,
        events: impl Iterator<Item = &'a Event>,
        frames: &Frames,
        printer: &mut FramePrinter,
        now: Nanos,
    ) -> bool {
        let unix_ns = unix_now();
        let mut bytes = Vec::new();
        let mut count = 0;
        for event in events {
            for index in 0..event.count() as usize {
                let frame = printer.event(frames.bytes(event), index);
                bytes.extend((frame.len() as u32).to_be_bytes());
                bytes.extend(event.shape().bits().to_be_bytes());
                bytes.extend(unix_ns.saturating_sub(now.saturating_sub(frames.arrival_ns(event))).to_be_bytes());
                bytes.extend(frames.sender(event).to_bytes());
                bytes.extend(frames.user(event).to_bytes());
                bytes.extend_from_slice(frame);
            }
            count += event.count();
        }
        let mut end = lock(&self.end);
        if *end >= self.limit_bytes.load(Ordering::Relaxed) {
            return false;
        }
        if self.file.write_all_at(&bytes, *end).is_err() {
            // A memory file can always shrink.
            let _ = self.file.set_len(*end);
            return false;
        }
        *end += bytes.len() as u64;
        self.passed_count.fetch_add(count, Ordering::Relaxed);
        true
    }

    /// Removes all events, and passes each to `receive`. A record that a crash has cut short is left out.
    pub(crate) fn take(&self, mut receive: impl FnMut(UnhandledEvent<'_>)) -> io::Result<()> {
        let mut end = lock(&self.end);
        let mut chunk = Vec::new();
        let mut position = 0;
        while position < *end {
            // Any record fits in a chunk.
            chunk.resize((*end - position).min(1 << 20) as usize, 0);
            self.file.read_exact_at(&mut chunk, position)?;
            let mut rest = &chunk[..];
            while let Some(event) = split_first(&mut rest) {
                receive(event);
            }
            if rest.len() == chunk.len() {
                break;
            }
            position += (chunk.len() - rest.len()) as u64;
        }
        *end = 0;
        self.file.set_len(0)
    }
}

fn split_first<'a>(bytes: &mut &'a [u8]) -> Option<UnhandledEvent<'a>> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let header = u128::from_be_bytes(*header);
    let (sender, rest) = rest.split_first_chunk()?;
    let (user, rest) = rest.split_first_chunk()?;
    let (frame, rest) = rest.split_at_checked((header >> 96) as usize)?;
    *bytes = rest;
    let prefix = CopyPrefix { sender: Peer::from_bytes(sender), user: UserTag::from_bytes(*user), ..CopyPrefix::NONE };
    Some(UnhandledEvent { shape: Shape::from_bits((header >> 64) as u32), unix_ns: header as u64, prefix, frame })
}

#[cfg(test)]
mod tests {
    use eventstream_core::frame::FLAG_ID;
    use eventstream_core::memory::{FramePool, PoolSpec, Region, Releaser, Route, TaggedFrame};

    use super::*;
    use crate::SpillPool;

    #[test]
    fn a_copy_of_an_event_reaches_the_next_run_with_its_user() {
        let spec = PoolSpec { slot_bytes: 256, reliable: false };
        let pool = |index| FramePool::new(index, Region::map(256).unwrap(), &spec);
        let mut source = pool(0);
        source.keep_user_per_event();
        let mut spill = SpillPool::new(pool(1));
        let frames = Frames::new(&[&source, spill.pool()]);
        let body = [&[FLAG_ID, 0, 1][..], &[7; 16], b"t"].concat();
        let user = UserTag(0xfeed);
        let mut slot = source.acquire().unwrap();
        let offset = TaggedFrame { body: &body, user, ordinal: 3 }.write(source.bytes_mut(&mut slot), &mut 0);
        let route = Route { shape: Shape::new(FLAG_ID, 1), ..Route::default() };
        let event = source.seal(slot, 1, 0, Peer::NONE).make(offset, body.len() as u32, route);
        let events = [spill.copy(&event, &frames).unwrap(), event];

        let file = UnhandledEvents::open(eventstream_storage::Spool::create_file().unwrap()).unwrap();
        file.start_restart(u64::MAX);
        assert!(file.append(events.iter(), &frames, &mut FramePrinter::default(), 0));
        let mut taken = Vec::new();
        file.take(|event| taken.push((event.prefix, event.frame.to_vec()))).unwrap();
        assert_eq!(taken, vec![(CopyPrefix { user, ..CopyPrefix::NONE }, body); 2]);
        let mut releaser = Releaser::new(frames);
        events.into_iter().for_each(|event| releaser.release(event));
        spill.close();
    }
}
