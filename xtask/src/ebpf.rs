//! Builds the XDP object files committed under `ebpf/object`, or checks that they match their sources.
//!
//! The build must be reproducible from any directory, so paths are remapped and debug info other than BTF is stripped.
//! The toolchain versions are recorded next to the objects. `--check` compares bytes only if those versions match,
//! because other versions produce different output. In that case, the rebuilt objects must pass the verifier and the
//! packet tests instead.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use eventstream_support::process::cargo_home;

const TARGET: &str = "bpfel-unknown-none";
const PROGRAMS: [&str; 3] = ["steer", "blast", "raw"];
/// Environment variable that overrides which `rustc` builds the XDP programs.
const RUSTC_VARIABLE: &str = "EVENTSTREAM_BPF_RUSTC";
/// Environment variable that makes the packet tests load objects from a directory instead of using the committed
/// objects.
pub const OBJECT_VARIABLE: &str = "EVENTSTREAM_STEER_OBJECT";

pub const HOW_TO_GET: &str = "The XDP objects are committed, so you do not need to build them to run the engine. Rebuilding them requires:\n  \
 - rustc with the standard library for bpfel-unknown-none. On Debian 12: apt install rustc-web \
 libstd-rust-web-dev-bpf\n    llvm-22-dev. Elsewhere, set EVENTSTREAM_BPF_RUSTC to a nightly rustc with \
 rust-src;\n  - bpf-linker for the same LLVM version: LLVM_PREFIX=/usr/lib/llvm-22 \
 LLVM_SYS_221_PREFIX=/usr/lib/llvm-22\n    cargo install bpf-linker --version 0.13.0 --locked \
 --no-default-features --features llvm-22;\n  - llvm-strip from the same LLVM version.";

/// Builds the objects and writes them to `ebpf/object`, along with the `BUILD` record. With `check`, compares them
/// instead of writing.
pub fn build(workspace_root: &Path, check: bool) -> Result<(), String> {
    let committed = workspace_root.join("ebpf/object");
    let sources = source_hash(workspace_root)?;
    let recorded = fs::read_to_string(committed.join("BUILD")).unwrap_or_default();
    if check {
        check_sources(workspace_root)?;
    }
    let toolchain = Toolchain::find()?;
    let record = format!("{}sources {sources}\n", toolchain.versions);
    let rebuilt = rebuilt_directory(workspace_root);
    fs::create_dir_all(&rebuilt).map_err(|error| at(&rebuilt, &error))?;
    for program in PROGRAMS {
        println!("building {program} for {TARGET}");
        toolchain.build(workspace_root, program, &rebuilt.join(file_name(program)))?;
    }
    if !check {
        for program in PROGRAMS {
            let (from, to) = (rebuilt.join(file_name(program)), committed.join(file_name(program)));
            fs::copy(&from, &to).map_err(|error| at(&to, &error))?;
            println!("wrote {}", to.display());
        }
        let to = committed.join("BUILD");
        return fs::write(&to, record).map_err(|error| at(&to, &error));
    }
    if record == recorded {
        return compare(&committed, &rebuilt);
    }
    println!(
        "The committed objects were built with\n{}and this machine has\n{}so their bytes are not compared. The rebuilt \
         objects must pass the verifier and the packet tests:\n  {OBJECT_VARIABLE}={} cargo test -p eventstream-tests \
         --features kernel --test kernel steering::",
        indented(&recorded),
        indented(&toolchain.versions),
        rebuilt.display(),
    );
    Ok(())
}

/// Fails if the sources have changed since the committed objects were built. Needs no BPF toolchain.
pub fn check_sources(workspace_root: &Path) -> Result<(), String> {
    let recorded = fs::read_to_string(workspace_root.join("ebpf/object/BUILD")).unwrap_or_default();
    let expected = format!("sources {}", source_hash(workspace_root)?);
    if recorded.lines().any(|line| line == expected) {
        Ok(())
    } else {
        Err("ebpf/object does not match its sources; run `cargo xtask ebpf` and commit the result".into())
    }
}

/// Returns the directory that holds newly built objects before they are copied or compared.
pub fn rebuilt_directory(workspace_root: &Path) -> PathBuf {
    target_directory(workspace_root).join("object")
}

/// Returns a separate target directory, because the XDP programs are built with a different `rustc` than the workspace.
fn target_directory(workspace_root: &Path) -> PathBuf {
    let base = env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from);
    workspace_root.join(base).join("ebpf")
}

