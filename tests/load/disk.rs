//! An ext4 file system on a loop device, which a test can freeze or throttle without affecting the host's disks.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use eventstream_support::process::{Process, capture, own_group, tool};
use tempfile::TempDir;

/// Size of the image. It is sparse and mounted with `discard`, so the host stores only the files that exist.
const IMAGE_BYTES: u64 = 10 << 30;

/// A mounted file system, which is removed on drop.
pub struct Disk {
    root: TempDir,
}

/// Keeps a [`Disk`] frozen until it is dropped.
pub struct Frozen(Process);

impl Disk {
    /// Creates and mounts the file system. Fails without loop devices or the privilege to mount.
    pub fn create() -> Result<Self, String> {
        let root = TempDir::new().unwrap();
        let (image, mount) = (root.path().join("image"), root.path().join("mount"));
        File::create(&image).unwrap().set_len(IMAGE_BYTES).unwrap();
        fs::create_dir(&mount).unwrap();
        capture(tool("mkfs.ext4").args(["-q", "-T", "largefile", "-E", "lazy_journal_init=1"]).arg(&image))
            .and_then(|_| capture(tool("mount").args(["-o", "loop,discard,noinit_itable"]).arg(&image).arg(&mount)))
            .map_err(|error| error.to_string())?;
        Ok(Self { root })
    }

    fn mount_point(&self) -> PathBuf {
        self.root.path().join("mount")
    }

    pub fn data_directory(&self) -> PathBuf {
        self.mount_point().join("data")
    }

    /// Returns a path for the control socket, which is not on this disk.
    pub fn control_socket(&self) -> PathBuf {
        self.root.path().join("control.sock")
    }

    /// Returns the `storage` section of a configuration that uses this disk.
    /// `STORAGE_THREADS` sets the size of the pools.
    pub fn storage(&self) -> String {
        let threads: u64 = eventstream_tests::chosen("STORAGE_THREADS", 0);
        format!("storage: {{directory: {}, threads: {threads}}}\n", self.data_directory().display())
    }

    /// Returns the loop device's number, as `major:minor`.
    pub fn device(&self) -> String {
        let device = fs::metadata(self.mount_point()).unwrap().dev();
        format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device))
    }

    /// Blocks all writes.
    ///
    /// A process that waits for a frozen file system cannot be killed. A child process therefore thaws it when its
    /// input closes or after 90 s, which also works if the test hangs or is killed.
    pub fn freeze(&self) -> Frozen {
        const SCRIPT: &str =
            r#""$1" --freeze "$2" || exit; trap '' PIPE; echo READY; timeout 90 cat; "$1" --unfreeze "$2""#;
        let mut command = tool("sh");
        command.args(["-c", SCRIPT, "sh"]).arg(tool("fsfreeze").get_program()).arg(self.mount_point());
        own_group(&mut command);
        let mut frozen = Frozen(Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())).unwrap());
        frozen.0.ready(Duration::MAX).expect("fsfreeze succeeds");
        frozen
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // This closes the child's input first. Killing the child would leave the disk frozen.
        self.0.wait();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Lazily, because a process may still have a file open.
        if let Err(error) = capture(tool("umount").arg("--lazy").arg(self.mount_point())) {
            eprintln!("{error}");
        }
    }
}
