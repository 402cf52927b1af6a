//! Non-blocking output for `eventstream run`. Each stream has its own writer thread, so a stalled or failing terminal,
//! pipe or disk cannot block or crash other threads.
//!
//! - **Thread**: any thread, including a data thread, may queue text. Only the stream's writer thread blocks. **In**:
//!   complete lines. **Out**: the same lines, in order.
//! - **Overload**: when the queue is full, text is dropped. The number of dropped lines is reported once the stream
//!   accepts output again.
//! - **Invariant**: queuing text never waits for the stream, never fails and never panics.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use eventstream_core::memory::off_data_path;
use eventstream_core::runtime::lock;
use eventstream_core::runtime::threads::{self, ThreadWork};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

/// Maximum amount of text queued for a stream, in bytes. This holds a few thousand log lines.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// A handle for writing to a stream. Clones share the same queue.
#[derive(Clone)]
pub struct Output(Arc<OutputQueue>);

struct OutputQueue {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    flush_limit: Option<Duration>,
    waiting: VecDeque<Entry>,
    waiting_bytes: usize,
    is_writing: bool,
    /// The error from the last write, or `None` if it succeeded.
    failure: Option<String>,
}

enum Entry {
    Text(Vec<u8>),
    /// A placeholder for lines that were dropped because the queue was full. Contains the number of lines.
    Dropped(u64),
    /// Restricts the writer thread to these CPUs, away from the data threads.
    Confine(Vec<u32>),
}

impl Output {
    /// Starts a writer thread for `stream`.
    pub fn to(name: &str, stream: impl AsFd + Send + 'static) -> io::Result<Self> {
        Self::noting(name, stream, |notice| format!("{notice}\n"))
    }

    /// Like [`Self::to`], but uses `note` to format the notices about dropped lines.
    pub(crate) fn noting(
        name: &str,
        stream: impl AsFd + Send + 'static,
        note: impl Fn(&str) -> String + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(OutputQueue { state: Mutex::default(), changed: Condvar::new() });
        let writer = Writer { shared: shared.clone(), stream, note: Box::new(note), missing: 0, is_torn: false };
        std::thread::Builder::new().name(name.into()).spawn(move || {
            threads::begin(ThreadWork::Data);
            writer.run();
        })?;
        Ok(Self(shared))
    }

    /// Queues one or more complete lines.
    pub fn print(&self, text: impl Into<Vec<u8>>) {
        let text = text.into();
        let mut state = lock(&self.0.state);
        if state.waiting_bytes + text.len() <= WAITING_BYTES_MAX {
            state.waiting_bytes += text.len();
            state.waiting.push_back(Entry::Text(text));
        } else if let Some(Entry::Dropped(lines)) = state.waiting.back_mut() {
            *lines += line_count(&text);
        } else {
            state.waiting.push_back(Entry::Dropped(line_count(&text)));
        }
        drop(state);
        self.0.changed.notify_all();
    }

    /// Queues time-sensitive text, but only if all earlier text has been written. Returns an error if the stream is
    /// backed up or its last write failed.
    pub(crate) fn print_now_or_never(&self, text: String) -> Result<(), String> {
        let state = lock(&self.0.state);
        if state.is_behind() {
            return Err("the output is not being read".into());
        }
        let failure = state.failure.clone();
        drop(state);
        // Try the write even if the last one failed, because disk space may have been freed.
        self.print(text);
        failure.map_or(Ok(()), Err)
    }

