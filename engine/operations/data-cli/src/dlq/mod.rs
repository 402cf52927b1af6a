//! `eventstream dlq`: manages dead letters in a running engine or in a data directory.

mod running;

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use eventstream_admin::record_line::{NamedReason, Row, letter_as_text, parse_reason, whole};
use eventstream_config::FRAME_BYTES_MAX;
use eventstream_core::letter_options::LetterOptions;
use eventstream_core::log_options::Fsync;
use eventstream_core::runtime::clock::{kernel_now, unix_now};
use eventstream_search::time;
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::disk;
use eventstream_storage::format::{LetterQueue, reason_of_letter};
use eventstream_storage::letters::{HeldLetters, LetterFilter, Letters};
use eventstream_storage::log::{Position, Refused};
use eventstream_storage::topics::TopicFilter;
use serde_json::Value;

use self::running::{Ask, RunningEngine};
use crate::progress::Progress;
use crate::{TimeArgument, Verdict, locked, one_of, parse_filter, printed, write_json};

#[derive(Subcommand)]
pub enum DlqCommand {
    /// Lists dead letters, oldest first.
    List {
        #[command(flatten)]
        of: Of,
        #[command(flatten)]
        which: Which,
        /// Print each dead letter as a JSON object, with its payload in base64.
        #[arg(long)]
        json: bool,
        /// Print each dead letter in the format of `tail --json`, with the payload as text if it is valid UTF-8.
        #[arg(long)]
        text: bool,
        /// List at most this many dead letters.
        #[arg(long)]
        limit: Option<usize>,
    },
    /// Shows one dead letter as JSON, including its payload.
    Show {
        /// Read this data directory instead of querying the running engine. The directory must not be in use.
        #[arg(long, conflicts_with = "config")]
        directory: Option<PathBuf>,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
        /// Use the format of `tail --json`, with the payload as text if it is valid UTF-8. By default, the payload is
        /// in base64.
        #[arg(long)]
        text: bool,
        /// The queue that contains the dead letter.
        #[arg(value_parser = one_of(LetterQueue::ALL, LetterQueue::as_str))]
        queue: LetterQueue,
        /// The dead letter's offset, as printed by `list`.
        offset: u64,
    },
    /// Deletes the matching dead letters, or all of them with --all.
    Purge {
        #[command(flatten)]
        of: Of,
        #[command(flatten)]
        which: Which,
        /// Delete all dead letters in the selected queue, or in both queues if none is selected.
        #[arg(long)]
        all: bool,
    },
    /// Resubmits dead letters to the running engine as new events, and waits for the result. Exits with 1 if any
    /// fail again or stay in the queue.
    Replay {
        #[command(flatten)]
        of: OfEngine,
        #[command(flatten)]
        which: Which,
        /// Replay at most this many dead letters per second.
        #[arg(long)]
        rate: Option<u64>,
    },
    /// Counts dead letters by queue and reason.
    Stats {
        #[command(flatten)]
        of: Of,
        #[command(flatten)]
        which: Which,
        /// Print the counts as JSON.
        #[arg(long)]
        json: bool,
    },
}

#[derive(clap::Args)]
pub struct OfEngine {
    /// The running engine's configuration file. Required if it sets control.socket.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Use only this queue: events that failed, or events that were shed under overload.
    #[arg(long, value_parser = one_of(LetterQueue::ALL, LetterQueue::as_str))]
    queue: Option<LetterQueue>,
}

#[derive(clap::Args)]
pub struct Of {
    /// Read this data directory (storage.directory) instead of querying the running engine. The directory must not be
    /// in use.
    #[arg(long, conflicts_with = "config")]
    directory: Option<PathBuf>,
    #[command(flatten)]
    engine: OfEngine,
}

/// Filters for dead letters. A dead letter must match all of the given conditions.
#[derive(clap::Args)]
pub struct Which {
    /// Select dead letters with this reason, such as rejected, shed_dropping or consumer:GROUP.
    #[arg(long, value_parser = parse_reason)]
    reason: Option<NamedReason>,
    /// Select topics that match this filter, such as orders/+/new or orders/#.
    #[arg(long, value_parser = parse_filter)]
    topic: Option<TopicFilter>,
    /// Select events dead-lettered at or after this time: 1h (ago), 2026-11-24, 2026-11-24T10:30:00+01:00, or @
    /// followed by seconds or nanoseconds since 1970.
    #[arg(long, value_parser = TimeArgument::parse)]
    since: Option<TimeArgument>,
    /// Select events dead-lettered before this time.
    #[arg(long, value_parser = TimeArgument::parse)]
    until: Option<TimeArgument>,
}

