//! Turns the registry's records into the entries of the cluster's log, and back.
//!
//! ```text
//!   KIND ID                  the line; only the first unacknowledged offset if the position is packed
//!   owner packed KIND ID     the whole position, if it is large
//!   owner changes KIND ID N  a link: the changes since the packed position, or since link N - 1
//!   owner KIND ID            the owner; `owner where` and `owner created` are alike
//!   owner terms KIND NAME@STREAM
//! ```
//!
//! `ID` is `NAME@STREAM`, or just `NAME` for an exclusive cursor in the first stream. An entry is written only when its
//! value changes. A leader of 0.6.0 can serve the names from these entries, and ignores unknown ones that start with
//! `owner`.
//!
//! - **Invariant**: any prefix of a batch leaves valid records, whose positions are at worst older.

use std::collections::BTreeMap;

use eventstream_core::runtime::clock::Nanos;
use eventstream_disk::checked_line;
use eventstream_replica::format::POSITIONS_BYTES_MAX;

use super::holder::Holder;
use super::{CursorKey, Entries, Record};
use crate::{Changes, Line, SavedPosition};

const LOG_TARGET: &str = "eventstream::subscribe::durable::shared";

/// Space beyond which positions are shortened, and beyond which no name is added. The rest lets lines and terms grow.
const POSITIONS_BYTES: usize = POSITIONS_BYTES_MAX / 4 * 3;
const NAMES_BYTES: usize = POSITIONS_BYTES_MAX / 16 * 15;
/// The usual size of a new record's entries.
const RECORD_BYTES: usize = 320;
/// Maximum number of unacknowledged records in a line.
const LINE_RECORDS_MAX: usize = 100;
/// Size from which a packed position gets links, and from which a link is complete.
const LINKED_BYTES_MIN: usize = 4096;
const LINK_BYTES: usize = 1024;

/// The entries that a record has in the log.
#[derive(Default)]
pub(super) struct Written {
    /// The keys of the line and of the terms. They are empty before the first write.
    line_key: String,
    terms_key: String,
    /// The next offset in the log's version of the position.
    next: u64,
    links: Option<Links>,
}

struct Links {
    /// The checksum of the entries that the links build on.
    checksum: u32,
    complete_count: usize,
    /// The position after the complete links.
    base: SavedPosition,
    /// Number of bytes that further links may take, before writing the whole position is better.
    spare_bytes: usize,
}

impl Written {
    /// Makes the next write a whole position. Returns whether it would not have been.
    pub fn unlink(&mut self) -> bool {
        self.links.take().is_some()
    }

    pub const fn is_behind(&self, position: &SavedPosition) -> bool {
        self.next < position.next
    }
}

/// The entries that the log has, or will have once the current batch is committed.
pub(super) struct LogEntries {
    values: BTreeMap<String, Vec<u8>>,
    used_bytes: usize,
    changed: Entries,
    /// The keys of lines and of terms that no record uses any longer.
    discarded: Vec<String>,
}

fn attribute_key(attribute: &str, line_key: &str) -> String {
    format!("owner {attribute}{line_key}")
}

fn link_key(line_key: &str, number: usize) -> String {
    format!("owner changes {line_key} {number}")
}

fn terms_key(key: &CursorKey) -> String {
    format!("owner terms {} {}@{}", key.kind.as_str(), key.name, key.stream)
}

impl LogEntries {
    pub fn load(entries: Entries, now: Nanos) -> (Self, BTreeMap<CursorKey, Record>) {
        let used_bytes = entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        let mut this =
            Self { values: entries.into_iter().collect(), used_bytes, changed: Vec::new(), discarded: Vec::new() };
        let mut loaded = Vec::new();
        for line_key in this.values.keys().filter(|key| key.starts_with("group ") || key.starts_with("durable ")) {
            match this.read(line_key, now) {
                Some(record) => loaded.push(record),
                None => tracing::error!(
                    target: LOG_TARGET, name = line_key,
                    "the cluster has a subscription position that this engine version cannot read; that subscription \
                     will start over"
                ),
            }
        }
        // A crash can leave a record under both of its ids. The earlier position is the safe one.
        loaded.sort_by_key(|(_, record)| std::cmp::Reverse(record.position.first_open()));
        let mut records = BTreeMap::new();
        for (key, record) in loaded {
            this.discarded.extend(records.insert(key, record).map(|other| other.written.line_key));
        }
        (this, records)
    }

