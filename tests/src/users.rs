//! A users file, managed with the `eventstream user` command.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use eventstream_support::process;
use tempfile::TempDir;

/// A users file in a temporary directory, which is deleted on drop.
pub struct Users {
    dir: TempDir,
}

impl Default for Users {
    fn default() -> Self {
        Self::new()
    }
}

impl Users {
    /// Creates a file with no users.
    pub fn new() -> Self {
        let dir = TempDir::new().expect("a temporary directory");
        fs::write(dir.path().join("users.yaml"), "users: []\n").expect("the directory is writable");
        Self { dir }
    }

    pub fn file(&self) -> PathBuf {
        self.dir.path().join("users.yaml")
    }

    /// Returns an `eventstream user` command for this file.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(crate::binaries::engine());
        command.arg("user").args(arguments).arg("--file").arg(self.file());
        command
    }

    /// Adds a user with the given command-line options, and returns the user's token.
    pub fn add(&self, name: &str, options: &[&str]) -> String {
        self.run(&[&["add", name], options].concat()).trim_end().to_owned()
    }

    pub fn run(&self, arguments: &[&str]) -> String {
        process::capture(&mut self.command(arguments)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns an `access` configuration section for this file, with the extra keys in `more`.
    pub fn section(&self, more: &str) -> String {
        format!("access: {{users_file: {}, {more}}}\n", self.file().display())
    }
}