impl Which {
    fn filter(&self) -> LetterFilter {
        let Self { reason, topic, since, until } = self;
        LetterFilter {
            reason: reason.as_ref().map(|named| named.reason),
            consumer: reason.as_ref().and_then(|named| named.consumer.clone()),
            topic: topic.clone(),
            since_ns: since.map(|since| since.time_ns),
            until_ns: until.map(|until| until.time_ns),
        }
    }

    fn check_unambiguous(&self) -> Result<(), String> {
        self.since.map_or(Ok(()), |since| since.check_unambiguous("--since"))?;
        self.until.map_or(Ok(()), |until| until.check_unambiguous("--until"))
    }

    const fn is_everything(&self) -> bool {
        self.reason.is_none() && self.topic.is_none() && self.since.is_none() && self.until.is_none()
    }
}

impl DlqCommand {
    /// Runs the command, using `ask` to send requests to the engine.
    pub fn run(&self, ask: Ask) -> Result<Verdict, String> {
        match self {
            Self::List { of, which, json, text, limit } => {
                crate::restrict_stdout();
                let form = Form::of(*json, *text);
                match &of.directory {
                    Some(directory) => list(directory, of.engine.queue, which, form, limit.unwrap_or(usize::MAX)),
                    None => RunningEngine::new(&of.engine, which, ask).list(form, *limit),
                }
            }
            Self::Show { directory, config, text, queue, offset } => {
                crate::restrict_stdout();
                let form = Form::of(true, *text);
                let is_found = match directory {
                    Some(directory) => show(directory, *queue, *offset, form)?,
                    None => running::show(config.as_deref(), *queue, *offset, form, ask)?,
                };
                let missing = || format!("no dead letter with offset {offset} in the specified queue");
                is_found.then_some(Verdict::Whole).ok_or_else(missing)
            }
            Self::Purge { of, which, all } => {
                which.check_unambiguous()?;
                if which.is_everything() && !all {
                    return Err(
                        "specify which dead letters to purge: --reason, --topic, --since, --until, or --all".to_owned()
                    );
                }
                match &of.directory {
                    Some(directory) => purge(directory, of.engine.queue, which),
                    None => RunningEngine::new(&of.engine, which, ask).purge(),
                }
            }
            Self::Replay { of, which, rate } => {
                which.check_unambiguous()?;
                RunningEngine::new(of, which, ask).replay(*rate)
            }
            Self::Stats { of, which, json } => match &of.directory {
                Some(directory) => stats(directory, of.engine.queue, which, *json),
                None => RunningEngine::new(&of.engine, which, ask).stats(*json),
            },
        }
    }
}

/// The output format for dead letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Row,
    Json,
    /// JSON with the payload as text.
    Text,
}

impl Form {
    const fn of(json: bool, text: bool) -> Self {
        match (json, text) {
            (_, true) => Self::Text,
            (true, false) => Self::Json,
            (false, false) => Self::Row,
        }
    }

    /// Prints a complete dead letter as a line of JSON.
    fn print(self, letter: Value, out: &mut impl Write) -> Result<(), String> {
        printed(write_json(out, &if self == Self::Text { letter_as_text(&letter)? } else { letter }))
    }
}

/// Returns the `wanted` queue, or else both, each with its directory. Leaves out a queue that does not exist.
fn queues(directory: &DataDirectory, wanted: Option<LetterQueue>) -> impl Iterator<Item = (LetterQueue, PathBuf)> {
    let selected = LetterQueue::ALL.into_iter().filter(move |queue| wanted.is_none_or(|wanted| wanted == *queue));
    selected.map(|queue| (queue, directory.letters(queue))).filter(|(_, queue_dir)| queue_dir.is_dir())
}

fn held(queue: LetterQueue, queue_dir: &Path) -> Result<HeldLetters, String> {
    let (letters, findings) =
        HeldLetters::of(disk::for_process()?, queue_dir, queue).map_err(|error| error.to_string())?;
    if findings.is_damage() {
        eprintln!("eventstream: {}: skipping dead letters that are corrupt or missing", queue_dir.display());
    }
    Ok(letters)
}

fn list(path: &Path, wanted: Option<LetterQueue>, which: &Which, form: Form, limit: usize) -> Result<Verdict, String> {
    let mut out = BufWriter::new(std::io::stdout());
    let mut left = limit;
    for (queue, queue_dir) in queues(&locked(path, "dlq list")?, wanted) {
        held(queue, &queue_dir)?.visit(&which.filter(), |letter| {
            if left == 0 {
                return Ok(false);
            }
            left -= 1;
            if form == Form::Row {
                printed(writeln!(out, "{}", Row::of(queue, letter)))?;
            } else {
                form.print(whole(queue, letter).map_err(|error| error.to_string())?, &mut out)?;
            }
            Ok(true)
        })?;
    }
    printed(out.flush())?;
    Ok(Verdict::Whole)
}

