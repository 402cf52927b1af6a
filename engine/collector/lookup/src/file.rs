//! A file whose table is in use, and the two steps in which a reload replaces tables.
//!
//! - **Threads**: the one that starts or reloads the engine, and the [watcher](crate::Watcher).
//! - **Invariant**: every version of a file's table has the same columns and types, so inputs keep their windows open.

use std::fs::{self, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_decode::{ColumnType, SharedTable};

use crate::freshness::Freshness;
use crate::spec::{Column, Contents, FileSpec, Format, shown};
use crate::{csv, mmdb};

const LOG_TARGET: &str = "eventstream::engine::decoding";

/// A table, and the file from which it is read. It equals only itself.
#[derive(Debug)]
pub struct TableFile {
    spec: FileSpec,
    table: Arc<SharedTable>,
    /// The size up to which a CSV file may grow while it is in use.
    growth_bytes_max: u64,
    state: Mutex<State>,
}

/// The condition of a [`TableFile`].
#[derive(Clone, Debug, Default)]
pub struct FileStatus {
    /// Number of keys in the table that is in use. `None` if the file has never been read.
    pub entry_count: Option<usize>,
    /// The reason why the current file is not in use.
    pub error: Option<String>,
    /// A likely mistake, which does not prevent its use.
    pub warning: Option<String>,
}

#[derive(Debug, Default)]
struct State {
    status: FileStatus,
    freshness: Freshness,
    /// The way in which the table in use was read. Only a reload changes what it has decided.
    decided: Option<FileSpec>,
    /// The size of the file that is in use.
    loaded_bytes: u64,
    /// The version that was read last, whether or not it was valid.
    read: Option<Version>,
    /// The version at the last poll.
    seen: Option<Version>,
}

/// Changes when a file is written or replaced, or when a link leads to another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Version([u64; 3], [i64; 4]);

impl Version {
    fn of(file: &Metadata) -> Self {
        Self([file.dev(), file.ino(), file.size()], [file.mtime(), file.mtime_nsec(), file.ctime(), file.ctime_nsec()])
    }
}

fn read_bytes(spec: &FileSpec) -> io::Result<(Vec<u8>, Version)> {
    let bytes_max = if spec.format == Format::Mmdb { mmdb::FILE_BYTES_MAX } else { csv::FILE_BYTES_MAX };
    // Opening a pipe would block.
    if !fs::metadata(&spec.path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let before = fs::metadata(&spec.path)?;
    let bytes = eventstream_text::file::read(&spec.path, bytes_max as usize)?;
    let after = fs::metadata(&spec.path)?;
    if Version::of(&after) != Version::of(&before) {
        return Err(io::Error::other("it is being written; try again"));
    }
    Ok((bytes, Version::of(&before)))
}

fn unreadable(spec: &FileSpec, error: &io::Error) -> String {
    format!("cannot read {}: {error}", spec.path.display())
}

fn parse(bytes: &[u8], spec: &FileSpec) -> Result<Contents, String> {
    let contents = match spec.format {
        Format::Mmdb => mmdb::read(bytes, spec).map_err(|message| (0, message)),
        Format::Csv { .. } => csv::read(bytes, spec),
    };
    contents.map_err(|(line, message)| match line {
        0 => format!("{}: {message}", spec.path.display()),
        _ => format!("{}, line {line}: {message}", spec.path.display()),
    })
}

impl PartialEq for TableFile {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for TableFile {}

impl TableFile {
    fn new(spec: FileSpec, growth_bytes_max: u64) -> Arc<Self> {
        Arc::new(Self { spec, table: Arc::default(), growth_bytes_max, state: Mutex::default() })
    }

    /// Returns the file and its columns, including those that its header has supplied.
    pub fn spec(&self) -> &FileSpec {
        &self.spec
    }

    /// Returns the table for the ingest agents.
    pub fn table(&self) -> Arc<SharedTable> {
        self.table.clone()
    }

    /// Returns the file's condition.
    pub fn status(&self) -> FileStatus {
        self.lock().status.clone()
    }

    /// Returns the reason why rows may be out of date, according to the file's writer.
    pub fn staleness(&self) -> Option<String> {
        self.lock().freshness.staleness()
    }

    /// Describes how a CSV table has been read, in the terms of the configuration.
    pub fn reading(&self) -> Option<String> {
        let FileSpec { path, format, columns } = self.lock().decided.clone()?;
        let Format::Csv { keys, networks, .. } = format else { return None };
        let typed = |Column { name, column_type, .. }: &Column| match column_type {
            ColumnType::Any => format!("{} (empty)", shown(name)),
            ColumnType::Number => format!("{} (number)", shown(name)),
            _ => format!("{} (text)", shown(name)),
        };
        Some(format!(
            "table {}: {} keys, read with key_columns: [{}]{}; values: {}",
            path.display(),
            self.status().entry_count?,
            Vec::from_iter(keys.iter().map(|key| shown(&key.name))).join(", "),
            networks.map(|networks| format!(", {}", networks.setting())).unwrap_or_default(),
            Vec::from_iter(columns.iter().map(typed)).join(", ")
        ))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether the table has the columns that `wanted` names.
    fn supplies(&self, wanted: &FileSpec) -> bool {
        let (own, formats) = (&self.spec, (&self.spec.format, &wanted.format));
        let has_keys = match formats {
            (Format::Csv { keys, .. }, Format::Csv { keys: wanted, .. }) => {
                keys.iter().map(|key| key.key_type).eq(wanted.iter().map(|key| key.key_type))
            }
            (own, wanted) => own == wanted,
        };
        let mut columns = own.columns.iter().zip(&wanted.columns);
        (&own.path, own.columns.len(), true) == (&wanted.path, wanted.columns.len(), has_keys)
            && columns.all(|(own, it)| own == it || own.name == it.name && it.column_type == ColumnType::Any)
    }

    /// Refuses a version that is much larger than the one in use, if reading it could exceed the memory limit.
    fn check_growth(&self) -> io::Result<()> {
        let (bytes, loaded_bytes) = (fs::metadata(&self.spec.path)?.size(), self.lock().loaded_bytes);
        if self.spec.format == Format::Mmdb || bytes <= self.growth_bytes_max.max(loaded_bytes + loaded_bytes / 4) {
            return Ok(());
        }
        let (mib, mib_max) = (bytes >> 20, self.growth_bytes_max >> 20);
        Err(io::Error::other(format!(
            "it has grown to {mib} MiB, but the memory limit allows {mib_max}; raise that, and restart"
        )))
    }

    fn publish(&self, Contents { table, warning, spec, freshness }: Contents, version: Version) {
        let mut state = self.lock();
        state.status = FileStatus { entry_count: Some(table.entry_count()), error: None, warning };
        state.freshness = freshness;
        let Version([_, _, bytes], _) = version;
        (state.read, state.decided, state.loaded_bytes) = (Some(version), Some(spec), bytes);
        self.table.publish(table);
    }

    /// Reads the file if it has changed, and has then stayed the same since the previous call.
    pub(crate) fn poll(&self) {
        self.table.free_replaced();
        let version = fs::metadata(&self.spec.path).ok().map(|file| Version::of(&file));
        let mut state = self.lock();
        let (is_settled, last_read) = (std::mem::replace(&mut state.seen, version) == version, state.read);
        drop(state);
        if !is_settled || version.is_some() && version == last_read {
            return;
        }
        let decided = self.lock().decided.clone();
        let (read, contents) = match self.check_growth().and_then(|()| read_bytes(&self.spec)) {
            Ok((bytes, read)) if Some(read) == version => {
                (version, parse(&bytes, decided.as_ref().unwrap_or(&self.spec)))
            }
            Ok(_) => return,
            Err(error) => (None, Err(unreadable(&self.spec, &error))),
        };
        let has_entries = self.lock().status.entry_count > Some(0);
        let contents = contents.and_then(|new| match has_entries && new.table.entry_count() == 0 {
            // An export that fails after its header leaves such a file.
            true => {
                Err(format!("{}: the table has no rows; if you mean to empty it, reload", self.spec.path.display()))
            }
            false => Ok(new),
        });
        match (contents, read) {
            // A reload has been faster.
            _ if self.lock().read != last_read => {}
            (Ok(contents), Some(version)) => {
                let (file, entries) = (self.spec.path.display(), contents.table.entry_count());
                contents.warning.iter().for_each(|warning| tracing::warn!(target: LOG_TARGET, "{file}: {warning}"));
                self.publish(contents, version);
                tracing::info!(target: LOG_TARGET, %file, entries, "loaded a new version of a lookup table");
            }
            (contents, _) => {
                let mut state = self.lock();
                (state.read, state.status.error) = (read, contents.err());
            }
        }
    }
}

/// Reads the files of a configuration. The tables that are in use change only in [`commit`](Self::commit).
#[derive(Default)]
pub struct Loader {
    /// The size up to which a CSV file may grow while it is in use, under a memory limit.
    pub growth_bytes_max: Option<u64>,
    /// Whether an optional file that cannot be used counts as missing.
    pub accepts_broken: bool,
    running: Vec<Arc<TableFile>>,
    /// The files so far, each with the spec that requested it.
    loaded: Vec<(FileSpec, Arc<TableFile>)>,
    updates: Vec<(Arc<TableFile>, Contents, Version)>,
}

impl Loader {
    /// Creates a loader that continues the `running` files wherever their columns and types have not changed.
    pub fn new(running: Vec<Arc<TableFile>>) -> Self {
        Self { running, ..Self::default() }
    }

    /// Reads a file. If it `is_optional`, it may be missing or empty, and may be broken if it has never been read.
    pub fn load(&mut self, spec: &FileSpec, is_optional: bool) -> Result<Arc<TableFile>, String> {
        let earlier = self.loaded.iter().find(|(earlier, _)| earlier == spec).map(|(_, file)| file.clone());
        let file = match earlier.filter(|file| is_optional || file.status().error.is_none()) {
            Some(file) => file,
            None => self.read(spec, is_optional).or_else(|error| {
                let is_unread =
                    |file: &Arc<TableFile>| file.spec.path == spec.path && file.status().entry_count.is_none();
                let is_accepted = is_optional && (self.accepts_broken || self.running.iter().any(is_unread));
                if is_accepted { Ok(self.unread(spec, error)) } else { Err(error) }
            })?,
        };
        self.loaded.push((spec.clone(), file.clone()));
        Ok(file)
    }

    /// Returns the running file for `spec`, or else one with an empty table, which the watcher fills later.
    fn unread(&self, spec: &FileSpec, error: String) -> Arc<TableFile> {
        let running = self.running.iter().find(|file| file.spec == *spec);
        running.or_else(|| self.running.iter().find(|file| file.supplies(spec))).cloned().unwrap_or_else(|| {
            let file = TableFile::new(spec.clone(), self.growth_bytes_max.unwrap_or(u64::MAX));
            file.lock().status.error = Some(error);
            file
        })
    }

    fn read(&mut self, spec: &FileSpec, is_optional: bool) -> Result<Arc<TableFile>, String> {
        let running = self.running.iter().find(|file| file.spec == *spec).cloned();
        // Converting a large MaxMind file takes seconds.
        if let Some(file) = running.as_ref().filter(|file| spec.format == Format::Mmdb && file.status().error.is_none())
            && fs::metadata(&spec.path).is_ok_and(|now| file.lock().read == Some(Version::of(&now)))
        {
            return Ok(file.clone());
        }
        let is_large = |bytes_max| fs::metadata(&spec.path).is_ok_and(|file| file.size() > bytes_max);
        if spec.format != Format::Mmdb && self.growth_bytes_max.is_some_and(is_large) {
            // If the kernel kills the process, no later message can explain why.
            tracing::warn!(target: LOG_TARGET, file = %spec.path.display(), "reading this lookup table may exceed the memory limit");
        }
        let mut same_path = self.running.iter().filter(|file| file.spec.path == spec.path);
        let read = same_path.try_for_each(|file| file.check_growth()).and_then(|()| match read_bytes(spec)? {
            (bytes, _) if is_optional && bytes.is_empty() => Err(io::Error::new(ErrorKind::NotFound, "it is empty")),
            read => Ok(read),
        });
        let (bytes, version) = match read {
            Ok(read) => read,
            Err(error) if is_optional && error.kind() == ErrorKind::NotFound => {
                return Ok(self.unread(spec, unreadable(spec, &error)));
            }
            Err(error) => return Err(unreadable(spec, &error)),
        };
        let contents = parse(&bytes, spec)?;
        let mut known = self.running.iter().chain(self.loaded.iter().map(|(_, file)| file));
        match running.or_else(|| known.find(|file| file.spec == contents.spec).cloned()) {
            Some(file) if self.loaded.iter().any(|(_, loaded)| *loaded == file) => Ok(file),
            Some(file) => {
                self.updates.push((file.clone(), contents, version));
                Ok(file)
            }
            None => {
                let file = TableFile::new(contents.spec.clone(), self.growth_bytes_max.unwrap_or(u64::MAX));
                file.publish(contents, version);
                Ok(file)
            }
        }
    }

    /// Switches the running files to what has been read.
    pub fn commit(self) {
        self.updates.into_iter().for_each(|(file, contents, version)| file.publish(contents, version));
    }
}
