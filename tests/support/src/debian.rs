//! Downloads Debian packages and unpacks them below the target directory. Nothing is installed on the host.
//!
//! apt downloads the packages and checks their signatures. It uses the host's mirror, but its own lists, cache and state.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{capture, find_program, target_directory, tool};
use crate::{Error, Result};

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
const HOST_STATUS: &str = "/var/lib/dpkg/status";
/// Name of the marker file that indicates a completed download.
const COMPLETE: &str = "complete";
/// Suffix of the suites that Debian serves from a separate archive.
const SECURITY: &str = "-security";
const DOWNLOAD_WITH_DEPENDENCIES: [&str; 5] =
    ["--quiet", "--yes", "--no-install-recommends", "--download-only", "install"];

/// One Debian suite, such as `bookworm`. Holds a lock, so that parallel tests download each package once.
pub struct Suite {
    directory: PathBuf,
    _lock: File,
}

impl Suite {
    /// Downloads the suite's package lists, unless an earlier run did.
    pub fn open(name: &str) -> Result<Self> {
        Self::open_all(&[name], None)
    }

    /// Like [`open`](Self::open), but prefers the newer packages of the suite's backports.
    pub fn with_backports(name: &str) -> Result<Self> {
        Self::open_all(&[name, &format!("{name}-backports")], None)
    }

    /// Like [`open`](Self::open), but for the packages of another `architecture`, such as `arm64`.
    pub fn foreign(name: &str, architecture: &str) -> Result<Self> {
        Self::open_all(&[name], Some(architecture))
    }

    /// Opens a suite with its security updates, for the host's architecture or another one.
    pub fn with_security(name: &str, architecture: Option<&str>) -> Result<Self> {
        Self::open_all(&[name, &format!("{name}{SECURITY}")], architecture)
    }

    /// Opens several suites as one, in which the last has precedence.
    fn open_all(names: &[&str], architecture: Option<&str>) -> Result<Self> {
        for needed in ["apt-get", "dpkg-deb"] {
            find_program(needed)
                .ok_or_else(|| Error::Prerequisites(format!("{needed} is needed to download Debian packages")))?;
        }
        if !Path::new(KEYRING).exists() {
            return Err(Error::Prerequisites(format!("{KEYRING} is missing; install debian-archive-keyring")));
        }
        let directory = target_directory()?.join("debian").join([names, architecture.as_slice()].concat().join("+"));
        for inner in ["lists/partial", "archives/partial", "none"] {
            create_directory(&directory.join(inner))?;
        }
        let lock = File::create(directory.join("suite.lock")).and_then(|file| file.lock().map(|()| file));
        let lock = lock.map_err(|error| Error::of_io(&format!("locking {}", directory.display()), &error))?;
        let suite = Self { directory, _lock: lock };
        let preferred = names[1..].last().map(|name| format!("APT::Default-Release \"{name}\";\n"));
        let foreign =
            architecture.map(|name| format!("APT::Architecture \"{name}\"; APT::Architectures {{ \"{name}\"; }};\n"));
        let settings = [Some(suite.settings()), preferred, foreign];
        write(&suite.directory.join("apt.conf"), &String::from_iter(settings.into_iter().flatten()))?;
        if !suite.directory.join(COMPLETE).exists() {
            let source = |name: &&str| Ok(format!("deb [signed-by={KEYRING}] {} {name} main\n", mirror(name)?));
            write(&suite.sources(), &names.iter().map(source).collect::<Result<String>>()?)?;
            write(&suite.status(), "")?;
            capture(&mut suite.apt("apt-get", &["--quiet", "update"]))?;
            write(&suite.directory.join(COMPLETE), "")?;
        }
        Ok(suite)
    }

    /// Path of the suite's `sources.list`, for other Debian tools.
    pub fn sources(&self) -> PathBuf {
        self.directory.join("sources.list")
    }

    /// Path of the list of packages that apt treats as installed.
    fn status(&self) -> PathBuf {
        self.directory.join("status")
    }