    pub fn get(&self, key: &str) -> Option<&[u8]> {
        self.values.get(key).map(Vec::as_slice)
    }

    fn checksum(&self, Written { line_key, terms_key, .. }: &Written) -> u32 {
        let keys = [line_key, &attribute_key("packed ", line_key), terms_key];
        keys.iter().filter_map(|key| self.get(key)).fold(0, crc32c::crc32c_append)
    }

    fn read(&self, line_key: &str, now: Nanos) -> Option<(CursorKey, Record)> {
        let attribute = |name| self.get(&attribute_key(name, line_key));
        let text = |name| String::from_utf8(attribute(name)?.to_vec()).ok();
        let outline: Line = checked_line::decode(self.get(line_key)?)?;
        let line = attribute("packed ").and_then(Line::unpack).filter(|it| it.outline() == outline).unwrap_or(outline);
        let name = line.name.split('@').next()?.to_owned();
        let is_exclusive = name == line.name;
        let key = CursorKey { name, kind: line.kind, stream: line.stream.clone() };
        let mut written = Written { line_key: line_key.to_owned(), terms_key: terms_key(&key), ..Written::default() };
        let checksum = self.checksum(&written);
        let link = |number| serde_json::from_slice::<(u32, Changes)>(self.get(&link_key(line_key, number))?).ok();
        let mut position = line.position();
        for (_, changes) in (0..).map_while(link).take_while(|(base, _)| *base == checksum) {
            position.apply(&changes);
        }
        written.next = position.next;
        let record = Record {
            definition: line.definition(text("where ")),
            owner: text(""),
            created_ns: text("created ").and_then(|text| text.parse().ok()).unwrap_or(0),
            is_exclusive,
            terms: self.get(&written.terms_key).and_then(|it| serde_json::from_slice(it).ok()).unwrap_or_default(),
            holder: Holder::inherited(is_exclusive, now),
            ticket: 0,
            started_at: None,
            first_batch: 0,
            saved_offset: position.first_open(),
            position,
            written,
        };
        Some((key, record))
    }

    /// Returns whether there is no space for another record, after `unwritten_count` that may be new.
    pub const fn is_full(&self, unwritten_count: usize) -> bool {
        self.used_bytes + (unwritten_count + 1) * RECORD_BYTES > NAMES_BYTES
    }

    fn size_of(&self, key: &str) -> usize {
        self.get(key).map_or(0, |value| key.len() + value.len())
    }

    fn put(&mut self, key: String, value: impl Into<Vec<u8>>) {
        let value = value.into();
        if self.get(&key).unwrap_or_default() == value {
            return;
        }
        self.used_bytes -= self.size_of(&key);
        if value.is_empty() {
            self.values.remove(&key);
        } else {
            self.used_bytes += key.len() + value.len();
            self.values.insert(key.clone(), value.clone());
        }
        self.changed.push((key, value));
    }

    fn link_keys(&self, line_key: &str) -> Vec<String> {
        let prefix = attribute_key("changes ", line_key) + " ";
        self.values
            .range(prefix.clone()..)
            .map(|(key, _)| key)
            .take_while(|key| key.starts_with(&prefix))
            .cloned()
            .collect()
    }

    pub fn discard(&mut self, written: Written) {
        self.discarded.extend([written.line_key, written.terms_key].into_iter().filter(|key| !key.is_empty()));
    }

