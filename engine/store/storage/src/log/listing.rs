//! The names in a stream's directory, which takes long to list if it is large.

use std::io::ErrorKind;
use std::path::Path;

use super::start_marker::marked_start;
use crate::disk::Disk;
use crate::error::StorageError;
use crate::format::SegmentName;
use crate::inventory::Bounds;

/// Maximum number of times that a changing directory is listed again.
const LISTINGS_MAX: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The segment files and the index files, oldest first.
    pub segments: Vec<SegmentName>,
    pub indexes: Vec<SegmentName>,
    /// The offset in the start marker.
    pub start: Option<u64>,
}

impl Listing {
    pub fn of(disk: &dyn Disk, directory: &Path) -> Result<Self, StorageError> {
        let files = match disk.list(directory) {
            Err(error) if error.kind() == ErrorKind::NotFound && Bounds::read(directory).is_some() => Vec::new(),
            listed => listed.map_err(StorageError::at(directory, "list"))?,
        };
        let [segments, indexes] = [SegmentName::SEGMENT, SegmentName::INDEX].map(|ending| {
            let mut names = Vec::from_iter(files.iter().filter_map(|file| SegmentName::of_file(file, ending)));
            names.sort_unstable_by_key(|name| (name.number, name.base_offset, name.salt));
            names.dedup();
            names
        });
        Ok(Self { segments, indexes, start: marked_start(&files) })
    }

    /// Lists a directory that an engine may be changing. One listing can miss a file that is created or renamed meanwhile.
    pub fn of_live(disk: &dyn Disk, directory: &Path) -> Result<Self, StorageError> {
        let mut listing = Self::of(disk, directory)?;
        for _ in 0..LISTINGS_MAX {
            if std::mem::replace(&mut listing, Self::of(disk, directory)?).segments == listing.segments {
                break;
            }
        }
        Ok(listing)
    }

    pub fn has_index(&self, name: &SegmentName) -> bool {
        self.indexes.binary_search_by_key(&name.number, |index| index.number).is_ok()
    }
}
