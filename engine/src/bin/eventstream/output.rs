//! What `eventstream run` prints and logs, written by a thread of its own for each stream: a terminal, a pipe or a disk that takes
//! nothing keeps no other thread waiting, and ends none.
//!
//! - **Thread**: any thread hands text in, data threads too; one writer a stream waits for what is behind it. **In**: whole lines.
//!   **Out**: the same lines in the same order.
//! - **Overload**: text that finds no room is dropped. Lines that are missing are counted, and the stream says how many as soon as it
//!   takes something again.
//! - **Invariant**: handing in never waits for the stream, never fails and never panics.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use eventstream::memory::off_data_path;
use eventstream::runtime::threads::{self, ThreadWork};
use eventstream::topology;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

/// Text that may wait for a stream: some thousand lines of the log.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// The way to a stream. Clones share it.
#[derive(Clone)]
pub struct Output(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Entry>,
    waiting_bytes: usize,
    is_writing: bool,
    /// Why the last text could not be written; none once one could.
    failure: Option<String>,
}

enum Entry {
    Text(Vec<u8>),
    /// In the place of lines that found no room.
    Dropped(u64),
    /// The writer keeps off the data threads' CPUs from now on.
    Confine(Vec<u32>),
}

impl Output {
    /// Starts the writer of a stream.
    pub fn to(name: &str, stream: impl AsFd + Send + 'static) -> io::Result<Self> {
        Self::noting(name, stream, |notice| format!("{notice}\n"))
    }

    /// The same. `note` makes a line of what the writer itself has to say.
    pub fn noting(
        name: &str,
        stream: impl AsFd + Send + 'static,
        note: impl Fn(&str) -> String + Send + 'static,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared { state: Mutex::default(), changed: Condvar::new() });
        let writer = Writer { shared: shared.clone(), stream, note: Box::new(note), missing: 0, is_torn: false };
        std::thread::Builder::new().name(name.into()).spawn(move || {
            threads::begin(ThreadWork::Data);
            writer.run();
        })?;
        Ok(Self(shared))
    }

