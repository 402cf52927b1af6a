//! Keeps files with events from the host's other users.
//!
//! The mode is part of each creation, because the umask belongs to the process, which may be an application that embeds
//! the engine. The umask still decides what the group may do.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};

/// The permission bits of users who are neither the owner nor in the group.
const OTHERS: u32 = 0o007;

/// Returns options for writing. Other users cannot access a file that these create.
pub fn file_options() -> OpenOptions {
    let mut options = File::options();
    options.write(true).mode(0o666 & !OTHERS);
    options
}

/// Returns a builder of directories that other users cannot access.
pub fn directory_builder() -> DirBuilder {
    let mut builder = DirBuilder::new();
    builder.mode(0o777 & !OTHERS);
    builder
}

/// Returns `permissions` without those of other users, or `None` if they have none.
pub fn without_others(permissions: &Permissions) -> Option<Permissions> {
    (permissions.mode() & OTHERS != 0).then(|| Permissions::from_mode(permissions.mode() & !OTHERS))
}

/// Removes other users' access to a standard stream that is redirected to a regular file.
pub fn restrict_output(stream: BorrowedFd<'_>) -> io::Result<()> {
    let file = File::from(stream.try_clone_to_owned()?);
    let metadata = file.metadata()?;
    let restricted = without_others(&metadata.permissions()).filter(|_| metadata.is_file());
    restricted.map_or(Ok(()), |permissions| file.set_permissions(permissions))
}
