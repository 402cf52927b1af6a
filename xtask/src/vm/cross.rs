//! Builds the workspace for arm64 on x86-64, and runs the result under `qemu-aarch64`.
//!
//! The Rust compiler, its standard library and the arm64 libraries are Debian's, and are unpacked below the target
//! directory. The host's toolchain therefore needs no additional target.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use eventstream_support::Result;
use eventstream_support::debian::Suite;
use eventstream_support::process::{capture, child_command, target_directory, tool, visible, workspace_root};

use super::machine::{ARM64_CPU, SUITE};
use super::scenario::executables;
use crate::build::{UNOPTIMIZED_LIBRDKAFKA, compiling_cargo};
use crate::setup::{Installer, Purpose};

const TARGET: &str = "aarch64-unknown-linux-gnu";
pub const STRIP: &str = "aarch64-linux-gnu-strip";
const GCC: &str = "aarch64-linux-gnu-gcc";
/// The shared libraries of the binaries, and the guest's tools.
const RUNTIME: [&str; 8] =
    ["libhwloc15", "libssl3", "zlib1g", "libelf1", "busybox-static", "iproute2", "ethtool", "util-linux"];
/// These come without their dependencies, because the linker scripts of `libc6-dev` have absolute paths. The cross
/// compiler has its own copy of that package.
const DEVELOPMENT: [&str; 6] =
    ["libstd-rust-web-dev", "libhwloc-dev", "libudev-dev", "libssl-dev", "zlib1g-dev", "libelf-dev"];
/// The packages with binaries, integration tests or per-architecture code. Every build selects all, so that cargo
/// resolves the same features.
const PACKAGES: [&str; 8] = [
    "--package=eventstream",
    "--package=eventstream-cli",
    "--package=eventstream-core",
    "--package=eventstream-gateway",
    "--package=eventstream-record",
    "--package=eventstream-tests",
    "--package=eventstream-tools",
    "--package=xtask",
];
/// The libraries with per-architecture code.
const UNIT_TESTS: [&str; 3] = ["eventstream_cli", "eventstream_core", "eventstream_record"];

pub struct Cross {
    /// The directory into which the Rust compiler is unpacked.
    rust: PathBuf,
    /// The root of an arm64 system.
    pub root: PathBuf,
}

impl Cross {
    pub fn fetch(installer: Installer) -> Result<Self> {
        installer.ensure(&[Purpose::Arm64])?;
        // Only the security archive has a recent compiler, which Debian needs for its browsers.
        let rust = Suite::with_security(SUITE, None)?.programs("rust", &["rustc-web"])?;
        let root = Suite::with_security(SUITE, Some("arm64"))?.root("root", &RUNTIME, &DEVELOPMENT)?;
        Ok(Self { rust, root })
    }

    /// Builds the binaries and the tests. Returns their names and paths.
    pub fn build(&self) -> Result<Vec<(String, PathBuf)>> {
        let directory = target_directory()?.join("arm64");
        println!("    Building for {TARGET} in {}", directory.display());
        let build = |arguments: &[&str]| {
            let mut command = self.cargo();
            command.args(arguments).args(PACKAGES).args(["--features=eventstream-tests/kernel", "--target", TARGET]);
            command.arg("--target-dir").arg(&directory).arg("--message-format=json-render-diagnostics");
            capture(command.stderr(Stdio::inherit())).map(|messages| executables(&messages))
        };
        let mut programs = build(&[
            "build",
            "--bin=eventstream",
            "--bin=eventstream-gateway",
            "--bin=blast",
            "--bin=xtask",
            "--test=engine",
            "--test=gateway",
            "--test=kernel",
        ])?;
        let libraries = build(&["test", "--no-run", "--lib"])?;
        programs.extend(libraries.into_iter().filter(|(name, _)| UNIT_TESTS.contains(&name.as_str())));
        let reader = directory.join("c-reader");
        let mut gcc = tool(GCC);
        gcc.args(["-O1", "-Iclients/c", "clients/broadcast/tests/buffers/driver.c", "-o"]).arg(&reader);
        visible(gcc.current_dir(workspace_root()))?;
        programs.push(("c-reader".to_owned(), reader));
        Ok(programs)
    }

    fn cargo(&self) -> Command {
        let root = self.root.display();
        let sysroot = format!("--sysroot={root}");
        let mut command = compiling_cargo();
        command.env("RUSTC", self.rust.join("usr/bin/rustc"));
        command.env("LD_LIBRARY_PATH", self.rust.join("usr/lib/x86_64-linux-gnu"));
        command.env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", GCC);
        command.env("CARGO_ENCODED_RUSTFLAGS", format!("{sysroot}/usr\x1f-Clink-arg={sysroot}"));
        // librdkafka's configure script ignores the variables that name a target.
        command.envs([("CC", GCC), ("CXX", "aarch64-linux-gnu-g++"), ("HOST_CC", "gcc"), UNOPTIMIZED_LIBRDKAFKA]);
        command.envs([("CFLAGS", &sysroot), ("LDFLAGS", &sysroot)]);
        command.env("PKG_CONFIG_SYSROOT_DIR", &self.root);
        command.env("PKG_CONFIG_LIBDIR", self.root.join("usr/lib/aarch64-linux-gnu/pkgconfig"));
        command
    }

    pub fn find_program(&self, name: &str) -> Option<PathBuf> {
        let paths = ["bin", "sbin", "usr/bin", "usr/sbin"].map(|directory| self.root.join(directory).join(name));
        paths.into_iter().find(|path| path.is_file())
    }

    /// Returns a command that runs the arm64 binary in its next argument, on the host's kernel.
    fn emulator(&self) -> Command {
        let mut command = child_command("qemu-aarch64");
        command.args(["-cpu", ARM64_CPU, "-L"]).arg(&self.root);
        command
    }

    /// Returns a command that runs an arm64 binary.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = self.emulator();
        command.arg(program);
        command
    }

    /// Returns a command that lists the libraries of the binary in its next argument.
    pub fn ldd(&self) -> Command {
        let mut command = self.emulator();
        command.args(["-E", "LD_TRACE_LOADED_OBJECTS=1"]);
        command
    }
}
