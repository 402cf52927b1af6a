//! A file of users, written by the command that operators have for it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use eventstream_support::process;

/// In a folder of its own. Dropped, it goes.
pub struct Users {
    folder: PathBuf,
}

impl Default for Users {
    fn default() -> Self {
        Self::new()
    }
}

impl Users {
    /// Nobody yet.
    pub fn new() -> Self {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let folder = std::env::temp_dir().join(format!("esc-users-test-{}-{number}", std::process::id()));
        fs::create_dir_all(&folder).expect("a temporary folder");
        fs::write(folder.join("users.yaml"), "users: []\n").expect("the folder is ours");
        Self { folder }
    }

    pub fn file(&self) -> PathBuf {
        self.folder.join("users.yaml")
    }

    /// `eventstream user` with this file.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(crate::binaries::engine());
        command.arg("user").args(arguments).arg("--file").arg(self.file());
        command
    }

    /// Adds a user with the command's options; returns the token.
    pub fn add(&self, name: &str, options: &[&str]) -> String {
        self.run(&[&["add", name], options].concat()).trim_end().to_owned()
    }

    pub fn run(&self, arguments: &[&str]) -> String {
        process::capture(&mut self.command(arguments)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// The section of a configuration that names them, with what it says otherwise.
    pub fn section(&self, more: &str) -> String {
        format!("access: {{users_file: {}, {more}}}\n", self.file().display())
    }
}

impl Drop for Users {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}