    /// Adds a record's changed entries to the batch. Returns its first unacknowledged offset.
    pub fn write(&mut self, key: &CursorKey, record: &mut Record, first_stream: &str) -> u64 {
        let is_plain = record.is_exclusive && key.stream == first_stream;
        let id = if is_plain { key.name.clone() } else { format!("{}@{}", key.name, key.stream) };
        let line_key = format!("{} {id}", key.kind.as_str());
        if record.written.line_key != line_key {
            let new = Written { line_key: line_key.clone(), terms_key: terms_key(key), ..Written::default() };
            self.discard(std::mem::replace(&mut record.written, new));
        }
        self.discarded.retain(|discarded| ![&line_key, &record.written.terms_key].contains(&discarded));
        // The attributes come first, so that no line exists without its owner and filter.
        let changed_count = self.changed.len();
        self.put(attribute_key("", &line_key), record.owner.clone().unwrap_or_default());
        let created = Some(record.created_ns).filter(|time_ns| *time_ns > 0).map(|time_ns| time_ns.to_string());
        self.put(attribute_key("created ", &line_key), created.unwrap_or_default());
        self.put(attribute_key("where ", &line_key), record.definition.payload_filter.clone().unwrap_or_default());
        // An earlier release may have filled the log with names that have no terms.
        if self.used_bytes < NAMES_BYTES || record.terms.number > 0 || self.get(&record.written.terms_key).is_some() {
            self.put(record.written.terms_key.clone(), serde_json::to_vec(&record.terms).unwrap_or_default());
        }
        let position = record.position_with_replays();
        let first_open = position.first_open();
        record.written.next = position.next;
        if self.changed.len() > changed_count || !self.write_link(&mut record.written, &position) {
            let line = |position: &SavedPosition| Line::new(key.kind, &id, &key.stream, &record.definition, position);
            self.write_whole(&mut record.written, position, line);
        }
        first_open
    }

    /// Writes only the changes of a large position. Returns `false` if it needs a whole write.
    fn write_link(&mut self, written: &mut Written, position: &SavedPosition) -> bool {
        let Some(links) = &mut written.links else { return false };
        let Some(changes) = position.changes_since(&links.base) else { return false };
        let text = serde_json::to_vec(&(links.checksum, changes)).unwrap_or_default();
        let text_bytes = text.len();
        if text_bytes > links.spare_bytes || self.used_bytes + text_bytes > POSITIONS_BYTES {
            return false;
        }
        self.put(link_key(&written.line_key, links.complete_count), text);
        if text_bytes >= LINK_BYTES {
            links.complete_count += 1;
            links.base = position.clone();
            links.spare_bytes -= text_bytes;
        }
        true
    }

    fn write_whole(
        &mut self,
        written: &mut Written,
        mut position: SavedPosition,
        line: impl Fn(&SavedPosition) -> Line,
    ) {
        let packed_key = attribute_key("packed ", &written.line_key);
        let link_keys = self.link_keys(&written.line_key);
        let replaced_bytes: usize = link_keys.iter().chain([&packed_key]).map(|key| self.size_of(key)).sum();
        let room_bytes = POSITIONS_BYTES.saturating_sub(self.used_bytes - replaced_bytes);
        let is_plain = position.open.values().all(|run| run.retry_ms == 0 && !run.is_suspect) && position.moved_ns == 0;
        let mut packed = String::new();
        let mut whole = line(&position);
        if !is_plain || position.open_count() > LINE_RECORDS_MAX || room_bytes == 0 {
            packed = whole.pack();
            while packed.len() > room_bytes && !position.open.is_empty() {
                position.shorten(position.open_count() / 2);
                packed = line(&position).pack();
            }
            packed.retain(|_| position.moved_ns > 0 || !position.open.is_empty());
            whole = whole.outline();
        }
        let spare_bytes = packed.len();
        self.put(packed_key, packed);
        self.put(written.line_key.clone(), checked_line::encode(&whole));
        link_keys.into_iter().for_each(|key| self.put(key, ""));
        let checksum = self.checksum(written);
        written.links = (spare_bytes >= LINKED_BYTES_MIN).then_some(Links {
            checksum,
            complete_count: 0,
            base: position,
            spare_bytes,
        });
    }

    /// Completes the batch. Deletions come last, because a record may have moved to other keys.
    pub fn take_changed(&mut self) -> Entries {
        for key in std::mem::take(&mut self.discarded) {
            let attributes = ["", "created ", "where ", "packed "].map(|attribute| attribute_key(attribute, &key));
            let link_keys = self.link_keys(&key);
            [key].into_iter().chain(attributes).chain(link_keys).for_each(|key| self.put(key, ""));
        }
        std::mem::take(&mut self.changed)
    }
}
