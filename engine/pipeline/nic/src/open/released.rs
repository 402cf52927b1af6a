//! Detaches the predecessor's XDP links that a restart does not use, and follows the resets that this causes.
//!
//! - **Thread**: the thread that starts the engine, and then control.

use std::os::fd::OwnedFd;

use super::PreparedNic;
use super::link_changes::LinkChanges;
use crate::attach::Link;
use crate::interface::{Hook, Interface};
use crate::link_status::LinkStatus;

/// The devices whose drivers reset them when they lost the predecessor's program.
#[derive(Default)]
pub struct ReleasedDevices(Vec<(Interface, LinkChanges)>);

impl ReleasedDevices {
    /// Detaches the links that none of `nics` can use, and returns the links of each.
    pub fn detach_unused(links: impl IntoIterator<Item = OwnedFd>, nics: &[PreparedNic]) -> (Self, Vec<Vec<OwnedFd>>) {
        let mut released = Vec::new();
        let mut used = Vec::from_iter(nics.iter().map(|_| Vec::new()));
        for link in links.into_iter().map(Link::new) {
            if let Some(position) = nics.iter().position(|nic| nic.can_use(&link)) {
                used[position].extend(link.into_descriptor());
            } else if let Some(device) = link.device().filter(|device| link.hook_on(device) == Some(Hook::Native)) {
                let mut changes = LinkChanges::new(&device);
                drop(link);
                if changes.follow_own_change(device.index, false) || device.profile.resets_at_program_change {
                    released.push((device, changes));
                }
            }
        }
        (Self(released), used)
    }

    pub fn devices(&self) -> impl Iterator<Item = &Interface> {
        self.0.iter().map(|(device, _)| device)
    }

    /// Returns whether a link is still down because of its reset.
    pub fn is_link_resetting(&self) -> bool {
        let is_down = |device: &Interface| LinkStatus::at(device.index).is_ok_and(|link| !link.has_carrier);
        self.0.iter().any(|(device, changes)| changes.is_resetting() && is_down(device))
    }
}