/// Prints a dead letter, and returns whether it exists.
fn show(path: &Path, queue: LetterQueue, offset: u64, form: Form) -> Result<bool, String> {
    let directory = locked(path, "dlq show")?;
    let Some((_, queue_dir)) = queues(&directory, Some(queue)).next() else { return Ok(false) };
    let held = held(queue, &queue_dir)?;
    let mut reader = held.reader_from(offset).map_err(|error| error.to_string())?;
    let next = reader.read().map_err(|error| error.to_string())?;
    let Some(letter) = next.filter(|letter| letter.offset == offset) else { return Ok(false) };
    form.print(whole(queue, &letter).map_err(|error| error.to_string())?, &mut std::io::stdout())?;
    Ok(true)
}

fn purge(path: &Path, wanted: Option<LetterQueue>, which: &Which) -> Result<Verdict, String> {
    let mut purged = 0u64;
    let progress = Progress::shown_unless(false, "dead letters purged");
    for (queue, queue_dir) in queues(&locked(path, "dlq purge")?, wanted) {
        let mut letters = open(queue, &queue_dir)?;
        let mut positions = Vec::new();
        letters.letters().visit(&which.filter(), |letter| {
            positions.push(Position { epoch: letter.epoch, offset: letter.offset });
            Ok(true)
        })?;
        for position in positions {
            let mut removed = letters.remove(position, false, unix_now());
            if removed == Err(Refused::Full) {
                flush(&mut letters)?;
                removed = letters.remove(position, false, unix_now());
            }
            let advice = "not enough space to record the purge; purge fewer dead letters at a time";
            purged += u64::from(removed.or(Err(advice))?);
            progress.set(purged);
        }
        letters.close(kernel_now()).map_err(|error| error.to_string())?;
    }
    drop(progress);
    println!("{purged} letters purged");
    Ok(Verdict::Whole)
}

/// Space for the removal records that a purge writes, in bytes. A removal record is much smaller than a maximum-size
/// dead letter.
const PURGE_BYTES: u64 = 128 << 20;

fn open(queue: LetterQueue, queue_dir: &Path) -> Result<Letters, String> {
    let options = LetterOptions {
        fsync: Fsync::Always,
        bytes: PURGE_BYTES,
        buffer_bytes: 4 << 20,
        frame_bytes: FRAME_BYTES_MAX.into(),
        after_crash: false,
    };
    let opened = Letters::open(disk::for_process()?, queue_dir, queue, &options);
    opened.map(|(letters, _)| letters).map_err(|error| error.to_string())
}

fn flush(letters: &mut Letters) -> Result<(), String> {
    let now = kernel_now();
    letters.write(now).and_then(|()| letters.sync(now)).map_err(|error| error.to_string())
}

/// Statistics for the dead letters with one reason.
#[derive(Default, serde::Serialize)]
struct Held {
    letters: u64,
    payload_bytes: u64,
    oldest_ns: u64,
    newest_ns: u64,
}

fn stats(path: &Path, wanted: Option<LetterQueue>, which: &Which, json: bool) -> Result<Verdict, String> {
    let mut all: BTreeMap<&str, BTreeMap<String, Held>> = BTreeMap::new();
    for (queue, queue_dir) in queues(&locked(path, "dlq stats")?, wanted) {
        let by_reason = all.entry(queue.as_str()).or_default();
        held(queue, &queue_dir)?.visit(&which.filter(), |letter| {
            let held = by_reason.entry(reason_of_letter(letter).into_owned()).or_default();
            if held.letters == 0 {
                held.oldest_ns = letter.time_ns;
            }
            held.letters += 1;
            held.payload_bytes += letter.event().payload().len() as u64;
            held.newest_ns = held.newest_ns.max(letter.time_ns);
            Ok(true)
        })?;
    }
    let mut out = std::io::stdout().lock();
    if json {
        printed(writeln!(out, "{}", serde_json::to_string_pretty(&all).map_err(|error| error.to_string())?))?;
        return Ok(Verdict::Whole);
    }
    for (queue, by_reason) in &all {
        let count: u64 = by_reason.values().map(|held| held.letters).sum();
        printed(writeln!(out, "{queue}: {count} letters held"))?;
        for (reason, held) in by_reason {
            let (oldest, newest) = (time::shown(held.oldest_ns), time::shown(held.newest_ns));
            let (letters, bytes) = (held.letters, held.payload_bytes);
            printed(writeln!(out, "  {reason:<18} {letters:>10}  {bytes:>12} bytes  {oldest} to {newest}"))?;
        }
    }
    Ok(Verdict::Whole)
}
