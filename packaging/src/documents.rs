//! A package's documentation: the copyright, the changelog, the manual and the examples.

use std::fs;
use std::path::Path;

use eventstream_support::process::{capture, tool, workspace_root};
use eventstream_support::{Error, Result};

use crate::tree::Tree;
use crate::{Contents, maintainer, time_of_commit};

/// Installs the documentation in `usr/share/doc/NAME`.
pub fn add(tree: &Tree, contents: &Contents) -> Result<()> {
    let (root, directory) = (workspace_root(), format!("usr/share/doc/{}", contents.product.name));
    add_copyright(tree, contents.product.name)?;
    compress(&tree.file(&format!("{directory}/changelog"), changelog(contents)?.as_bytes())?)?;
    for example in contents.product.examples {
        tree.copy(&format!("{directory}/examples/{example}"), &root.join("configs").join(example))?;
    }
    // The same layout as in the repository, and uncompressed, so that links between the pages work.
    for page in ["README.md", "CHANGELOG.md", "SECURITY.md"] {
        tree.copy(&format!("{directory}/{page}"), &root.join(page))?;
    }
    tree.copy_all(&format!("{directory}/docs"), &root.join("docs"))
}

/// Installs the project's license. The engine also contains the chart library of its web page.
pub fn add_copyright(tree: &Tree, product: &str) -> Result<()> {
    let read = |path| fs::read_to_string(workspace_root().join(path)).map_err(|error| Error::of_io(path, &error));
    let mut text = read("LICENSE")?;
    if product == "eventstream" {
        text += "\nThe web page includes uPlot, under this license:\n\n";
        text += &read("engine/operations/admin/src/page/uplot/LICENSE")?;
    }
    tree.file(&format!("usr/share/doc/{product}/copyright"), text.as_bytes()).map(drop)
}

/// Compresses a file in place with gzip. The name and timestamp are omitted to keep the output reproducible.
pub fn compress(file: &Path) -> Result<()> {
    capture(tool("gzip").args(["-9", "--no-name"]).arg(file)).map(drop)
}

/// Returns the changelog that Debian policy requires. It has a single entry, which refers to ours.
fn changelog(Contents { product, version, .. }: &Contents) -> Result<String> {
    let time = time_of_commit().map_or_else(|| "now".to_owned(), |seconds| format!("@{seconds}"));
    let date = capture(tool("date").args(["--utc", "--rfc-email", "--date", &time]))?;
    Ok(format!(
        "{} ({version}) unstable; urgency=medium\n\n  * CHANGELOG.md lists the changes.\n\n -- {}  {}\n",
        product.name,
        maintainer(),
        date.trim()
    ))
}
