//! `cargo xtask package`: builds the engine and the gateway, and packages them.

use std::path::PathBuf;

use eventstream_packaging::{Contents, ENGINE, GATEWAY, archive, build, check_tools, container, version};
use eventstream_support::process::{find_program, target_directory};
use eventstream_support::{Error, Result};

use crate::build::{Build, Profile};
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
    /// Build the files of a release: both packages, an archive, and a container image, which needs buildah.
    #[arg(long, conflicts_with_all = ["container", "gateway"])]
    all: bool,
}

pub fn run(arguments: &Arguments, installer: Installer) -> Result<()> {
    if !arguments.container {
        check_tools()?;
    }
    if arguments.all && find_program("buildah").is_none() {
        return Err(Error::Prerequisites("buildah is missing. On Debian or Ubuntu, run: apt install buildah".into()));
    }
    let has_gateway = arguments.all || arguments.container || arguments.gateway;
    let binaries = Build::for_whole_gateway(Profile::Dist, has_gateway).run(installer)?;
    let gateway = binaries.gateway();
    let engine = binaries.eventstream;
    let out = arguments.out.clone().map_or_else(|| target_directory().map(|target| target.join("package")), Ok)?;
    let package = |product, program: PathBuf| build(&Contents { product, program, version: version() }, &out);
    if arguments.all {
        let name = format!("eventstream-{}-{}", version(), std::env::consts::ARCH);
        let [image, tar] = ["image.tar", "tar.gz"].map(|ending| out.join(format!("{name}.{ending}")));
        container::archive(&container::fill(&engine, &gateway, out.join("container"))?, &image)?;
        let packages = [package(&ENGINE, engine)?, package(&GATEWAY, gateway)?];
        archive(&packages, &tar)?;
        packages.iter().chain([&tar, &image]).for_each(|file| println!("{}", file.display()));
        return Ok(());
    }
    if arguments.container {
        let directory = container::fill(&engine, &gateway, out.join("container"))?;
        println!(
            "{0}\nTo build the image: podman build --tag eventstream --file configs/kubernetes/Containerfile {0}",
            directory.display()
        );
        return Ok(());
    }
    let package = if arguments.gateway { package(&GATEWAY, gateway) } else { package(&ENGINE, engine) }?;
    println!(
        "{}\nTo install it, as root: apt install {}",
        package.display(),
        std::path::absolute(&package).as_ref().unwrap_or(&package).display()
    );
    Ok(())
}
