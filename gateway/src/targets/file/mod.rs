//! The file target, which appends lines to text files. A shaper has already turned each event into a path and a line.
//!
//! A batch collects the lines of each file in one buffer, and appends that with one write. Under load, the next
//! batch comes before a sync is due, and only the positions of the events wait for that. If it fails, the files are
//! truncated, and the bridge reads those events from the log again.
//!
//! - **Thread**: the bridge's only writer thread. The writers of several nodes take turns.
//! - **Overload**: a file that cannot be written holds only its own lines.
//! - **Invariant**: a file gets all of its lines in a batch or none, and they are confirmed only after a sync.

mod failing;
mod journal;
mod kept;
mod pipe;
#[cfg(test)]
mod tests;
mod tree;
mod unsynced;

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use foldhash::HashMap;

use self::failing::FailingFiles;
use self::journal::{History, Journal, Line, SyncedLines};
use self::kept::KeptFiles;
pub use self::pipe::{ENGINE_OUTPUT, is_pipe};
pub use self::tree::Permissions;
use self::tree::Tree;
use self::unsynced::{SyncResult, Unsynced, undo};
use super::text::escape_controls;
use super::{Counts, Failure, Fault, Receipt, Response, Target};
use crate::config::{self, FileRule, FileTarget, LineFormat};
use crate::item::{FileLine, Item, count_in_first_log, prefetched};
use crate::sync::lock;

/// The writer of each bridge. A bridge has a target for each node that it reads, but all write the same files.
static WRITERS: Mutex<BTreeMap<String, Weak<Mutex<Writer>>>> = Mutex::new(BTreeMap::new());

/// Number of files at which [`Writer::line_ends`] is cleared.
const LINE_ENDS_MAX: usize = 200_000;
/// Number of files that share a write to the journal, which costs as much as the write to a file.
const OPEN_FILES_MAX: usize = 16;
/// The memory for which lines are written before their batch is full, and the part that an event needs beside its line.
const WRITE_BYTES: usize = 3 << 20;
const EVENT_BYTES: usize = 400;
/// Minimum number of lines per file in such a write, because each file costs several system calls.
const WRITE_LINES_PER_FILE: usize = 64;

/// The reason for each path that could not be written.
type Errors<'a> = HashMap<&'a str, String>;

pub struct Files {
    writer: Arc<Mutex<Writer>>,
    failing: FailingFiles,
    /// The written events, with the sync that they need and its latest time.
    receipts: VecDeque<(Receipt, SyncResult, Instant)>,
}

/// The properties of a rule's files.
struct Output {
    /// The path with its placeholders.
    template: String,
    /// The number of slashes in the part of the path that has no placeholders.
    root_depth: usize,
    /// The first line of a new file, or nothing.
    header: Vec<u8>,
    fixed_path: Option<String>,
    /// Whether that path was a pipe at the start of the batch.
    is_pipe: bool,
}

struct Writer {
    outputs: Vec<Output>,
    permissions: Permissions,
    state_directory: PathBuf,
    group: String,
    journal: Option<Journal>,
    /// The size of each file after its last write, by device and inode. At that size, it ends with a whole line.
    line_ends: HashMap<(u64, u64), u64>,
    kept: KeptFiles,
    batch_wait: Duration,
    /// Number of events that make up [`WRITE_BYTES`].
    wanted_count: usize,
    unsynced: Unsynced,
    unsynced_max: usize,
    reread_count: u8,
    /// The time of the last sync, unless it has failed.
    synced_at: Option<Instant>,
    possible_duplicate_count: u64,
}

/// The lines of one batch for one file.
#[derive(Default)]
struct Append<'a> {
    path: &'a str,
    rule_index: usize,
    text: Vec<u8>,
    /// The header or line break with which the text starts, if any.
    prefix: Option<Line>,
    lines: Vec<Line>,
    possible_duplicate_count: u64,
    /// The file, while it stays open, and the part of it that has been written.
    file: Weak<File>,
    written: Range<u64>,
    error: Option<String>,
}

