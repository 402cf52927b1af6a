//! The kernel releases to test, and the modules that a guest loads.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use eventstream_support::debian::Suite;
use eventstream_support::process::tool;
use eventstream_support::{Error, Result};

use super::nic::{Nic, VIRTIO};

/// A Linux version and the Debian suite that provides it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    pub name: &'static str,
    suite: &'static str,
    /// The flavor of an arm64 kernel. The others are for x86-64.
    arm64_flavor: Option<&'static str>,
}

const fn x86(name: &'static str, suite: &'static str) -> Release {
    Release { name, suite, arm64_flavor: None }
}

/// CI uses nothing older, because mirrors drop a suite after its end of life.
pub const OLDEST_MAINTAINED: Release = x86("6.1", "bookworm");

pub const RELEASES: [Release; 4] =
    [x86("latest", "trixie-backports"), x86("6.12", "trixie"), OLDEST_MAINTAINED, x86("5.10", "bullseye")];

/// Linux 6.12 with pages of 4 KiB and of 16 KiB.
pub const ARM64_RELEASES: [Release; 2] = [
    Release { name: "arm64", suite: "trixie", arm64_flavor: Some("arm64") },
    Release { name: "arm64-16k", suite: "trixie", arm64_flavor: Some("arm64-16k") },
];

/// Kernel modules for the virtio NICs, the virtual network devices on top of them, and communication with the host.
const MODULES: [&str; 12] = [
    "virtio_pci",
    "virtio_net",
    "virtio_console",
    "veth",
    "pktgen",
    "bonding",
    "macvlan",
    "8021q",
    "bridge",
    "dummy",
    "xsk_diag",
    "tcp_diag",
];

/// A kernel image, and the [`MODULES`] that are not built into it, in load order.
pub struct Kernel {
    pub image: PathBuf,
    pub modules: Vec<(String, Vec<u8>)>,
}

impl Release {
    pub fn named(name: &str) -> Result<Self> {
        let all = || RELEASES.into_iter().chain(ARM64_RELEASES);
        all().find(|release| release.name == name).ok_or_else(|| {
            let known: Vec<_> = all().map(|release| release.name).collect();
            Error::failed(format!("unknown kernel {name}; choose one of {}", known.join(", ")))
        })
    }

    pub fn is_arm64(self) -> bool {
        self.arm64_flavor.is_some()
    }

    pub fn fetch(self, nic: Nic) -> Result<Kernel> {
        let (suite, flavor) = match self.arm64_flavor {
            Some(flavor) => (Suite::foreign(self.suite, "arm64")?, flavor),
            // The cloud flavor is a third of the size, but has few drivers.
            None => (Suite::open(self.suite)?, if nic == VIRTIO { "cloud-amd64" } else { "amd64" }),
        };
        let directory = suite.kernel(&format!("linux-image-{flavor}"))?;
        let modules = ["usr/lib/modules", "lib/modules"].iter().find_map(|place| only_entry(&directory.join(place)));
        let modules = modules.ok_or_else(|| Error::failed(format!("{} has no modules", directory.display())))?;
        let image = [modules.join("vmlinuz")].into_iter().chain(entries(&directory.join("boot")));
        let image = image.into_iter().find(|path| path.exists() && file_name(path).starts_with("vmlinuz"));
        let image = image.ok_or_else(|| Error::failed(format!("{} has no kernel", directory.display())))?;
        let mut loader = Loader { files: Vec::new(), seen: BTreeSet::new(), loaded: Vec::new() };
        loader.find(&modules.join("kernel"));
        let drivers = ["igb", nic.0].into_iter().filter(|_| nic != VIRTIO);
        MODULES.into_iter().chain(drivers).try_for_each(|module| loader.load(module))?;
        Ok(Kernel { image, modules: loader.loaded })
    }
}

struct Loader {
    files: Vec<PathBuf>,
    seen: BTreeSet<String>,
    loaded: Vec<(String, Vec<u8>)>,
}

impl Loader {
    fn find(&mut self, directory: &Path) {
        for path in entries(directory) {
            if path.is_dir() {
                self.find(&path);
            } else {
                self.files.push(path);
            }
        }
    }

    /// Adds a module after its dependencies. Skips modules without a file, which are either built in or not available
    /// for this kernel.
    fn load(&mut self, name: &str) -> Result<()> {
        let name = name.replace('-', "_");
        if !self.seen.insert(name.clone()) {
            return Ok(());
        }
        let is_it =
            |path: &&PathBuf| file_name(path).split(".ko").next().is_some_and(|stem| stem.replace('-', "_") == name);
        let Some(path) = self.files.iter().find(is_it).cloned() else { return Ok(()) };
        let bytes = decompressed(&path)?;
        let needed = dependencies(&bytes);
        needed.iter().try_for_each(|needed| self.load(needed))?;
        self.loaded.push((name, bytes));
        Ok(())
    }
}

fn decompressed(path: &Path) -> Result<Vec<u8>> {
    let program = match path.extension().and_then(|ending| ending.to_str()) {
        Some("xz") => "xz",
        Some("zst") => "zstd",
        _ => return fs::read(path).map_err(|error| Error::of_io(&path.display().to_string(), &error)),
    };
    let output = tool(program).arg("-dc").arg(path).output().map_err(|error| Error::of_io(program, &error))?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(Error::failed(format!("{program} {}", path.display())))
    }
}

/// Returns the dependencies listed in a module's metadata, such as `depends=failover,net_failover`.
fn dependencies(module: &[u8]) -> Vec<String> {
    let text = module.split(|byte| *byte == 0).find_map(|line| line.strip_prefix(b"depends="));
    let text = String::from_utf8_lossy(text.unwrap_or_default()).into_owned();
    text.split(',').filter(|name| !name.is_empty()).map(ToOwned::to_owned).collect()
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut found: Vec<PathBuf> =
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    found.sort();
    found
}

fn only_entry(directory: &Path) -> Option<PathBuf> {
    entries(directory).into_iter().next()
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_names_its_dependencies() {
        assert_eq!(
            dependencies(b"\x7fELF\0license=GPL\0depends=failover,net_failover\0name=x\0"),
            ["failover", "net_failover"]
        );
        assert!(dependencies(b"license=GPL\0depends=\0").is_empty());
        assert!(dependencies(b"").is_empty());
    }

    #[test]
    fn unknown_release_error_lists_the_choices() {
        assert_eq!(Release::named("6.1").unwrap().suite, "bookworm");
        let error = Release::named("2.4").err().unwrap().to_string();
        assert!(error.contains("latest, 6.12, 6.1, 5.10"), "{error}");
    }
}
