//! One hour of one log: the files that are stored, and those that are still in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use super::Store;
use super::file::{Finished, Format, Span, Writer};
use super::stored::Location;
use crate::item::Item;
use crate::positions::{LogPosition, PositionSet};
use crate::targets::columns::Layout;
use crate::targets::{Failure, Receipt};

pub const HOUR_NS: u64 = 3_600_000_000_000;
const EXTENSION: &str = ".parquet";
/// Number of times in a row that another writer may take a file's number before that counts as a failure.
const ATTEMPTS_MAX: usize = 5;

struct StoredFile {
    location: Location,
    span: Span,
    /// The positions of the rows. They are loaded only if an event falls within `span`.
    positions: Option<PositionSet>,
    /// Whether the file has been moved away or deleted. It keeps its number, so that its name is not used twice.
    is_missing: bool,
}

impl StoredFile {
    fn may_have(&self, span: Span) -> bool {
        !self.is_missing && self.span.overlaps(span)
    }

    fn positions(&mut self, store: &dyn Store) -> Result<&PositionSet, String> {
        let positions = match self.positions.take() {
            Some(positions) => positions,
            None => self.location.positions(store)?,
        };
        Ok(self.positions.insert(positions))
    }
}

/// Stops the bridge if a file cannot be encoded, which only a bug or a lack of memory can cause. The buffered rows
/// would be lost, and only a restart makes the engine deliver their events again.
fn encoded<T>(result: parquet::errors::Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("cannot encode a Parquet file: {error}"))
}

pub struct Partition {
    log: Arc<str>,
    hour: u64,
    directory: String,
    /// The start of each file name, before the number.
    prefix: String,
    stored: BTreeMap<u64, StoredFile>,
    /// The highest position in `stored`.
    last_stored: Option<LogPosition>,
    /// The file that is being filled, and the time at which it must be stored.
    open: Option<(Writer, Instant)>,
    finished: VecDeque<Finished>,
    /// Events that were sent again although they are stored. They only need to be acknowledged.
    repeated: Option<Receipt>,
    /// A time in the past, which marks work that is due immediately.
    opened_at: Instant,
}

impl Partition {
    pub fn open(store: &dyn Store, writer: &str, item: &Item<'_>) -> Result<Self, String> {
        let hour = item.event.received_time_ns / HOUR_NS;
        let (year, month, day) = eventstream_record::date((hour / 24) as i64);
        let is_unsafe = |letter: char| !letter.is_ascii_alphanumeric() && !"._-".contains(letter);
        let mut partition = Self {
            log: item.log.clone(),
            hour,
            directory: format!("date={year:04}-{month:02}-{day:02}/hour={:02}", hour % 24),
            prefix: format!("{}.{}.{writer}.", item.log, item.stream).replace(is_unsafe, "_"),
            stored: BTreeMap::new(),
            last_stored: None,
            open: None,
            finished: VecDeque::new(),
            repeated: None,
            opened_at: Instant::now(),
        };
        partition.refresh(store).map(|()| partition)
    }

    pub fn is_for(&self, item: &Item<'_>) -> bool {
        self.hour == item.event.received_time_ns / HOUR_NS && item.is_from(&self.log)
    }

    /// Reads the span of each file that has appeared since the last call.
    fn refresh(&mut self, store: &dyn Store) -> Result<(), String> {
        let number = |name: &str| name.strip_prefix(&self.prefix)?.strip_suffix(EXTENSION)?.parse::<u64>().ok();
        let listed = store.list(&self.directory, &self.prefix)?;
        let listed: BTreeMap<_, _> = listed.into_iter().filter_map(|file| Some((number(&file.0)?, file))).collect();
        self.stored.iter_mut().for_each(|(number, file)| file.is_missing = !listed.contains_key(number));
        for (number, (name, size_bytes)) in listed {
            if !self.stored.contains_key(&number) {
                let location = Location { path: format!("{}/{name}", self.directory), size_bytes };
                let span = location.span(store)?;
                self.add_stored(number, location, span);
            }
        }
        Ok(())
    }

