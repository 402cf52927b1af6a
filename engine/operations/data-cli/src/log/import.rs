//! `eventstream log import`: imports records from standard input or a file into a data directory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write, stdin, stdout};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use eventstream_admin::record_line::{frame_of, record_of};
use eventstream_config::{Cluster, Compression, Config, FRAME_BYTES_MAX, Storage};
use eventstream_core::frame::{Class, FrameView, LENGTH_BYTES, Limits, Parser, Priority, Shape, StreamStep, Transport};
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_core::runtime::clock::{kernel_now, unix_now};
use eventstream_json::{Dialect, ParsedLine, parse_class};
use eventstream_storage::directory::{DataDirectory, Owner};
use eventstream_storage::format::Record;
use eventstream_storage::log::{EventLog, Position, Refused};
use eventstream_storage::runs::Runs;
use eventstream_storage::{DEFAULT_STREAM, disk, run_loader};
use eventstream_text::file::{Encoding, encoding};
use eventstream_text::lines::Line;
use rustix::event::{PollFd, PollFlags, poll};

use super::expiry::{Expiry, storage_at};
use super::export::Format;
use super::unfinished::{Stored, Unfinished};
use crate::Verdict;
use crate::parallel_lines::ParallelLines;
use crate::progress::Progress;

#[derive(clap::Args)]
pub struct Import {
    /// The data directory. It is created if it does not exist.
    #[arg(long)]
    directory: PathBuf,
    /// The engine's configuration file, for its compression, segment size and retention. Default: compress, and warn
    /// according to the limits of the directory's last engine, or else the default limits.
    #[arg(long)]
    config: Option<PathBuf>,
    /// The stream to append all records to. Default: each line's `stream` key, or else its topic's stream in
    /// --config, or `default`.
    #[arg(long)]
    stream: Option<String>,
    /// Input format.
    #[arg(long, value_enum, default_value = "json")]
    format: Format,
    /// Read lines in the format of `tail --json` and `export --text`, with payloads as text. By default, payloads are
    /// in base64.
    #[arg(long)]
    text: bool,
    /// Encoding of the input, such as windows-1252. Not needed for UTF-8, or for UTF-16 with a byte order mark.
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    /// Class to assign to events with --format frames. By default, the class is derived from each event's priority.
    #[arg(long, value_parser = parse_class)]
    class: Option<Class>,
    /// Sync each record before reading the next, and print its offset.
    #[arg(long)]
    sync_each: bool,
    /// File to read. If omitted or `-`, standard input is read.
    file: Option<PathBuf>,
}

/// Amount of buffered data that triggers a sync, in bytes.
const BATCH_BYTES: usize = 4 << 20;
/// Time after which the records of a slow pipe are synced.
const SYNC_INTERVAL: Duration = Duration::from_millis(200);
const READ_BYTES: usize = 1 << 20;

impl Import {
    pub(super) fn run(&self) -> Result<Verdict, String> {
        if self.format == Format::Frames && (self.text || self.encoding.is_some()) {
            return Err("--text and --encoding cannot be combined with --format frames".to_owned());
        }
        let config = self.config.as_ref().map(Config::load).transpose().map_err(|error| error.to_string())?;
        let storage = config.map(|config| storage_at(config, &self.directory));
        let owner = Owner::this("eventstream log import", "");
        let directory = DataDirectory::lock_or_make(&self.directory, owner).map_err(|error| error.to_string())?;
        let input = match self.path() {
            None => File::from(stdin().as_fd().try_clone_to_owned().map_err(unreadable)?),
            Some(file) => File::open(file).map_err(|error| format!("{}: {error}", file.display()))?,
        };
        let progress = Progress::shown_unless(false, "records imported");
        let runs = run_loader::for_import(&directory).map_err(|error| error.to_string())?;
        let mut sinks =
            Sinks { import: self, directory: &directory, storage, runs, open: BTreeMap::new(), taken: 0, progress };
        if self.stream.is_some() {
            sinks.of(None)?;
        }
        let read = match self.format {
            Format::Json => self.read_lines(input, &mut sinks),
            Format::Frames => read_frames(input, self.class, &mut sinks),
        };
        sinks.close(read).map(|()| Verdict::Whole)
    }

    fn path(&self) -> Option<&Path> {
        self.file.as_deref().filter(|file| *file != Path::new("-"))
    }

