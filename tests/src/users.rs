//! A file of users, written by the command that operators have for it.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use eventstream_support::process;
use tempfile::TempDir;

/// In a folder of its own. Dropped, it goes.
pub struct Users {
    folder: TempDir,
}

impl Default for Users {
    fn default() -> Self {
        Self::new()
    }
}

impl Users {
    /// Nobody yet.
    pub fn new() -> Self {
        let folder = TempDir::new().expect("a temporary directory");
        fs::write(folder.path().join("users.yaml"), "users: []\n").expect("the folder is ours");
        Self { folder }
    }

    pub fn file(&self) -> PathBuf {
        self.folder.path().join("users.yaml")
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
