//! Removes other users' access to the contents of a data directory, which a copy or an earlier release may have left.
//!
//! The directory itself keeps its mode, and so do the files that are not the engine's. It may be a shared volume, or
//! also hold the configuration.
//!
//! - **Thread**: the one that has just locked the directory.
//! - **Invariant**: a directory is restricted after its files, so later starts need not examine each of them.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use eventstream_text::file_mode::without_others;

use super::inventory::state_files::names;

const LOG_TARGET: &str = "eventstream::storage::restrict";

/// The engine's entries in a data directory, besides the state files and `unstored-N`.
const ENTRIES: [&str; 12] = [
    "log",
    "dlq",
    "cluster",
    "subscriptions",
    "inventory",
    "bridges",
    "stop-losses",
    "lock",
    "run",
    "identity",
    "ids",
    "backup",
];
/// Levels below an entry, as in `log/STREAM/SEGMENT`. The limit also stops a cycle of links.
const DEPTH_MAX: u32 = 2;

/// Restricts the engine's entries in `directory`. Logs a warning if other users can still reach one.
pub(crate) fn restrict_contents(directory: &Path) {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let own = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_own));
    let errors = own.filter_map(|entry| Some((entry.path(), restrict(&entry.path(), DEPTH_MAX).err()?)));
    let is_reachable = directory.metadata().is_ok_and(|metadata| without_others(&metadata.permissions()).is_some());
    if let Some((path, error)) = errors.last().filter(|_| is_reachable) {
        tracing::warn!(
            target: LOG_TARGET, path = %path.display(), %error,
            "cannot remove other users' access to the stored data; run `chmod o= {}`", directory.display()
        );
    }
}

fn is_own(name: &str) -> bool {
    let name = name.strip_suffix(".new").unwrap_or(name);
    name.starts_with("unstored-") || names(|_| true).chain(ENTRIES).any(|own| own == name)
}

fn restrict(path: &Path, depth: u32) -> io::Result<()> {
    let entry = path.symlink_metadata()?;
    let metadata = match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        metadata => metadata?,
    };
    // A stream may be a link to another disk, but a user's link must not make root change someone else's files.
    if ![0, metadata.uid()].contains(&entry.uid()) {
        return Ok(());
    }
    let restricted = without_others(&metadata.permissions());
    if metadata.is_dir() && depth > 0 {
        for child in fs::read_dir(path).into_iter().flatten().flatten() {
            if restricted.is_some() || !child.file_type().is_ok_and(|kind| kind.is_file()) {
                // The directory's own mode protects a child that cannot be changed.
                let _ = restrict(&child.path(), depth - 1);
            }
        }
    }
    restricted.map_or(Ok(()), |permissions| fs::set_permissions(path, permissions))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn only_the_engines_entries_lose_the_permissions_of_other_users() {
        let scratch = tempfile::TempDir::new().unwrap();
        let cases = [
            ("data/", 0o755, 0o755),
            ("data/alerts.yaml", 0o644, 0o644),
            ("data/alerts", 0o644, 0o640),
            ("data/unstored-1", 0o666, 0o660),
            ("data/log/", 0o2775, 0o2770),
            ("data/log/default/", 0o755, 0o750),
            ("data/log/default/segment", 0o644, 0o640),
            ("other-disk/", 0o755, 0o750),
            ("other-disk/segment", 0o644, 0o640),
        ];
        for (name, before, _) in cases {
            let path = scratch.path().join(name);
            if name.ends_with('/') { fs::create_dir(&path) } else { fs::write(&path, "") }.unwrap();
            fs::set_permissions(path, Permissions::from_mode(before)).unwrap();
        }
        symlink(scratch.path().join("other-disk"), scratch.path().join("data/log/linked")).unwrap();
        restrict_contents(&scratch.path().join("data"));
        for (name, _, after) in cases {
            assert_eq!(scratch.path().join(name).metadata().unwrap().mode() & 0o7777, after, "{name}");
        }
    }
}