    fn read_lines(&self, input: File, sinks: &mut Sinks<'_>) -> Result<(), String> {
        let (dialect, mut has_warned) = (if self.text { Dialect::Text } else { Dialect::Base64 }, false);
        let parse = move |line: &Line<'_>, out: &mut Vec<u8>| ParsedRecord::of(line, dialect, out);
        let mut take = |sinks: &mut Sinks<'_>, number, parsed: Result<Option<ParsedRecord>, String>, bytes: &[u8]| {
            let at = |error: String| format!("line {number}: {error}");
            let Some(parsed) = parsed.map_err(at)? else { return Ok(()) };
            if !has_warned && parsed.looks_like_text {
                has_warned = true;
                let note =
                    "the payload was decoded as base64 and the result is not text; use --text to read payloads as text";
                eprintln!("eventstream: {}", at(note.to_owned()));
            }
            let (frame, stream) = bytes.split_at(parsed.frame_bytes);
            let stream = str::from_utf8(stream).ok().filter(|_| parsed.has_stream);
            let (consumer, rejection) = (parsed.consumer.as_deref(), parsed.rejection.as_deref());
            let has_time = parsed.record.time_ns != 0;
            let time_ns = if has_time { parsed.record.time_ns } else { unix_now() };
            sinks.take(stream, &Record { time_ns, consumer, rejection, frame, ..parsed.record }, has_time).map_err(at)
        };
        let mut lines = ParallelLines::start(Box::new(input), self.encoding, parse).map_err(unreadable)?;
        while let Some(batch) = lines.next_within(SYNC_INTERVAL).map_err(unreadable)? {
            batch.try_for_each(|number, parsed, bytes| take(sinks, number, parsed, bytes))?;
            sinks.flush_if_due()?;
        }
        Ok(())
    }
}

fn unreadable(error: std::io::Error) -> String {
    format!("cannot read the input: {error}")
}

/// A record that no longer borrows from its line.
struct ParsedRecord {
    /// Lacks the frame and the texts. Its time is 0 if the line has none.
    record: Record<'static>,
    consumer: Option<String>,
    rejection: Option<String>,
    frame_bytes: usize,
    has_stream: bool,
    looks_like_text: bool,
}

impl ParsedRecord {
    /// Appends the frame to `out`, and then the stream's name.
    fn of(line: &Line<'_>, dialect: Dialect, out: &mut Vec<u8>) -> Result<Option<Self>, String> {
        let Some(parsed) = ParsedLine::of(line, dialect)? else { return Ok(None) };
        let fields = parsed.record()?;
        let frame = frame_of(&fields)?;
        let record = record_of(&fields, &frame)?;
        out.extend_from_slice(&frame);
        out.extend_from_slice(fields.stream.as_deref().unwrap_or_default().as_bytes());
        Ok(Some(Self {
            consumer: record.consumer.map(str::to_owned),
            rejection: record.rejection.map(str::to_owned),
            record: Record { consumer: None, rejection: None, frame: &[], ..record },
            frame_bytes: frame.len(),
            has_stream: fields.stream.is_some(),
            looks_like_text: parsed.looks_like_text(),
        }))
    }
}

/// The streams that an import appends to. Each is opened when its first record arrives.
struct Sinks<'i> {
    import: &'i Import,
    directory: &'i DataDirectory,
    storage: Option<Storage>,
    runs: Option<Runs>,
    open: BTreeMap<String, Sink>,
    taken: u64,
    progress: Progress,
}

