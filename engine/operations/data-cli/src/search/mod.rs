//! `eventstream search`: searches the stored events of a running engine, or of a data directory.

mod printer;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use eventstream_client::{Search, SearchEnd, SearchItem, Searcher};
use eventstream_search::{Limits, Plan, lower_priority};
use eventstream_text::escape::escaped;

use self::printer::{Format, Printer};
use crate::client::endpoint::EndpointOptions;
use crate::client::{ADDRESS, StopReason, failed};

/// The limits with `--directory`, where the search uses no memory of an engine.
const DIRECTORY_LIMITS: Limits = Limits { memory_bytes: 1 << 30, max_results: u64::MAX };

#[derive(Args)]
pub struct SearchOptions {
    /// The topics to search. + matches one level, and a trailing # matches all remaining levels.
    filter: String,
    /// The engine's TCP address. With several, separated by commas, the first node that responds is searched.
    #[arg(long, value_name = "HOST:PORT", default_value = ADDRESS)]
    address: String,
    /// Search this data directory instead of connecting to an engine. An engine may be running on it.
    #[arg(long, value_name = "PATH", conflicts_with = "address")]
    directory: Option<PathBuf>,
    /// Search events stored at or after this time: 1h (ago), 2026-12-20 (midnight UTC), 2026-12-20T10:30:00+01:00, or @
    /// with seconds or nanoseconds since 1970.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Search events stored before this time.
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Select JSON payloads by their fields, such as 'hostname == "web-7" and severity <= err'.
    #[arg(long = "where", value_name = "FILTER")]
    condition: Option<String>,
    /// Read values from a file, one per line, for a filter such as '*_addr in @NAME'.
    #[arg(long = "list", value_name = "NAME=FILE", value_parser = read_list)]
    lists: Vec<(String, String)>,
    /// Select payloads with this whole word in a value, in any case. Much faster than --text. Repeat it to require several.
    #[arg(long = "word", value_name = "WORD", allow_hyphen_values = true)]
    words: Vec<String>,
    /// Select payloads with this text in a value.
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    /// Ignore the case of letters in --text.
    #[arg(long, short = 'i', requires = "text")]
    ignore_case: bool,
    /// Filter and count the reverse direction of a flow as a second record, with source and destination swapped. A sum of
    /// bytes or packets does this by default.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    both_directions: Option<bool>,
    /// Print only the newest N events.
    #[arg(long, value_name = "N")]
    last: Option<u64>,
    /// Stop after N events or rows. If there are more, the exit code is 1.
    #[arg(long, short = 'n', value_name = "N")]
    limit: Option<u64>,
    /// Print the number of events instead of the events.
    #[arg(long, help_heading = "Aggregates")]
    count: bool,
    /// Print rows for each interval of this length, such as 1m: a histogram over time.
    #[arg(long, value_name = "DURATION", help_heading = "Aggregates")]
    every: Option<String>,
    /// Divide each flow among the intervals that it spans, up to this long before it was stored (1h if omitted). A sum
    /// of bytes or packets does this by default, unless this is 0.
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1h", help_heading = "Aggregates")]
    spread: Option<String>,
    /// Print one row for each combination of these fields. `topic` is the event's topic, and `src_addr/24` the
    /// network of an address. `*_addr` counts a flow for both of its addresses.
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', help_heading = "Aggregates")]
    by: Vec<String>,
    /// Add up these fields. Flow counters are scaled by their sampling rate, and each packet counts once.
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', help_heading = "Aggregates")]
    sum: Vec<String>,
    /// Print the minimum of these numbers or times.
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', help_heading = "Aggregates")]
    min: Vec<String>,
    /// Print the maximum of these numbers or times.
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', help_heading = "Aggregates")]
    max: Vec<String>,
    /// Estimate the number of different values of these fields.
    #[arg(long, value_name = "FIELDS", value_delimiter = ',', help_heading = "Aggregates")]
    distinct: Vec<String>,
    /// Print the N rows with the largest first sum or count, and one row for all others.
    #[arg(long, value_name = "N", help_heading = "Aggregates")]
    top: Option<u64>,
    /// Rank rows by this column instead, such as distinct_dst_addr. Without an aggregate, print the --top events with the
    /// largest values of this field, such as bytes or duration.
    #[arg(long, value_name = "NAME", help_heading = "Aggregates")]
    sort: Option<String>,
    /// Print each event as `tail --json` does, or each row as a JSON object.
    #[arg(long, group = "format", help_heading = "Output")]
    json: bool,
    /// Print CSV with a header line. Text that a spreadsheet would run as a formula gets a leading apostrophe.
    #[arg(long, group = "format", help_heading = "Output")]
    csv: bool,
    /// Print only payloads, each followed by a line break. Control characters are escaped only on a terminal.
    #[arg(long, short, group = "format", help_heading = "Output")]
    payload: bool,
    /// The fields of events to print as columns, in a table or CSV.
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["json", "payload"], help_heading = "Output")]
    fields: Vec<String>,
    #[command(flatten)]
    endpoint: EndpointOptions,
}

