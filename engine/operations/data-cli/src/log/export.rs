//! `eventstream log export`: writes the records in a data directory to standard output.

use std::io::{BufWriter, IsTerminal as _, Write};
use std::path::PathBuf;
use std::sync::Arc;

use clap::ValueEnum;
use eventstream_admin::record_line::line_of;
use eventstream_json::{EventLine, RecordLine};
use eventstream_search::time;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::log::{Gap, Item, Position, Start, View};
use eventstream_storage::topics::TopicFilter;
use eventstream_text::escape::escaped;

use super::replicated::{self, Replicated};
use super::{local_view, read_only};
use crate::progress::Progress;
use crate::{OUTPUT_BYTES, Verdict, parse_filter, printed, write_json};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// One JSON object per line, with the payload in base64.
    Json,
    /// Consecutive frames in wire format, as a TCP client would send them.
    Frames,
}

#[derive(clap::Args)]
pub struct Export {
    /// The data directory.
    #[arg(long)]
    directory: PathBuf,
    /// Read only this stream. Default: all streams, in turn.
    #[arg(long)]
    stream: Option<String>,
    /// Give each JSON line a `stream` key, which `import` uses to restore the record to its stream. This is the default
    /// if several streams are read.
    #[arg(long, conflicts_with_all = ["stream", "from"])]
    all_streams: bool,
    /// Output format.
    #[arg(long, value_enum, default_value = "json")]
    format: Format,
    /// Print lines in the format of `tail --json`, with payloads as text if they are valid UTF-8.
    #[arg(long)]
    text: bool,
    /// Start at this offset.
    #[arg(long)]
    from: Option<u64>,
    /// Epoch of the --from offset. Default: the current epoch.
    #[arg(long, requires = "from")]
    epoch: Option<u32>,
    /// Start at the first record at or after this time: 1h (ago), 2026-11-24, 2026-11-24T10:30:00+01:00, or @ followed
    /// by seconds or nanoseconds since 1970.
    #[arg(long, value_parser = time::parse, conflicts_with = "from")]
    since: Option<u64>,
    /// Export only topics that match this filter, such as orders/+/new or orders/#.
    #[arg(long, value_parser = parse_filter)]
    topic: Option<TopicFilter>,
    /// Stop after this many records.
    #[arg(long)]
    limit: Option<u64>,
}

impl Export {
    pub(super) fn run(&self) -> Result<Verdict, String> {
        if self.text && self.format == Format::Frames {
            return Err("--text cannot be combined with --format frames".to_owned());
        }
        let directory = read_only(&self.directory)?;
        crate::restrict_stdout();
        let mut out = BufWriter::with_capacity(OUTPUT_BYTES, std::io::stdout().lock());
        // Hide the progress line if the records are going to the terminal too.
        let progress = Progress::shown_unless(std::io::stdout().is_terminal(), "records written");
        let (mut written, mut gaps) = (0, 0);
        let streams = self.streams(&directory)?;
        let names_streams = self.all_streams || streams.len() > 1;
        for stream in streams {
            gaps += self.write_stream(&directory, (&stream, names_streams), &mut written, &progress, &mut out)?;
        }
        printed(out.flush())?;
        Ok(Verdict::of(gaps > 0))
    }

    fn streams(&self, directory: &DataDirectory) -> Result<Vec<String>, String> {
        let mut streams = super::local_streams(directory)?;
        streams.extend(replicated::stream_names(directory).into_iter().map(|(name, _)| name));
        let all = streams.join(", ");
        match &self.stream {
            Some(wanted) if streams.contains(wanted) => Ok(vec![wanted.clone()]),
            Some(wanted) => {
                let hint = if streams.is_empty() { String::new() } else { format!("; available streams: {all}") };
                Err(format!("{}: there is no stream {wanted}{hint}", self.directory.display()))
            }
            None if self.from.is_some() && streams.len() > 1 => {
                Err(format!("each stream has its own offsets, so --from needs --stream with one of: {all}"))
            }
            None => Ok(streams),
        }
    }

