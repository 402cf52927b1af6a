//! Lists the files that the engine opens at runtime, and checks that it can access them without capabilities.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use eventstream_config::{Config, Tls};
use rustix::fs::{Access, access};
use rustix::thread::CapabilitySet;

use super::keep;

/// A directory that belongs to the file system, not the engine. It appears when the data directory is a mount point.
const LOST_AND_FOUND: &str = "lost+found";

/// A file or directory, with the configuration key or flag that refers to it.
pub(crate) struct RequiredPath {
    key: &'static str,
    path: PathBuf,
    access: Access,
}

impl RequiredPath {
    /// Returns whether only one part of the engine reads the file, and reports it if it cannot.
    pub fn is_for_a_part(&self) -> bool {
        self.access == Access::READ_OK && self.key != "--config"
    }
}

impl fmt::Display for RequiredPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let may = if self.access.contains(Access::WRITE_OK) { "write" } else { "read" };
        write!(f, "{may} {} ({})", self.path.display(), self.key)
    }
}

/// Returns every path that the engine may open while running, including for reloads, new log segments and shutdown.
pub(crate) fn of_run(config: &Config, config_file: Option<&Path>, report: Option<&Path>) -> Vec<RequiredPath> {
    let read =
        |key, path: Option<&Path>| path.map(|path| RequiredPath { key, path: path.into(), access: Access::READ_OK });
    let tls = |tls: &Tls, keys: [&'static str; 3]| {
        let paths = [&tls.cert_file, &tls.key_file, &tls.client_ca_file];
        keys.into_iter().zip(paths).filter_map(|(key, path)| read(key, path.as_deref())).collect::<Vec<_>>()
    };
    let mut named: Vec<RequiredPath> = read("--config", config_file).into_iter().collect();
    named.extend(tls(&config.tls, ["tls.cert_file", "tls.key_file", "tls.client_ca_file"]));
    if config.admin.enabled {
        named.extend(tls(&config.admin.tls, ["admin.tls.cert_file", "admin.tls.key_file", "admin.tls.client_ca_file"]));
    }
    for input in config.inputs.iter().filter_map(|input| input.stream.tls.as_ref()) {
        named.extend(tls(input, ["inputs: tls.cert_file", "inputs: tls.key_file", "inputs: tls.client_ca_file"]));
    }
    if config.cluster.is_on() {
        named.extend(read("cluster.tls.cert_file", config.cluster.tls.cert_file.as_deref()));
        named.extend(read("cluster.tls.key_file", config.cluster.tls.key_file.as_deref()));
        named.extend(read("cluster.tls.ca_file", config.cluster.tls.ca_file.as_deref()));
    }
    named.extend(read("access.users_file", config.access.users_file.as_deref()));
    // A missing table is reported when it is loaded.
    let tables = config.lookups().map(|lookup| lookup.path().filter(|path| !matches!(path.try_exists(), Ok(false))));
    named.extend(tables.filter_map(|path| read("inputs: lookup", path)));
    named.extend(report.map(|path| to_write("--report", path)));
    // The socket is created in this directory, and removed at shutdown.
    let dir = config.control.socket.as_deref().and_then(Path::parent);
    named.extend(dir.map(|dir| to_write("control.socket", dir)));
    // A run that resumes after a failed takeover creates the files again.
    named.extend(config.broadcast.iter().filter_map(|buffer| Some(to_write("broadcast", buffer.path().parent()?))));
    if let Some(directory) = &config.storage.directory {
        let top = to_write("storage.directory", directory);
        let has_contents = top.path == *directory;
        named.push(top);
        if has_contents {
            contents(directory, &mut named);
        }
    }
    named
}

/// Returns the write access needed for `path`, or for its nearest existing ancestor if it does not exist yet.
pub(crate) fn to_write(key: &'static str, path: &Path) -> RequiredPath {
    let is_missing = |path: &Path| fs::metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let found =
        path.ancestors().find(|path| !path.as_os_str().is_empty() && !is_missing(path)).unwrap_or(Path::new("."));
    let access = if found.is_dir() { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
    RequiredPath { key, path: found.into(), access }
}

fn contents(dir: &Path, named: &mut Vec<RequiredPath>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.file_name() != LOST_AND_FOUND) {
        let path = entry.path();
        named.push(to_write("storage.directory", &path));
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            contents(&path, named);
        }
    }
}

/// Returns the paths that the process could not access if it dropped its capabilities.
///
/// When running as root, this includes output paths owned by another user, because the engine changes the owner of each
/// new file to match its directory.
pub(crate) fn needing_capabilities(named: Vec<RequiredPath>) -> Result<Vec<RequiredPath>, String> {
    let is_root = rustix::process::geteuid().is_root();
    let is_beyond = move |named: &RequiredPath| {
        let is_others = || fs::metadata(&named.path).is_ok_and(|metadata| metadata.uid() != 0);
        let is_written = named.access.contains(Access::WRITE_OK);
        match access(&named.path, named.access) {
            // During a takeover, the running engine may have deleted the file since it was listed.
            Err(rustix::io::Errno::NOENT) if is_written => false,
            result => result.is_err() || is_root && is_written && is_others(),
        }
    };
    let check = move || {
        // If this fails, the process has no capabilities to drop.
        let _ = keep(CapabilitySet::empty());
        named.into_iter().filter(is_beyond).collect()
    };
    // Use a separate thread, because dropping capabilities is irreversible.
    let thread = std::thread::Builder::new().spawn(check);
    let thread = thread.map_err(|error| format!("cannot start a thread to check the file permissions: {error}"))?;
    Ok(thread.join().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_path_needs_write_access_to_its_nearest_ancestor() {
        let dir = std::env::temp_dir();
        let named = to_write("storage.directory", &dir.join("not/there"));
        assert_eq!((named.path.as_path(), named.access), (&*dir, Access::WRITE_OK | Access::EXEC_OK));
        assert_eq!(to_write("--report", Path::new("not-there.json")).path, Path::new("."));
    }

    #[test]
    fn an_unreadable_file_needs_capabilities() {
        use std::os::unix::fs::PermissionsExt as _;
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path();
        let [open, closed] = ["open", "closed"].map(|name| dir.join(name));
        fs::write(&open, "").unwrap();
        fs::write(&closed, "").unwrap();
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o000)).unwrap();
        let named = |path: &Path| RequiredPath { key: "tls.key_file", path: path.into(), access: Access::READ_OK };
        let found = needing_capabilities(vec![named(&open), named(&closed)]).unwrap();
        let messages: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(messages, [format!("read {} (tls.key_file)", closed.display())]);
    }
}