struct OpenFile {
    file: Arc<File>,
    /// Its device and inode.
    id: (u64, u64),
    /// Its sizes before and after the write.
    range: Range<u64>,
}

impl Files {
    pub fn new(config: &FileTarget, bridge: &config::Bridge) -> Result<Self, String> {
        // The list stays unlocked, because the disk can hang. One thread opens all targets of a bridge.
        let key = format!("{} {}", bridge.name, bridge.origin.fingerprint);
        if let Some(writer) = lock(&WRITERS).get(&key).and_then(Weak::upgrade) {
            return Ok(Self { writer, failing: FailingFiles::default(), receipts: VecDeque::new() });
        }
        let mut writer = Writer {
            outputs: config.all_rules().iter().map(|rule| Output::new(rule, config)).collect(),
            permissions: Permissions::of(config)?,
            state_directory: config.state_directory(),
            group: bridge.group().to_owned(),
            journal: None,
            line_ends: HashMap::default(),
            kept: KeptFiles::default(),
            batch_wait: bridge.batch().wait,
            wanted_count: WRITE_BYTES / EVENT_BYTES,
            unsynced: Unsynced::default(),
            unsynced_max: bridge.batch().events.min(bridge.in_flight() / 2),
            synced_at: None,
            reread_count: 0,
            possible_duplicate_count: 0,
        };
        // This repairs the files even if the engine is down. The first batch reports any error.
        if config.all_rules().iter().any(|rule| rule.path.is_some() && !rule.fixed_path().is_some_and(is_pipe)) {
            writer.journal = writer.take_journal().ok();
        }
        let writer = Arc::new(Mutex::new(writer));
        let mut writers = lock(&WRITERS);
        writers.retain(|_, writer| writer.strong_count() > 0);
        writers.insert(key, Arc::downgrade(&writer));
        Ok(Self { writer, failing: FailingFiles::default(), receipts: VecDeque::new() })
    }
}

impl Target for Files {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let writer = &mut *lock(&self.writer);
        if self.has_lost_events() {
            return Response::unavailable("earlier lines could not be synced");
        }
        let mut errors = self.failing.begin(items);
        let start = Instant::now();
        writer.write_pipes(items, &mut errors);
        let sync = match writer.write_files(items, &mut errors, !self.failing.is_empty()) {
            Ok(sync) => sync.unwrap_or_else(|| Arc::new(Ok(()).into())),
            Err(reason) => {
                writer.kept = KeptFiles::default();
                return Response::unavailable(reason);
            }
        };
        errors.keys().for_each(|path| writer.kept.close(path));
        writer.kept.close_idle(start, writer.batch_wait);
        self.failing.note(items, &errors);
        let mut failures = Vec::new();
        let stored = items.iter().enumerate().filter(|(index, item)| {
            let mut lines = item.file_lines().take_while(|_| !errors.is_empty());
            let Some(error) = lines.find_map(|line| errors.get(line.path).filter(|_| line.is_due())) else {
                return true;
            };
            let written = item.file_lines().filter(|line| !errors.contains_key(line.path));
            written.for_each(|line| line.is_written.store(true, Ordering::Relaxed));
            failures.push((*index, Fault::Destination.because(error)));
            false
        });
        let receipt =
            Receipt { log: items[0].log.clone(), positions: stored.map(|(_, item)| item.position()).collect() };
        self.receipts.push_back((receipt, sync, start + writer.batch_wait));
        Response::stored_except(items.len(), failures)
    }

    /// An entry in the journal names only one log.
    fn fitting(&self, items: &[Item<'_>]) -> usize {
        count_in_first_log(items)
    }

    fn orders_destinations(&self) -> bool {
        true
    }

    fn wanted_count(&self) -> usize {
        lock(&self.writer).wanted_count
    }

    fn has_lost_events(&self) -> bool {
        self.receipts.iter().any(|(_, sync, _)| matches!(sync.get(), Some(Err(_))))
    }

    fn flush_at(&self) -> Option<Instant> {
        let Some((_, sync, due)) = self.receipts.front() else { return lock(&self.writer).kept.idle_at };
        if sync.get().is_some() { due.checked_sub(lock(&self.writer).batch_wait) } else { Some(*due) }
    }

    /// Returns the oldest receipt, after its sync. If there is none, closes the files.
    fn flush(&mut self) -> Result<Option<Receipt>, Failure> {
        let writer = &mut *lock(&self.writer);
        let Some((_, sync, _)) = self.receipts.front() else {
            writer.kept = KeptFiles::default();
            return Ok(None);
        };
        let failure = |error| Fault::UNAVAILABLE.because(format!("cannot sync the files: {error}"));
        sync.get().cloned().unwrap_or_else(|| writer.finish_sync()).map_err(failure)?;
        Ok(self.receipts.pop_front().map(|(receipt, ..)| receipt))
    }

    fn take_counts(&mut self) -> Counts {
        Counts { resent: std::mem::take(&mut lock(&self.writer).possible_duplicate_count), ..Counts::default() }
    }
}

