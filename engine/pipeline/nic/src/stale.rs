//! Identifies the XDP programs that an interface already has, and removes those that a killed engine left behind.
//!
//! On kernels with XDP links, the steering program never outlives its process. On older kernels, it does.

use std::collections::BTreeSet;
use std::os::fd::AsFd;

use aya::maps::MapInfo;
use aya::programs::{ProgramInfo, loaded_programs};
use eventstream_steer::maps;

use super::attach::detach_over_netlink;
use super::error::describe;
use super::interface::{Attached, Interface};

/// Returns whether this process may inspect other processes' programs, which requires `CAP_SYS_ADMIN`.
pub(super) fn can_inspect_programs() -> bool {
    loaded_programs().next().is_some_and(|info| info.is_ok())
}

/// Returns the details of an attached steering program, and a description for messages. Fails if the program belongs to
/// other software.
fn inspect_own_program(interface: &Interface, attached: &Attached) -> Result<(ProgramInfo, String), String> {
    let id = attached.program_id;
    let info = loaded_programs()
        .find_map(|info| info.ok().filter(|info| info.id() == id))
        .ok_or_else(|| format!("{} has XDP program {id}, which cannot be inspected", interface.name))?;
    let name = info.name_as_str().unwrap_or_default().to_owned();
    let named = format!("XDP program {name:?} (id {id}, {})", attached.hook.name());
    if ![maps::STEER_PROGRAM, maps::STEER_FRAGS_PROGRAM].contains(&name.as_str()) || !has_our_maps(&info) {
        return Err(format!("{} already has a third-party {named}, which was left attached", interface.name));
    }
    Ok((info, named))
}

/// Returns a description of any third-party XDP program that prevents attaching the steering program.
pub fn program_in_the_way(interface: &Interface) -> Option<String> {
    interface.attached.iter().find_map(|attached| inspect_own_program(interface, attached).err())
}

/// Detaches any steering program that a killed engine left on the interface, and returns the removed IDs. Fails if a
/// third-party program is attached.
pub(super) fn detach_stale_programs(interface: &Interface) -> Result<Vec<u32>, String> {
    let mut removed = Vec::new();
    for attached in &interface.attached {
        let (info, named) = inspect_own_program(interface, attached)?;
        let fd = info.fd().map_err(|error| format!("{named}: {}", describe(&error)))?;
        detach_over_netlink(interface.index, attached.hook, fd.as_fd()).map_err(|error| {
            // Netlink cannot detach a BPF link. Links close with their process, so the owner is still running.
            if error.raw_os_error() == Some(libc::EBUSY) {
                format!("{}: {named} belongs to a running engine", interface.name)
            } else {
                format!("{}: stale {named} cannot be detached: {}", interface.name, describe(&error))
            }
        })?;
        removed.push(attached.program_id);
    }
    Ok(removed)
}

/// Returns whether a program has the same maps as the steering program. The name `steer` alone is not enough to
/// identify it.
fn has_our_maps(info: &ProgramInfo) -> bool {
    let ids = info.map_ids().ok().flatten().unwrap_or_default();
    let names: BTreeSet<String> =
        ids.iter().filter_map(|id| Some(MapInfo::from_id(*id).ok()?.name_as_str()?.to_owned())).collect();
    [maps::ADDRESSES, maps::PORTS, maps::SOCKETS, maps::VERDICTS].iter().all(|name| names.contains(*name))
}
