//! Debian packages of the engine and the gateway, built with Debian's own tools.
//!
//! ```text
//! the binary ─► man pages, completions ──────┐
//! packaging/ ─► unit, configuration, scripts ┼─► tree ─► dpkg-deb ─► eventstream_VERSION_ARCHITECTURE.deb
//! dpkg-shlibdeps ─► library dependencies ────┘
//! ```
#![forbid(unsafe_code)]

pub mod container;
mod documents;
pub mod libraries;
mod product;
mod tree;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use eventstream_support::process::{capture, find_program, tool, workspace_root};
use eventstream_support::{Error, Result};

use product::source;
pub use product::{ENGINE, GATEWAY, Product};
use tree::Tree;

/// The inputs for building a package.
#[derive(Clone, Debug)]
pub struct Contents {
    pub product: &'static Product,
    pub program: PathBuf,
    pub version: String,
}

/// Builds a package from an already built binary. Returns the package's path.
pub fn build(contents: &Contents, out: &Path) -> Result<PathBuf> {
    check_tools()?;
    let architecture = capture(tool("dpkg").arg("--print-architecture"))?.trim().to_owned();
    let product = contents.product;
    let tree = Tree::new(out.join(format!("tree-{}-{}", product.name, contents.version)))?;
    fill(&tree, contents)?;
    let control = format!(
        "Package: {}\nVersion: {}\nArchitecture: {architecture}\nMaintainer: {}\nInstalled-Size: {}\nDepends: {}, adduser\n\
         {}Section: net\nPriority: optional\nDescription: {}\n",
        product.name,
        contents.version,
        maintainer(),
        tree.kibibytes()?,
        dependencies(&tree, product)?,
        // `recipe install` creates certificates with it.
        if product.has_recipes { "Recommends: openssl\n" } else { "" },
        product.description,
    );
    tree.file("DEBIAN/control", control.as_bytes())?;
    if product.is_configured {
        tree.file("DEBIAN/conffiles", format!("/{}\n", product.configuration()).as_bytes())?;
    }
    for script in ["postinst", "prerm", "postrm"] {
        tree.script(&format!("DEBIAN/{script}"), &source(&format!("scripts/{script}")), ("@NAME@", product.name))?;
    }
    let package = out.join(format!("{}_{}_{architecture}.deb", product.name, contents.version));
    let mut command = tool("dpkg-deb");
    // Debian's default, xz, takes ten times as long and is only a quarter smaller.
    command.args(["--root-owner-group", "-Zgzip", "--build"]).arg(tree.root()).arg(&package);
    if let Some(time) = time_of_commit() {
        command.env("SOURCE_DATE_EPOCH", time);
    }
    capture(&mut command)?;
    Ok(package)
}

/// Writes the binaries, recipes and manual of some packages to a gzipped tar file, in the directory `eventstream`.
pub fn archive(packages: &[PathBuf], out: &Path) -> Result<()> {
    let tree = Tree::new(out.with_extension("tree"))?;
    for package in packages {
        capture(tool("dpkg-deb").arg("--extract").arg(package).arg(tree.root()))?;
    }
    let mut command = tool("tar");
    command.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--transform=s/^usr/eventstream/"]);
    capture(command.arg("--file").arg(out).arg("--directory").arg(tree.root()).args(["usr/bin", "usr/share"])).map(drop)
}

/// Fails if a tool that [`build`] needs is missing.
pub fn check_tools() -> Result<()> {
    let missing = ["dpkg-deb", "dpkg-shlibdeps", "strip"].into_iter().find(|name| find_program(name).is_none());
    missing.map_or(Ok(()), |name| {
        Err(Error::Prerequisites(format!("{name} is missing. On Debian or Ubuntu, run: apt install dpkg-dev binutils")))
    })
}

/// Adds all installed files to the tree.
fn fill(tree: &Tree, contents: &Contents) -> Result<()> {
    let Contents { product, program, .. } = contents;
    let name = product.name;
    let installed = tree.program(&format!("usr/bin/{name}"), program)?;
    capture(tool("strip").arg(&installed))?;
    tree.copy(&product.service(), &source(&format!("{name}.service")))?;
    if product.is_configured {
        tree.copy(&product.configuration(), &source(&format!("{name}.yaml")))?;
    }
    for (path, file) in product.files {
        tree.copy(path, &source(file))?;
    }
    if product.has_recipes {
        tree.copy_all("usr/share/eventstream/recipes", &eventstream_support::recipe::directory())?;
    }
    documents::add(tree, contents)?;
    let pages = tree.directory("usr/share/man/man1")?;
    capture(Command::new(program).arg("man-pages").arg(&pages))?;
    for page in fs::read_dir(&pages).into_iter().flatten().flatten() {
        documents::compress(&page.path())?;
    }
    for (shell, path) in [
        ("bash", format!("usr/share/bash-completion/completions/{name}")),
        ("zsh", format!("usr/share/zsh/vendor-completions/_{name}")),
        ("fish", format!("usr/share/fish/vendor_completions.d/{name}.fish")),
    ] {
        let script = capture(Command::new(program).args(["completions", shell]))?;
        tree.file(&path, script.as_bytes())?;
    }
    Ok(())
}

/// Returns the package dependencies for the binary's shared libraries, with their minimum versions.
fn dependencies(tree: &Tree, product: &Product) -> Result<String> {
    // dpkg-shlibdeps must run inside a source package, so create a minimal one.
    let (sources, name) = (Tree::new(tree.root().with_extension("sources"))?, product.name);
    let control = format!("Source: {name}\n\nPackage: {name}\nArchitecture: any\n");
    sources.file("debian/control", control.as_bytes())?;
    let program = absolute(&tree.root().join("usr/bin").join(name));
    // The package must depend on the distribution's libraries, even if a newer compiler has installed its own.
    let first = format!("-l{}", libraries::system_directory(&libraries::list(&program)?));
    let output = capture(tool("dpkg-shlibdeps").args(["-O", &first]).arg(program).current_dir(sources.root()))?;
    let found = output.lines().find_map(|line| line.strip_prefix("shlibs:Depends="));
    found
        .map(ToOwned::to_owned)
        .ok_or_else(|| Error::failed(format!("dpkg-shlibdeps reported no dependencies: {output}")))
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// Returns the package version: the workspace version followed by the commit time and hash, so that a later commit is
/// an upgrade.
pub fn version() -> String {
    let mut git = git(&["log", "-1", "--date=format-local:%Y%m%d%H%M%S", "--format=%cd.%h"]);
    let commit = capture(git.env("TZ", "UTC")).ok();
    let commit = commit.map_or_else(String::new, |commit| format!("+git{}", commit.trim()));
    format!("{}{commit}", env!("CARGO_PKG_VERSION"))
}

/// Returns the time of the last commit, which is used to make the package reproducible.
fn time_of_commit() -> Option<String> {
    capture(&mut git(&["log", "-1", "--format=%ct"])).ok().map(|time| time.trim().to_owned())
}

fn git(arguments: &[&str]) -> Command {
    let mut command = Command::new("git");
    command.args(arguments).current_dir(workspace_root());
    command
}

/// Returns the package's maintainer, from the environment variables that Debian's tools use.
fn maintainer() -> String {
    let name = env::var("DEBFULLNAME").unwrap_or_else(|_| "The EventStreamCore authors".into());
    // Debian policy requires an address. The default is in a reserved domain, so that mail to it reaches no third party.
    let address = env::var("DEBEMAIL").unwrap_or_else(|_| "maintainers@eventstream.invalid".into());
    if address.contains('<') { address } else { format!("{name} <{address}>") }
}
