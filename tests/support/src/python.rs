//! Installs Python packages below the target directory. Nothing is installed on the host.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{capture, target_directory, tool};
use crate::{Error, Result};

/// A pinned package and its dependencies, installed in a dedicated directory.
#[derive(Clone, Debug)]
pub struct Package(PathBuf);

impl Package {
    /// Returns the package if an earlier call has installed it. `requirement` is `name==version`.
    pub fn find(requirement: &str) -> Result<Option<Self>> {
        let directory = directory(requirement)?;
        Ok(directory.exists().then_some(Self(directory)))
    }

    /// Returns the package, and downloads it first if necessary.
    pub fn install(requirement: &str) -> Result<Self> {
        let directory = directory(requirement)?;
        if !directory.exists() {
            // The rename keeps an interrupted installation from being used.
            let new = directory.with_added_extension(std::process::id().to_string());
            let install =
                ["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile", "--target"];
            capture(tool("python3").args(install).arg(&new).arg(requirement))?;
            // Another test may have installed it meanwhile.
            let discard = |error| if directory.exists() { std::fs::remove_dir_all(&new) } else { Err(error) };
            std::fs::rename(&new, &directory)
                .or_else(discard)
                .map_err(|error| Error::of_io(&directory.to_string_lossy(), &error))?;
        }
        Ok(Self(directory))
    }

    /// Returns the directory for `PYTHONPATH`.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns a `python3` command that can import the package.
    pub fn python(&self) -> Command {
        let mut command = tool("python3");
        command.env("PYTHONPATH", &self.0);
        command
    }
}

fn directory(requirement: &str) -> Result<PathBuf> {
    Ok(target_directory()?.join("python").join(requirement))
}
