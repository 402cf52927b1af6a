//! Writes the items of a search to standard output, and its progress to a terminal.

use std::io::{self, BufWriter, IsTerminal as _, StdoutLock, Write as _};

use eventstream_client::{Event, SearchItem, SearchProgress};
use eventstream_json::EventLine;
use eventstream_json::table::{Columns, Record, SAMPLE_RECORDS, Style, time_text};
use eventstream_text::escape::escaped;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Map, Value};

use crate::{OUTPUT_BYTES, write_json};

/// Number of progress items after which a search counts as long: about one second.
const QUIET_PROGRESS_COUNT: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Table,
    /// Time, topic and payload on one line. Rows are printed as a table.
    Lines,
    /// Rows are printed as JSON.
    Payload,
    Json,
    Csv,
}

pub(crate) struct Printer {
    out: BufWriter<StdoutLock<'static>>,
    format: Format,
    is_terminal: bool,
    /// The fields of events that the user selected.
    fields: Vec<String>,
    sort: Option<String>,
    /// The keys of rows. Empty if the search returns events.
    keys: Vec<String>,
    is_histogram: bool,
    sample: Vec<Record>,
    columns: Option<Columns>,
    progress_count: u32,
    is_progress_shown: bool,
    has_started: bool,
}

impl Printer {
    pub fn new(format: Format, fields: Vec<String>, sort: Option<String>, is_histogram: bool) -> Self {
        Self {
            out: BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock()),
            format,
            is_terminal: io::stdout().is_terminal(),
            fields,
            sort,
            keys: Vec::new(),
            is_histogram,
            sample: Vec::new(),
            columns: None,
            progress_count: 0,
            is_progress_shown: false,
            has_started: false,
        }
    }

    pub fn print(&mut self, item: SearchItem) -> io::Result<()> {
        if self.is_terminal {
            self.erase_progress();
        }
        match item {
            SearchItem::Start(start) => {
                (self.keys, self.has_started) = (start.columns, true);
                Ok(())
            }
            SearchItem::Event(event) => self.event(event),
            SearchItem::Row(row) => self.row(row),
            SearchItem::Progress(progress) => self.progress(progress),
            _ => Ok(()),
        }
    }

    /// Prints everything that has been held back.
    pub fn finish(&mut self) -> io::Result<()> {
        self.erase_progress();
        if !self.sample.is_empty() || (self.format == Format::Csv && self.has_started) {
            self.print_sample()?;
        }
        self.out.flush()
    }

    fn event(&mut self, event: Event) -> io::Result<()> {
        match self.format {
            Format::Json => return write_json(&mut self.out, &EventLine::from(&event)),
            Format::Payload if self.is_terminal => self.out.write_all(escaped(&event.payload).as_bytes())?,
            Format::Payload => self.out.write_all(&event.payload)?,
            Format::Lines => {
                let (topic, payload) = (escaped(event.topic.as_bytes()), escaped(&event.payload));
                write!(self.out, "{} {topic} {payload}", time_text(event.received_time_ns))?;
            }
            Format::Table | Format::Csv => {
                return self.record(Record::of_event(event).with_calculated(self.fields.iter().chain(&self.sort)));
            }
        }
        self.out.write_all(b"\n")
    }

    fn row(&mut self, row: Map<String, Value>) -> io::Result<()> {
        match self.format {
            Format::Json | Format::Payload => write_json(&mut self.out, &row),
            _ => self.record(Record::of_row(row)),
        }
    }

    fn record(&mut self, record: Record) -> io::Result<()> {
        if let Some(columns) = &self.columns {
            return writeln!(self.out, "{}", columns.line(&record));
        }
        self.sample.push(record);
        if self.sample.len() == SAMPLE_RECORDS { self.print_sample() } else { Ok(()) }
    }

    fn print_sample(&mut self) -> io::Result<()> {
        if self.columns.is_some() {
            return Ok(());
        }
        let style =
            if self.format == Format::Csv { Style::Csv { is_terminal: self.is_terminal } } else { Style::Table };
        let sample = std::mem::take(&mut self.sample);
        let columns = self.columns.insert(match self.keys.is_empty() {
            true => Columns::for_events(style, &self.fields, &sample),
            false => Columns::for_rows(style, &self.keys, self.is_histogram, &sample),
        });
        writeln!(self.out, "{}", columns.header())?;
        sample.iter().try_for_each(|record| writeln!(self.out, "{}", columns.line(record)))
    }

    fn progress(&mut self, SearchProgress { done, total, matched }: SearchProgress) -> io::Result<()> {
        self.progress_count += 1;
        let is_long = self.progress_count >= QUIET_PROGRESS_COUNT;
        // CSV and aggregate rows stay buffered, so that columns and bars do not depend on the speed of the search.
        if is_long && self.format == Format::Table && self.keys.is_empty() && !self.sample.is_empty() {
            self.print_sample()?;
        }
        self.out.flush()?;
        if has_reader_exited() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if is_long && io::stderr().is_terminal() {
            let text = match (100 * done).checked_div(total) {
                Some(percent) => format!("searched {percent} % of {total} events, {matched} found"),
                None => "waiting for other searches".to_owned(),
            };
            // The cursor stays at the start of the line, so that output through a pipe overwrites the text.
            let _ = write!(io::stderr(), "\x1b[K{text}\r");
            self.is_progress_shown = true;
        }
        Ok(())
    }

    fn erase_progress(&mut self) {
        if std::mem::take(&mut self.is_progress_shown) {
            let _ = write!(io::stderr(), "\x1b[K");
        }
    }
}

/// Returns whether standard output is a pipe without a reader. A search that finds nothing more would not notice that
/// by writing.
fn has_reader_exited() -> bool {
    let stdout = io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().contains(PollFlags::ERR)
}
