//! Rules that no compiler knows. For the source: no dependency cycles, where unsafe code is allowed, how long a file may be, and what the
//! project never mentions. For the manual: every configuration key is explained, and commands, links and keys exist.

mod configuration;
mod documentation;
mod layering;
mod source;

pub(crate) use source::code;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use eventstream_support::process::{metadata, workspace_root};
use eventstream_support::{Error, Result};

/// Folders that are built or fetched.
const NOT_OURS: &[&str] = &["target", ".git", "corpus", "artifacts", "node_modules"];
/// Endings of what is read as text. Cargo.lock is not among them: it names the registry, and is generated.
const TEXT: &[&str] = &["rs", "md", "toml", "yaml", "yml", "sh", "py", "proto", "txt"];

const DEFAULT_CONFIGURATION: &str = "configs/default.yaml";

/// `cargo xtask tidy`. `xtask` is this program's command line, against which the manual's commands are checked.
pub fn run(xtask: &clap::Command) -> Result<()> {
    let root = workspace_root();
    let complaints = check(&root, xtask)?;
    for complaint in &complaints {
        println!("tidy: {complaint}");
    }
    match complaints.len() {
        0 => Ok(()),
        count => Err(Error::failed(format!("tidy: {count} complaint(s)"))),
    }
}

/// Everything that is not as it should be, as `path:line: what`.
fn check(root: &Path, xtask: &clap::Command) -> Result<Vec<String>> {
    let files = files(root);
    let mut complaints = layering::check(metadata()?, root, &files);
    complaints.extend(crate::ebpf::check_sources(root).err());
    let mut pages = BTreeMap::new();
    for path in files {
        let Ok(text) = fs::read_to_string(root.join(&path)) else {
            continue;
        };
        let name = path.to_string_lossy().replace('\\', "/");
        complaints.extend(source::mentions(&name, &text));
        if name.ends_with(".rs") {
            complaints.extend(source::length(&name, &text));
            complaints.extend(source::unsafe_code(&name, &text));
        }
        if name.ends_with(".md") {
            pages.insert(name, text);
        }
    }
    match fs::read_to_string(root.join(DEFAULT_CONFIGURATION)) {
        Ok(text) => {
            complaints.extend(configuration::undocumented(DEFAULT_CONFIGURATION, &text));
            complaints.extend(documentation::check(&pages, &text, root, xtask));
        }
        Err(error) => complaints.push(format!("{DEFAULT_CONFIGURATION}: {error}")),
    }
    Ok(complaints)
}

/// Every text file of the project, relative to its root, in order.
pub fn files(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![root.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            if NOT_OURS.iter().any(|folder| name == *folder) {
                continue;
            }
            let kind = entry.file_type();
            if kind.as_ref().is_ok_and(|kind| kind.is_dir()) {
                folders.push(path);
            } else if kind.is_ok_and(|kind| kind.is_file()) && is_text(&path) {
                found.extend(path.strip_prefix(root).map(Path::to_path_buf));
            }
        }
    }
    found.sort();
    found
}

fn is_text(path: &Path) -> bool {
    let ending = path.extension().and_then(|ending| ending.to_str());
    ending.map_or_else(|| path.ends_with(".ci/run"), |ending| TEXT.contains(&ending))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_texts_of_the_project_are_read() {
        assert!(is_text(Path::new("a/b.rs")) && is_text(Path::new(".ci/run")));
        assert!(!is_text(Path::new("Cargo.lock")) && !is_text(Path::new("steer.o")) && !is_text(Path::new("LICENSE")));
        let files = files(&workspace_root());
        assert!(files.contains(&PathBuf::from("xtask/src/tidy/mod.rs")));
        assert!(!files.iter().any(|path| path.starts_with("target")));
    }
}