fn file_name(program: &str) -> String {
    format!("{program}.bpf.o")
}

fn at(path: &Path, error: &std::io::Error) -> String {
    format!("{}: {error}", path.display())
}

fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

fn compare(committed: &Path, rebuilt: &Path) -> Result<(), String> {
    for program in PROGRAMS {
        let name = file_name(program);
        let read = |directory: &Path| fs::read(directory.join(&name)).map_err(|error| at(directory, &error));
        if read(committed)? != read(rebuilt)? {
            return Err(format!(
                "the committed {name} differs from a rebuild with the same toolchain versions: {}",
                rebuilt.join(&name).display()
            ));
        }
        println!("{name} matches its sources byte for byte");
    }
    Ok(())
}

/// Checks that the BPF toolchain is installed. The error describes what is missing.
pub fn find_toolchain() -> Result<(), String> {
    Toolchain::find().map(drop)
}

struct Toolchain {
    rustc: PathBuf,
    linker: PathBuf,
    strip: PathBuf,
    /// Whether cargo must build `core` from source because the target has no prebuilt copy.
    builds_core: bool,
    /// The tool versions that affect the output, in the format of the `BUILD` record.
    versions: String,
}

impl Toolchain {
    fn find() -> Result<Self, String> {
        let (rustc, builds_core) = find_rustc()?;
        let about_rustc = output(Command::new(&rustc).arg("-vV"))?;
        let field = |name: &str| {
            let value = about_rustc.lines().find_map(|line| line.strip_prefix(name));
            value.unwrap_or("unknown").trim().to_owned()
        };
        let llvm = field("LLVM version:");
        let llvm_major = llvm.split('.').next().unwrap_or_default();
        let linker = find_tool("bpf-linker", ["bpf-linker".into()])?;
        let strip = find_tool(
            "llvm-strip",
            [
                format!("/usr/lib/llvm-{llvm_major}/bin/llvm-strip"),
                format!("llvm-strip-{llvm_major}"),
                "llvm-strip".into(),
            ],
        )?;
        let mut versions = String::new();
        let about_linker = output(Command::new(&linker).arg("--version"))?;
        let about_strip = output(Command::new(&strip).arg("--version"))?;
        let strip_version = about_strip
            .split_once("version ")
            .map_or("unknown", |(_, rest)| rest.split_whitespace().next().unwrap_or("unknown"));
        let (release, commit) = (field("release:"), field("commit-hash:"));
        let _ = writeln!(versions, "rustc {release} ({commit})");
        let _ = writeln!(versions, "LLVM {llvm}");
        let _ = writeln!(versions, "{}", about_linker.trim());
        let _ = writeln!(versions, "llvm-strip {strip_version}");
        Ok(Self { rustc, linker, strip, builds_core, versions })
    }

    fn build(&self, workspace_root: &Path, program: &str, object: &Path) -> Result<(), String> {
        let target = target_directory(workspace_root);
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo
            .current_dir(workspace_root.join("ebpf/program"))
            .args(["build", "--release", "--locked", "--target", TARGET, "--bin", program])
            // Debian's compiler for BPF is older than the workspace's.
            .args(["--ignore-rust-version", "--target-dir"])
            .arg(&target)
            .env("RUSTC", &self.rustc)
            // The target's built-in specification and the inline assembly are unstable.
            .env("RUSTC_BOOTSTRAP", "1")
            // Incremental compilation changes the output.
            .env("CARGO_INCREMENTAL", "0")
            .env("CARGO_ENCODED_RUSTFLAGS", self.flags(workspace_root, &target))
            .env_remove("RUSTFLAGS");
        if self.builds_core {
            cargo.arg("-Zbuild-std=core");
        }
        output(&mut cargo)?;
        let built = target.join(TARGET).join("release").join(program);
        // Debug sections contain paths and other non-reproducible data. The kernel only needs the BTF.
        output(Command::new(&self.strip).arg("-g").arg("-o").arg(object).arg(&built))?;
        Ok(())
    }

