//! Restores the receive offloads that attaching an XDP program turns off, and that detaching it leaves off.
//!
//! - **Thread**: control.
//! - **Invariant**: dropping [`SuspendedOffloads`] restores them, so the program must be detached first.
//!
//! Generic XDP turns them off on its device, and LRO also on the devices below (`generic_xdp_install`). vmxnet3 does so
//! for a native program.

use std::io;

use super::ethtool::Driver;
use super::link_status::LinkStatus;

const LOG_TARGET: &str = "eventstream::nic::keeper";

/// The offloads that merge packets, by their names in the kernel.
const MERGING: [&str; 2] = ["rx-lro", "rx-gro-hw"];

/// An interface's index, and the name of one of its features.
pub type Offload = (u32, String);

/// The offloads that are off only because of the engine's program.
#[derive(Debug, Default)]
pub struct SuspendedOffloads(Vec<Offload>);

impl SuspendedOffloads {
    /// Takes responsibility for the offloads that an earlier run has left off.
    pub fn inherit(offloads: Vec<Offload>) -> Self {
        Self(offloads)
    }

    pub fn list(&self) -> &[Offload] {
        &self.0
    }

    /// Runs `attach`, and records the offloads that it turns off on these interfaces. An interface must come before
    /// those below it, which can have LRO only while it does.
    pub(super) fn record<T>(&mut self, interfaces: impl Iterator<Item = u32>, attach: impl FnOnce() -> T) -> T {
        let all = interfaces.flat_map(|index| MERGING.map(|feature| (index, feature.to_owned())));
        let were_on = Vec::from_iter(all.filter(|offload| is_on(offload) == Some(true)));
        let result = attach();
        self.0.extend(were_on.into_iter().filter(|offload| is_on(offload) == Some(false)));
        result
    }

    /// Leaves the offloads off, for the next run to restore.
    pub fn forget(&mut self) {
        self.0.clear();
    }
}

impl Drop for SuspendedOffloads {
    fn drop(&mut self) {
        for offload @ (index, feature) in &self.0 {
            // The query fails if the interface is gone.
            let Ok(LinkStatus { name, .. }) = LinkStatus::at(*index) else { continue };
            if feature == MERGING[0] && forwards(&name) {
                continue;
            }
            let result = Driver::of(&name).and_then(|driver| driver.enable_feature(feature));
            if is_on(offload) == Some(false) {
                let error = result.err().unwrap_or_else(|| io::Error::other("the driver left it off"));
                tracing::warn!(
                    target: LOG_TARGET, %error,
                    "cannot restore an offload that XDP has turned off; run `ethtool -K {name} {feature} on`"
                );
            }
        }
    }
}

/// Returns whether an interface routes or bridges packets. The kernel turns LRO off when that begins, because it cannot
/// forward merged packets.
fn forwards(name: &str) -> bool {
    let routes = |family| std::fs::read(format!("/proc/sys/net/{family}/conf/{name}/forwarding"));
    ["ipv4", "ipv6"].into_iter().flat_map(routes).any(|value| value.starts_with(b"1"))
        || std::fs::exists(format!("/sys/class/net/{name}/brport")).unwrap_or(false)
}

fn is_on((index, feature): &Offload) -> Option<bool> {
    Driver::of(&LinkStatus::at(*index).ok()?.name).ok()?.has_feature(feature)
}
