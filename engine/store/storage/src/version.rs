//! Format versions of JSON state. A release refuses a version that is newer than its own. New fields need no new version,
//! because readers ignore unknown fields and have defaults for missing ones.

use std::io;

use serde::Deserialize;

/// Fails with [`io::ErrorKind::Unsupported`] if version `found` is newer than `supported`.
pub fn check(found: u64, supported: u64) -> io::Result<()> {
    if found <= supported {
        return Ok(());
    }
    let message = format!(
        "a newer release wrote it in format version {found}, but this release reads only up to version {supported}; \
         use the newer release"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}

/// Checks the field `version` of a JSON object, whatever its other fields are. Succeeds if there is no such field.
pub fn check_json(object: &[u8], supported: u64) -> io::Result<()> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u64,
    }
    serde_json::from_slice(object).map_or(Ok(()), |Versioned { version }| check(version, supported))
}
