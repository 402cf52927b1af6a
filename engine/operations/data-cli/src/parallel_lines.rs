//! Parses the lines of an input on several threads, and keeps their order.

use std::cell::RefCell;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use eventstream_text::file::Encoding;
use eventstream_text::lines::{Line, Lines};

const BATCH_BYTES: usize = 256 << 10;
/// Limits the size of a batch's results if its lines are short.
const BATCH_LINES_MAX: usize = 4096;
/// Maximum number of batches that are parsed ahead of their use. These keep the CPUs busy while the caller waits for
/// a sync.
const BATCHES_MAX: usize = 16;
/// The caller cannot keep up with more.
const THREADS_MAX: usize = 4;

/// Lines of text, each with its number, whether it has an end, and its place in the text.
type Text = (Vec<u8>, Vec<(u64, bool, Range<usize>)>);

/// Parsed lines. Their bytes share one buffer, because freeing the memory of another thread is slow.
pub struct Batch<T> {
    lines: Vec<(u64, T, Range<usize>)>,
    bytes: Vec<u8>,
}

impl<T> Batch<T> {
    /// Calls `take` with each line's number, the result of parsing it, and the bytes that the parser has appended.
    pub fn try_for_each<E>(self, mut take: impl FnMut(u64, T, &[u8]) -> Result<(), E>) -> Result<(), E> {
        self.lines.into_iter().try_for_each(|(number, item, range)| take(number, item, &self.bytes[range]))
    }
}

/// An input that passes on the lines read so far before each read that can block.
struct Input<F> {
    reader: BufReader<Box<dyn Read + Send>>,
    submit: F,
}

impl<F: Fn() -> io::Result<()>> Read for Input<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.reader.buffer().is_empty() {
            (self.submit)()?;
        }
        self.reader.read(buffer)
    }
}

/// The threads are not scoped, because an error must not wait for a read that blocks. They exit after this is dropped.
pub struct ParallelLines<T> {
    /// The results of each parser. The parsers get the batches in turn.
    parsers: Vec<Receiver<Batch<T>>>,
    turn: usize,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

fn spawn(run: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<JoinHandle<io::Result<()>>> {
    thread::Builder::new().spawn(run).map_err(|error| io::Error::other(format!("cannot start a thread: {error}")))
}

fn send<T>(queue: &SyncSender<T>, item: T) -> io::Result<()> {
    queue.send(item).or(Err(io::ErrorKind::BrokenPipe.into()))
}

impl<T: Send + 'static> ParallelLines<T> {
    pub fn start(
        input: Box<dyn Read + Send>,
        encoding: Option<&'static Encoding>,
        parse: impl Fn(&Line<'_>, &mut Vec<u8>) -> T + Copy + Send + 'static,
    ) -> io::Result<Self> {
        let parse_text = move |(text, lines): Text| {
            let mut bytes = Vec::with_capacity(text.len());
            let lines = Vec::from_iter(lines.into_iter().map(|(number, has_end, range)| {
                let start = bytes.len();
                (number, parse(&Line { number, bytes: &text[range], has_end }, &mut bytes), start..bytes.len())
            }));
            Batch { lines, bytes }
        };
        let thread_count = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX);
        let mut queues = Vec::new();
        let mut parsers = Vec::new();
        let mut threads = Vec::new();
        for _ in 0..thread_count {
            let (queue, texts) = sync_channel(1);
            let (results, batches) = sync_channel(BATCHES_MAX / thread_count);
            threads.push(spawn(move || texts.into_iter().try_for_each(|text| send(&results, parse_text(text))))?);
            queues.push(queue);
            parsers.push(batches);
        }
        threads.push(spawn(move || {
            let text = RefCell::<Text>::default();
            let queues = RefCell::new(queues.iter().cycle());
            let submit = || {
                let full = text.replace((Vec::with_capacity(BATCH_BYTES), Vec::new()));
                send(queues.borrow_mut().next().expect("there is a parser"), full)
            };
            let mut lines =
                Lines::new(Input { reader: BufReader::with_capacity(BATCH_BYTES, input), submit }, encoding);
            while let Some(Line { number, bytes, has_end }) = lines.next_line()? {
                if text.borrow().1.len() == BATCH_LINES_MAX {
                    submit()?;
                }
                let (text, lines) = &mut *text.borrow_mut();
                lines.push((number, has_end, text.len()..text.len() + bytes.len()));
                text.extend_from_slice(bytes);
            }
            submit()
        })?);
        Ok(Self { parsers, turn: 0, threads })
    }

    /// Returns the next batch, which is empty if none arrives within `timeout`, or `None` at the end of the input.
    pub fn next_within(&mut self, timeout: Duration) -> io::Result<Option<Batch<T>>> {
        match self.parsers[self.turn].recv_timeout(timeout) {
            Ok(batch) => {
                self.turn = (self.turn + 1) % self.parsers.len();
                Ok(Some(batch))
            }
            Err(RecvTimeoutError::Timeout) => Ok(Some(Batch { lines: Vec::new(), bytes: Vec::new() })),
            Err(RecvTimeoutError::Disconnected) => {
                // If a parser has panicked, the other threads must not wait for the caller.
                self.parsers.clear();
                self.threads.drain(..).try_for_each(|thread| thread.join().expect("parsing does not panic"))?;
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn start(input: impl Read + Send + 'static) -> ParallelLines<()> {
        ParallelLines::start(Box::new(input), None, |line, out| out.extend_from_slice(line.bytes)).unwrap()
    }

    fn next(lines: &mut ParallelLines<()>, timeout: Duration) -> Option<Vec<(u64, Vec<u8>)>> {
        let Batch { lines, bytes } = lines.next_within(timeout).unwrap()?;
        Some(Vec::from_iter(lines.into_iter().map(|(number, (), range)| (number, bytes[range].to_vec()))))
    }

    #[test]
    fn lines_keep_their_order_and_numbers_across_batches() {
        let count = 2 * BATCHES_MAX * BATCH_LINES_MAX;
        let expected = Vec::from_iter((1..=count as u64).map(|number| (number, number.to_string().into_bytes())));
        let mut lines = start(io::Cursor::new(Vec::from_iter(expected.iter().map(|line| &line.1[..])).join(&b'\n')));
        let batches = Vec::from_iter(std::iter::from_fn(|| next(&mut lines, Duration::MAX)));
        assert!(batches.iter().all(|batch| batch.len() <= BATCH_LINES_MAX));
        assert!(batches.concat() == expected);
    }

    #[test]
    fn a_line_does_not_wait_for_more_input() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"first\nsec").unwrap();
        let mut lines = start(reader);
        let first = std::iter::from_fn(|| next(&mut lines, Duration::MAX)).find(|batch| !batch.is_empty());
        assert_eq!(first, Some(vec![(1, b"first".to_vec())]));
        assert_eq!(next(&mut lines, Duration::ZERO), Some(Vec::new()), "the input is still open");
    }
}
