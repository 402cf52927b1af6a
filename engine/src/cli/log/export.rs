//! `eventstream log export`: records of a data directory on standard output.

use std::io::{BufWriter, IsTerminal as _, Write};
use std::path::PathBuf;
use std::sync::Arc;

use clap::ValueEnum;

use super::replicated::{self, Replicated};
use crate::admin::record_line::Line;
use crate::admin::{EventLine, time};
use crate::cli::progress::Progress;
use crate::cli::{Verdict, locked, printed};
use crate::storage::directory::DataDirectory;
use crate::storage::log::{Gap, Item, Position, Start, Survey, Trust, View};
use crate::storage::topics::TopicFilter;
use crate::storage::{DEFAULT_STREAM, disk};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// A JSON object to a line, the payload in base64.
    Json,
    /// The frames as they were on the wire, one behind the other: what a TCP client would send.
    Frames,
}

#[derive(clap::Args)]
pub struct Export {
    /// The data directory.
    #[arg(long)]
    directory: PathBuf,
    /// The stream to read.
    #[arg(long, default_value = DEFAULT_STREAM)]
    stream: String,
    /// Form of the records.
    #[arg(long, value_enum, default_value = "json")]
    format: Format,
    /// Print lines as `tail --json` does, with payloads as text where they are.
    #[arg(long)]
    text: bool,
    /// Start with this offset.
    #[arg(long)]
    from: Option<u64>,
    /// Epoch of the offset. Default: the current one.
    #[arg(long, requires = "from")]
    epoch: Option<u32>,
    /// Start with the first record of this time or later: 2026-11-24T10:30:00Z, or seconds since 1970.
    #[arg(long, value_parser = time::parse, conflicts_with = "from")]
    since: Option<u64>,
    /// Only topics that match, such as orders/+/new or orders/#.
    #[arg(long, value_parser = TopicFilter::parse)]
    topic: Option<TopicFilter>,
    /// Stop after this many records.
    #[arg(long)]
    limit: Option<u64>,
}

impl Export {
    pub(super) fn run(&self) -> Result<Verdict, String> {
        if self.text && self.format == Format::Frames {
            return Err("--text is for lines; leave out --format frames".to_owned());
        }
        let directory = locked(&self.directory, "log export")?;
        let view = self.view(&directory)?;
        let start = match (self.from, self.since) {
            (Some(offset), _) => Start::At(Position { epoch: self.epoch.unwrap_or(view.epoch), offset }),
            (None, Some(time_ns)) => Start::Time(time_ns),
            (None, None) => Start::Earliest,
        };
        let mut reader = view.reader(start, self.topic.clone()).map_err(|truncated| {
            let Position { epoch, offset } = truncated.first_valid;
            format!("the log no longer has that record; the first valid offset is {offset} in epoch {epoch}")
        })?;
        let mut out = BufWriter::new(std::io::stdout().lock());
        let (mut written, mut gaps) = (0, 0);
        // Beside records on the same terminal it would be in the way.
        let progress = Progress::shown_unless(std::io::stdout().is_terminal(), "records written");
        while self.limit.is_none_or(|limit| written < limit) {
            match reader.read().map_err(|error| error.to_string())? {
                None => break,
                Some(Item::Gap(gap)) => {
                    gaps += 1;
                    self.tell_gap(gap, &mut out)?;
                }
                Some(Item::Record(record)) => {
                    written += 1;
                    printed(match self.format {
                        Format::Frames => out.write_all(record.frame),
                        Format::Json => writeln!(out, "{}", self.line(Line::of(&record))?),
                    })?;
                    progress.set(written);
                }
            }
        }
        printed(out.flush())?;
        Ok(Verdict::of(gaps > 0))
    }

    fn view(&self, directory: &DataDirectory) -> Result<Arc<View>, String> {
        match replicated::stream_name(directory) {
            Some(name) if name == self.stream => {
                let replicated = Replicated::open(directory, &name)?;
                replicated.note_uncommitted()?;
                return Ok(replicated.view);
            }
            Some(name) => eprintln!("eventstream: the replicated stream is left out; export it with --stream {name}"),
            None => {}
        }
        let folder = directory.stream(&self.stream);
        if !folder.is_dir() {
            return Err(format!("{}: there is no stream {}", self.directory.display(), self.stream));
        }
        let disk = disk::for_process()?;
        let survey = Survey::of(&*disk, &folder, &self.stream, Trust::Indexes).map_err(|error| error.to_string())?;
        Ok(Arc::new(survey.into_view(disk, folder, &self.stream).0))
    }

    fn line(&self, line: Line) -> Result<String, String> {
        let line =
            if self.text { serde_json::to_string(&EventLine::try_from(line)?) } else { serde_json::to_string(&line) };
        line.map_err(|error| error.to_string())
    }

    fn tell_gap(&self, Gap { from, until }: Gap, out: &mut impl Write) -> Result<(), String> {
        eprintln!("eventstream: offsets {from} up to, not including, {until} cannot be read");
        match self.format {
            Format::Frames => Ok(()),
            Format::Json => printed(writeln!(out, "{}", serde_json::json!({"gap": {"from": from, "until": until}}))),
        }
    }
}
