//! Predicts whether a target can write its files, without creating any.

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::{User, geteuid};
use rustix::fs::{Access, access};

use super::file::is_pipe;
use crate::config::{Target, is_standard_stream};

/// systemd creates these for the service, so the checking user's permissions mean nothing there.
const SERVICE_DIRECTORIES: [&str; 2] = ["/var/log/eventstream-gateway", "/var/lib/eventstream-gateway"];

/// Returns a warning for each path that cannot be written by `user`, or without one, by this process.
pub fn unwritable_paths(target: &Target, user: Option<&str>) -> Vec<String> {
    let by_number = |name: &str| User::from_uid(name.parse::<u32>().ok()?.into()).ok()?;
    let user = user.and_then(|name| User::from_name(name).ok()?.or_else(|| by_number(name)));
    let (user, mut warnings) = (user.filter(|user| user.uid != geteuid()), Vec::new());
    let mut check = |key: &str, path: &Path, is_directory| {
        let warning = obstacle(path, is_directory, user.as_ref())
            .map(|obstacle| format!("{key}: cannot write {}, because {obstacle}", path.display()));
        warnings.extend(warning.filter(|warning| !warnings.contains(warning)));
    };
    match target {
        Target::File(file) => {
            for rule in file.all_rules().iter().filter(|rule| !rule.fixed_path().is_some_and(is_standard_stream)) {
                let path = rule.fixed_path().or(rule.root());
                path.iter().for_each(|path| check("file.path", Path::new(path), rule.fixed_path().is_none()));
            }
            file.state_directory.iter().for_each(|path| check("file.state_directory", path, true));
        }
        Target::Parquet(parquet) => parquet.directory.iter().for_each(|path| check("parquet.directory", path, true)),
        _ => {}
    }
    warnings
}

fn obstacle(path: &Path, is_directory: bool, user: Option<&User>) -> Option<String> {
    if !is_directory && path.is_symlink() {
        return Some("it is a symbolic link; use the path that it points to, or /dev/stdout".to_owned());
    }
    // A trailing slash would hide a file in the place of the directory.
    let (nearest, metadata) =
        path.components().as_path().ancestors().find_map(|path| Some((path, path.metadata().ok()?)))?;
    let (needs_directory, shown) = (is_directory || nearest != path, nearest.display());
    if needs_directory && !metadata.is_dir() {
        return Some(format!("{shown} is not a directory; choose another path"));
    }
    if !needs_directory && !metadata.is_file() && !path.to_str().is_some_and(is_pipe) {
        return Some("it is neither a file nor a pipe; choose another path".to_owned());
    }
    let needed = if needs_directory { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
    match (access(nearest, needed).map_err(|error| error.kind()), user) {
        _ if SERVICE_DIRECTORIES.iter().any(|directory| path.starts_with(directory)) => None,
        (Err(ErrorKind::ReadOnlyFilesystem), _) => {
            Some(format!("{shown} is read-only; choose another path, or add it to the service's ReadWritePaths"))
        }
        (Ok(()), None) => None,
        (_, Some(user)) if may_write(user, &metadata) => None,
        _ => {
            let user = user.map_or_else(|| geteuid().to_string(), |user| user.name.clone());
            Some(format!("the gateway has no permission for {shown}; choose a path that the user {user} can write"))
        }
    }
}

/// A service can be given any group, and an ACL shows in the group's bits, so those count for all users.
fn may_write(user: &User, metadata: &Metadata) -> bool {
    metadata.mode() & if metadata.uid() == user.uid.as_raw() { 0o200 } else { 0o022 } != 0
}
