//! Replaces a small file so that a reader, or the next start after a crash, finds either the old or the new contents.
//!
//! Only one thread may replace a given file at a time.

use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown};
use std::path::Path;

use crate::file_mode::file_options;

/// The steps of a replacement. The data directory has its own, which tests can make fail.
pub trait Steps {
    /// The extension that is added for the temporary file.
    const TEMPORARY: &str;
    /// Creates the file `new`, which is to replace `old`, and syncs it.
    fn write(&self, new: &Path, old: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Renames `new` to `old`, and syncs the directory.
    fn commit(&self, new: &Path, old: &Path) -> io::Result<()>;
    fn discard(&self, new: &Path);
}

pub fn replace<S: Steps>(steps: &S, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_added_extension(S::TEMPORARY);
    steps.discard(&new);
    steps.write(&new, path, bytes).and_then(|()| steps.commit(&new, path)).inspect_err(|_| steps.discard(&new))
}

/// The permissions of a file in the real file system.
#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Access {
    /// Other users have no access, and the umask decides that of the group.
    Default,
    /// Every user can read the file.
    Public,
    /// The file keeps its owner and mode. A first file is only for the directory's owner.
    Private,
}

impl Steps for Access {
    // logrotate ignores names that end with a tilde, and an operator may have a draft that ends with `.new`.
    const TEMPORARY: &str = "~new~";

    fn write(&self, new: &Path, old: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut options = file_options();
        if *self != Self::Default {
            options.mode(0o600);
        }
        let mut file = options.create_new(true).open(new)?;
        match (self, fs::metadata(old)) {
            (Self::Public, _) => file.set_permissions(Permissions::from_mode(0o644))?,
            (Self::Private, Ok(old)) => {
                if file.metadata().map(|new| (new.uid(), new.gid()))? != (old.uid(), old.gid()) {
                    fchown(&file, Some(old.uid()), Some(old.gid()))?;
                }
                file.set_permissions(Permissions::from_mode(old.mode() & 0o777))?;
            }
            _ => keep_owner(new),
        }
        file.write_all(bytes).and_then(|()| file.sync_all())
    }

    fn commit(&self, new: &Path, old: &Path) -> io::Result<()> {
        fs::rename(new, old)?;
        File::open(directory_of(old))?.sync_all()
    }

    fn discard(&self, new: &Path) {
        let _ = fs::remove_file(new);
    }
}

pub fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// If `path` is owned by root, changes its owner to that of the parent directory, so that an engine running as that
/// user can open it.
pub fn keep_owner(path: &Path) {
    let owner = |metadata: fs::Metadata| (metadata.uid(), metadata.gid());
    if let Ok((0, _)) = fs::symlink_metadata(path).map(owner)
        && let Ok((user, group)) = fs::metadata(directory_of(path)).map(owner)
        && user != 0
    {
        // Best effort: some network file systems do not allow changing the owner.
        let _ = lchown(path, Some(user), Some(group));
    }
}
