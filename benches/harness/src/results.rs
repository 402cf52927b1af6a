//! Generates the result pages of the manual, one per benchmark.

use std::fs;
use std::path::Path;

use eventstream_support::process::workspace_root;
use eventstream_support::{Error, Result};

use super::row::Row;
use super::setting::Setting;
use super::{RESULTS_DIRECTORY, table};

/// Replaces the page of `benchmark`.
pub fn write(benchmark: &str, setting: &Setting, rows: &[Row]) -> Result<()> {
    write_below(&workspace_root(), benchmark, &setting.to_string(), rows)
}

fn write_below(root: &Path, benchmark: &str, setting: &str, rows: &[Row]) -> Result<()> {
    let path = root.join(RESULTS_DIRECTORY).join(format!("{benchmark}.md"));
    let text = format!(
        "# Results of `cargo xtask bench {benchmark}`\n\n\
         Written by `cargo xtask bench {benchmark} --readme`; do not edit. \
         [Benchmarks](../benchmarks.md) explains the cases and columns.\n\n\
         Measured {setting}.\n\n{}",
        table::for_markdown(rows)
    );
    fs::write(&path, text).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::Better;

    #[test]
    fn the_committed_page_is_replaced_by_one_of_the_same_form() {
        let row = Row::of_rounds(("a", "throughput", "M/s"), &[30.0], "x", &[5.0], Better::More);
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path();
        fs::create_dir_all(root.join(RESULTS_DIRECTORY)).unwrap();
        write_below(root, "e2e", "today", &[row]).unwrap();
        let text = fs::read_to_string(root.join(RESULTS_DIRECTORY).join("e2e.md")).unwrap();
        let committed = fs::read_to_string(workspace_root().join(RESULTS_DIRECTORY).join("e2e.md")).unwrap();
        let head = |text: &str| text.split("Measured ").next().unwrap().to_owned();
        assert_eq!(head(&text), head(&committed));
        assert!(
            text.ends_with(
                "Measured today.\n\n| case | ours | x |\n|---|---|---|\n| a | 30.0 M/s | 5.00: **6.00 ×** |\n"
            ),
            "{text}"
        );
    }
}
