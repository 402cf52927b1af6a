//! Checks the small files that hold the state of consumers, inputs, runs and retention.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::accepted::{ACCEPTED, AcceptedLosses};
use super::{VERSION, entry_in, entry_of, is_outdated, open_entry};
use crate::checked_line;
use crate::disk::{Disk as _, RealDisk};
use crate::state_file::StateFile;

pub(crate) const ADDED: &str = <StateFile>::ADDED.name;
pub(crate) const POSITIONS: &str = <StateFile>::POSITIONS.name;
pub(crate) const OWNERS: &str = <StateFile>::OWNERS.name;
pub(crate) const FILTERS: &str = <StateFile>::FILTERS.name;
pub(crate) const MOVES: &str = <StateFile>::MOVES.name;
const TEMPLATES: &str = <StateFile>::TEMPLATES.name;
pub(crate) const LOST_FILES: StateFile<(u64, BTreeSet<String>)> = StateFile::LOST_FILES;

pub(crate) const UNREADABLE: &str = "cannot be read";
const CHECKSUM_KEY: &str = "{\"#crc32c ";

pub(crate) fn names(is_wanted: fn(&StateFile) -> bool) -> impl DoubleEndedIterator<Item = &'static str> {
    StateFile::ALL.iter().filter(move |file| is_wanted(file)).map(|file| file.name)
}

pub(crate) fn irreplaceable() -> impl Iterator<Item = &'static str> {
    names(|file| file.is_irreplaceable)
}

/// Adds a checksum to a JSON object of lists. Older releases ignore it, because it is the key of an empty list.
pub fn add_checksum(object: &str) -> String {
    let members = object.strip_prefix('{').unwrap_or(object);
    let mut rest = format!("\":[]{}{members}", if members == "}" { "" } else { "," });
    rest.insert_str(0, &format!("{CHECKSUM_KEY}{:08x}", crc32c::crc32c(rest.as_bytes())));
    rest
}

/// Returns `false` if the JSON object has a checksum that is wrong.
pub fn matches_checksum(object: &[u8]) -> bool {
    let parts = object.strip_prefix(CHECKSUM_KEY.as_bytes()).and_then(|rest| rest.split_at_checked(8));
    parts.is_none_or(|(checksum, rest)| checksum == format!("{:08x}", crc32c::crc32c(rest)).as_bytes())
}

/// Records that a file is durable, and will have at least `bytes` bytes from now on.
pub fn expect_file(path: &Path, bytes: u64) {
    let line = checked_line::encode(&(VERSION, bytes));
    if let Some(entry) = entry_of(path).filter(|entry| !fs::read(entry).is_ok_and(|old| old == line.as_bytes())) {
        let write = |mut file: fs::File| file.write_all(line.as_bytes()).and_then(|()| file.set_len(line.len() as u64));
        let _ = open_entry(&entry).and_then(write);
    }
}

/// Records that a file is about to be deleted.
pub fn forget_file(path: &Path) {
    if let Some(entry) = entry_of(path).filter(|entry| fs::remove_file(entry).is_ok()) {
        let _ = entry.parent().map(|inventory| RealDisk.sync_directory(inventory));
    }
}

fn expected_bytes(path: &Path) -> Option<usize> {
    let (version, bytes): (u64, _) = checked_line::decode(&fs::read(entry_of(path)?).ok()?)?;
    (version == VERSION && !is_outdated(path)).then_some(bytes)
}

/// Adds the files that exist but have no entry. A length of 0 shows that any release may have written them.
pub(crate) fn expect_existing_files(root: &Path) {
    let paths = irreplaceable().map(|name| root.join(name));
    paths.filter(|path| path.is_file() && expected_bytes(path).is_none()).for_each(|path| expect_file(&path, 0));
}

/// Returns each line's value, or `None` if the line is corrupt.
pub(crate) fn lines(bytes: &[u8]) -> impl DoubleEndedIterator<Item = Option<Value>> {
    lines_as(bytes)
}

fn lines_as<T: DeserializeOwned>(bytes: &[u8]) -> impl DoubleEndedIterator<Item = Option<T>> {
    bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(checked_line::decode)
}

/// The first line of the positions file.
#[derive(Serialize, Deserialize)]
pub struct PositionsHead {
    pub format: u32,
    /// Number of lines that were written together with this one. Further ones were appended.
    #[serde(rename = "names")]
    pub line_count: usize,
}

