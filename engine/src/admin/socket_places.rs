//! Where control sockets are that no configuration names: in private folders of the users that run engines.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// A folder for the control socket of a user without a runtime directory, for example without a login session. Other users may
/// write beside it, so a folder that another user has made or can read is refused.
pub fn private_folder(temporary: &Path) -> io::Result<PathBuf> {
    match fs::DirBuilder::new().mode(0o700).create(private_place(temporary)) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    existing_private_folder(temporary)
}

fn private_place(temporary: &Path) -> PathBuf {
    temporary.join(format!("runtime-{}", rustix::process::geteuid().as_raw()))
}

/// The same folder for clients of an engine: it is not created.
pub fn existing_private_folder(temporary: &Path) -> io::Result<PathBuf> {
    let folder = private_place(temporary);
    if is_private(&folder, rustix::process::geteuid().as_raw())? {
        Ok(folder)
    } else {
        let text = format!("{} is not a folder that only this user can access", folder.display());
        Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
    }
}

/// Whether only this user can access the folder. A link is none.
fn is_private(folder: &Path, user: u32) -> io::Result<bool> {
    let found = fs::symlink_metadata(folder)?;
    Ok(found.is_dir() && found.uid() == user && found.mode() & 0o077 == 0)
}

/// Control sockets of all users, for root: that of a service is seldom in root's own folders.
pub fn sockets_of_users() -> Vec<PathBuf> {
    sockets_below(&[(Path::new("/run/user"), ""), (&std::env::temp_dir(), "runtime-")])
}

/// Sockets in private folders that are named after their user, with this before the number.
fn sockets_below(places: &[(&Path, &str)]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for (place, prefix) in places {
        for entry in fs::read_dir(place).into_iter().flatten().flatten() {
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
    fn a_folder_that_others_can_look_into_is_not_private() {
        let scratch = tempfile::tempdir().unwrap();
        let temporary = scratch.path();
        assert!(existing_private_folder(temporary).is_err());
        assert_eq!(fs::read_dir(temporary).unwrap().count(), 0, "looking makes nothing");
        let folder = private_folder(temporary).unwrap();
        assert_eq!(existing_private_folder(temporary).unwrap(), folder);
        assert_eq!(folder.metadata().unwrap().mode() & 0o777, 0o700);
        assert_eq!(private_folder(temporary).unwrap(), folder);
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o750)).unwrap();
        assert!(private_folder(temporary).is_err());
        fs::remove_dir(&folder).unwrap();
        // Somewhere else's folder, behind a link of that name.
        std::os::unix::fs::symlink("/", &folder).unwrap();
        assert!(private_folder(temporary).is_err());
    }

    #[test]
    fn sockets_are_found_only_in_private_folders_of_their_users() {
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path();
        let user = rustix::process::geteuid().as_raw();
        let make = |name: String, mode| {
            let path = folder.join(name);
            fs::create_dir_all(path.join("eventstream")).unwrap();
            fs::write(path.join("eventstream/control.sock"), "").unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path.join("eventstream/control.sock")
        };
        let found = make(format!("runtime-{user}"), 0o700);
        make(format!("runtime-{}", user + 1), 0o700); // of another user than its name says
        make("runtime-x".to_owned(), 0o700);
        make(format!("{user}"), 0o755);
        let places = [(folder, "runtime-"), (folder, ""), (Path::new("/nonexistent"), "")];
        assert_eq!(sockets_below(&places), [found]);
    }
}