impl Output {
    fn new(rule: &FileRule, config: &FileTarget) -> Self {
        let mut header = Vec::new();
        if rule.has_format(LineFormat::Csv) && config.header {
            for (heading, _) in &config.columns {
                let start = header.len();
                header.extend_from_slice(heading.as_bytes());
                eventstream_text::csv::finish_cell(&mut header, start, false);
                header.push(b',');
            }
            header.pop();
            escape_controls(&mut header, 0, config.escape_tabs);
            header.push(b'\n');
        }
        let root_depth = rule.root().map_or(0, |root| root.matches('/').count());
        let template = rule.path.as_ref().map(ToString::to_string).unwrap_or_default();
        Self { template, root_depth, header, fixed_path: rule.fixed_path().map(str::to_owned), is_pipe: false }
    }
}

impl Writer {
    fn take_journal(&mut self) -> Result<Journal, String> {
        let open = || {
            Tree::new(self.permissions, Unsynced::default()).create_directory(&self.state_directory)?;
            Journal::open(&self.state_directory, &self.group)
        };
        self.journal.take().filter(Journal::exists).map_or_else(open, Ok).map_err(|error: io::Error| {
            format!("cannot use the state_directory {}: {error}", self.state_directory.display())
        })
    }

    fn write_pipes<'a>(&mut self, items: &'a [Item<'_>], errors: &mut Errors<'a>) {
        self.outputs.iter_mut().for_each(|output| output.is_pipe = output.fixed_path.as_deref().is_some_and(is_pipe));
        if !self.outputs.iter().any(|output| output.is_pipe) {
            return;
        }
        let mut pipes = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for (item, line) in
            due_lines(items).filter(|(_, line)| self.output(line).is_pipe && !errors.contains_key(line.path))
        {
            let (lines, redelivered) = pipes.entry(line.path).or_default();
            lines.push(line);
            redelivered.extend((item.event.delivery_count > 1).then_some(line));
        }
        for (path, (lines, redelivered)) in pipes {
            if let Err(error) = pipe::write(path, &self.output(&lines[0]).header, &lines) {
                errors.insert(path, format!("cannot write {path}: {error}"));
            }
            self.possible_duplicate_count += redelivered.iter().filter(|line| !line.is_due()).count() as u64;
        }
    }

    fn output(&self, line: &FileLine<'_>) -> &Output {
        &self.outputs[usize::from(line.rule_index)]
    }

