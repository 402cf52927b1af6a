//! `cargo xtask package`: builds the engine or the gateway, and packages it.

use std::path::PathBuf;

use eventstream_packaging::{Contents, ENGINE, GATEWAY, build, check_tools, container, version};
use eventstream_support::Result;
use eventstream_support::process::target_directory;

use crate::build::{Tools, WHOLE_GATEWAY, gateway, release};
use crate::setup::Installer;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Output directory for the package [default: target/package]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Write the files for a container image to a `container` directory instead of building a package. See
    /// configs/kubernetes/Containerfile.
    #[arg(long)]
    container: bool,
    /// Package the gateway instead of the engine.
    #[arg(long, conflicts_with = "container")]
    gateway: bool,
}

pub fn run(arguments: &Arguments, installer: Installer) -> Result<()> {
    if !arguments.container {
        check_tools()?;
    }
    let (product, program) = if arguments.gateway {
        (&GATEWAY, gateway(installer, WHOLE_GATEWAY, true)?)
    } else {
        (&ENGINE, release(installer, Tools::Blast, true)?.eventstream)
    };
    let out = arguments.out.clone().map_or_else(|| target_directory().map(|target| target.join("package")), Ok)?;
    if arguments.container {
        let directory = container::fill(&program, out.join("container"))?;
        println!(
            "{0}\nTo build the image: podman build --tag eventstream --file configs/kubernetes/Containerfile {0}",
            directory.display()
        );
        return Ok(());
    }
    let package = build(&Contents { product, documented_by: program.clone(), program, version: version() }, &out)?;
    println!(
        "{}\nTo install it, as root: apt install {}",
        package.display(),
        std::path::absolute(&package).as_ref().unwrap_or(&package).display()
    );
    Ok(())
}