    /// Writes the records of one stream and adds their count to `written`. Returns the number of gaps.
    fn write_stream(
        &self,
        directory: &DataDirectory,
        (stream, is_named): (&str, bool),
        written: &mut u64,
        progress: &Progress,
        out: &mut impl Write,
    ) -> Result<u64, String> {
        let view = view(directory, stream)?;
        let start = match (self.from, self.since) {
            (Some(offset), _) => Start::At(Position { epoch: self.epoch.unwrap_or(view.epoch), offset }),
            (None, Some(time_ns)) => Start::Time(time_ns),
            (None, None) => view.start_offset().map_or(Start::Earliest, |offset| Start::At(view.position(offset))),
        };
        let mut reader = view.reader(start, self.topic.clone()).map_err(|truncated| {
            let Position { epoch, offset } = truncated.first_valid;
            format!("the log has no record at that position; the nearest valid offset is {offset} in epoch {epoch}")
        })?;
        let is_terminal = std::io::stdout().is_terminal();
        let overlaps = view.overlaps();
        overlaps.iter().for_each(|overlap| eprintln!("eventstream: stream {stream}: {overlap}"));
        let mut gaps = overlaps.len() as u64;
        while self.limit.is_none_or(|limit| *written < limit) {
            match reader.read().map_err(|error| error.to_string())? {
                None => {
                    let stored = view.segments().last().map_or(0, |last| last.next_offset());
                    let lost = Gap { from: stored.max(reader.offset()), until: view.end_offset() };
                    if view.start_offset().is_some() && lost.from < lost.until {
                        gaps += 1;
                        self.report_gap(stream, &view, lost, out)?;
                    }
                    break;
                }
                Some(Item::Gap(gap)) => {
                    gaps += 1;
                    self.report_gap(stream, &view, gap, out)?;
                }
                Some(Item::Record(record)) => {
                    *written += 1;
                    let line = || RecordLine { stream: is_named.then_some(stream.into()), ..line_of(&record) };
                    printed(match self.format {
                        Format::Frames if is_terminal => writeln!(out, "{}", escaped(record.frame)),
                        Format::Frames => out.write_all(record.frame),
                        Format::Json if self.text => write_json(out, &EventLine::from(&line())),
                        Format::Json => write_json(out, &line()),
                    })?;
                    progress.set(*written);
                }
            }
        }
        Ok(gaps)
    }

    fn report_gap(
        &self,
        stream: &str,
        view: &View,
        Gap { from, until }: Gap,
        out: &mut impl Write,
    ) -> Result<(), String> {
        eprintln!(
            "eventstream: stream {stream}: offsets {from} to {until} (exclusive) cannot be read: they are corrupt or \
             missing, or retention has deleted them"
        );
        // Like a tail that recovery has cut, a loss at the end of an epoch or at the start of the stream has no line.
        let segments = view.segments();
        let (before, after) = segments.split_at(segments.partition_point(|segment| segment.base_offset() < until));
        // A segment that has lost its header has the epoch 0.
        let is_inside = before.last().is_some_and(|last| {
            last.next_offset() > from
                || after.first().is_some_and(|next| last.header.epoch == 0 || next.header.epoch <= last.header.epoch)
        });
        if !is_inside && view.start_offset().is_some_and(|start| start <= from) {
            return Ok(());
        }
        match self.format {
            Format::Frames => Ok(()),
            Format::Json => printed(writeln!(out, "{}", serde_json::json!({"gap": {"from": from, "until": until}}))),
        }
    }
}

fn view(directory: &DataDirectory, stream: &str) -> Result<Arc<View>, String> {
    if let Some((_, key)) = replicated::stream_names(directory).iter().find(|(name, _)| name == stream) {
        let (view, committed_offset) = Replicated::open(directory)?.view(stream, key)?;
        if committed_offset < view.end_offset() {
            eprintln!(
                "eventstream: cannot determine from this node's disk whether the events from offset {committed_offset} \
                 onward were committed"
            );
        }
        return Ok(view);
    }
    local_view(directory, stream).map(|(view, _)| view)
}