impl SearchOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        crate::warn_of_filter(&self.filter);
        crate::restrict_stdout();
        let mut printer = Printer::new(self.format(), self.fields.clone(), self.sort.clone(), self.every.is_some());
        let end = match &self.directory {
            Some(directory) => self.search_directory(directory, &mut printer),
            None => self.search_engine(&mut printer),
        };
        let flushed = printer.finish();
        match end.and_then(|end| Ok(flushed.map(|()| end)?)) {
            Ok(end) => Ok(report(&end)),
            Err(reason) => reason.into_result().map_err(|message| escaped(message.as_bytes()).into_owned()),
        }
    }

    fn format(&self) -> Format {
        match self {
            Self { json: true, .. } => Format::Json,
            Self { csv: true, .. } => Format::Csv,
            Self { payload: true, .. } => Format::Payload,
            _ if io::stdout().is_terminal() || !self.fields.is_empty() => Format::Table,
            _ => Format::Lines,
        }
    }

    fn search(&self) -> Search {
        let mut search = Search::new(&self.filter).by(&self.by).sum(&self.sum).min(&self.min).max(&self.max);
        (search.since, search.until, search.every) = (self.since.clone(), self.until.clone(), self.every.clone());
        (search.condition, search.text, search.spread) =
            (self.condition.clone(), self.text.clone(), self.spread.clone());
        (search.last, search.limit, search.top, search.count) = (self.last, self.limit, self.top, self.count);
        search.words.clone_from(&self.words);
        search.sort.clone_from(&self.sort);
        for (name, values) in &self.lists {
            search.lists.entry(name.clone()).or_default().extend([values, "\n"]);
        }
        (search.ignore_case, search.both_directions) = (self.ignore_case, self.both_directions);
        search.distinct(&self.distinct)
    }

    fn search_directory(&self, directory: &Path, printer: &mut Printer) -> Result<SearchEnd, StopReason> {
        let catalog = crate::search_catalog(directory).map_err(StopReason::Error)?;
        let plan = Plan::for_catalog(&self.search(), DIRECTORY_LIMITS, &catalog)
            .map_err(|error| StopReason::Error(error.to_string()))?;
        lower_priority();
        printer.print(SearchItem::Start(plan.start()))?;
        Ok(plan.run(&catalog, &mut |item| printer.print(item))?)
    }

    fn search_engine(&self, printer: &mut Printer) -> Result<SearchEnd, StopReason> {
        let searcher = Searcher::connect(&self.endpoint.at(&self.address), &self.search());
        let incomplete = |error: &dyn std::fmt::Display| {
            StopReason::Error(format!("the result is incomplete: {}", failed(&self.address, error)))
        };
        for item in searcher.map_err(|error| StopReason::Error(failed(&self.address, &error)))? {
            match item.map_err(|error| incomplete(&error))? {
                SearchItem::End(end) => return Ok(end),
                item => printer.print(item)?,
            }
        }
        Err(incomplete(&"the engine did not report the outcome"))
    }
}

/// Maximum size of a list's file. It leaves room for UTF-16, and the engine has a lower limit for the whole request.
const LIST_BYTES_MAX: usize = 2 << 20;

fn read_list(argument: &str) -> Result<(String, String), String> {
    let (name, path) = argument.split_once('=').ok_or("expected a name and a file, such as blocked=blocked.txt")?;
    Ok((name.to_owned(), eventstream_text::file::read_text(path.as_ref(), LIST_BYTES_MAX)?))
}

/// Prints the warnings and omissions, and returns the exit code.
fn report(end: &SearchEnd) -> ExitCode {
    for warning in &end.warnings {
        eprintln!("eventstream: warning: {}", escaped(warning.as_bytes()));
    }
    for omission in &end.incomplete {
        eprintln!("eventstream: the result is incomplete: {}", escaped(omission.message.as_bytes()));
    }
    if end.matched == 0 && io::stdout().is_terminal() {
        eprintln!("eventstream: no stored event matches");
    }
    ExitCode::from(u8::from(!end.complete))
}
