//! The files of a package as they will be installed, below a folder.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use eventstream_support::process::{capture, tool};
use eventstream_support::{Error, Result};

/// It goes with this value.
pub struct Tree(PathBuf);

fn done<T>(path: &Path, result: std::io::Result<T>) -> Result<T> {
    result.map_err(|error| Error::of_io(&path.display().to_string(), &error))
}

impl Tree {
    /// An empty one, in place of what an earlier run has left.
    pub fn new(root: PathBuf) -> Result<Self> {
        let _ = fs::remove_dir_all(&root);
        let tree = Self(root);
        tree.folder("").map(|_| tree)
    }

    /// Leaves the folder where it is.
    pub fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.0)
    }

    pub fn root(&self) -> &Path {
        &self.0
    }

    /// Makes the folders of a path. Others may look into them, whatever the umask.
    pub fn folder(&self, path: &str) -> Result<PathBuf> {
        let folder = self.0.join(path);
        done(&folder, fs::create_dir_all(&folder))?;
        for made in folder.ancestors().take_while(|made| made.starts_with(&self.0)) {
            done(made, fs::set_permissions(made, fs::Permissions::from_mode(0o755)))?;
        }
        Ok(folder)
    }

    pub fn file(&self, path: &str, content: &[u8]) -> Result<PathBuf> {
        self.write(path, content, 0o644)
    }

    pub fn copy(&self, path: &str, from: &Path) -> Result<PathBuf> {
        self.file(path, &done(from, fs::read(from))?)
    }

    /// A copy that can be executed.
    pub fn program(&self, path: &str, from: &Path) -> Result<PathBuf> {
        self.write(path, &done(from, fs::read(from))?, 0o755)
    }

    /// A copy that can be executed, with another text for a placeholder.
    pub fn script(&self, path: &str, from: &Path, (placeholder, text): (&str, &str)) -> Result<PathBuf> {
        self.write(path, done(from, fs::read_to_string(from))?.replace(placeholder, text).as_bytes(), 0o755)
    }

    fn write(&self, path: &str, content: &[u8], mode: u32) -> Result<PathBuf> {
        self.folder(path.rsplit_once('/').map_or("", |(folder, _)| folder))?;
        let file = self.0.join(path);
        done(&file, fs::write(&file, content))?;
        done(&file, fs::set_permissions(&file, fs::Permissions::from_mode(mode)))?;
        Ok(file)
    }

    pub fn kibibytes(&self) -> Result<u64> {
        let said = capture(tool("du").args(["--apparent-size", "--summarize", "--block-size=1024"]).arg(&self.0))?;
        let size = said.split_whitespace().next().and_then(|size| size.parse().ok());
        size.ok_or_else(|| Error::failed(format!("du says no size: {said}")))
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        // One that is kept has no path any more.
        let _ = fs::remove_dir_all(&self.0);
    }
}
