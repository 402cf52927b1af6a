//! Detects missing packages and tools, prints why each is needed, and installs them if permitted.
//!
//! It never prompts. It attempts the installation instead of checking the user ID, which does not reflect capabilities
//! or the privileges of root in a container.

mod needs;

use std::process::Command;

use eventstream_support::process::{capture, cargo, rustup, shown, tool, visible};
use eventstream_support::{Error, Result};

use crate::ebpf;
pub use needs::Purpose;
use needs::{NEEDS, Need, Tool};

/// With `--no-remove`, apt fails rather than removing an installed package.
const APT_INSTALL: [&str; 4] = ["install", "-y", "--no-install-recommends", "--no-remove"];

/// Linux distribution families, which differ in package names and package manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    Debian,
    Fedora,
    Arch,
    Unknown,
}

impl Distribution {
    fn of_this_machine() -> Self {
        Self::of_os_release(&std::fs::read_to_string("/etc/os-release").unwrap_or_default())
    }

    /// Parses `/etc/os-release`. A derivative distribution lists its parents in `ID_LIKE`.
    fn of_os_release(text: &str) -> Self {
        let value = |key: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
            line.unwrap_or_default().trim_matches('"').to_ascii_lowercase()
        };
        let words = format!("{} {}", value("ID"), value("ID_LIKE"));
        for word in words.split_whitespace() {
            match word {
                "debian" | "ubuntu" => return Distribution::Debian,
                "fedora" | "rhel" | "centos" => return Distribution::Fedora,
                "arch" => return Distribution::Arch,
                _ => {}
            }
        }
        Distribution::Unknown
    }

    fn install_command(self, packages: &[&str]) -> Option<String> {
        let packages = packages.join(" ");
        match self {
            Distribution::Debian => Some(format!("apt-get {} {packages}", APT_INSTALL.join(" "))),
            Distribution::Fedora => Some(format!("dnf install -y {packages}")),
            Distribution::Arch => Some(format!("pacman -S --needed {packages}")),
            Distribution::Unknown => None,
        }
    }
}

/// Finds missing requirements, and installs them if it is allowed to.
#[derive(Clone, Copy, Debug)]
pub struct Installer {
    pub is_allowed: bool,
}

impl Installer {
    pub const FORBIDDEN: Self = Self { is_allowed: false };

    /// Installs the missing requirements for `purposes`. Prints nothing if all are present.
    ///
    /// On failure, the error lists the missing requirements and the commands to install them.
    pub fn ensure(self, purposes: &[Purpose]) -> Result<()> {
        let missing = missing(purposes);
        if missing.is_empty() {
            return Ok(());
        }
        let distribution = Distribution::of_this_machine();
        // The BPF toolchain packages exist only on Debian.
        let is_debians = |need: &&Need| need.purpose == Purpose::Ebpf && need.tool == Tool::Package;
        if distribution != Distribution::Debian && missing.iter().any(is_debians) {
            return Err(Error::Prerequisites(ebpf::HOW_TO_GET.into()));
        }
        let manually =
            |reason: &str| Error::Prerequisites(format!("{reason}\n{}", instructions(distribution, &missing)));
        if !self.is_allowed {
            return Err(manually("some requirements are missing"));
        }
        let packages = packages(distribution, &missing);
        if distribution != Distribution::Debian && !packages.is_empty() {
            return Err(manually("automatic installation works only on Debian and Ubuntu"));
        }
        print!("Installing missing requirements:\n{}", listed(distribution, &missing));
        let tools = || missing.iter().filter_map(|need| tool_command(need)).try_for_each(|mut tool| visible(&mut tool));
        let installed = install_packages(&packages).and_then(|()| tools());
        installed.map_err(|error| manually(&format!("the installation failed: {error}")))?;
        match self::missing(purposes).as_slice() {
            [] => Ok(()),
            still => {
                Err(Error::Prerequisites(format!("still missing after installation:\n{}", listed(distribution, still))))
            }
        }
    }
}

fn missing(purposes: &[Purpose]) -> Vec<&'static Need> {
    // Accept any working BPF toolchain, not only Debian's.
    let is_wanted =
        |purpose| purposes.contains(&purpose) && (purpose != Purpose::Ebpf || ebpf::find_toolchain().is_err());
    let mut missing: Vec<&Need> = Vec::new();
    for need in NEEDS.iter().filter(|need| is_wanted(need.purpose) && !need.is_met()) {
        if missing.iter().all(|other| other.name != need.name) {
            missing.push(need);
        }
    }
    missing
}

fn packages(distribution: Distribution, needs: &[&Need]) -> Vec<&'static str> {
    needs.iter().filter(|need| need.tool == Tool::Package).map(|need| need.package(distribution)).collect()
}

