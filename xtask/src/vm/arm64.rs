//! The step `arm64` of `cargo xtask verify`. It cross-builds the workspace, runs unit tests under `qemu-aarch64`,
//! exchanges a data directory between the architectures, and runs scenarios on arm64 kernels.
//!
//! QEMU keeps the host's memory ordering, which is stronger than that of arm64. Only the loom models test the weaker one.

use eventstream_support::Result;

use super::cross::Cross;
use super::kernel::ARM64_RELEASES;
use super::nic::VIRTIO;
use super::scenario::SCENARIOS;
use super::{Hardware, Host, exchange, require_x86};
use crate::build::{Build, Profile};
use crate::libtest::count;
use crate::outcome::Outcome;
use crate::setup::Installer;

const UNIT_TESTS: [&str; 2] = ["eventstream_core", "eventstream_record"];
/// `qemu-aarch64` ignores `madvise`, so only the scenario `arm-memory` runs these tests.
const NEED_A_KERNEL: [&str; 4] = ["--skip", "memory::region::", "--skip", "memory::slab::"];

pub fn check(installer: Installer) -> Result<Outcome> {
    if let Err(error) = require_x86() {
        return Ok(Outcome::skip(format!("architecture: {error}")));
    }
    let host = match Cross::fetch(installer) {
        Ok(cross) => Host::prepare(Some(cross))?,
        Err(error) => return Ok(Outcome::skip(format!("tools: {error}"))),
    };
    let mut outcome = Outcome::default();
    if let Some(cross) = &host.cross {
        for name in UNIT_TESTS {
            outcome += count(cross.command(host.programs.named(name)?).args(NEED_A_KERNEL))?;
        }
        let native = Build::new(Profile::Quick).run(installer)?;
        let exchanged = exchange::check(&native, cross, host.programs.named("eventstream")?);
        outcome += exchanged.map_or_else(|error| Outcome::failure(error.to_string()), |()| Outcome::pass());
    }
    let scenarios = Vec::from_iter(SCENARIOS.iter().filter(|scenario| scenario.is_for_arm64()));
    for release in ARM64_RELEASES {
        outcome += match Hardware::fetch(release, VIRTIO) {
            Ok(hardware) => host.run(&hardware, &scenarios)?,
            Err(error) => Outcome::skip(format!("Linux {}: {error}", release.name)),
        };
    }
    Ok(outcome)
}
