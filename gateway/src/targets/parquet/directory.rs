//! Stores files in a local or network directory.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, ErrorKind, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use eventstream_text::file_mode::{directory_builder, file_options};

use super::Store;

/// The extension of a file that is being written. Its name also starts with a dot, so that readers skip it.
const TEMPORARY: &str = ".tmp";

pub struct Directory(pub PathBuf);

impl Store for Directory {
    fn list(&self, directory: &str, prefix: &str) -> Result<Vec<(String, u64)>, String> {
        let directory = self.0.join(directory);
        list(&directory, prefix).map_err(|error| format!("cannot use the directory {}: {error}", directory.display()))
    }

    fn read(&self, path: &str, range: Range<u64>) -> Result<Bytes, String> {
        let (path, mut content) = (self.0.join(path), vec![0; (range.end - range.start) as usize]);
        let read = File::open(&path).and_then(|file| file.read_exact_at(&mut content, range.start));
        read.map(|()| content.into()).map_err(|error| format!("cannot read {}: {error}", path.display()))
    }

    fn create(&self, path: &str, content: &Bytes) -> Result<bool, String> {
        let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
        let (path, directory) = (self.0.join(path), self.0.join(directory));
        let temporary = directory.join(format!(".{name}.{:016x}{TEMPORARY}", RandomState::new().hash_one(name)));
        let created = file_options().create_new(true).open(&temporary).and_then(|mut file| {
            file.write_all(content)?;
            file.sync_all()?;
            // Unlike a rename, a link fails if the name is taken.
            fs::hard_link(&temporary, &path)
        });
        let _ = fs::remove_file(&temporary);
        match created.and_then(|()| sync(&directory)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(format!("cannot write {}: {error}", path.display())),
        }
    }
}

/// Lists a directory, after creating it if necessary. Removes the temporary files of killed gateways. If such a gateway
/// is in fact still writing, its attempt fails and is repeated.
fn list(directory: &Path, prefix: &str) -> io::Result<Vec<(String, u64)>> {
    create_directory(directory)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with(prefix) {
            files.push((name, entry.metadata()?.len()));
        } else if name.ends_with(TEMPORARY) && name.strip_prefix('.').is_some_and(|name| name.starts_with(prefix)) {
            let _ = fs::remove_file(entry.path());
        }
    }
    // The events in these files will be acknowledged, but their writer may have been killed before its own sync.
    sync(directory).map(|()| files)
}

/// Creates a directory and its parents, so that they survive a power failure.
fn create_directory(directory: &Path) -> io::Result<()> {
    let Some(parent) = directory.parent().filter(|_| !directory.is_dir()) else { return Ok(()) };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    if !parent.exists() {
        create_directory(parent)?;
    }
    directory_builder().recursive(true).create(directory).and_then(|()| sync(parent))
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