impl Sinks<'_> {
    /// Returns the sink for a record, given the `stream` key of its line.
    fn of(&mut self, stream: Option<&str>) -> Result<&mut Sink, String> {
        let stream = self.import.stream.as_deref().or(stream).unwrap_or(DEFAULT_STREAM);
        if !self.open.contains_key(stream) {
            let sink = Sink::open(self.directory, stream, self.storage.as_ref(), self.import)?;
            if let Some(runs) = &self.runs {
                runs.begin_import(sink.log.view()).map_err(|error| error.to_string())?;
            }
            self.open.insert(stream.to_owned(), sink);
        }
        Ok(self.open.get_mut(stream).expect("the stream is open"))
    }

    fn take(&mut self, stream: Option<&str>, record: &Record<'_>, has_time: bool) -> Result<(), String> {
        self.taken += 1;
        self.progress.set(self.taken);
        let body = record.frame.get(LENGTH_BYTES..).unwrap_or_default();
        let topic =
            FrameView::new(body, body.first_chunk().copied().map(Shape::from_header).unwrap_or_default()).topic_bytes();
        let mut streams = self.storage.iter().flat_map(|storage| &storage.streams);
        let routed = streams.find(|it| it.topics.iter().any(|filter| filter.matches(topic)));
        let routed = routed.map(|stream| stream.name.clone());
        self.of(stream.or(routed.as_deref()))?.take(record, has_time)
    }

    fn flush_if_due(&mut self) -> Result<(), String> {
        let is_due = |sink: &&mut Sink| sink.log.pending_bytes() > 0 && sink.synced_at.elapsed() >= SYNC_INTERVAL;
        self.open.values_mut().filter(is_due).try_for_each(Sink::flush)
    }

    /// Closes all streams and prints their record counts. Records read before an error are kept and included in the
    /// counts.
    fn close(mut self, mut result: Result<(), String>) -> Result<(), String> {
        if self.open.is_empty() {
            result = result.and(self.of(None).map(drop));
        }
        drop(self.progress);
        // A warning can fail to print, so every stream is closed before the first one.
        for sink in self.open.values_mut() {
            result = result.and(sink.log.close(kernel_now()).map_err(|error| error.to_string()));
        }
        let mut stored = 0;
        for (stream, sink) in &mut self.open {
            sink.compress();
            let Sink { log, first, skipped, expiry, .. } = sink;
            for warning in expiry.warnings(self.directory, stream) {
                eprintln!("eventstream: warning: stream {stream}: {warning}");
            }
            let (count, end) = (log.durable_offset() - *first, log.durable_offset());
            stored += count + *skipped;
            let skipped = match skipped {
                0 => String::new(),
                skipped => format!("; {skipped} were already stored by an interrupted import"),
            };
            let place = if stream == DEFAULT_STREAM || self.import.stream.is_some() {
                String::new()
            } else {
                format!(" into stream {stream}")
            };
            // The import's result does not depend on whether its summary has a reader.
            let _ =
                writeln!(stdout(), "{count} records imported{place}, offsets {first} to {end} (exclusive){skipped}");
        }
        self.runs.iter().for_each(Runs::finish);
        for Sink { log, attempts, skipped, .. } in self.open.into_values() {
            if result.is_ok() {
                attempts.finished(skipped > 0)?;
            } else if let Err(save_error) = attempts.ended(log.durable_offset()) {
                eprintln!("eventstream: cannot save the import's progress: {save_error}");
            }
        }
        result.map_err(|error| match stored {
            0 => error,
            stored => format!("{error}; {stored} records were stored and will be skipped if you repeat the command"),
        })
    }
}

/// A stream that is open for appending.
struct Sink {
    log: EventLog,
    sync_each: bool,
    /// Offset of the first record of this import.
    first: u64,
    attempts: Unfinished,
    /// Records that an earlier, interrupted import already stored.
    already_stored: Stored,
    skipped: u64,
    synced_at: Instant,
    compresses: bool,
    expiry: Expiry,
}

impl Sink {
    fn open(
        directory: &DataDirectory,
        stream: &str,
        storage: Option<&Storage>,
        import: &Import,
    ) -> Result<Self, String> {
        let named = stream.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !named || stream.is_empty() {
            return Err(format!("`{}` is not a stream name: use only letters, digits, - and _", stream.escape_debug()));
        }
        Self::check_not_replicated(directory, stream)?;
        let expiry = Expiry::new(directory, stream, storage);
        let Storage { segment_bytes, compression, .. } = storage.cloned().unwrap_or_default();
        let options = LogOptions { fsync: Fsync::Always, segment_bytes, ..LogOptions::new(stream) };
        let dir = directory.stream(stream);
        let before = Unfinished::of(&dir, import.path().unwrap_or(Path::new("/dev/stdin")))?;
        let (log, recovery) = EventLog::open(disk::for_process()?, &dir, options).map_err(|error| error.to_string())?;
        if recovery.findings.is_damage() {
            eprintln!("eventstream: the stream is corrupt; run `eventstream log verify` for details");
        }
        let first = log.next_offset();
        let (attempts, already_stored) = before.begin(Position { epoch: log.epoch(), offset: first })?;
        Ok(Self {
            log,
            sync_each: import.sync_each,
            first,
            attempts,
            already_stored,
            skipped: 0,
            synced_at: Instant::now(),
            compresses: compression != Compression::None,
            expiry,
        })
    }

