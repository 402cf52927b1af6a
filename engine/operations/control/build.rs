//! Lets the engine link without the libudev development package.
//!
//! hwlocality-sys passes hwloc's static link flags, which include `-ludev`, although it links the shared library. On Debian,
//! installing libudev-dev for that one symlink upgrades systemd. A linker script does the symlink's job.

use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    // A cross build supplies its own libraries.
    if let Ok(directory) = env::var("OUT_DIR")
        && env::var("TARGET") == env::var("HOST")
    {
        fs::write(format!("{directory}/libudev.so"), "INPUT(-l:libudev.so.1)\n")?;
        println!("cargo::rustc-link-search=native={directory}");
    }
    Ok(())
}
