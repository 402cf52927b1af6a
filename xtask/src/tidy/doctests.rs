//! Rejects examples that nothing compiles. A crate without examples sets `doctest = false`, which saves a run of rustdoc.

use std::path::Path;

use serde_json::Value;

/// Returns the source directories of the libraries that have no doctests, relative to `root`.
pub fn untested_directories<'m>(metadata: &'m Value, root: &Path) -> Vec<&'m Path> {
    let items = |value: &'m Value, key: &str| value[key].as_array().into_iter().flatten();
    items(metadata, "packages")
        .flat_map(|package| items(package, "targets"))
        .filter(|target| target["kind"][0] == "lib" && target["doctest"] == false)
        .filter_map(|target| Path::new(target["src_path"].as_str()?).parent()?.strip_prefix(root).ok())
        .collect()
}

/// Reports each block of Rust code in the doc comments of a file whose crate has no doctests.
pub fn check(name: &str, text: &str) -> Vec<String> {
    let fences = text.lines().enumerate().filter_map(|(index, line)| {
        let comment = ["///", "//!"].iter().find_map(|mark| line.trim_start().strip_prefix(mark))?;
        Some((index + 1, comment.trim_start().strip_prefix("```")?))
    });
    let examples = fences.step_by(2).filter(|(_, language)| !["text", "sh", "yaml", "json"].contains(language));
    examples
        .map(|(line, _)| format!("{name}:{line}: remove `doctest = false` from this crate, to test this example"))
        .collect()
}

#[cfg(test)]
mod tests {
    use eventstream_support::process::{metadata, workspace_root};

    use super::*;

    #[test]
    fn only_rust_examples_in_crates_without_doctests_are_reported() {
        let text = "//! ```text\n//! a\n//! ```\n    /// ```\n    /// a();\n    /// ```\n/// ```no_run\n/// ```";
        let lines = check("a.rs", text).into_iter().map(|violation| violation[..6].to_owned());
        assert_eq!(Vec::from_iter(lines), ["a.rs:4", "a.rs:7"]);
        let untested = untested_directories(metadata().unwrap(), &workspace_root());
        assert!(untested.contains(&Path::new("packaging/src")) && !untested.contains(&Path::new("engine/src")));
    }
}