    /// Overrides everything that apt would otherwise read from the host, including its hooks.
    fn settings(&self) -> String {
        let (root, status) = (self.directory.display(), self.status());
        format!(
            "Dir::Etc::sourcelist \"{root}/sources.list\"; Dir::Etc::sourceparts \"{root}/none\";\n\
             Dir::Etc::parts \"{root}/none\"; Dir::Etc::main \"{root}/none/conf\";\n\
             Dir::Etc::preferences \"{root}/none/preferences\"; Dir::Etc::preferencesparts \"{root}/none\";\n\
             Dir::State \"{root}\"; Dir::State::lists \"{root}/lists\"; Dir::State::status \"{}\";\n\
             Dir::Cache \"{root}\"; Dir::Cache::archives \"{root}/archives\";\n\
             APT::Sandbox::User \"root\"; Acquire::Languages \"none\"; Acquire::Retries \"3\";\n",
            status.display()
        )
    }

    fn apt(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = tool(program);
        command.args(arguments).env("APT_CONFIG", self.directory.join("apt.conf")).current_dir(self.archives());
        command
    }

    fn archives(&self) -> PathBuf {
        self.directory.join("archives")
    }

    /// Unpacks the kernel that a metapackage such as `linux-image-amd64` depends on. Returns its directory.
    pub fn kernel(&self, package: &str) -> Result<PathBuf> {
        self.unpack(package, || {
            let image = self.kernel_parts(package)?.into_iter().next();
            let image = image.ok_or_else(|| Error::failed(format!("{package} does not depend on a kernel")))?;
            // Newer kernels are split into several packages.
            let parts = self.kernel_parts(&image)?;
            capture(self.apt("apt-get", &["--quiet", "download", &image]).args(parts))
        })
    }

    fn kernel_parts(&self, package: &str) -> Result<Vec<String>> {
        let text = capture(&mut self.apt("apt-cache", &["depends", "--important", package]))?;
        let is_part = |name: &&str| {
            ["linux-image-", "linux-binary-", "linux-modules-"].iter().any(|start| {
                name.strip_prefix(start).is_some_and(|rest| rest.starts_with(|first: char| first.is_ascii_digit()))
            })
        };
        let names = text.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
        Ok(names.filter(is_part).map(ToOwned::to_owned).collect())
    }

    /// Unpacks one package without its dependencies. Returns its directory.
    pub fn package(&self, package: &str) -> Result<PathBuf> {
        self.unpack(package, || capture(&mut self.apt("apt-get", &["--quiet", "download", package])))
    }

    /// Unpacks packages and any dependencies that are missing from the host. Returns the directory.
    ///
    /// The named packages are unpacked even if some version of them is installed on the host.
    pub fn programs(&self, name: &str, packages: &[&str]) -> Result<PathBuf> {
        self.unpack(name, || {
            let host = fs::read(HOST_STATUS).map_err(|error| Error::of_io(HOST_STATUS, &error))?;
            write(&self.status(), &status_without(&String::from_utf8_lossy(&host), packages))?;
            capture(self.apt("apt-get", &DOWNLOAD_WITH_DEPENDENCIES).args(packages))
        })
    }

    /// Unpacks `packages` with all their dependencies, and `additions` without theirs. Returns the directory.
    pub fn root(&self, name: &str, packages: &[&str], additions: &[&str]) -> Result<PathBuf> {
        self.unpack(name, || {
            write(&self.status(), "")?;
            capture(self.apt("apt-get", &DOWNLOAD_WITH_DEPENDENCIES).args(packages))?;
            capture(self.apt("apt-get", &["--quiet", "download"]).args(additions))
        })
    }

