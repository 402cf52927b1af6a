//! Project-specific lints. For source code, they check dependency cycles, the location of unsafe code, file length
//! and untested examples. For the manual, they check that commands, links, keys and the tests of guarantees are valid.

mod configuration;
mod doctests;
mod documentation;
mod evolution;
mod guarantees;
mod layering;
mod source;

pub(crate) use source::code;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use eventstream_support::process::{metadata, workspace_root};
use eventstream_support::{Error, Result};

/// Names of generated or downloaded directories, which are not checked.
const IGNORED_DIRECTORIES: &[&str] = &["target", ".git", "corpus", "artifacts", "node_modules"];
/// Extensions of the files to check.
const SOURCES: &[&str] = &["rs", "md", "py"];

const DEFAULT_CONFIGURATION: &str = "configs/default.yaml";

/// Runs `cargo xtask tidy`. The commands in the manual are validated against the `xtask` command-line definition.
pub fn run(xtask: &clap::Command) -> Result<()> {
    let root = workspace_root();
    let violations = check(&root, xtask)?;
    for violation in &violations {
        println!("tidy: {violation}");
    }
    match violations.len() {
        0 => Ok(()),
        count => Err(Error::failed(format!("tidy found {count} problem(s)"))),
    }
}

/// Returns all rule violations, formatted as `path:line: message`.
fn check(root: &Path, xtask: &clap::Command) -> Result<Vec<String>> {
    let files = files(root);
    let mut violations = layering::check(metadata()?, root, &files);
    violations.extend(crate::ebpf::check_sources(root).err());
    for (page, _) in eventstream_harness::pages::outdated(root)? {
        violations.push(format!("{page}: the figures differ from the stored results; run `cargo xtask bench pages`"));
    }
    let without_doctests = doctests::untested_directories(metadata()?, root);
    let (mut pages, mut tests) = (BTreeMap::new(), BTreeSet::new());
    for path in files {
        let Ok(text) = fs::read_to_string(root.join(&path)) else {
            continue;
        };
        let name = path.to_string_lossy().replace('\\', "/");
        if name.ends_with(".rs") {
            violations.extend(evolution::check(&name, &text));
            violations.extend(source::length(&name, &text));
            violations.extend(source::unsafe_code(&name, &text));
            if without_doctests.iter().any(|directory| path.starts_with(directory)) {
                violations.extend(doctests::check(&name, &text));
            }
            tests.extend(guarantees::test_names(&text));
        }
        if name.ends_with(".md") {
            pages.insert(name, text);
        }
    }
    violations.extend(guarantees::check(pages.get(guarantees::PAGE).map_or("", String::as_str), &tests));
    match fs::read_to_string(root.join(DEFAULT_CONFIGURATION)) {
        Ok(text) => violations.extend(documentation::check(&pages, &text, root, xtask)),
        Err(error) => violations.push(format!("{DEFAULT_CONFIGURATION}: {error}")),
    }
    Ok(violations)
}

/// Returns the sorted paths of all Rust, Markdown and Python files in the project, relative to `root`.
pub fn files(root: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut directories = vec![root.to_path_buf()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten() {
            let (path, name) = (entry.path(), entry.file_name());
            // The gateway has a module called `target`.
            if IGNORED_DIRECTORIES.iter().any(|directory| name == *directory) && !directory.ends_with("src") {
                continue;
            }
            let kind = entry.file_type();
            if kind.as_ref().is_ok_and(|kind| kind.is_dir()) {
                directories.push(path);
            } else if kind.is_ok_and(|kind| kind.is_file()) && is_source(&path) {
                found.extend(path.strip_prefix(root).map(Path::to_path_buf));
            }
        }
    }
    found.sort();
    found
}

fn is_source(path: &Path) -> bool {
    path.extension().is_some_and(|extension| SOURCES.iter().any(|source| extension == *source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sources_of_the_project_are_read() {
        assert!(is_source(Path::new("a/b.rs")) && is_source(Path::new("README.md")));
        assert!(
            !is_source(Path::new("Cargo.lock")) && !is_source(Path::new("steer.o")) && !is_source(Path::new("LICENSE"))
        );
        let files = files(&workspace_root());
        assert!(files.contains(&PathBuf::from("xtask/src/tidy/mod.rs")));
        assert!(!files.iter().any(|path| path.starts_with("target")));
    }
}