    /// Hands in whole lines.
    pub fn print(&self, text: impl Into<Vec<u8>>) {
        let text = text.into();
        let mut state = self.0.lock();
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

    /// Prints what nobody needs later: only if all before it is written. Otherwise says why it is not.
    pub fn print_now_or_never(&self, text: String) -> Result<(), String> {
        let state = self.0.lock();
        if state.is_behind() {
            return Err("nobody reads it".into());
        }
        let failure = state.failure.clone();
        drop(state);
        // A stream that has failed is tried all the same: a disk may have room again.
        self.print(text);
        failure.map_or(Ok(()), Err)
    }

    /// Waits until everything handed in is written, at most for `patience`. Otherwise says why it is not.
    pub fn flush(&self, patience: Duration) -> Result<(), String> {
        let waited = self.0.changed.wait_timeout_while(self.0.lock(), patience, |state| state.is_behind());
        let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        match &state.failure {
            _ if state.is_behind() => Err("nobody reads it".into()),
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// Keeps the writer off the data threads' CPUs.
    pub fn confine(&self, cpus: &[u32]) {
        self.0.lock().waiting.push_back(Entry::Confine(cpus.to_vec()));
        self.0.changed.notify_all();
    }
}

/// For a `tracing` subscriber, which writes each message as a whole.
impl Write for Output {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        off_data_path(|| self.print(text));
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // Nothing under the lock can be left half done.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn is_behind(&self) -> bool {
        self.is_writing || !self.waiting.is_empty()
    }
}

struct Writer<S> {
    shared: Arc<Shared>,
    stream: S,
    /// Makes a line of a notice.
    note: Box<dyn Fn(&str) -> String + Send>,
    /// Lines since the last one that was written.
    missing: u64,
    /// The last thing written has no end.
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
                    self.own_up()
                }
                // A hint: the writer seldom runs.
                Entry::Confine(cpus) => {
                    let _ = topology::confine(&cpus);
                    continue;
                }
            };
            self.shared.lock().failure = written.err().map(|error| error.to_string());
        }
    }

    /// Waits for something to do. The process ends with this thread in here, or in the stream.
    fn next(&self) -> Entry {
        let mut state = self.shared.lock();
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
        let written = self.own_up().and_then(|()| self.write(text));
        if written.is_err() {
            self.missing += line_count(text);
        }
        written
    }

    /// Says how many lines are missing here, if any are.
    fn own_up(&mut self) -> io::Result<()> {
        if self.missing > 0 {
            let end = if self.is_torn { "\n" } else { "" };
            let notice =
                format!("eventstream: {} lines are missing here because nothing read them in time", self.missing);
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
                // Another program has made it non-blocking: descriptors of one terminal share that.
                Err(Errno::AGAIN) => wait_for_room(self.stream.as_fd()),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn wait_for_room(stream: BorrowedFd<'_>) {
    // A failure shows in the next write.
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

    const PATIENCE: Duration = Duration::from_secs(30);

    /// All that comes until the last line.
    fn read_until(mut reader: PipeReader, last: &str) -> Vec<String> {
        let mut bytes = Vec::new();
        while !bytes.ends_with(last.as_bytes()) {
            let mut more = [0; 4096];
            let count = reader.read(&mut more).unwrap();
            assert!(count > 0, "the writer never ends");
            bytes.extend(&more[..count]);
        }
        String::from_utf8(bytes).unwrap().lines().map(str::to_owned).collect()
    }

    #[test]
    fn output_to_an_unread_pipe_does_not_block() {
        let (reader, writer) = pipe().unwrap();
        let output = Output::to("output-test", writer).unwrap();
        let line = |number: usize| format!("{number:>1023}\n");
        // More than the pipe and the queue hold.
        let printed = 2 * WAITING_BYTES_MAX / 1024;
        (0..printed).for_each(|number| output.print(line(number)));
        assert!(output.print_now_or_never("never\n".into()).is_err());
        assert!(output.flush(Duration::from_millis(1)).is_err());
        let lines = std::thread::scope(|scope| {
            let reading = scope.spawn(|| read_until(reader, "last\n"));
            output.flush(PATIENCE).unwrap();
            output.print("last\n");
            reading.join().unwrap()
        });
        let [written @ .., notice, last] = &lines[..] else { panic!("{lines:?}") };
        assert!(written.len() >= WAITING_BYTES_MAX / 1024);
        assert!(written.iter().enumerate().all(|(number, text)| *text == line(number).trim_end()), "in their order");
        assert!(notice.contains(&format!(" {} lines are missing here", printed - written.len())), "{notice}");
        assert_eq!(last, "last");
    }

    /// A file on a disk that is full until it is not.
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
    fn a_full_disk_costs_the_lines_that_it_does_not_take() {
        let (reader, free) = pipe().unwrap();
        let is_free = Arc::<AtomicBool>::default();
        let full = File::options().write(true).open("/dev/full").unwrap();
        let output = Output::to("output-test", Disk { full, free, is_free: is_free.clone() }).unwrap();
        output.print("one\ntwo\n");
        let refused = output.flush(PATIENCE).unwrap_err();
        assert!(refused.contains("No space left"), "{refused}");
        assert_eq!(output.print_now_or_never("three\n".into()), Err(refused), "it is tried all the same");
        assert!(output.flush(PATIENCE).is_err());
        is_free.store(true, Ordering::SeqCst);
        output.print("four\n");
        output.flush(PATIENCE).unwrap();
        output.print_now_or_never("five\n".into()).unwrap();
        let lines = read_until(reader, "five\n");
        assert!(lines[0].contains(" 3 lines are missing here"), "{lines:?}");
        assert_eq!(lines[1..], ["four", "five"]);
    }
}
