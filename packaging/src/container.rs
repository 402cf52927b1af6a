//! Builds a minimal container image with the engine, the gateway, their libraries and the recipes.

use std::fs;
use std::path::{Path, PathBuf};

use eventstream_support::process::{capture, find_program, tool, workspace_root};
use eventstream_support::{Error, Result};

use super::libraries;
use super::product::{ENGINE, GATEWAY, source};
use super::tree::Tree;

/// Path of the CA certificate bundle, both on the host and in the image.
const CA_BUNDLE: &str = "etc/ssl/certs/ca-certificates.crt";

/// Populates `out` from already built binaries. The image's `Containerfile` copies the directory unchanged.
pub fn fill(engine: &Path, gateway: &Path, out: PathBuf) -> Result<PathBuf> {
    if let Some(missing) = ["ldd", "strip"].into_iter().find(|name| find_program(name).is_none()) {
        return Err(Error::Prerequisites(format!(
            "{missing} is missing. On Debian or Ubuntu, run: apt install binutils"
        )));
    }
    let tree = Tree::new(out)?;
    for (name, program) in [(ENGINE.name, engine), (GATEWAY.name, gateway)] {
        let installed = tree.program(&format!("usr/bin/{name}"), program)?;
        capture(tool("strip").arg(&installed))?;
        for (library, path) in libraries::place(&libraries::list(program)?) {
            tree.program(path.trim_start_matches('/'), Path::new(library))?;
            copy_license(&tree, library)?;
        }
    }
    tree.copy_all("usr/share/eventstream/recipes", &eventstream_support::recipe::directory())?;
    // The recipes give text files to the group adm. These are Debian's ids.
    tree.file("etc/passwd", b"root:x:0:0::/:\nnobody:x:65534:65534::/:\n")?;
    tree.file("etc/group", b"root:x:0:\nadm:x:4:root\nnogroup:x:65534:\n")?;
    tree.copy(&ENGINE.configuration(), &source("eventstream.yaml"))?;
    crate::documents::add_copyright(&tree, ENGINE.name)?;
    let ca_bundle = Path::new("/").join(CA_BUNDLE);
    if ca_bundle.exists() {
        tree.copy(CA_BUNDLE, &ca_bundle)?;
    }
    // Mount points for the container's file systems.
    for directory in ["proc", "sys", "dev", "tmp", "run/eventstream", "var/log/eventstream-gateway"] {
        tree.directory(directory)?;
    }
    tree.directory("var/cache/eventstream-gateway")?;
    tree.private_directory("var/lib/eventstream")?;
    tree.private_directory("var/lib/eventstream-gateway")?;
    Ok(tree.keep())
}

/// Builds the image `eventstream` from a directory of [`fill`], as a file that podman and docker can load. This needs
/// no container engine, and leaves the host's images alone.
pub fn archive(directory: &Path, out: &Path) -> Result<()> {
    let storage = Tree::new(crate::absolute(&directory.with_extension("storage")))?;
    let _ = fs::remove_file(out);
    let mut command = tool("buildah");
    command.args(["--storage-driver=vfs", "--root"]).arg(storage.root().join("root"));
    command.arg("--runroot").arg(storage.root().join("run"));
    command.args(["build", "--isolation=chroot", "--format=docker", "--file"]);
    command.arg(workspace_root().join("configs/kubernetes/Containerfile"));
    capture(command.arg(format!("--tag=docker-archive:{}:eventstream:latest", out.display())).arg(directory)).map(drop)
}

/// Copies the license of the Debian package that provides a library.
fn copy_license(tree: &Tree, library: &str) -> Result<()> {
    // The package may list the file under either /lib or /usr/lib.
    let paths = [library.to_owned(), format!("/usr{library}")];
    let owner = paths.iter().find_map(|path| {
        let output = capture(tool("dpkg-query").args(["--search", path])).ok()?;
        output.split(':').next().map(ToOwned::to_owned)
    });
    let license = owner.map(|package| format!("usr/share/doc/{package}/copyright"));
    match license.filter(|license| fs::exists(Path::new("/").join(license)).unwrap_or(false)) {
        Some(license) => tree.copy(&license, &Path::new("/").join(&license)).map(drop),
        None => Ok(()),
    }
}