    fn add_stored(&mut self, number: u64, location: Location, span: Span) {
        self.last_stored = self.last_stored.max(Some(span.last));
        self.stored.insert(number, StoredFile { location, span, positions: None, is_missing: false });
    }

    /// Frees the positions of files that the bridge has passed.
    pub fn forget_positions_before(&mut self, position: LogPosition) {
        self.stored.values_mut().filter(|file| file.span.last < position).for_each(|file| file.positions = None);
    }

    /// Returns whether a stored file has the event. If so, the next flush reports the event.
    pub fn skip_if_stored(&mut self, store: &dyn Store, item: &Item<'_>) -> Result<bool, String> {
        let position = item.position();
        if Some(position) > self.last_stored {
            return Ok(false);
        }
        let is_candidate = |file: &StoredFile| file.may_have(Span::of(position));
        if self.stored.values().any(|file| is_candidate(file) && file.positions.is_none()) {
            self.refresh(store)?;
        }
        // Load every candidate, or the next event would list the partition again.
        let mut is_stored = false;
        for file in self.stored.values_mut().filter(|file| is_candidate(file)) {
            is_stored |= file.positions(store)?.contains(position);
        }
        if is_stored {
            let empty = || Receipt { log: self.log.clone(), positions: PositionSet::default() };
            self.repeated.get_or_insert_with(empty).positions.insert(position);
        }
        Ok(is_stored)
    }

    /// Appends an event to the open file. A new file must be stored by `due`.
    pub fn append(
        &mut self,
        item: &Item<'_>,
        layout: &mut Layout,
        format: &Arc<Format>,
        due: Instant,
    ) -> Result<(), Failure> {
        let (writer, _) = match &mut self.open {
            Some(open) => open,
            none => none.insert((encoded(Writer::new(format)), due)),
        };
        let appended = writer.append(item.position(), |block| layout.append(item, block));
        if encoded(writer.is_full()) {
            self.finish_file();
        }
        appended
    }

    pub fn finish_file(&mut self) {
        self.finished.extend(self.open.take().and_then(|(writer, _)| encoded(writer.finish())));
    }

    /// Returns when [`flush`](Self::flush) must be called.
    pub fn due(&self) -> Option<Instant> {
        let is_due = self.repeated.is_some() || !self.finished.is_empty();
        if is_due { Some(self.opened_at) } else { self.open.as_ref().map(|(_, due)| *due) }
    }

    /// Reports the repeated events, or else stores the oldest file.
    pub fn flush(&mut self, store: &dyn Store, format: &Arc<Format>) -> Result<Option<Receipt>, String> {
        if self.repeated.is_some() {
            return Ok(self.repeated.take());
        }
        if self.finished.is_empty() {
            self.finish_file();
        }
        let Some(file) = self.finished.pop_front() else { return Ok(None) };
        match self.store(store, &file, format) {
            Ok(()) => Ok(Some(Receipt { log: self.log.clone(), positions: file.positions })),
            Err(reason) => {
                self.finished.push_front(file);
                Err(reason)
            }
        }
    }

    /// Stores those rows of a file that no other file has.
    fn store(&mut self, store: &dyn Store, file: &Finished, format: &Arc<Format>) -> Result<(), String> {
        for _ in 0..ATTEMPTS_MAX {
            self.refresh(store)?;
            let mut known = PositionSet::default();
            for other in self.stored.values_mut().filter(|other| other.may_have(file.span)) {
                known.insert_all(other.positions(store)?);
            }
            let rewritten;
            let file = if !known.intersection(&file.positions).is_empty() {
                rewritten = encoded(file.without(&known, format));
                let Some(rest) = &rewritten else { return Ok(()) };
                rest
            } else {
                file
            };
            let number = self.stored.last_key_value().map_or(0, |(number, _)| number.saturating_add(1));
            let path = format!("{}/{}{number:06}{EXTENSION}", self.directory, self.prefix);
            if store.create(&path, &file.content)? {
                self.add_stored(number, Location { path, size_bytes: file.content.len() as u64 }, file.span);
                return Ok(());
            }
        }
        Err(format!("another process keeps creating files named {}/{}*", self.directory, self.prefix))
    }
}
