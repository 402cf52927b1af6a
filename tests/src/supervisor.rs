//! A fake service manager that listens on `NOTIFY_SOCKET`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Instant;

use tempfile::TempDir;

use crate::client::WAIT_TIMEOUT;

pub struct Supervisor {
    socket: UnixDatagram,
    path: PathBuf,
    /// The temporary directory that contains the socket. `None` if the caller chose the path.
    _directory: Option<TempDir>,
}

impl Supervisor {
    /// Binds the socket in a new temporary directory.
    pub fn new() -> Self {
        let directory = TempDir::new().unwrap();
        Self::bind(directory.path().join("notify"), Some(directory))
    }

    /// Binds the socket at `path`. Like systemd's socket, it is writable by all users.
    pub fn at(path: PathBuf) -> Self {
        let _ = fs::remove_file(&path);
        Self::bind(path, None)
    }

    fn bind(path: PathBuf, directory: Option<TempDir>) -> Self {
        let socket = UnixDatagram::bind(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777)).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Self { socket, path, _directory: directory }
    }

    /// Returns the path to pass in `NOTIFY_SOCKET`.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Waits for the next message.
    pub fn next(&self) -> String {
        let mut bytes = [0; 4096];
        // A signal, such as SIGCHLD from another test's child, interrupts a read that has a timeout.
        let count = loop {
            match self.socket.recv(&mut bytes) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                result => break result.expect("the engine sends a message"),
            }
        };
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    }

    /// Waits for a message that contains `text`.
    pub fn wait_for(&self, text: &str) -> String {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let message = self.next();
            if message.contains(text) {
                return message;
            }
            assert!(Instant::now() < deadline, "timed out waiting for {text}; last message: {message}");
        }
    }
}

impl Default for Supervisor {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
