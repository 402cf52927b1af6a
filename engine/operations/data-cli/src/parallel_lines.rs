//! Parses the lines of an input on several threads, and keeps their order.

use std::cell::RefCell;
use std::io::{self, BufReader, Read};
use std::ops::Range;
use std::sync::mpsc::sync_channel;
use std::thread;

use eventstream_text::file::Encoding;
use eventstream_text::lines::{Line, Lines};

const BATCH_BYTES: usize = 256 << 10;
/// Maximum number of batches that are parsed ahead of their use. These keep the CPUs busy while the caller waits for
/// a sync.
const BATCHES_MAX: usize = 16;

/// Lines of text, each with its number, whether it has an end, and its place in the text.
type Batch = (Vec<u8>, Vec<(u64, bool, Range<usize>)>);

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

/// Calls `take` with each line's number, the result of `parse`, and the bytes that `parse` has appended. The outer
/// error is the input's, and the inner one is the first of `take`.
///
/// The bytes of a batch share one buffer, because freeing the memory of another thread is slow.
pub fn for_each<T: Send + 'static>(
    input: Box<dyn Read + Send>,
    encoding: Option<&'static Encoding>,
    parse: impl Fn(&Line<'_>, &mut Vec<u8>) -> T + Copy + Send + 'static,
    mut take: impl FnMut(u64, T, &[u8]) -> Result<(), String>,
) -> io::Result<Result<(), String>> {
    let parse_batch = move |(text, lines): Batch| {
        let mut out = Vec::with_capacity(text.len());
        let parsed = Vec::from_iter(lines.into_iter().map(|(number, has_end, range)| {
            (number, out.len(), parse(&Line { number, bytes: &text[range], has_end }, &mut out), out.len())
        }));
        (parsed, out)
    };
    let (sender, batches) = sync_channel(BATCHES_MAX);
    // It is not scoped, because an error must not wait for a read that blocks.
    let reader = thread::spawn(move || {
        let batch = RefCell::default();
        let submit = || {
            let batch = batch.replace((Vec::with_capacity(BATCH_BYTES), Vec::new()));
            sender.send(thread::spawn(move || parse_batch(batch))).or(Err(io::ErrorKind::BrokenPipe.into()))
        };
        let mut lines = Lines::new(Input { reader: BufReader::with_capacity(BATCH_BYTES, input), submit }, encoding);
        while let Some(Line { number, bytes, has_end }) = lines.next_line()? {
            let (text, lines) = &mut *batch.borrow_mut();
            lines.push((number, has_end, text.len()..text.len() + bytes.len()));
            text.extend_from_slice(bytes);
        }
        submit()
    });
    for batch in batches {
        let (parsed, out) = batch.join().expect("parsing does not panic");
        let taken = parsed.into_iter().try_for_each(|(number, start, item, end)| take(number, item, &out[start..end]));
        if taken.is_err() {
            return Ok(taken);
        }
    }
    reader.join().expect("reading does not panic").map(Ok)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn copy(line: &Line<'_>, out: &mut Vec<u8>) {
        out.extend_from_slice(line.bytes);
    }

    #[test]
    fn lines_keep_their_order_and_numbers_across_batches() {
        let lines = Vec::from_iter((1..=700_000).map(|number: u64| (number, number.to_string().into_bytes())));
        let text = Vec::from_iter(lines.iter().map(|line| &line.1[..])).join(&b'\n');
        assert!(text.len() > BATCHES_MAX * BATCH_BYTES);
        let mut taken = Vec::new();
        let take = |number, (), bytes: &[u8]| {
            taken.push((number, bytes.to_vec()));
            Ok(())
        };
        for_each(Box::new(io::Cursor::new(text)), None, copy, take).unwrap().unwrap();
        assert!(taken == lines);
    }

    #[test]
    fn neither_a_line_nor_an_error_waits_for_more_input() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"first\nsec").unwrap();
        let refuse = |_, (), bytes: &[u8]| Err(bytes.escape_ascii().to_string());
        assert_eq!(for_each(Box::new(reader), None, copy, refuse).unwrap(), Err("first".to_owned()));
    }
}
