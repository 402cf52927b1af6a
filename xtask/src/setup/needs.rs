//! The required packages and tools, with their purpose, detection method and name in each distribution.
//!
//! Detection checks for the files and executables rather than for packages, so any installation method works.

use std::path::Path;

use eventstream_support::process::{capture, cargo, cargo_home, find_program, tool};

use self::Probe::{CargoInstalled, File, LibClang, PkgConfig, Postgres, Program, Subcommand};
use self::Purpose::{Certificate, Ebpf, Fuzz, Gateway, Python, Run, Servers, Style, Xdp};
use super::Distribution;

/// Debian's install prefix for the LLVM version that bpf-linker is built against.
pub const LLVM: &str = "/usr/lib/llvm-22";

/// A group of requirements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Building and running the engine. Keep this group small: every new user installs it.
    Run,
    /// Building the gateway's Kafka target.
    Gateway,
    /// Creating a certificate for a recipe, and sending to it over TLS.
    Certificate,
    /// Building libxdp and libbpf, for the AF_XDP load generator and the tests of the XDP programs.
    Xdp,
    /// Running the Python client's tests.
    Python,
    /// Downloading Python packages into the target directory.
    Pip,
    /// Checking format and lints.
    Style,
    /// Profiling a load.
    Profile,
    /// Rebuilding the committed XDP programs.
    Ebpf,
    /// Fuzzing.
    Fuzz,
    /// PostgreSQL, and the Go example for gRPC.
    Servers,
    /// Downloading and running Apache Kafka, in a full run.
    Kafka,
    /// Building for arm64 on x86-64, and running the result.
    Arm64,
    #[cfg(test)]
    NeverMet,
}

impl Purpose {
    /// Everything that `cargo xtask test` needs to build and run.
    pub const TESTS: &[Self] = &[Self::Run, Self::Gateway, Self::Xdp, Self::Python];
}

/// The installation method of a requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tool {
    Package,
    /// Installed by running `rustup` with these arguments.
    Rustup(&'static [&'static str]),
    /// Built with `cargo install`, pinned to a known working version.
    Cargo(&'static [&'static str]),
}

