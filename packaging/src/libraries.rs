//! Finds the shared libraries of a binary.

use std::path::Path;
use std::process::Command;

use eventstream_support::process::capture;
use eventstream_support::{Error, Result};

/// Returns the output of `ldd`, unless a library is missing.
pub(crate) fn list(program: &Path) -> Result<String> {
    let output = capture(Command::new("ldd").arg(program))?;
    if let Some(missing) = output.lines().find(|line| line.contains("not found")) {
        return Err(Error::failed(format!("{}: {}", program.display(), missing.trim())));
    }
    Ok(output)
}

/// Returns the directory of the C library in the output of `ldd`. The distribution's other libraries are there too.
pub(crate) fn system_directory(listing: &str) -> &str {
    listing.split_whitespace().find_map(|word| word.strip_suffix("/libc.so.6")).unwrap_or("/lib")
}

/// Returns each file in the output of `ldd`, with its path in an image. An image has no `ld.so.cache`, so a library from
/// elsewhere, such as that of a newer compiler, must be next to the C library. The loader keeps its path.
pub fn place(listing: &str) -> Vec<(&str, String)> {
    let directory = system_directory(listing);
    let mut files = Vec::new();
    for line in listing.lines().map(str::trim) {
        let name = line.split_once(" => ").map(|(name, _)| name).filter(|name| !name.starts_with('/'));
        for file in line.split_whitespace().filter(|word| word.starts_with('/')) {
            files.push((file, name.map_or_else(|| file.to_owned(), |name| format!("{directory}/{name}"))));
        }
    }
    files
}