    /// Waits up to `timeout` for all queued text to be written. Returns an error on timeout or if the last write
    /// failed.
    pub fn flush(&self, timeout: Duration) -> Result<(), String> {
        let timeout = lock(&self.0.state).flush_limit.map_or(timeout, |limit| limit.min(timeout));
        let waited = self.0.changed.wait_timeout_while(lock(&self.0.state), timeout, |state| state.is_behind());
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        match &state.failure {
            _ if state.is_behind() => Err("the output is not being read".into()),
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// Caps the timeout of every later [`flush`](Self::flush).
    pub(crate) fn limit_flushes(&self, limit: Duration) {
        lock(&self.0.state).flush_limit = Some(limit);
    }

    /// Restricts the writer thread to `cpus`, to keep it off the data threads' CPUs.
    pub fn confine(&self, cpus: &[u32]) {
        lock(&self.0.state).waiting.push_back(Entry::Confine(cpus.to_vec()));
        self.0.changed.notify_all();
    }
}

/// Lets a `tracing` subscriber use this output. The subscriber writes each message in a single call.
impl Write for Output {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        off_data_path(|| self.print(text));
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl State {
    fn is_behind(&self) -> bool {
        self.is_writing || !self.waiting.is_empty()
    }
}

struct Writer<S> {
    shared: Arc<OutputQueue>,
    stream: S,
    /// Formats a notice as a line.
    note: Box<dyn Fn(&str) -> String + Send>,
    /// Number of lines dropped since the last successful write.
    missing: u64,
    /// Whether the last write stopped partway through a line.
    is_torn: bool,
}

impl<S: AsFd> Writer<S> {
    fn run(mut self) {
        loop {
            let entry = self.next();
            let written = match entry {
                Entry::Text(text) => self.line(&text),
                Entry::Dropped(lines) => {
                    self.missing += lines;
                    self.report_dropped_lines()
                }
                // Ignore failures: the writer rarely runs, so its affinity is only an optimization.
                Entry::Confine(cpus) => {
                    let _ = eventstream_core::runtime::confine(&cpus);
                    continue;
                }
            };
            lock(&self.shared.state).failure = written.err().map(|error| error.to_string());
        }
    }

    /// Blocks until an entry is available. This thread is never joined; the process exits while it waits here or in a
    /// write.
    fn next(&self) -> Entry {
        let mut state = lock(&self.shared.state);
        state.is_writing = false;
        self.shared.changed.notify_all();
        loop {
            if let Some(entry) = state.waiting.pop_front() {
                if let Entry::Text(text) = &entry {
                    state.waiting_bytes -= text.len();
                }
                state.is_writing = true;
                return entry;
            }
            state = self.shared.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn line(&mut self, text: &[u8]) -> io::Result<()> {
        let written = self.report_dropped_lines().and_then(|()| self.write(text));
        if written.is_err() {
            self.missing += line_count(text);
        }
        written
    }

    /// Writes a notice with the number of dropped lines, if there were any.
    fn report_dropped_lines(&mut self) -> io::Result<()> {
        if self.missing > 0 {
            let end = if self.is_torn { "\n" } else { "" };
            let notice = format!(
                "eventstream: {} lines were dropped here because the output was not read fast enough",
                self.missing
            );
            let notice = format!("{end}{}", (self.note)(&notice));
            self.write(notice.as_bytes())?;
            self.missing = 0;
        }
        Ok(())
    }

    fn write(&mut self, mut text: &[u8]) -> io::Result<()> {
        while !text.is_empty() {
            match rustix::io::write(&self.stream, text) {
                Ok(count) => {
                    text = &text[count..];
                    self.is_torn = !text.is_empty();
                }
                Err(Errno::INTR) => {}
                // Another process set `O_NONBLOCK`, which is shared by the descriptors of a terminal.
                Err(Errno::AGAIN) => wait_until_writable(self.stream.as_fd()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn wait_until_writable(stream: BorrowedFd<'_>) {
    // Any error is reported by the next write.
    let _ = poll(&mut [PollFd::from_borrowed_fd(stream, PollFlags::OUT)], None);
}

fn line_count(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{PipeReader, PipeWriter, Read as _, pipe};
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Reads lines until the output ends with `last`.
    fn read_until(mut reader: PipeReader, last: &str) -> Vec<String> {
        let mut bytes = Vec::new();
        while !bytes.ends_with(last.as_bytes()) {
            let mut more = [0; 4096];
            let count = reader.read(&mut more).unwrap();
            assert!(count > 0, "the writer must not close the pipe");
            bytes.extend(&more[..count]);
        }
        String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn output_to_an_unread_pipe_does_not_block() {
        let (reader, writer) = pipe().unwrap();
        let output = Output::to("output-test", writer).unwrap();
        let line = |number: usize| format!("{number:>1023}\n");
        // Print more than the pipe and the queue can hold.
        let printed = 2 * WAITING_BYTES_MAX / 1024;
        (0..printed).for_each(|number| output.print(line(number)));
        assert!(output.print_now_or_never("never\n".into()).is_err());
        assert!(output.flush(Duration::from_millis(1)).is_err());
        let lines = std::thread::scope(|scope| {
            let reading = scope.spawn(|| read_until(reader, "last\n"));
            output.flush(TIMEOUT).unwrap();
            output.print("last\n");
            reading.join().unwrap()
        });
        let [written @ .., last] = &lines[..] else { panic!("{lines:?}") };
        assert!((WAITING_BYTES_MAX / 1024..printed).contains(&written.len()));
        // If the writer starts late, it makes room after the first drops, so there can be several notices.
        let next = written.iter().fold(0, |number, text| match text.split_once(" lines were dropped here") {
            Some((before, _)) => number + before.rsplit(' ').next().unwrap().parse::<usize>().unwrap(),
            None if *text == line(number).trim_end() => number + 1,
            None => panic!("expected line {number}, found {}", text.trim()),
        });
        assert_eq!((next, &**last), (printed, "last"));
    }

    /// A file whose writes fail with "disk full" until `is_free` is set.
    struct Disk {
        full: File,
        free: PipeWriter,
        is_free: Arc<AtomicBool>,
    }

    impl AsFd for Disk {
        fn as_fd(&self) -> BorrowedFd<'_> {
            if self.is_free.load(Ordering::SeqCst) { self.free.as_fd() } else { self.full.as_fd() }
        }
    }

    #[test]
    fn lines_lost_to_a_full_disk_are_counted() {
        let (reader, free) = pipe().unwrap();
        let is_free = Arc::<AtomicBool>::default();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let output = Output::to("output-test", Disk { full, free, is_free: is_free.clone() }).unwrap();
        output.print("one\ntwo\n");
        let refused = output.flush(TIMEOUT).unwrap_err();
        assert!(refused.contains("No space left"), "{refused}");
        assert_eq!(output.print_now_or_never("three\n".into()), Err(refused), "the write is still attempted");
        assert!(output.flush(TIMEOUT).is_err());
        is_free.store(true, Ordering::SeqCst);
        output.print("four\n");
        output.flush(TIMEOUT).unwrap();
        output.print_now_or_never("five\n".into()).unwrap();
        let lines = read_until(reader, "five\n");
        assert!(lines[0].contains(" 3 lines were dropped here"), "{lines:?}");
        assert_eq!(lines[1..], ["four", "five"]);
    }
}
