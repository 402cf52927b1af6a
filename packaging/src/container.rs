//! `cargo xtask package --container`: a folder with all that an image needs: the engine, its libraries, and nothing else.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use eventstream_support::process::{capture, find_program, tool, workspace_root};
use eventstream_support::{Error, Result};

use super::product::{ENGINE, source};
use super::tree::Tree;

/// Where the host has the authorities that it trusts, and where the engine looks for them.
const AUTHORITIES: &str = "etc/ssl/certs/ca-certificates.crt";

/// Fills `out` for a program that is built. The image's `Containerfile` copies it as it is.
pub fn fill(program: &Path, out: PathBuf) -> Result<PathBuf> {
    if let Some(missing) = ["ldd", "strip"].into_iter().find(|name| find_program(name).is_none()) {
        return Err(Error::Prerequisites(format!(
            "{missing} is missing. On Debian or Ubuntu, run: apt install binutils"
        )));
    }
    let tree = Tree::new(out)?;
    let installed = tree.program("usr/bin/eventstream", program)?;
    capture(tool("strip").arg(&installed))?;
    for library in libraries(program)? {
        tree.program(library.trim_start_matches('/'), Path::new(&library))?;
        copy_license(&tree, &library)?;
    }
    tree.copy(&ENGINE.configuration(), &source("eventstream.yaml"))?;
    tree.copy("usr/share/doc/eventstream/copyright", &workspace_root().join("LICENSE"))?;
    let authorities = Path::new("/").join(AUTHORITIES);
    if authorities.exists() {
        tree.copy(AUTHORITIES, &authorities)?;
    }
    // Where a container gets file systems of its own.
    for folder in ["proc", "sys", "dev", "tmp", "run/eventstream", "var/lib/eventstream"] {
        tree.folder(folder)?;
    }
    Ok(tree.keep())
}

/// The program's libraries, with the loader, by the paths where the loader finds them.
fn libraries(program: &Path) -> Result<Vec<String>> {
    let said = capture(Command::new("ldd").arg(program))?;
    if let Some(missing) = said.lines().find(|line| line.contains("not found")) {
        return Err(Error::failed(format!("{}: {}", program.display(), missing.trim())));
    }
    let path = |line: &str| line.split_whitespace().find(|word| word.starts_with('/')).map(ToOwned::to_owned);
    Ok(said.lines().filter_map(path).collect())
}

/// That of the Debian package which a library is from.
fn copy_license(tree: &Tree, library: &str) -> Result<()> {
    // The package may name the file by its path before or after the merge of /lib and /usr/lib.
    let paths = [library.to_owned(), format!("/usr{library}")];
    let owner = paths.iter().find_map(|path| {
        let said = capture(tool("dpkg-query").args(["--search", path])).ok()?;
        said.split(':').next().map(ToOwned::to_owned)
    });
    let license = owner.map(|package| format!("usr/share/doc/{package}/copyright"));
    match license.filter(|license| fs::exists(Path::new("/").join(license)).unwrap_or(false)) {
        Some(license) => tree.copy(&license, &Path::new("/").join(&license)).map(drop),
        None => Ok(()),
    }
}