    /// Extracts the archives fetched by `download` into the directory `name`, unless an earlier run already did so.
    fn unpack(&self, name: &str, download: impl FnOnce() -> Result<String>) -> Result<PathBuf> {
        let unpacked = self.directory.join("unpacked").join(name);
        if unpacked.join(COMPLETE).exists() {
            return Ok(unpacked);
        }
        // An interrupted run may have left archives of other packages.
        self.downloaded()?.iter().for_each(|archive| drop(fs::remove_file(archive)));
        download()?;
        let archives = self.downloaded()?;
        if archives.is_empty() {
            return Err(Error::failed(format!("apt downloaded nothing for {name}")));
        }
        create_directory(&unpacked)?;
        for archive in archives {
            capture(tool("dpkg-deb").arg("-x").arg(&archive).arg(&unpacked))?;
            let _ = fs::remove_file(archive);
        }
        write(&unpacked.join(COMPLETE), "")?;
        Ok(unpacked)
    }

    fn downloaded(&self) -> Result<Vec<PathBuf>> {
        let archives = self.archives();
        let entries = fs::read_dir(&archives).map_err(|error| Error::of_io(&archives.to_string_lossy(), &error))?;
        let paths = entries.flatten().map(|entry| entry.path());
        Ok(paths.filter(|path| path.extension().is_some_and(|extension| extension == "deb")).collect())
    }
}

/// Returns a dpkg status file in which `packages` are not installed.
///
/// apt downloads nothing for a package that is installed in a newer version than the suite has. Packages built from the same
/// source are removed too, because they hold the program's data and plugins and must match its version. The dependencies of
/// the remaining packages are dropped, so that apt does not try to repair the host.
fn status_without(status: &str, packages: &[&str]) -> String {
    const KEPT_FIELDS: [&str; 6] = ["Package:", "Status:", "Architecture:", "Multi-Arch:", "Version:", "Provides:"];
    fn field<'a>(entry: &'a str, name: &str) -> Option<&'a str> {
        entry.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next())
    }
    fn source(entry: &str) -> Option<&str> {
        field(entry, "Source:").or_else(|| field(entry, "Package:"))
    }
    let is_wanted = |entry: &&str| field(entry, "Package:").is_some_and(|name| packages.contains(&name));
    let sources: Vec<&str> = status.split("\n\n").filter(is_wanted).filter_map(source).collect();
    let mut kept = String::new();
    for entry in status.split("\n\n").filter(|entry| source(entry).is_some_and(|name| !sources.contains(&name))) {
        for line in entry.lines().filter(|line| KEPT_FIELDS.iter().any(|name| line.starts_with(name))) {
            kept.extend([line, "\n"]);
        }
        kept.push('\n');
    }
    kept
}

/// Returns the mirror that the host installs its own packages from, or its security updates if `suite` has those.
fn mirror(suite: &str) -> Result<String> {
    let listing =
        capture(tool("apt-get").args(["indextargets", "--format", "$(REPO_URI) $(CODENAME)", "Created-By: Packages"]))?;
    let serves_suite =
        |codename: &str| if suite.ends_with(SECURITY) { codename.ends_with(SECURITY) } else { !codename.contains('-') };
    let found = listing.lines().filter_map(|line| line.split_once(' ')).find(|(_, codename)| serves_suite(codename));
    let (mirror, _) =
        found.ok_or_else(|| Error::Prerequisites(format!("apt has no mirror for {suite}: run apt-get update")))?;
    Ok(mirror.to_owned())
}

fn create_directory(path: &Path) -> Result<()> {
    fs::create_dir_all(path).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(|error| Error::of_io(&path.to_string_lossy(), &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_packages_and_their_siblings_count_as_not_installed() {
        let host = "Package: chromium\nVersion: 9\nDepends: chromium-common (= 9)\n\n\
                    Package: chromium-common\nSource: chromium (9)\nVersion: 9\n\n\
                    Package: kiosk\nVersion: 1\nDepends: chromium (>= 9)\nDescription: a\n Version: b\n\n";
        assert_eq!(status_without(host, &["chromium", "absent"]), "Package: kiosk\nVersion: 1\n\n");
        assert_eq!(status_without(host, &["absent"]).matches("Package:").count(), 3);
    }
}