fn listed(distribution: Distribution, needs: &[&Need]) -> String {
    needs.iter().map(|need| format!("  {:<24} {}\n", need.package(distribution), need.why)).collect()
}

/// Lists the requirements, and the commands that install them.
fn instructions(distribution: Distribution, needs: &[&Need]) -> String {
    let mut text = listed(distribution, needs);
    let packages = packages(distribution, needs);
    if !packages.is_empty() {
        text += &match distribution.install_command(&packages) {
            Some(command) => format!("As root, run: {command}\n"),
            None => format!("Install this distribution's equivalents of the Debian packages {}\n", packages.join(" ")),
        };
    }
    text.extend(needs.iter().filter_map(|need| tool_command(need)).map(|tool| format!("Run: {}\n", shown(&tool))));
    text.trim_end().to_owned()
}

/// Installs Debian packages. Prints only apt's summary line and the list of upgraded packages.
fn install_packages(packages: &[&str]) -> Result<()> {
    if packages.is_empty() {
        return Ok(());
    }
    // Stale package lists refer to files that the mirrors have removed. The installation may still succeed if the
    // update fails.
    if let Err(refused @ Error::NotPermitted(_)) = capture(&mut apt(&["update"])) {
        return Err(refused);
    }
    let output = capture(apt(&APT_INSTALL).args(packages))?;
    let upgrades = output.lines().skip_while(|line| !line.ends_with("will be upgraded:")).skip(1);
    let upgraded: String = upgrades.take_while(|line| line.starts_with(' ')).collect();
    output.lines().filter(|line| line.contains(" newly installed, ")).for_each(|summary| println!("apt: {summary}"));
    if !upgraded.is_empty() {
        println!("apt upgraded: {}", upgraded.split_whitespace().collect::<Vec<_>>().join(" "));
    }
    Ok(())
}

fn apt(arguments: &[&str]) -> Command {
    let mut command = tool("apt-get");
    command.args(arguments).env("DEBIAN_FRONTEND", "noninteractive").stdin(std::process::Stdio::null());
    command
}

/// Returns the command that installs a requirement, unless it is a system package.
fn tool_command(need: &Need) -> Option<Command> {
    let (mut command, arguments) = match need.tool {
        Tool::Package => return None,
        Tool::Rustup(arguments) => (rustup(), arguments),
        Tool::Cargo(arguments) => {
            let mut command = cargo();
            // bpf-linker must be built against the same LLVM version as the compiler.
            command.arg("install").env("LLVM_PREFIX", needs::LLVM).env("LLVM_SYS_221_PREFIX", needs::LLVM);
            (command, arguments)
        }
    };
    command.args(arguments);
    Some(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distributions_are_recognised_by_their_own_or_their_parents_id() {
        let of = Distribution::of_os_release;
        assert_eq!(of("NAME=\"Debian GNU/Linux\"\nID=debian\n"), Distribution::Debian);
        assert_eq!(of("ID=linuxmint\nID_LIKE=\"ubuntu debian\"\n"), Distribution::Debian);
        assert_eq!(of("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"\n"), Distribution::Fedora);
        assert_eq!(of("ID=manjaro\nID_LIKE=arch\n"), Distribution::Arch);
        assert_eq!(of("ID=nixos\n"), Distribution::Unknown);
        assert_eq!(of(""), Distribution::Unknown);
    }

    #[test]
    fn every_need_has_a_name_everywhere_and_a_reason() {
        for need in NEEDS {
            for distribution in [Distribution::Debian, Distribution::Fedora, Distribution::Arch] {
                assert!(!need.package(distribution).is_empty());
            }
            assert!(need.why.len() > 10, "{}", need.name);
        }
    }

    #[test]
    fn the_first_run_needs_no_toolchain_for_libxdp() {
        let names: Vec<&str> = NEEDS.iter().filter(|need| need.purpose == Purpose::Run).map(|need| need.name).collect();
        assert_eq!(names, ["gcc", "libc6-dev", "pkg-config", "libhwloc-dev", "iproute2", "ethtool"]);
    }

    #[test]
    fn without_permission_to_install_the_error_has_the_command() {
        let error = Installer::FORBIDDEN.ensure(&[Purpose::NeverMet]).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("no-such-package          placeholder for a missing tool"), "{error}");
        let missing = missing(&[Purpose::NeverMet]);
        assert!(instructions(Distribution::Fedora, &missing).ends_with("dnf install -y no-such-package"));
        assert!(instructions(Distribution::Unknown, &missing).ends_with("Debian packages no-such-package"));
    }

    #[test]
    fn the_command_names_the_packages() {
        let command = Distribution::Debian.install_command(&["clang", "llvm"]).unwrap();
        assert_eq!(command, "apt-get install -y --no-install-recommends --no-remove clang llvm");
        assert_eq!(Distribution::Unknown.install_command(&[]), None);
    }
}