    /// Rejects imports into the replicated stream, because the records would exist on only one node and never reach
    /// subscribers. The data directory does not record that stream's configured name, so only the default name is
    /// rejected, and other new streams get a warning.
    fn check_not_replicated(directory: &DataDirectory, stream: &str) -> Result<(), String> {
        if !crate::is_of_cluster(directory) || directory.stream(stream).is_dir() {
            return Ok(());
        }
        if *stream == *Cluster::default().stream {
            return Err(format!(
                "{}: stream {stream} is replicated and does not support imports; publish the events to a running \
                 node with `eventstream send`",
                directory.path().display()
            ));
        }
        eprintln!("eventstream: stream {stream} is created on this node only and is not replicated");
        Ok(())
    }

    fn take(&mut self, record: &Record<'_>, has_time: bool) -> Result<(), String> {
        self.expiry.note(record.time_ns);
        if self.already_stored.take(record, has_time) {
            self.skipped += 1;
            return Ok(());
        }
        let offset = match self.log.append(record) {
            Err(Refused::Full) => {
                self.flush()?;
                self.log.append(record)
            }
            taken => taken,
        };
        let offset = offset.map_err(|_| "the record is too large for a segment".to_owned())?;
        if self.sync_each {
            self.flush()?;
            writeln!(stdout(), "durable {offset}").map_err(|error| format!("standard output: {error}"))?;
        } else if self.log.pending_bytes() > BATCH_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        let now = kernel_now();
        self.log.write(now).and_then(|()| self.log.sync(now)).map_err(|error| error.to_string())?;
        self.compress();
        self.synced_at = Instant::now();
        Ok(())
    }

    /// Compresses the closed segments. An engine applies its size limit before it would get to that.
    fn compress(&mut self) {
        if self.compresses
            && let Err(error) = self.log.view().compress_closed()
        {
            eprintln!("eventstream: warning: {error}; the records are stored without compression");
            self.compresses = false;
        }
    }
}

fn read_frames(mut input: File, class: Option<Class>, sinks: &mut Sinks<'_>) -> Result<(), String> {
    let limits = Limits { frame_bytes: FRAME_BYTES_MAX, topic_bytes: u16::MAX };
    let parser = Parser::new(limits, Transport::Tcp, Priority::Critical, 0);
    let (mut bytes, mut passed) = (Vec::new(), 0u64);
    loop {
        let mut rest = bytes.as_slice();
        loop {
            let at = || passed + (bytes.len() - rest.len()) as u64;
            match parser.stream(rest) {
                Err(wrong) => {
                    return Err(format!(
                        "byte {}: not a valid frame: {}",
                        at() + wrong.at_byte as u64,
                        wrong.reason.name()
                    ));
                }
                Ok(StreamStep::Control(_)) => {
                    return Err(format!("byte {}: a control frame ($esc/...) cannot be imported", at()));
                }
                Ok(StreamStep::Incomplete(_)) => break,
                Ok(StreamStep::Frame(frame)) => {
                    let (whole, after) = rest.split_at(LENGTH_BYTES + frame.length as usize);
                    let class = class.unwrap_or_else(|| frame.shape.priority().stored_class());
                    sinks.take(None, &Record::event(unix_now(), class, whole), false)?;
                    rest = after;
                }
            }
        }
        let kept = rest.len();
        passed += (bytes.len() - kept) as u64;
        bytes.drain(..bytes.len() - kept);
        bytes.resize(kept + READ_BYTES, 0);
        sinks.flush_if_due()?;
        while poll(&mut [PollFd::new(&input, PollFlags::IN)], SYNC_INTERVAL.try_into().ok().as_ref()) == Ok(0) {
            sinks.flush_if_due()?;
        }
        let count = input.read(&mut bytes[kept..]).map_err(unreadable)?;
        bytes.truncate(kept + count);
        if count == 0 {
            return if kept == 0 { Ok(()) } else { Err(format!("byte {passed}: the last frame is incomplete")) };
        }
    }
}