    /// Returns the sync that the lines still await, if any. Fails if the journal cannot be opened. `has_held` is whether
    /// lines of earlier batches wait for a retry.
    fn write_files<'a>(
        &mut self,
        items: &'a [Item<'_>],
        errors: &mut Errors<'a>,
        has_held: bool,
    ) -> Result<Option<SyncResult>, String> {
        if due_lines(items).all(|(_, line)| self.output(&line).is_pipe) {
            return Ok(None);
        }
        let log = &**items[0].log;
        let mut journal = self.take_journal()?;
        if journal.begin_batch(items, &self.outputs) && self.unsynced.event_count > 0 {
            self.journal = Some(journal);
            self.finish_sync().map_err(|error| format!("cannot sync the files: {error}"))?;
            journal = self.take_journal()?;
        }
        let lines = due_lines(items).filter(|(_, line)| !self.output(line).is_pipe && !errors.contains_key(line.path));
        let mut appends = group_by_file(lines, &journal.history, self.reread_count);
        let mut tree = Tree::new(self.permissions, std::mem::take(&mut self.unsynced));
        appends.chunks_mut(OPEN_FILES_MAX).for_each(|group| self.append(group, log, &mut tree, &mut journal));
        self.unsynced = std::mem::take(&mut tree.unsynced);
        let awaits_sync = errors.is_empty() && !has_held && self.defer(items, &appends);
        let bytes = appends.iter().map(|append| append.text.len()).sum::<usize>() / items.len() + EVENT_BYTES;
        self.wanted_count = (WRITE_BYTES / bytes).max(WRITE_LINES_PER_FILE * appends.len());
        if !awaits_sync && let Err(error) = self.unsynced.sync() {
            for append in appends.iter_mut().rev().filter(|append| append.error.is_none()) {
                append.error = Some(format!("cannot sync {}: {error}", append.path));
                let open = || Some(tree.open(append.path, self.outputs[append.rule_index].root_depth).ok()?.0.into());
                if !append.file.upgrade().or_else(open).is_some_and(|file| undo(&file, &append.written)) {
                    self.possible_duplicate_count += append.lines.len() as u64;
                }
            }
        }
        let stored = appends.iter().filter(|append| append.error.is_none());
        self.possible_duplicate_count += stored.map(|append| append.possible_duplicate_count).sum::<u64>();
        errors.extend(appends.into_iter().filter_map(|append| Some((append.path, append.error?))));
        self.unsynced.lines.merge(journal.synced.of_batch(items, &self.outputs, errors));
        self.journal = Some(journal);
        if !awaits_sync {
            let _ = self.finish_sync();
        }
        Ok(awaits_sync.then(|| self.unsynced.result.clone()))
    }

    /// Leaves the sync of a batch to a later one, if that is near and nothing is failing. Returns whether it has.
    fn defer(&mut self, items: &[Item<'_>], appends: &[Append<'_>]) -> bool {
        let is_early = self.synced_at.is_some_and(|at| at.elapsed() < self.batch_wait)
            && (self.wanted_count..self.unsynced_max.saturating_sub(self.unsynced.event_count)).contains(&items.len());
        if !is_early || self.outputs.iter().any(|output| output.is_pipe) || items.iter().any(Item::is_read_ahead) {
            return false;
        }
        let write = |append: &Append<'_>| Some((append.file.upgrade()?, append.written.clone()));
        let Some(writes) = appends.iter().map(write).collect::<Option<Vec<_>>>() else { return false };
        self.unsynced.writes.extend(writes);
        self.unsynced.event_count += items.len();
        true
    }

    /// Syncs the changes, unless that has been tried. After a failure, removes the lines of the deferred events.
    fn finish_sync(&mut self) -> Result<(), String> {
        let unsynced = std::mem::take(&mut self.unsynced);
        let result = unsynced.sync();
        self.reread_count = self.reread_count.saturating_add((result.is_err() && unsynced.event_count > 0).into());
        self.synced_at = result.is_ok().then(Instant::now);
        if result.is_err() && unsynced.writes.iter().rev().filter(|(file, written)| !undo(file, written)).count() > 0 {
            self.possible_duplicate_count += unsynced.event_count as u64;
        }
        if let Some(journal) = &mut self.journal {
            journal.record_sync(if result.is_ok() { unsynced.lines } else { SyncedLines::default() });
        }
        result
    }

    /// Appends to some files, after one write to the journal for all of them.
    fn append(&mut self, group: &mut [Append<'_>], log: &str, tree: &mut Tree, journal: &mut Journal) {
        let mut files = Vec::with_capacity(group.len());
        for append in &mut *group {
            match self.prepare(append, &files, tree) {
                Ok(file) => {
                    let lines = append.prefix.iter().chain(&append.lines).copied();
                    journal.record(log, append.path, (file.id.1, file.range.start), lines);
                    files.push(file);
                }
                Err(error) => append.fail(&error),
            }
        }
        let opened = group.iter_mut().filter(|append| append.error.is_none());
        if let Err(error) = journal.commit() {
            return opened.for_each(|append| append.fail(&error));
        }
        for (append, OpenFile { file, id, range }) in opened.zip(files) {
            match append.write(&file, range.start) {
                Ok(()) => {
                    append.file = Arc::downgrade(&file);
                    tree.unsynced.add(file, id.0);
                    self.line_ends.insert(id, range.end);
                }
                Err(error) => append.fail(&error),
            }
        }
        if self.line_ends.len() >= LINE_ENDS_MAX {
            self.line_ends.clear();
        }
    }

    /// Opens a file, and completes its text. It will be written after the `earlier` ones.
    fn prepare(&mut self, append: &mut Append<'_>, earlier: &[OpenFile], tree: &mut Tree) -> io::Result<OpenFile> {
        let output = &self.outputs[append.rule_index];
        // This also refuses an open file whose directory has become a link.
        tree.enter_parent(append.path, output.root_depth)?;
        let (file, metadata) = self.kept.get(append.path, || tree.open(append.path, output.root_depth))?;
        let (id, mut start, mut last) = ((metadata.dev(), metadata.ino()), metadata.len(), *b"\n");
        if let Some(same) = earlier.iter().rfind(|other| other.id == id) {
            // Links can give a file several paths.
            start = same.range.end;
        } else if start > 0 && self.line_ends.get(&id) != Some(&start) {
            // Another program, or a power failure, may have left the last line incomplete.
            file.read_at(&mut last, start - 1)?;
        }
        let prefix: &[u8] = match (start, last) {
            (0, _) => &output.header,
            (_, [b'\n']) => &[],
            _ => b"\n",
        };
        if !prefix.is_empty() {
            append.prefix = Some(Line::new(None, prefix));
            append.text.splice(..0, prefix.iter().copied());
        }
        Ok(OpenFile { file, id, range: start..start + append.text.len() as u64 })
    }
}

