//! Lints the C reader of broadcast buffers and the programs that use it, with the compiler's warnings as errors.

use eventstream_support::Result;
use eventstream_support::process::{capture, shown, tool, workspace_root};

use crate::outcome::Outcome;

const WARNINGS: [&str; 7] = ["-Werror", "-Wall", "-Wextra", "-Wpedantic", "-Wconversion", "-Wshadow", "-Wcast-qual"];
const EXAMPLE: &str = "clients/c/read_broadcast.c";

pub fn check() -> Result<Outcome> {
    // Users compile the header into their own programs, so it also promises two old standards. Optimizing enables the
    // warnings that need an analysis of the data flow.
    for (compiler, standard, file) in [
        ("gcc", "-std=c99", EXAMPLE),
        ("g++", "-std=c++11", EXAMPLE),
        ("gcc", "-std=c23", "clients/broadcast/tests/buffers/driver.c"),
        ("gcc", "-std=gnu23", "benches/e2e/broadcast.c"),
    ] {
        let mut command = tool(compiler);
        command
            .args(WARNINGS)
            .args([standard, "-O2", "-Iclients/c", "-S", "-o", "-", file])
            .current_dir(workspace_root());
        println!("    {}", shown(&command));
        capture(&mut command)?;
    }
    Ok(Outcome::pass())
}