pub fn positions_head(bytes: &[u8]) -> Option<PositionsHead> {
    checked_line::decode(bytes.split(|byte| *byte == b'\n').next()?)
}

impl PositionsHead {
    /// Returns whether the file has all its lines. The last appended one may be a write in progress.
    pub fn is_intact(&self, bytes: &[u8]) -> bool {
        let lines = Vec::from_iter(bytes.split_inclusive(|byte| *byte == b'\n'));
        let is_valid = |line: &&[u8]| line.ends_with(b"\n") && checked_line::decode::<IgnoredAny>(line).is_some();
        lines.get(..lines.len().saturating_sub(1).max(1 + self.line_count)).is_some_and(|it| it.iter().all(is_valid))
    }
}

pub(crate) fn is_intact(name: &str, bytes: &[u8]) -> bool {
    // A line can have many megabytes, which would take ten times as much memory as a tree.
    let has_intact_lines = || bytes.ends_with(b"\n") && lines_as::<IgnoredAny>(bytes).all(|line| line.is_some());
    match name {
        TEMPLATES if bytes.starts_with(CHECKSUM_KEY.as_bytes()) => bytes.ends_with(b"}") && matches_checksum(bytes),
        TEMPLATES => serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(bytes).is_ok(),
        // The last line may be a write in progress.
        ADDED => lines(bytes).rev().skip(1).all(|line| line.is_some()),
        POSITIONS => positions_head(bytes).is_some_and(|head| head.is_intact(bytes)),
        OWNERS | FILTERS => bytes.is_empty() || has_intact_lines(),
        _ => has_intact_lines(),
    }
}

fn fault(root: &Path, name: &str) -> Option<&'static str> {
    let path = root.join(name);
    let expected = expected_bytes(&path);
    if path.metadata().is_ok_and(|found| !found.is_file()) {
        return None;
    }
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == ErrorKind::NotFound => return expected.map(|_| "is missing"),
        Err(_) => return Some(UNREADABLE),
    };
    let is_whole = match (name, expected) {
        (ADDED, Some(length)) => bytes.get(..length).is_some_and(|known| lines(known).next_back() != Some(None)),
        (POSITIONS, Some(length)) => bytes.len() >= length,
        (OWNERS | FILTERS, Some(1..)) => bytes == b"\n" || bytes.ends_with(b"\n\n"),
        _ => true,
    };
    let is_accepted = || AcceptedLosses::read(root).files.get(name) == Some(&crc32c::crc32c(&bytes));
    (!(is_whole && is_intact(name, &bytes) || is_accepted())).then_some("is corrupt or truncated")
}

pub(crate) fn recorded_losses(root: &Path) -> BTreeSet<String> {
    LOST_FILES.read(root).map_or_else(|_| [LOST_FILES.name.to_owned()].into(), |file| file.unwrap_or_default().1)
}

pub(crate) fn faults_among<'n>(
    root: &Path,
    names: impl IntoIterator<Item = &'n str>,
) -> BTreeMap<String, &'static str> {
    let recorded = recorded_losses(root).into_iter().map(|name| (name, "was corrupt or missing at startup"));
    // Check twice, because a running engine may change a file after its entry has been read.
    let check = |name: &str| Some((name.to_owned(), fault(root, name).and_then(|_| fault(root, name))?));
    recorded.chain(names.into_iter().filter_map(check)).collect()
}

/// Returns the name and the fault of each state file with a loss that has not been accepted.
pub fn faulty_files(root: &Path) -> BTreeMap<String, &'static str> {
    faults_among(root, irreplaceable().chain([<StateFile>::RETENTION.name, ACCEPTED.name]))
}

/// Like [`faulty_files`], but reads only the files that are empty or have vanished, so it is cheap to poll.
pub(crate) fn lost_files(root: &Path) -> BTreeMap<String, &'static str> {
    let is_suspect = |name: &&str| match root.join(name).metadata() {
        Ok(found) => found.len() == 0,
        Err(_) => entry_in(root, name).exists(),
    };
    let mut faults = faults_among(root, irreplaceable().filter(is_suspect));
    // The process may only be out of descriptors.
    faults.retain(|_, fault| *fault != UNREADABLE);
    faults
}
