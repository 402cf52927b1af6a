//! Default locations of control sockets. Each is in a directory that is private to the user running the engine.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// Creates a private directory under `temporary` for the control socket, for users without a runtime directory (for
/// example, without a login session).
///
/// Other users can write to `temporary`, so this fails if the directory is owned by or accessible to another user.
pub fn private_folder(temporary: &Path) -> io::Result<PathBuf> {
    match fs::DirBuilder::new().mode(0o700).create(private_path(temporary)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    existing_private_folder(temporary)
}

fn private_path(temporary: &Path) -> PathBuf {
    temporary.join(format!("runtime-{}", rustix::process::geteuid().as_raw()))
}

/// Like [`private_folder`], but does not create the directory. Intended for clients.
pub fn existing_private_folder(temporary: &Path) -> io::Result<PathBuf> {
    let directory = private_path(temporary);
    if is_private(&directory, rustix::process::geteuid().as_raw())? {
        Ok(directory)
    } else {
        let text = format!("{} must be a directory that only this user can access", directory.display());
        Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
    }
}

/// Returns whether the path is a directory (not a symbolic link) that only `user` can access.
fn is_private(directory: &Path, user: u32) -> io::Result<bool> {
    let found = fs::symlink_metadata(directory)?;
    Ok(found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0)
}

/// Returns the control sockets of all users. This lets root find a service that runs as another user.
pub fn sockets_of_users() -> Vec<PathBuf> {
    sockets_below(&[(Path::new("/run/user"), ""), (&std::env::temp_dir(), "runtime-")])
}

/// Finds control sockets in per-user private directories. Each entry is a parent directory and a name prefix. A user's
/// directory is named with that prefix followed by the user's uid.
fn sockets_below(parents: &[(&Path, &str)]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for (parent, prefix) in parents {
        for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
            let user = entry.file_name().to_str().and_then(|name| name.strip_prefix(prefix)?.parse().ok());
            if user.is_some_and(|user| is_private(&entry.path(), user).unwrap_or(false)) {
                found.push(entry.path().join("eventstream/control.sock"));
            }
        }
    }
    found.retain(|path| path.exists());
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_directory_that_others_can_read_is_not_private() {
        let scratch = tempfile::tempdir().unwrap();
        let temporary = scratch.path();
        assert!(existing_private_folder(temporary).is_err());
        assert_eq!(fs::read_dir(temporary).unwrap().count(), 0, "a lookup must not create the directory");
        let directory = private_folder(temporary).unwrap();
        assert_eq!(existing_private_folder(temporary).unwrap(), directory);
        assert_eq!(directory.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(private_folder(temporary).unwrap(), directory);
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o750)).unwrap();
        assert!(private_folder(temporary).is_err());
        fs::remove_dir(&directory).unwrap();
        // A symbolic link with the expected name that points to another directory.
        std::os::unix::fs::symlink("/", &directory).unwrap();
        assert!(private_folder(temporary).is_err());
    }

    #[test]
    fn sockets_are_found_only_in_their_owners_private_directories() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path();
        let user = rustix::process::geteuid().as_raw();
        let make = |name: String, mode| {
            let path = directory.join(name);
            fs::create_dir_all(path.join("eventstream")).unwrap();
            fs::write(path.join("eventstream/control.sock"), "").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path.join("eventstream/control.sock")
        };
        let found = make(format!("runtime-{user}"), 0o700);
        make(format!("runtime-{}", user + 1), 0o700); // The owner does not match the uid in the name.
        make("runtime-x".to_owned(), 0o700);
        make(format!("{user}"), 0o755);
        let parents = [(directory, "runtime-"), (directory, ""), (Path::new("/nonexistent"), "")];
        assert_eq!(sockets_below(&parents), [found]);
    }
}
