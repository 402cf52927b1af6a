//! Lists the files that a configuration refers to, for `--check-config` and to detect their changes.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;

use super::{Snmp, TlsFiles};

/// A configuration key and its file.
pub type NamedFile<'a> = (&'static str, &'a Path);

/// A file's inode, size and time of change, or `None` if it is missing.
pub type FileVersion = Option<(u64, u64, i64, i64)>;

pub fn file_version(path: &Path) -> FileVersion {
    path.metadata().ok().map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

pub(super) fn configured<'a>(files: &[(&'static str, &'a Option<PathBuf>)]) -> Vec<NamedFile<'a>> {
    files.iter().filter_map(|&(key, path)| Some((key, path.as_deref()?))).collect()
}

impl Snmp {
    /// Returns the files with secrets, each once.
    pub fn files(&self) -> BTreeSet<NamedFile<'_>> {
        let mut files = BTreeSet::new();
        for router in &self.routers {
            files.extend(configured(&[("community_file", &router.community_file)]));
            files.extend(router.v3.iter().flat_map(|user| {
                configured(&[
                    ("auth_password_file", &user.auth_password_file),
                    ("privacy_password_file", &user.privacy_password_file),
                ])
            }));
        }
        files
    }
}

impl TlsFiles {
    pub fn files(&self) -> Vec<NamedFile<'_>> {
        configured(&[("ca_file", &self.ca_file), ("cert_file", &self.cert_file), ("key_file", &self.key_file)])
    }

    pub fn check_server_name(&self) -> Result<(), String> {
        match self.server_name.as_deref() {
            Some(name) if ServerName::try_from(name).is_err() => {
                Err(format!("server_name: `{name}` is neither a host name nor an IP address"))
            }
            _ => Ok(()),
        }
    }
}
