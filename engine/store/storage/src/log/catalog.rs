//! The file `catalog`, which summarizes a stream's older segments so that a start or a search need not open them.
//!
//! It is a magic, eleven big-endian u64 for each segment, and the CRC32C of all that.
//!
//! - **Thread**: the compression thread writes it, without a sync.
//! - **Invariant**: it is only a cache. An entry is used only if the directory has its segment in the same form. The
//!   scrub compares each entry with its file, and so does retention before it deletes one.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use eventstream_replica::format::{Fields, put_u64s, seal, unseal};
use eventstream_text::replace;

use super::expected::read_index;
use super::index::Index;
use super::inspect::summarize_segment;
use super::survey::Findings;
use super::view::{Segment, View};
use crate::disk::{Disk, Replacement};
use crate::format::{Contents, SegmentHeader, SegmentName};

const FILE: &str = "catalog";
const MAGIC: [u8; 8] = *b"esc-ct6\n";
/// The magic of a catalog that lists no segment of format 6. It is only read.
const EARLIER_MAGIC: [u8; 8] = *b"esc-cat\n";
/// Number of newest segments that are always opened. The catalog is also written again after this many.
pub(super) const UNLISTED_COUNT: usize = 64;

/// Returns the entry of a closed segment without faults.
fn entry(index: &Index) -> Option<Vec<u8>> {
    let SegmentHeader { name, epoch, created_ns, .. } = index.header;
    let mut bytes = Vec::new();
    put_u64s(&mut bytes, [name.number, name.base_offset, u64::from(name.salt) << 32 | u64::from(epoch), created_ns]);
    put_u64s(&mut bytes, [index.end, index.next_offset, index.first_time_ns, index.last_time_ns, index.step_back_ns]);
    put_u64s(&mut bytes, [index.contents.0.into(), index.is_compressed.into()]);
    (index.quarantined.is_empty() && name.base_offset + index.records == index.next_offset).then_some(bytes)
}

/// Reads the next entry.
fn segment(fields: &mut Fields<'_>, stream: &str) -> Option<Arc<Segment>> {
    let name = SegmentName { number: fields.u64()?, base_offset: fields.u64()?, salt: fields.u32()? };
    let header = SegmentHeader { name, epoch: fields.u32()?, created_ns: fields.u64()?, stream: stream.to_owned() };
    let mut index = Index::without_topics(header);
    [index.end, index.next_offset, index.first_time_ns, index.last_time_ns, index.step_back_ns] = fields.u64s()?;
    index.records = index.next_offset.saturating_sub(name.base_offset);
    index.contents = Contents(fields.u64()? as u32);
    index.is_compressed = fields.u64()? == 1;
    let mut segment = Segment::closed(index);
    segment.is_listed = true;
    Some(Arc::new(segment))
}

/// Returns the entries of the segments that have no faults.
fn entries<'a>(segments: &'a [Arc<Segment>], findings: &'a Findings) -> impl Iterator<Item = Vec<u8>> {
    let has_header = |segment: &Segment| findings.headers.is_empty() || !findings.headers.contains(&segment.file());
    let intact = segments.iter().filter(move |segment| !segment.is_abandoned() && has_header(segment));
    intact.filter_map(|segment| entry(segment.index()?))
}

/// Returns the listed segments, oldest first. There are none if the file is missing or corrupt.
pub(super) fn load(disk: &dyn Disk, directory: &Path, stream: &str) -> Vec<Arc<Segment>> {
    let read = || {
        let file = disk.open_to_read(&directory.join(FILE)).ok()?;
        let mut bytes = vec![0; file.length().ok().filter(|length| *length < 1 << 30)? as usize];
        file.pread(&mut bytes, 0).ok()?;
        let Fields(checked) = unseal(&bytes)?;
        let mut fields = Fields(checked.strip_prefix(&MAGIC).or_else(|| checked.strip_prefix(&EARLIER_MAGIC))?);
        Some(std::iter::from_fn(|| segment(&mut fields, stream)).collect())
    };
    read().unwrap_or_default()
}

impl View {
    /// Writes the catalog if it lacks many segments. `written` is the newest segment's number at the last time.
    pub(crate) fn update_catalog(&self, written: &mut u64, stop: &AtomicBool) -> io::Result<()> {
        let segments = self.segments();
        let is_due = |newest: &u64| segments.len() > 2 * UNLISTED_COUNT && *newest >= *written + UNLISTED_COUNT as u64;
        let Some(newest) = segments.last().map(|last| last.number()).filter(is_due) else { return Ok(()) };
        *written = newest;
        let mut bytes = MAGIC.to_vec();
        bytes.extend(entries(&segments, &self.initial_findings).flatten());
        self.write_cache(FILE, &seal(bytes), stop)
    }

    /// Replaces a file whose loss costs only time.
    pub(crate) fn write_cache(&self, name: &str, bytes: &[u8], stop: &AtomicBool) -> io::Result<()> {
        let _names = self.lock_names(stop)?;
        replace::replace(&Replacement { disk: &*self.disk, syncs: false }, &self.directory.join(name), bytes)
    }

    /// Returns the segment with the entries and topics of its index file, if the catalog has left them out.
    pub(super) fn with_index(&self, segment: &Arc<Segment>) -> Arc<Segment> {
        let read = (segment.is_listed && !segment.is_compressed())
            .then(|| read_index(&*self.disk, &self.directory, segment.header.name));
        read.flatten().map_or_else(|| segment.clone(), |index| Arc::new(Segment::closed(index)))
    }

    /// Returns whether an intact file contradicts its entry in the catalog, and if so, has the segment replaced.
    pub(crate) fn is_listed_wrongly(&self, segment: &Segment) -> bool {
        let found =
            segment.is_listed.then(|| summarize_segment(&*self.disk, &self.directory, segment.header.name)).flatten();
        let other = found.filter(|found| entry(found) != segment.index().and_then(|index| entry(index)));
        other.map(|index| self.replace_later(segment, index)).is_some()
    }
}
