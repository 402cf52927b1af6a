//! Sets `EVENTSTREAM_VERSION` to a string such as `0.2.0 (commit 0123456789)`. The commit is `unknown` outside a git
//! checkout. In the profile `quick`, the string ends with `quick build`, and `EVENTSTREAM_QUICK` is `true`.
//!
//! The gateway's build script uses this file too.

use std::path::Path;
use std::process::Command;

pub fn main() {
    let commit = rev_parse(&["--short=10", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    let is_set_to = |name, value| std::env::var(name).is_ok_and(|actual| actual == value);
    // Cargo names only the built-in profile that the selected one inherits from.
    let is_quick = is_set_to("PROFILE", "release") && is_set_to("OPT_LEVEL", "0");
    let suffix = if is_quick { " quick build" } else { "" };
    println!("cargo::rustc-env=EVENTSTREAM_VERSION={} (commit {commit}){suffix}", env!("CARGO_PKG_VERSION"));
    println!("cargo::rustc-env=EVENTSTREAM_QUICK={is_quick}");
    println!("cargo::rerun-if-changed=build.rs");
    let branch = rev_parse(&["--symbolic-full-name", "HEAD"]).unwrap_or_default();
    let files = ["HEAD", "logs/HEAD", &branch].map(|name| rev_parse(&["--path-format=absolute", "--git-path", name]));
    for path in files.into_iter().flatten().filter(|path| Path::new(path).is_file()) {
        println!("cargo::rerun-if-changed={path}");
    }
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    // Vendored sources must not report the commit of the repository around them.
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().filter(|root| root.join(".git").exists())?;
    let output = Command::new("git").arg("rev-parse").args(arguments).current_dir(root).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
