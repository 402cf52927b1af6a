//! The files that the engine opens while it runs: whether it can without rights beyond those of its user.

use std::fmt;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use eventstream::config::{Config, Tls};
use rustix::fs::{Access, access};
use rustix::thread::CapabilitySet;

use super::keep;

/// A file system's own folder, and not the engine's, at the top of a disk that is the data directory.
const NOT_OURS: &str = "lost+found";

/// A file or folder, and what names it.
pub struct Named {
    key: &'static str,
    path: PathBuf,
    access: Access,
}

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let may = if self.access.contains(Access::WRITE_OK) { "write" } else { "read" };
        write!(f, "{may} {} ({})", self.path.display(), self.key)
    }
}

/// Those that a run opens, also much later: for a reload, for the next segment of the log, and at its end.
pub fn of_run(config: &Config, config_file: Option<&Path>, report: Option<&Path>) -> Vec<Named> {
    let read = |key, path: Option<&Path>| path.map(|path| Named { key, path: path.into(), access: Access::READ_OK });
    let tls = |tls: &Tls, keys: [&'static str; 3]| {
        let paths = [&tls.cert_file, &tls.key_file, &tls.client_ca_file];
        keys.into_iter().zip(paths).filter_map(|(key, path)| read(key, path.as_deref())).collect::<Vec<_>>()
    };
    let mut named: Vec<Named> = read("--config", config_file).into_iter().collect();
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
    named.extend(report.map(|path| to_write("--report", path)));
    // The socket is made there, and removed at the end.
    let folder = config.control.socket.as_deref().and_then(Path::parent);
    named.extend(folder.map(|folder| to_write("control.socket", folder)));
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

/// A file or folder to write, or the folder in which it is to be made.
fn to_write(key: &'static str, path: &Path) -> Named {
    let is_missing = |path: &Path| fs::metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let found =
        path.ancestors().find(|path| !path.as_os_str().is_empty() && !is_missing(path)).unwrap_or(Path::new("."));
    let access = if found.is_dir() { Access::WRITE_OK | Access::EXEC_OK } else { Access::WRITE_OK };
    Named { key, path: found.into(), access }
}

fn contents(folder: &Path, named: &mut Vec<Named>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten().filter(|entry| entry.file_name() != NOT_OURS) {
        let path = entry.path();
        named.push(to_write("storage.directory", &path));
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            contents(&path, named);
        }
    }
}

/// Those that the process cannot use without its capabilities. Root also needs them for what is not its own: it gives new files to the owner
/// of their folder.
pub fn beyond_rights(named: Vec<Named>) -> Vec<Named> {
    let is_root = rustix::process::geteuid().is_root();
    let is_beyond = move |named: &Named| {
        let is_others = || fs::metadata(&named.path).is_ok_and(|metadata| metadata.uid() != 0);
        let is_written = named.access.contains(Access::WRITE_OK);
        access(&named.path, named.access).is_err() || is_root && is_written && is_others()
    };
    let look = move || {
        // Where this fails, the process has no rights to give up.
        let _ = keep(CapabilitySet::empty());
        named.into_iter().filter(is_beyond).collect()
    };
    // On a thread of its own, which cannot get them back.
    std::thread::spawn(look).join().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_does_not_exist_yet_is_made_in_the_nearest_folder() {
        let folder = std::env::temp_dir();
        let named = to_write("storage.directory", &folder.join("not/there"));
        assert_eq!((named.path.as_path(), named.access), (&*folder, Access::WRITE_OK | Access::EXEC_OK));
        assert_eq!(to_write("--report", Path::new("not-there.json")).path, Path::new("."));
    }

    #[test]
    fn a_file_without_rights_for_its_user_is_beyond_them() {
        use std::os::unix::fs::PermissionsExt as _;
        let scratch = tempfile::tempdir().unwrap();
        let folder = scratch.path();
        let [open, closed] = ["open", "closed"].map(|name| folder.join(name));
        fs::write(&open, "").unwrap();
        fs::write(&closed, "").unwrap();
        fs::set_permissions(&closed, fs::Permissions::from_mode(0o000)).unwrap();
        let named = |path: &Path| Named { key: "tls.key_file", path: path.into(), access: Access::READ_OK };
        let found = beyond_rights(vec![named(&open), named(&closed)]);
        let said: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(said, [format!("read {} (tls.key_file)", closed.display())]);
    }
}
