//! A small disk that a test can fill.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use eventstream_support::process::capture;

/// A tmpfs that is unmounted when this is dropped.
pub struct Mounted(PathBuf);

impl Mounted {
    /// Mounts a file system of `bytes` at `path`. Fails without the privilege to mount.
    pub fn at(path: PathBuf, bytes: usize) -> Result<Self, String> {
        fs::create_dir_all(&path).expect("the directory is writable");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(&path);
        capture(&mut mount).map_err(|error| error.to_string())?;
        Ok(Self(path))
    }

    /// Writes a file that leaves `free_bytes` of space. Returns its path.
    pub fn fill(&self, free_bytes: u64) -> PathBuf {
        let path = self.0.join("ballast");
        let mut file = File::create(&path).expect("tmpfs needs no space for an empty file");
        std::io::copy(&mut std::io::repeat(1), &mut file).expect_err("the disk fills up");
        let bytes = file.metadata().expect("the file is open").len();
        file.set_len(bytes.saturating_sub(free_bytes)).expect("the file can shrink");
        path
    }

    /// Removes the file that [`Self::fill`] wrote.
    pub fn free(&self) {
        fs::remove_file(self.0.join("ballast")).expect("the disk was filled");
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Lazily, because a process may still have a file open.
        if let Err(error) = capture(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("{error}");
        }
    }
}
