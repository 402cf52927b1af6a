//! The guest's root file system: an archive that the kernel unpacks into memory (cpio, "newc").

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;

use eventstream_support::{Error, Result};

use super::kernel::libraries;

const FOLDER: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;

/// An archive under construction.
#[derive(Default)]
pub struct Image {
    bytes: Vec<u8>,
    count: u32,
    paths: BTreeSet<String>,
}

impl Image {
    /// Adds a file, and the folders it is in.
    pub fn add(&mut self, path: &str, content: &[u8]) {
        let path = path.trim_start_matches('/');
        if !self.paths.insert(path.to_owned()) {
            return;
        }
        for (at, _) in path.match_indices('/') {
            self.folder(&path[..at]);
        }
        self.entry(path, PROGRAM, content);
    }

    pub fn folder(&mut self, path: &str) {
        if self.paths.insert(path.to_owned()) {
            self.entry(path, FOLDER, &[]);
        }
    }

    /// Adds a program of the host under another path, and the libraries it is linked with under their own.
    pub fn add_program(&mut self, path: &str, program: &Path) -> Result<()> {
        let read = |file: &Path| fs::read(file).map_err(|error| Error::of_io(&file.display().to_string(), &error));
        self.add(path, &read(program)?);
        for library in libraries(program) {
            self.add(&library.to_string_lossy(), &read(&library)?);
        }
        Ok(())
    }

    /// A header of 13 numbers in hexadecimal, the name, and the content, each padded to four bytes.
    fn entry(&mut self, name: &str, mode: u32, content: &[u8]) {
        self.count += 1;
        let fields = [self.count, mode, 0, 0, 1, 0, content.len() as u32, 0, 0, 0, 0, name.len() as u32 + 1, 0];
        self.bytes.extend(b"070701");
        for field in fields {
            // Writing to memory does not fail.
            let _ = write!(self.bytes, "{field:08X}");
        }
        self.bytes.extend(name.as_bytes());
        self.bytes.push(0);
        self.pad();
        self.bytes.extend(content);
        self.pad();
    }

    fn pad(&mut self) {
        self.bytes.resize(self.bytes.len().next_multiple_of(4), 0);
    }

    /// The whole archive.
    pub fn finish(mut self) -> Vec<u8> {
        self.entry("TRAILER!!!", 0, &[]);
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_come_once_and_before_their_files() {
        let mut image = Image::default();
        image.add("/bin/sh", b"#!");
        image.add("bin/cat", b"12345");
        image.add("bin/cat", b"again");
        let bytes = image.finish();
        assert!(bytes.len().is_multiple_of(4));
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let at = |what: &str| text.find(what).unwrap_or_else(|| panic!("{what} in {text}"));
        assert!(at("bin\0") < at("bin/sh\0") && at("bin/sh\0") < at("bin/cat\0") && at("12345") < at("TRAILER!!!"));
        assert!(!text.contains("again"));
        assert_eq!(text.matches("070701").count(), 4);
    }
}
