//! Checks the files that packages must contain besides the binaries.

use std::fs;
use std::path::Path;

use eventstream_packaging::Product;
use eventstream_support::process::{capture, tool, workspace_root};

/// Checks that a package has the manual, and the changelog and the maintainer's address that Debian policy requires. lintian checks
/// more, but is too slow for every run.
pub fn assert_follows_policy(package: &Path, product: &Product) {
    let files = capture(tool("dpkg-deb").arg("--contents").arg(package)).unwrap();
    for page in ["changelog.gz", "README.md", "docs/configuration.md", "docs/results/e2e.md"] {
        assert!(files.contains(&format!("/usr/share/doc/{}/{page}\n", product.name)), "{page} is missing:\n{files}");
    }
    let maintainer = capture(tool("dpkg-deb").arg("--field").arg(package).arg("Maintainer")).unwrap();
    assert!(maintainer.contains('@') && maintainer.trim_end().ends_with('>'), "{maintainer}");
    let recommended = capture(tool("dpkg-deb").arg("--field").arg(package).arg("Recommends")).unwrap();
    assert_eq!(recommended.contains("openssl"), product.has_recipes, "{recommended}");
}

/// A wheel can only include files from its own project directory, so the Python client has its own copy of the license.
#[test]
fn the_python_client_has_the_projects_license() {
    let read = |path: &str| fs::read_to_string(workspace_root().join(path)).unwrap();
    assert_eq!(read("clients/python/LICENSE"), read("LICENSE"));
}
