//! Inspects one segment without modifying it: finds its form, its extent and its corrupt parts.

use std::io;
use std::path::Path;

use super::compressed::{self, BlockTable};
use super::expected::read_index;
use super::index::{Index, Quarantined};
use super::scan::{Scan, Step, Window};
use super::survey::{Cut, Damaged, Findings, Missing, Surveyed, Trust};
use crate::disk::{Disk, DiskFile};
use crate::error::StorageError;
use crate::format::{BlockDecoder, BlockHeader, Form, HEADER_BYTES, RecordView, Records, SegmentHeader, SegmentName};

/// Verifies the checksums in `file`, which holds a closed segment that should end at `next_offset`. Returns the
/// problems found.
pub(crate) fn verify_segment(
    disk: &dyn Disk,
    directory: &Path,
    file: &dyn DiskFile,
    header: &SegmentHeader,
    next_offset: u64,
) -> Result<Findings, StorageError> {
    let (stream, name, trust) = (&*header.stream, header.name, Trust::Nothing);
    let inspector =
        SegmentInspector { disk, directory, stream, name, trust, is_live: false, decodes: false, reads_index: true };
    inspector.inspect(file, Some(next_offset)).map(|(_, findings)| findings)
}

/// Verifies the checksums of the file at `path` as the segment `name`, without relying on any other file. Returns its
/// index and the problems found, or `None` if it has neither a header nor records.
pub(crate) fn inspect_segment(
    disk: &dyn Disk,
    path: &Path,
    name: SegmentName,
) -> Result<Option<(Index, Findings)>, StorageError> {
    let file = disk.open_to_read(path).map_err(StorageError::at(path, "open"))?;
    let (directory, stream, trust) = (path.parent().unwrap_or(path), "", Trust::Nothing);
    let inspector =
        SegmentInspector { disk, directory, stream, name, trust, is_live: false, decodes: false, reads_index: false };
    let (surveyed, findings) = inspector.inspect(&*file, None)?;
    Ok(surveyed.map(|surveyed| (surveyed.index, findings)))
}

/// Returns the index of a closed segment without reading its records, unless its summary shows a fault.
pub(crate) fn summarize_segment(disk: &dyn Disk, directory: &Path, name: SegmentName) -> Option<Index> {
    let file = disk.open_to_read(&directory.join(name.segment_file())).ok()?;
    let (stream, trust) = ("", Trust::Indexes);
    let inspector =
        SegmentInspector { disk, directory, stream, name, trust, is_live: false, decodes: false, reads_index: true };
    let (Some(Surveyed { index, has_index_file }), findings) = inspector.inspect(&*file, None).ok()? else {
        return None;
    };
    (has_index_file && findings == Findings::default() && file.length().ok()? == index.end).then_some(index)
}

/// The result for one segment, which is `None` if it has neither a header nor records, and the problems found.
pub(super) type Inspected = Result<(Option<Surveyed>, Findings), StorageError>;

/// Inspects one segment.
pub(super) struct SegmentInspector<'l> {
    pub disk: &'l dyn Disk,
    pub directory: &'l Path,
    pub stream: &'l str,
    pub name: SegmentName,
    pub trust: Trust,
    /// Whether an engine may be appending to the segment.
    pub is_live: bool,
    /// Whether to decompress blocks in addition to verifying their checksums.
    pub decodes: bool,
    /// Whether to use the index file.
    pub reads_index: bool,
}