    fn flags(&self, workspace_root: &Path, target: &Path) -> String {
        let mut flags = vec![
            format!("-Clinker={}", self.linker.display()),
            "-Clink-arg=--btf".to_owned(),
            // Otherwise, clearing the bytes of a map key calls a function that loops over them.
            "-Clink-arg=--disable-expand-memcpy-in-order".to_owned(),
            // Enables 32-bit ALU operations and jumps, which require Linux 5.1 or later.
            "-Ctarget-cpu=v3".to_owned(),
            // Packet fields may be unaligned. Without this feature, they are accessed byte by byte.
            "-Ctarget-feature=+allows-misaligned-mem-access".to_owned(),
        ];
        let mut remap = |from: &Path, to: &str| {
            flags.push(format!("--remap-path-prefix={}={to}", from.display()));
        };
        // The last matching prefix takes precedence.
        remap(workspace_root, "/eventstream");
        remap(target, "/target");
        let registries = cargo_home().join("registry/src");
        for registry in fs::read_dir(&registries).into_iter().flatten().flatten() {
            remap(&registry.path(), "/registry");
        }
        flags.join("\x1f")
    }
}

/// Finds a `rustc` that has `core` for the BPF target, either prebuilt or as source. Also returns whether `core` must
/// be built.
fn find_rustc() -> Result<(PathBuf, bool), String> {
    let candidates = match env::var_os(RUSTC_VARIABLE) {
        Some(named) => vec![PathBuf::from(named)],
        None => vec!["/usr/bin/rustc".into(), "rustc".into()],
    };
    let print = |rustc: &Path, what: &str| {
        let mut command = Command::new(rustc);
        command.env("RUSTC_BOOTSTRAP", "1").args(["--target", TARGET, "--print", what]);
        output(&mut command).ok().map(|path| PathBuf::from(path.trim()))
    };
    let has_core = |rustc: &Path| {
        let files = print(rustc, "target-libdir").and_then(|directory| fs::read_dir(directory).ok());
        files.into_iter().flatten().flatten().any(|file| file.file_name().to_string_lossy().starts_with("libcore-"))
    };
    let has_source = |rustc: &Path| {
        print(rustc, "sysroot").is_some_and(|root| root.join("lib/rustlib/src/rust/library/core/src/lib.rs").exists())
    };
    let prebuilt = candidates.iter().find(|rustc| has_core(rustc)).map(|rustc| (rustc, false));
    prebuilt
        .or_else(|| candidates.iter().find(|rustc| has_source(rustc)).map(|rustc| (rustc, true)))
        .map(|(rustc, builds_core)| (rustc.clone(), builds_core))
        .ok_or_else(|| format!("no rustc for {TARGET} found.\n{HOW_TO_GET}"))
}

/// Returns the first of `names` that can be run, searching `PATH` and cargo's `bin` directory.
fn find_tool<const N: usize>(what: &str, names: [String; N]) -> Result<PathBuf, String> {
    let installed = cargo_home().join("bin");
    names
        .iter()
        .flat_map(|name| [PathBuf::from(name), installed.join(name)])
        .find(|path| output(Command::new(path).arg("--version")).is_ok())
        .ok_or_else(|| format!("{what} not found.\n{HOW_TO_GET}"))
}

/// Runs a command and returns its stdout. If it fails, the error includes its stderr.
fn output(command: &mut Command) -> Result<String, String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|error| format!("{name}: {error}"))?;
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(format!("{name}: {}\n{}", output.status, String::from_utf8_lossy(&output.stderr)))
    }
}

/// Hashes the names and contents of all BPF source files with 64-bit FNV-1a. This detects a forgotten rebuild.
/// Detecting tampering requires the byte comparison.
fn source_hash(workspace_root: &Path) -> Result<String, String> {
    let ebpf = workspace_root.join("ebpf");
    let mut files: Vec<PathBuf> = ["Cargo.toml", "program/Cargo.toml", "program/Cargo.lock"].map(PathBuf::from).into();
    for directory in ["src", "program/src", "program/src/bin"] {
        let entries = fs::read_dir(ebpf.join(directory)).map_err(|error| at(&ebpf.join(directory), &error))?;
        for entry in entries.flatten() {
            if entry.path().extension().is_some_and(|extension| extension == "rs") {
                files.push(Path::new(directory).join(entry.file_name()));
            }
        }
    }
    files.sort();
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    let mut add = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    };
    for file in files {
        add(file.to_string_lossy().as_bytes());
        let contents = fs::read(ebpf.join(&file)).map_err(|error| at(&file, &error))?;
        add(&(contents.len() as u64).to_le_bytes());
        add(&contents);
    }
    Ok(format!("{hash:016x}"))
}
