//! Opens and creates the files and directories of one batch.
//!
//! **Invariant**: below the fixed part of a path, no symbolic link is followed.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use nix::unistd::{Group, User};
use rustix::fs::{CWD, Mode, OFlags, mkdirat, openat};
use rustix::io::Errno;

use super::unsynced::Unsynced;
use crate::config::FileTarget;

/// The modes with which files and directories are created. The sticky bit marks them as lacking their configured owner
/// and mode, so that they get these even if the gateway is killed first.
const NEW_FILE: u32 = 0o1600;
const NEW_DIRECTORY: u32 = 0o1700;
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The properties of new files and directories.
#[derive(Clone, Copy)]
pub struct Permissions {
    mode: u32,
    directory_mode: u32,
    owner: Option<u32>,
    pub group: Option<u32>,
}

impl Permissions {
    pub fn of(config: &FileTarget) -> Result<Self, String> {
        let id = |key: &str, name: &Option<String>, look_up: fn(&str) -> Option<u32>| {
            let id = |name: &String| look_up(name).or_else(|| name.parse().ok());
            name.as_ref()
                .map(|name| id(name).ok_or(format!("file.{key}: `{name}` does not exist on this host")))
                .transpose()
        };
        Ok(Self {
            mode: config.mode,
            directory_mode: config.directory_mode,
            owner: id("owner", &config.owner, |name| Some(User::from_name(name).ok()??.uid.as_raw()))?,
            group: id("group", &config.group, |name| Some(Group::from_name(name).ok()??.gid.as_raw()))?,
        })
    }
}

pub struct Tree {
    permissions: Permissions,
    /// The directory of the last file, with its path.
    directory: Option<(String, Rc<File>)>,
    /// The same for the fixed part of that path.
    root: Option<(String, File)>,
    pub unsynced: Unsynced,
}

impl Tree {
    pub fn new(permissions: Permissions, unsynced: Unsynced) -> Self {
        Self { permissions, directory: None, root: None, unsynced }
    }

    /// Opens a regular file for appending, after creating it and its directories if necessary. Links are followed up to
    /// the slash with the number `root_depth`.
    pub fn open(&mut self, path: &str, root_depth: usize) -> io::Result<(File, Metadata)> {
        let (directory, name) = self.enter_parent(path, root_depth)?;
        // Without NONBLOCK, opening a device could hang.
        let flags =
            OFlags::RDWR | OFlags::APPEND | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = File::from(openat(&directory, name, flags, Mode::from_raw_mode(NEW_FILE)).map_err(explain)?);
        let mut metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        if metadata.mode() & 0o1777 == NEW_FILE {
            self.finish_creation(&file, self.permissions.mode, &directory, metadata.dev())?;
            metadata = file.metadata()?;
        }
        Ok((file, metadata))
    }

    /// Returns the directory and the name of a file.
    pub fn enter_parent<'p>(&mut self, path: &'p str, root_depth: usize) -> io::Result<(Rc<File>, &'p str)> {
        let (parent, name) = path.split_at(path.rfind('/').map_or(0, |slash| slash + 1));
        let entered = match self.directory.take().filter(|(last, _)| last == parent) {
            Some(last) => last,
            None => (parent.to_owned(), self.open_directory(parent, root_depth)?.into()),
        };
        Ok((self.directory.insert(entered).1.clone(), name))
    }

    fn open_directory(&mut self, path: &str, root_depth: usize) -> io::Result<File> {
        let (root, levels) = path.split_at(path.split_inclusive('/').take(root_depth).map(str::len).sum());
        let root = match self.root.take().filter(|(last, _)| last == root) {
            Some(last) => last,
            None => (root.to_owned(), self.create_directory(Path::new(root))?),
        };
        let mut directory = None;
        for level in levels.split('/').filter(|level| !level.is_empty()) {
            directory = Some(self.enter(directory.as_ref().unwrap_or(&root.1), Path::new(level))?);
        }
        directory.map_or_else(|| root.1.try_clone(), Ok).inspect(|_| self.root = Some(root))
    }

    /// Opens a directory that the operator has named, after creating it and its parents if necessary.
    pub fn create_directory(&mut self, path: &Path) -> io::Result<File> {
        let opened = openat(CWD, Path::new(".").join(path), DIRECTORY, Mode::empty()).map(File::from);
        let is_unfinished = match &opened {
            Ok(directory) => directory.metadata()?.mode() & 0o1777 == NEW_DIRECTORY,
            Err(error) => *error == Errno::NOENT,
        };
        match path.parent().zip(path.file_name()).filter(|_| is_unfinished) {
            Some((parent, name)) => {
                self.create_directory(parent).and_then(|parent| self.enter(&parent, Path::new(name)))
            }
            None => Ok(opened?),
        }
    }

    fn enter(&mut self, parent: &File, name: &Path) -> io::Result<File> {
        if name == Path::new("..") {
            return Err(ErrorKind::InvalidFilename.into());
        }
        let open = || openat(parent, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
        let opened = open().or_else(|error| match error {
            Errno::NOENT => match mkdirat(parent, name, Mode::from_raw_mode(NEW_DIRECTORY)) {
                Ok(()) | Err(Errno::EXIST) => open(),
                Err(error) => Err(error),
            },
            error => Err(error),
        });
        let directory = File::from(opened.map_err(explain)?);
        let metadata = directory.metadata()?;
        if metadata.mode() & 0o1777 == NEW_DIRECTORY {
            self.finish_creation(&directory, self.permissions.directory_mode, parent, metadata.dev())?;
        }
        Ok(directory)
    }

    fn finish_creation(&mut self, new: &File, mode: u32, parent: &File, device: u64) -> io::Result<()> {
        let Permissions { owner, group, .. } = self.permissions;
        if owner.or(group).is_some() {
            std::os::unix::fs::fchown(new, owner, group).map_err(|error| {
                let rule = "the gateway's user must be in the group, and only root can set another owner";
                io::Error::other(format!("cannot set the owner and group ({rule}): {error}"))
            })?;
        }
        new.set_permissions(std::fs::Permissions::from_mode(mode))?;
        self.unsynced.add(Arc::new(parent.try_clone()?), device);
        Ok(())
    }
}

fn explain(error: Errno) -> io::Error {
    match error {
        Errno::LOOP => io::Error::other("it is a symbolic link, which the gateway does not follow"),
        Errno::NOTDIR => io::Error::other("one of its directories is a file, or a symbolic link after a placeholder"),
        error => error.into(),
    }
}
