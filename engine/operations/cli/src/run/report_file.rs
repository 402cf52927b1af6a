//! Writes the final report to a file. The path is checked at startup, because a run can last for weeks.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use eventstream_metrics::Report;
use eventstream_text::file_mode::file_options;
use rustix::fs::{Access, access};

/// Checks that the report file is writable, without modifying it.
pub fn check(path: &Path) -> Result<(), String> {
    let tried = match path.metadata() {
        // Create the file as a test, then remove it.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            File::create_new(path).and_then(|_| std::fs::remove_file(path))
        }
        Err(error) => Err(error),
        Ok(found) if found.is_dir() => Err(io::Error::from(ErrorKind::IsADirectory)),
        Ok(found) if found.is_file() => OpenOptions::new().write(true).open(path).map(drop),
        // Opening a FIFO would block until it has a reader.
        Ok(_) => access(path, Access::WRITE_OK).map_err(io::Error::from),
    };
    tried.map_err(|error| format!("cannot write the --report file {}: {error}", path.display()))
}

pub fn save(report: &Report, path: Option<&Path>) -> Result<(), String> {
    let Some(path) = path else { return Ok(()) };
    let text = serde_json::to_string_pretty(report).map_err(|error| error.to_string())?;
    // The report names topics and senders.
    let file = file_options().create(true).truncate(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}