impl SegmentInspector<'_> {
    /// `next_base` is the offset at which the next segment starts, if there is one.
    pub fn inspect(&self, file: &dyn DiskFile, next_base: Option<u64>) -> Inspected {
        let path = self.directory.join(self.name.segment_file());
        let mut findings = Findings::default();
        let surveyed = self.segment(file, next_base, &mut findings).map_err(StorageError::at(&path, "read"))?;
        Ok((surveyed, findings))
    }

    fn segment(
        &self,
        file: &dyn DiskFile,
        next_base: Option<u64>,
        findings: &mut Findings,
    ) -> io::Result<Option<Surveyed>> {
        let mut bytes = [0; HEADER_BYTES];
        file.pread(&mut bytes, 0)?;
        let decoded = SegmentHeader::decode_any(&bytes);
        if decoded.is_none() && SegmentHeader::is_of_another_version(&bytes) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "its format is not supported by this engine version",
            ));
        }
        let (compressed, header, has_blocks) = match decoded {
            Some((header, Form::Compressed)) => (Some(header), None, true),
            Some((header, form)) if header.name == self.name => (None, Some(header), form == Form::Mixed),
            _ => (None, None, true),
        };
        if header.is_none()
            && let Some(index) = self.compressed(file, compressed, next_base, findings)?
        {
            // Without its trailer, the segment's end is unknown. If it is the last one, a new epoch must start.
            let has_index_file = next_base.is_some() || index.quarantined.is_empty();
            return Ok(Some(Surveyed { index, has_index_file }));
        }
        let indexed = self.reads_index.then(|| read_index(self.disk, self.directory, self.name)).flatten();
        let length = file.length()?;
        let indexed = indexed.filter(|index| index.end <= length);
        let has_index_file = indexed.is_some();
        let is_header_corrupt = header.is_none();
        // Trust the index only if the header is intact, because the file's contents may have been lost since.
        if self.trust == Trust::Indexes
            && !is_header_corrupt
            && let Some(index) = indexed
        {
            self.report_corrupt(&index, findings);
            self.report_missing(index.next_offset, next_base, findings);
            return Ok(Some(Surveyed { index, has_index_file }));
        }
        let header = header.or_else(|| indexed.as_ref().map(|index| index.header.clone()));
        // A closed segment ends where its index records. Any later data was never part of it.
        let end = indexed.as_ref().map_or(length, |index| index.end);
        let (index, tail) = self.scan_records(file, (header, has_blocks), (end, next_base))?;
        self.report_corrupt(&index, findings);
        findings.cut.extend(tail.filter(|_| indexed.is_none() && next_base.is_none()));
        if is_header_corrupt {
            // If the next segment starts at a higher offset, this one had records.
            let had_records = has_index_file || next_base.is_some_and(|next| next > self.name.base_offset);
            if index.records == 0 && !had_records {
                return Ok(None);
            }
            findings.headers.push(self.name.segment_file());
        }
        // Report records that the index lists but the segment no longer contains.
        self.report_missing(index.next_offset, next_base.or(indexed.map(|index| index.next_offset)), findings);
        Ok(Some(Surveyed { index, has_index_file }))
    }

    /// Inspects the file as a compressed segment. `header` is `None` if it is corrupt. Returns `None` if nothing shows
    /// that the file is compressed.
    fn compressed(
        &self,
        file: &dyn DiskFile,
        header: Option<SegmentHeader>,
        next_base: Option<u64>,
        findings: &mut Findings,
    ) -> io::Result<Option<Index>> {
        let length = file.length()?;
        let trailer = compressed::trailer(file, length, self.name.salt)?;
        let is_trusted = self.trust == Trust::Indexes && trailer.is_some();
        let table = if is_trusted { None } else { Some(BlockTable::read(file, self.name.salt)?) };
        let summary = trailer.or_else(|| table.as_ref()?.summary());
        if header.is_none() && (summary.is_none() || trailer.is_none() && self.has_plain_record(file, length)?) {
            return Ok(None);
        }
        let header = header.filter(|header| header.name == self.name).unwrap_or_else(|| {
            findings.headers.push(self.name.segment_file());
            let (epoch, created_ns) = summary.map_or((0, 0), |summary| (summary.epoch, summary.first_time_ns));
            SegmentHeader { name: self.name, epoch, created_ns, stream: self.stream.to_owned() }
        });
        let mut index = Index::of_compressed(header, summary.as_ref(), length);
        if let Some(table) = table {
            index.quarantined = table.verify(file, &self.name, index.next_offset, self.decodes)?;
        }
        for range in &index.quarantined {
            index.records = index.records.saturating_sub(range.until - range.from);
        }
        self.report_corrupt(&index, findings);
        self.report_missing(index.next_offset, next_base, findings);
        Ok(Some(index))
    }

    /// Returns whether a file with a corrupt header has records outside of blocks, and so is not compressed.
    fn has_plain_record(&self, file: &dyn DiskFile, end: u64) -> io::Result<bool> {
        let mut scan = Scan { file, salt: self.name.salt, epoch: None, end, limit_offset: u64::MAX, has_blocks: true };
        let (mut window, mut position, mut offset) = (Window::default(), HEADER_BYTES as u64, self.name.base_offset);
        loop {
            (position, offset) = match scan.step(&mut window, position, offset)? {
                Step::Record { .. } => return Ok(true),
                Step::Block { bytes, next_offset } => (position + bytes as u64, next_offset),
                Step::Corruption { bytes, next_offset } => (position + bytes, next_offset),
                Step::Tail { .. } | Step::End => return Ok(false),
            };
        }
    }

    fn report_corrupt(&self, index: &Index, findings: &mut Findings) {
        let corrupt = |range: &Quarantined| Damaged { segment: self.name.segment_file(), range: *range };
        findings.quarantined.extend(index.quarantined.iter().map(corrupt));
    }

    fn report_missing(&self, next_offset: u64, next_base: Option<u64>, findings: &mut Findings) {
        if let Some(base) = next_base.filter(|base| *base > next_offset) {
            findings.missing.push(Missing { from: next_offset, until: base });
        }
    }

    /// Scans the records up to `end` or the next segment's first offset. Returns the rebuilt index and the torn tail,
    /// if any.
    fn scan_records(
        &self,
        file: &dyn DiskFile,
        (header, has_blocks): (Option<SegmentHeader>, bool),
        (end, next_base): (u64, Option<u64>),
    ) -> io::Result<(Index, Option<Cut>)> {
        let epoch = header.as_ref().map(|header| header.epoch);
        let unknown = || SegmentHeader { name: self.name, epoch: 0, created_ns: 0, stream: self.stream.to_owned() };
        let mut index = Index::new(header.unwrap_or_else(unknown), 0);
        let limit_offset = next_base.unwrap_or(u64::MAX);
        let mut scan = Scan { file, salt: self.name.salt, epoch, end, limit_offset, has_blocks };
        let (mut window, mut decoder, mut records) = (Window::default(), None::<BlockDecoder>, Records::default());
        let (mut position, mut offset) = (HEADER_BYTES as u64, self.name.base_offset);
        loop {
            let mut step = scan.step(&mut window, position, offset)?;
            if self.is_live && next_base.is_none() && matches!(step, Step::Corruption { .. }) {
                // The record may have been incomplete when it was read. A later record shows that it is complete now.
                window.clear();
                step = scan.step(&mut window, position, offset)?;
                if matches!(step, Step::Record { .. } | Step::Block { .. }) {
                    step = Step::End;
                }
            }
            if let Step::Block { bytes, next_offset } = step {
                let decoder = decoder.get_or_insert_default();
                let is_readable = |(header, body): &(BlockHeader, &[u8])| {
                    (*body).clone_into(&mut decoder.body);
                    match self.trust == Trust::Nothing && self.decodes {
                        true => decoder.decode(header, &mut records).is_some(),
                        false => decoder.open_verified(header, None).is_some(),
                    }
                };
                match BlockHeader::split(window.peek(position, bytes), self.name.salt).filter(is_readable) {
                    Some((header, _)) => {
                        (index.header.epoch, index.end) = (header.epoch, position);
                        index.add_block(&header, bytes);
                        decoder.topics().for_each(|topic| index.topics.add(topic));
                    }
                    None => step = Step::Corruption { bytes: bytes as u64, next_offset },
                }
            }
            match step {
                Step::Block { bytes, next_offset } => (position, offset) = (position + bytes as u64, next_offset),
                Step::Record { bytes, .. } => {
                    if let Some(record) = RecordView::parse(window.peek(position, bytes)) {
                        index.header.epoch = record.epoch;
                        index.add(&record, position, bytes);
                    }
                    position += bytes as u64;
                    offset += 1;
                }
                Step::Corruption { bytes, next_offset } => {
                    index.quarantined.push(Quarantined { position, bytes, from: offset, until: next_offset });
                    position += bytes;
                    offset = next_offset;
                }
                Step::Tail { written } => {
                    let cut = || Cut { segment: self.name.segment_file(), position, bytes: written, offset };
                    return Ok((index, (written > 0).then(cut)));
                }
                Step::End => return Ok((index, None)),
            }
        }
    }
}
