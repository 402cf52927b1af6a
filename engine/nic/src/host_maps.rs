//! The maps that tell the steering program which packets are the host's own: IP addresses, MAC addresses, VLANs.
//!
//! - **Thread**: control. **In**: what the maps are to hold. **Out**: what that changed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya::{Ebpf, Pod};
use eventstream_steer::maps::{self, AddressKey, LinkKey};

use super::addresses::Reached;
use super::error::describe;

/// What a new set of addresses changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressChange {
    pub added: usize,
    pub removed: usize,
    /// Addresses the map has no room for: their packets go to the kernel socket.
    pub without_room: usize,
}

pub(super) struct HostMaps {
    addresses: Set<AddressKey>,
    groups: BTreeSet<AddressKey>,
    /// None in objects of earlier versions, which steer packets to any MAC address and in any VLAN.
    links: Option<(Array<MapData, u64>, Set<LinkKey>)>,
    own_mac: u64,
}

/// A hash map whose keys alone matter, and what is in it.
struct Set<K: Pod> {
    map: HashMap<MapData, K, u32>,
    installed: BTreeSet<K>,
    room: usize,
}

impl HostMaps {
    /// Takes the maps out of a loaded object. `groups` are steered besides the host's own addresses.
    pub fn take(ebpf: &mut Ebpf, groups: &[IpAddr]) -> Result<Self, String> {
        let text = |error: MapError| format!("steering map: {}", describe(&error));
        let missing = || format!("steering object has no map {}", maps::ADDRESSES);
        let addresses = ebpf.take_map(maps::ADDRESSES).ok_or_else(missing)?;
        let links = match (ebpf.take_map(maps::OWN_MAC), ebpf.take_map(maps::LINKS)) {
            (Some(own_mac), Some(links)) => {
                let own_mac = Array::try_from(own_mac).map_err(text)?;
                Some((own_mac, Set::new(links, maps::LINK_COUNT).map_err(text)?))
            }
            _ => None,
        };
        let addresses = Set::new(addresses, maps::ADDRESS_COUNT).map_err(text)?;
        Ok(Self { addresses, groups: groups.iter().map(key).collect(), links, own_mac: 0 })
    }

    pub fn set_groups(&mut self, groups: &[IpAddr]) {
        self.groups = groups.iter().map(key).collect();
    }

    /// Makes `own` and the multicast groups the addresses that are steered.
    pub fn set_addresses(&mut self, own: &BTreeSet<IpAddr>) -> Result<AddressChange, String> {
        let wanted = own.iter().map(key).chain(self.groups.iter().copied()).collect();
        self.addresses.replace(&wanted).map_err(|error| format!("address map: {}", describe(&error)))
    }

    /// Makes these the links that packets may be for.
    pub fn set_links(&mut self, reached: &Reached) -> Result<AddressChange, String> {
        let failed = |error: MapError| format!("link map: {}", describe(&error));
        let Some((own_mac, links)) = &mut self.links else { return Ok(AddressChange::default()) };
        let mac = reached.mac.unwrap_or_default();
        if self.own_mac != mac {
            own_mac.set(0, mac, 0).map_err(failed)?;
            self.own_mac = mac;
        }
        links.replace(&reached.links).map_err(failed)
    }
}

impl<K: Pod + Ord> Set<K> {
    fn new(map: Map, room: usize) -> Result<Self, MapError> {
        Ok(Self { map: HashMap::try_from(map)?, installed: BTreeSet::new(), room })
    }

    fn replace(&mut self, wanted: &BTreeSet<K>) -> Result<AddressChange, MapError> {
        let mut change = AddressChange::default();
        for gone in self.installed.difference(wanted).copied().collect::<Vec<_>>() {
            self.map.remove(&gone)?;
            self.installed.remove(&gone);
            change.removed += 1;
        }
        for new in wanted.difference(&self.installed).copied().collect::<Vec<_>>() {
            if self.installed.len() == self.room {
                change.without_room += 1;
                continue;
            }
            self.map.insert(new, 1, 0)?;
            self.installed.insert(new);
            change.added += 1;
        }
        Ok(change)
    }
}

fn key(address: &IpAddr) -> AddressKey {
    match address {
        IpAddr::V4(v4) => maps::v4_mapped(v4.octets()),
        IpAddr::V6(v6) => v6.octets(),
    }
}