enum Probe {
    Program(&'static str),
    PkgConfig(&'static str),
    LibClang,
    File(&'static str),
    /// A cargo subcommand with this name.
    Subcommand(&'static str),
    Pip,
    Postgres,
    /// A binary on `PATH` or in cargo's `bin` directory.
    CargoInstalled(&'static str),
}

pub struct Need {
    pub name: &'static str,
    pub why: &'static str,
    pub purpose: Purpose,
    pub tool: Tool,
    probe: Probe,
    fedora: &'static str,
    arch: &'static str,
}

/// Defines a system package, given its names on Debian, Fedora and Arch.
const fn package(purpose: Purpose, [name, fedora, arch]: [&'static str; 3], probe: Probe, why: &'static str) -> Need {
    Need { name, why, purpose, tool: Tool::Package, probe, fedora, arch }
}

const fn check(purpose: Purpose, name: &'static str, tool: Tool, probe: Probe, why: &'static str) -> Need {
    Need { name, why, purpose, tool, probe, fedora: name, arch: name }
}

/// `cargo install` arguments for the bpf-linker version that built the committed objects. Other versions cannot be
/// compared byte for byte. It is built with `--debug`, like cargo-fuzz, because optimizing would take more time than it
/// saves.
const BPF_LINKER: &[&str] =
    &["bpf-linker", "--version", "0.13.0", "--locked", "--debug", "--no-default-features", "--features", "llvm-22"];
const CARGO_FUZZ: &[&str] = &["cargo-fuzz", "--version", "0.13.1", "--locked", "--debug"];
const GO_EXAMPLE: &str = "builds the gRPC example in Go";

/// All requirements, listed under their Debian names. pkg-config must come before the libraries that are detected with
/// it.
pub const NEEDS: &[Need] = &[
    package(Run, ["gcc", "gcc", "gcc"], Program("gcc"), "compiles C code and links binaries"),
    package(Run, ["libc6-dev", "glibc-devel", "glibc"], File("/usr/include/stdio.h"), "C library headers"),
    package(Run, ["pkg-config", "pkgconf-pkg-config", "pkgconf"], Program("pkg-config"), "finds C libraries"),
    package(
        Run,
        ["libhwloc-dev", "hwloc-devel", "hwloc"],
        PkgConfig("hwloc"),
        "describes the machine's CPUs, caches and NUMA nodes",
    ),
    package(Run, ["iproute2", "iproute", "iproute2"], Program("ip"), "creates the test network"),
    package(Run, ["ethtool", "ethtool", "ethtool"], Program("ethtool"), "reads the drop counters of the test network"),
    package(Gateway, ["make", "make", "make"], Program("make"), "builds librdkafka"),
    package(Gateway, ["g++", "gcc-c++", "gcc"], Program("g++"), "required by librdkafka's configure script"),
    package(Gateway, ["zlib1g-dev", "zlib-devel", "zlib"], PkgConfig("zlib"), "compression for Kafka"),
    package(Gateway, ["libssl-dev", "openssl-devel", "openssl"], PkgConfig("openssl"), "TLS for Kafka"),
    package(Certificate, ["openssl", "openssl", "openssl"], Program("openssl"), "creates a self-signed certificate"),
    package(Xdp, ["make", "make", "make"], Program("make"), "builds libbpf and libxdp"),
    package(Xdp, ["zlib1g-dev", "zlib-devel", "zlib"], PkgConfig("zlib"), "compression library required by libbpf"),
    package(Xdp, ["m4", "m4", "m4"], Program("m4"), "generates code in libxdp's build"),
    package(Xdp, ["clang", "clang", "clang"], Program("clang"), "compiles libxdp's own BPF programs"),
    package(Xdp, ["llvm", "llvm", "llvm"], Program("llvm-strip"), "strips debug info from BPF objects"),
    package(Xdp, ["libclang-dev", "clang-devel", "clang"], LibClang, "generates the Rust bindings of libxdp"),
    package(
        Xdp,
        ["libelf-dev", "elfutils-libelf-devel", "libelf"],
        PkgConfig("libelf"),
        "used by libbpf to read BPF objects",
    ),
    package(
        Xdp,
        ["libpcap-dev", "libpcap-devel", "libpcap"],
        PkgConfig("libpcap"),
        "required by libxdp's configure script",
    ),
    package(Purpose::Profile, ["linux-perf", "perf", "perf"], Program("perf"), "samples the threads' CPU time"),
    package(Python, ["python3", "python3", "python"], Program("python3"), "runs the Python client and its tests"),
    package(
        Purpose::Pip,
        ["python3-pip", "python3-pip", "python-pip"],
        Probe::Pip,
        "downloads Python tools into the target directory",
    ),
    package(
        Servers,
        ["postgresql", "postgresql-server", "postgresql"],
        Postgres,
        "database server for testing the PostgreSQL bridge",
    ),
    package(Servers, ["pgbouncer"; 3], Program("pgbouncer"), "connection pooler for testing the PostgreSQL bridge"),
    package(
        Purpose::Kafka,
        ["default-jre-headless", "java-latest-openjdk-headless", "jre-openjdk-headless"],
        Program("java"),
        "runs Apache Kafka",
    ),
    package(Purpose::Kafka, ["maven"; 3], Program("mvn"), "downloads Apache Kafka into the target directory"),
    check(Servers, "golang-go", Tool::Package, Program("go"), GO_EXAMPLE),
    check(
        Servers,
        "golang-google-grpc-dev",
        Tool::Package,
        File("/usr/share/gocode/src/google.golang.org/grpc"),
        GO_EXAMPLE,
    ),
    check(
        Servers,
        "golang-github-golang-protobuf-1-5-dev",
        Tool::Package,
        File("/usr/share/gocode/src/github.com/golang/protobuf"),
        GO_EXAMPLE,
    ),
    check(
        Servers,
        "golang-google-protobuf-dev",
        Tool::Package,
        File("/usr/share/gocode/src/google.golang.org/protobuf"),
        GO_EXAMPLE,
    ),
    check(Servers, "protobuf-compiler", Tool::Package, Program("protoc"), GO_EXAMPLE),
    check(Servers, "protoc-gen-go", Tool::Package, Program("protoc-gen-go"), GO_EXAMPLE),
    check(Servers, "protoc-gen-go-grpc", Tool::Package, Program("protoc-gen-go-grpc"), GO_EXAMPLE),
    check(
        Purpose::Arm64,
        "g++-aarch64-linux-gnu",
        Tool::Package,
        Program("aarch64-linux-gnu-g++"),
        "compiles C code and links binaries for arm64",
    ),
    check(Purpose::Arm64, "qemu-user", Tool::Package, Program("qemu-aarch64"), "runs arm64 binaries"),
    #[cfg(test)]
    package(
        Purpose::NeverMet,
        ["no-such-package", "no-such-package", "no-such-package"],
        Program("no-such-program"),
        "placeholder for a missing tool",
    ),
    check(
        Style,
        "rustfmt",
        Tool::Rustup(&["component", "add", "rustfmt"]),
        Subcommand("fmt"),
        "checks source formatting",
    ),
    check(Style, "clippy", Tool::Rustup(&["component", "add", "clippy"]), Subcommand("clippy"), "runs the lints"),
    check(Ebpf, "rustc-web", Tool::Package, File("/usr/bin/rustc"), "compiles for BPF without a nightly toolchain"),
    check(
        Ebpf,
        "libstd-rust-web-dev-bpf",
        Tool::Package,
        File("/usr/lib/rustlib/bpfel-unknown-none"),
        "the Rust core library for BPF",
    ),
    check(Ebpf, "llvm-22-dev", Tool::Package, File("/usr/lib/llvm-22/include/llvm-c"), "required to build bpf-linker"),
    check(
        Ebpf,
        "bpf-linker",
        Tool::Cargo(BPF_LINKER),
        CargoInstalled("bpf-linker"),
        "links the XDP programs; built with cargo install",
    ),
    check(
        Fuzz,
        "cargo-fuzz",
        Tool::Cargo(CARGO_FUZZ),
        CargoInstalled("cargo-fuzz"),
        "fuzzes the parser; built with cargo install",
    ),
];

impl Need {
    pub fn package(&self, distribution: Distribution) -> &'static str {
        match distribution {
            Distribution::Debian | Distribution::Unknown => self.name,
            Distribution::Fedora => self.fedora,
            Distribution::Arch => self.arch,
        }
    }

    pub fn is_met(&self) -> bool {
        match self.probe {
            Probe::Program(name) => find_program(name).is_some(),
            Probe::PkgConfig(library) => {
                find_program("pkg-config").is_some() && capture(tool("pkg-config").args(["--exists", library])).is_ok()
            }
            Probe::LibClang => libclang_present(),
            Probe::File(path) => Path::new(path).exists(),
            Probe::Subcommand(name) => capture(cargo().args([name, "--version"])).is_ok(),
            Probe::Pip => capture(tool("python3").args(["-m", "pip", "--version"])).is_ok(),
            // Debian installs the server binaries outside `PATH`.
            Probe::Postgres => {
                let mut versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
                find_program("initdb").is_some() || versions.any(|entry| entry.path().join("bin/initdb").exists())
            }
            Probe::CargoInstalled(name) => find_program(name).is_some() || in_cargo_home(name),
        }
    }
}

/// Returns whether libclang is in `LIBCLANG_PATH` or a standard location. bindgen loads it at run time.
fn libclang_present() -> bool {
    let named = std::env::var_os("LIBCLANG_PATH").map(std::path::PathBuf::from);
    if named.is_some_and(|path| path.is_file() || holds_libclang(&path)) {
        return true;
    }
    let versions = std::fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    let llvms = versions.map(|entry| entry.path().join("lib")).filter(|path| path.to_string_lossy().contains("llvm"));
    let fixed = ["/usr/lib64", "/usr/lib", "/usr/local/lib", "/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"];
    llvms.chain(fixed.map(Into::into)).any(|directory| holds_libclang(&directory))
}

/// Returns whether a directory contains `libclang.so`, `libclang.so.14` or `libclang-14.so`. `libclang-cpp` is a
/// different library and does not count.
fn holds_libclang(directory: &Path) -> bool {
    let names = std::fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names
        .map(|name| name.to_string_lossy().into_owned())
        .any(|name| name.starts_with("libclang") && !name.starts_with("libclang-cpp") && name.contains(".so"))
}

fn in_cargo_home(name: &str) -> bool {
    cargo_home().join("bin").join(name).is_file()
}