fn due_lines<'a>(items: &'a [Item<'a>]) -> impl Iterator<Item = (&'a Item<'a>, FileLine<'a>)> {
    prefetched(items).flat_map(|item| item.file_lines().filter(FileLine::is_due).map(move |line| (item, line)))
}

/// Sorts the lines by file. Files in the same directory become neighbors, so that it is opened only once.
fn group_by_file<'a>(
    lines: impl Iterator<Item = (&'a Item<'a>, FileLine<'a>)>,
    history: &History,
    reread_count: u8,
) -> Vec<Append<'a>> {
    let mut by_path = HashMap::default();
    lines.for_each(|(item, line @ FileLine { path, rule_index, text, .. })| {
        if !history.has(item, &line) {
            let new = || Append { path, rule_index: rule_index.into(), ..Append::default() };
            let append = by_path.entry(path).or_insert_with(new);
            append.text.extend_from_slice(text);
            append.lines.push(Line::new(Some(item.position()), text));
            append.possible_duplicate_count += u64::from(history.may_have(item, reread_count));
        }
    });
    let mut appends = Vec::from_iter(by_path.into_values());
    appends.sort_unstable_by_key(|append| append.path);
    appends
}

impl Append<'_> {
    fn fail(&mut self, error: &io::Error) {
        self.error = Some(format!("cannot write {}: {error}", self.path));
    }

    /// Appends all of the text to a file whose size is `start`, or nothing.
    fn write(&mut self, mut file: &File, start: u64) -> io::Result<()> {
        let mut rest = &self.text[..];
        while !rest.is_empty() {
            match file
                .write(rest)
                .and_then(|count| if count > 0 { Ok(count) } else { Err(ErrorKind::WriteZero.into()) })
            {
                Ok(count) => rest = &rest[count..],
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    undo(file, &self.written);
                    return Err(error);
                }
            }
            self.written = start..start + (self.text.len() - rest.len()) as u64;
        }
        if file.metadata()?.nlink() > 0 {
            Ok(())
        } else {
            Err(io::Error::other("the file was deleted during the write"))
        }
    }
}
