//! Installs a recipe from `configs/recipes` in a directory of its own, where it runs without touching the host's files.

use std::fs;
use std::path::{Path, PathBuf};

use crate::process::workspace_root;
use crate::{Error, Result};

pub const ENGINE_FILE: &str = "eventstream.yaml";
/// The bridges for a gateway that is started separately.
pub const GATEWAY_FILE: &str = "eventstream-gateway.yaml";
/// The paths that the services own. An installed recipe has them below its root.
const MOVED_PATHS: [&str; 3] = ["/etc/eventstream", "/var/lib/eventstream", "/var/log/"];

/// Returns the directory that holds all recipes.
pub fn directory() -> PathBuf {
    workspace_root().join("configs/recipes")
}

/// Returns the names of all recipes, in alphabetical order.
pub fn names() -> Vec<String> {
    let entries = fs::read_dir(directory()).into_iter().flatten().flatten();
    let mut names: Vec<_> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

/// A copy of a recipe's files in `ROOT/etc/eventstream`.
#[derive(Debug)]
pub struct Installed {
    root: PathBuf,
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> Error {
    move |error| Error::of_io(&path.display().to_string(), &error)
}

impl Installed {
    /// Copies the recipe in `source`. Data that an earlier run left in `root` is kept.
    pub fn new(source: &Path, root: &Path) -> Result<Self> {
        let installed = Self { root: root.to_owned() };
        for path in ["/etc/eventstream", "/var/log"].map(|path| installed.path(path)) {
            fs::create_dir_all(&path).map_err(failed(&path))?;
        }
        let _ = fs::remove_file(installed.file(GATEWAY_FILE));
        for entry in fs::read_dir(source).map_err(failed(source))? {
            let from = entry.map_err(failed(source))?.path();
            let mut content = fs::read(&from).map_err(failed(&from))?;
            let is_configuration = from.extension().is_none_or(|extension| extension != "csv");
            if is_configuration && let Ok(text) = str::from_utf8(&content) {
                let moved = |text: String, path: &&str| text.replace(path, &format!("{}{path}", root.display()));
                content = MOVED_PATHS.iter().fold(text.to_owned(), moved).into_bytes();
            }
            let to = installed.file("").join(from.file_name().unwrap_or_default());
            fs::write(&to, content).map_err(failed(&to))?;
        }
        // Benchmarks start the gateway themselves, to measure it. A recipe's bridges are its last section.
        let (text, to) = (fs::read_to_string(installed.file(ENGINE_FILE)), installed.file(GATEWAY_FILE));
        if let Some((_, bridges)) = text.unwrap_or_default().split_once("\nbridges:").filter(|_| !to.exists()) {
            fs::write(&to, format!("engine: {{address: 127.0.0.1:8081}}\nbridges:{bridges}")).map_err(failed(&to))?;
        }
        Ok(installed)
    }

    /// Returns where one of the services' absolute paths is in this copy.
    pub fn path(&self, absolute: &str) -> PathBuf {
        self.root.join(absolute.trim_start_matches('/'))
    }

    /// Returns the path of one of the recipe's files.
    pub fn file(&self, name: &str) -> PathBuf {
        self.path("/etc/eventstream").join(name)
    }

    /// Returns the certificate and the key that the engine's configuration names, if it uses TLS.
    pub fn certificate_and_key(&self) -> Option<[PathBuf; 2]> {
        let text = fs::read_to_string(self.file(ENGINE_FILE)).ok()?;
        let value = |key: &str| {
            let value = text.split_once(key)?.1.split([',', '}', '#', '\n']).next()?;
            Some(PathBuf::from(value.trim_matches([' ', '\'', '"'])))
        };
        Some([value("cert_file:")?, value("key_file:")?])
    }
}
