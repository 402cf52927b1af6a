//! Builds the guest's root file system as an initramfs (a cpio archive in "newc" format).

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;

use eventstream_packaging::libraries;
use eventstream_support::process::{capture, tool};
use eventstream_support::{Error, Result};

use super::cross::Cross;

const DIRECTORY: u32 = 0o040_755;
const PROGRAM: u32 = 0o100_755;

/// An archive under construction.
#[derive(Default)]
pub struct Image {
    bytes: Vec<u8>,
    count: u32,
    paths: BTreeSet<String>,
}

impl Image {
    /// Adds a file and its parent directories.
    pub fn add(&mut self, path: &str, content: &[u8]) {
        let path = path.trim_start_matches('/');
        if !self.paths.insert(path.to_owned()) {
            return;
        }
        for (at, _) in path.match_indices('/') {
            self.directory(&path[..at]);
        }
        self.entry(path, PROGRAM, content);
    }

    pub fn directory(&mut self, path: &str) {
        if self.paths.insert(path.to_owned()) {
            self.entry(path, DIRECTORY, &[]);
        }
    }

    pub fn copy(&mut self, path: &str, file: &Path) -> Result<()> {
        self.add(path, &fs::read(file).map_err(|error| Error::of_io(&file.display().to_string(), &error))?);
        Ok(())
    }

    /// Adds a binary at `path`, and its shared libraries. With `cross`, it is an arm64 binary.
    pub fn add_program(&mut self, path: &str, program: &Path, cross: Option<&Cross>) -> Result<()> {
        self.copy(path, program)?;
        let (mut ldd, root) = cross.map_or((tool("ldd"), Path::new("/")), |cross| (cross.ldd(), &cross.root));
        // This fails for a static binary.
        let listing = capture(ldd.arg(program)).unwrap_or_default();
        for (library, path) in libraries::place(&listing) {
            self.copy(&path, &root.join(library.trim_start_matches('/')))?;
        }
        Ok(())
    }

    /// Writes one entry: a header of 13 hexadecimal fields, the name and the content. The name and content are padded
    /// to four-byte boundaries.
    fn entry(&mut self, name: &str, mode: u32, content: &[u8]) {
        self.count += 1;
        let fields = [self.count, mode, 0, 0, 1, 0, content.len() as u32, 0, 0, 0, 0, name.len() as u32 + 1, 0];
        self.bytes.extend(b"070701");
        for field in fields {
            // Writing to a `Vec` cannot fail.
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

    /// Appends the trailer and returns the archive.
    pub fn finish(mut self) -> Vec<u8> {
        self.entry("TRAILER!!!", 0, &[]);
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_added_once_before_their_files() {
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
