//! Writes lines to standard output, named pipes and devices. They cannot be read back, so they have no journal.
//!
//! - **Threads**: the writers of all bridges with the same path take turns.
//! - **Overload**: the lines that a reader has not accepted within [`TIMEOUT`] wait for a retry.
//! - **Invariant**: a line is confirmed only once all of it is written. Unless it exceeds [`ATOMIC_BYTES`], neither a
//!   kill nor another process can split it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use eventstream_text::file_mode::restrict_output;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::config::{STANDARD_ERROR, is_standard_stream};
use crate::item::FileLine;
use crate::sync::lock;

/// `PIPE_BUF` of Linux. A pipe that is ready also accepts this much without blocking.
const ATOMIC_BYTES: usize = 4096;
const TIMEOUT: Duration = Duration::from_secs(1);

/// Set in a child of the engine, whose own standard output carries its responses.
pub static ENGINE_OUTPUT: OnceLock<OwnedFd> = OnceLock::new();
/// Pipes stay open during a reload, so that their readers do not exit and their buffers are kept.
static PIPES: Mutex<BTreeMap<String, Arc<Mutex<Pipe>>>> = Mutex::new(BTreeMap::new());

struct Pipe {
    file: File,
    needs_header: bool,
    /// The start of a line, if a failure has interrupted it.
    unfinished: Vec<u8>,
}

pub fn is_pipe(path: &str) -> bool {
    is_standard_stream(path)
        || fs::symlink_metadata(path).is_ok_and(|it| it.file_type().is_fifo() || it.file_type().is_char_device())
}

/// Writes lines, and marks each that is complete. The `header` precedes the first line after the pipe was opened.
pub fn write(path: &str, header: &[u8], mut lines: &[FileLine<'_>]) -> io::Result<()> {
    let shared = Pipe::shared(path)?;
    let (pipe, deadline, mut text) = (&mut *lock(&shared), Instant::now() + TIMEOUT, Vec::new());
    if pipe.needs_header {
        pipe.write(header, deadline)?;
        pipe.needs_header = false;
    }
    while !lines.is_empty() {
        text.clear();
        let mut count = 0;
        while let Some(line) = lines.get(count).filter(|it| count == 0 || text.len() + it.text.len() <= ATOMIC_BYTES) {
            text.extend_from_slice(line.text);
            count += 1;
        }
        pipe.write(&text, deadline)?;
        lines[..count].iter().for_each(|line| line.is_written.store(true, Ordering::Relaxed));
        lines = &lines[count..];
    }
    Ok(())
}

fn open(path: &str) -> io::Result<OwnedFd> {
    // Opening a standard stream by its path would fail for the journal's socket, and for another user's pipe.
    match ENGINE_OUTPUT.get() {
        _ if !is_standard_stream(path) => {
            let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::CLOEXEC;
            rustix::fs::open(path, flags, Mode::empty())
                .map_err(|error| if error == Errno::NXIO { io::Error::other("it has no reader") } else { error.into() })
        }
        _ if STANDARD_ERROR.contains(&path) => io::stderr().as_fd().try_clone_to_owned(),
        None => io::stdout().as_fd().try_clone_to_owned(),
        Some(output) => output.try_clone(),
    }
    // The stream may be another user's file, whose mode that user has chosen.
    .inspect(|stream| _ = restrict_output(stream.as_fd()))
}

impl Pipe {
    /// Returns the open pipe, unless its reader has created another in its place.
    fn shared(path: &str) -> io::Result<Arc<Mutex<Self>>> {
        let known = lock(&PIPES).get(path).cloned();
        if let Some(known) = known
            && (is_standard_stream(path) || fs::metadata(path)?.ino() == lock(&known).file.metadata()?.ino())
        {
            return Ok(known);
        }
        let pipe = Arc::new(Mutex::new(Self { file: open(path)?.into(), needs_header: true, unfinished: Vec::new() }));
        lock(&PIPES).insert(path.to_owned(), pipe.clone());
        Ok(pipe)
    }

    /// Writes whole lines. A retry continues where the last attempt stopped.
    fn write(&mut self, text: &[u8], deadline: Instant) -> io::Result<()> {
        while !text.starts_with(&self.unfinished) && self.write_some(b"\n", deadline)? == 0 {}
        let mut position = if text.starts_with(&self.unfinished) { self.unfinished.len() } else { 0 };
        self.unfinished.clear();
        while position < text.len() {
            let written = self.write_some(&text[position..text.len().min(position + ATOMIC_BYTES)], deadline);
            position += written.inspect_err(|_| self.unfinished = text[..position].to_vec())?;
        }
        Ok(())
    }

    /// Polls first, because making a standard stream nonblocking would affect the other processes that share it.
    fn write_some(&mut self, bytes: &[u8], deadline: Instant) -> io::Result<usize> {
        let timeout = deadline.saturating_duration_since(Instant::now()).try_into().ok();
        let written = match poll(&mut [PollFd::new(&self.file, PollFlags::OUT)], timeout.as_ref()) {
            Ok(1..) if Instant::now() < deadline => self.file.write(bytes),
            Ok(_) => Err(io::Error::other("its reader does not keep up")),
            Err(error) => Err(error.into()),
        };
        match written {
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => Ok(0),
            written => written,
        }
    }
}
