//! Maintains the maps that identify the host's own packets: IP addresses, multicast channels, MAC addresses and VLANs.
//!
//! - **Thread**: control. **In**: the desired contents of the maps. **Out**: a summary of the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use aya::maps::{Array, HashMap, MapData, MapError};
use aya::{Ebpf, Pod};
use eventstream_steer::maps::{self, ANY_SOURCE, AddressKey, AddressWords, ChannelKey, LinkKey};

use super::addresses::LocalLinks;
use super::error::describe;
use super::load::take_map;
use super::options::{Channel, SteeredChannel};

/// A summary of one update to an address map.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressChange {
    pub added: usize,
    pub removed: usize,
    /// Number of addresses that did not fit in the map. Their packets go to the kernel socket.
    pub without_room: usize,
}

pub(super) struct HostMaps {
    addresses: Set<AddressKey>,
    address_cache: Array<MapData, AddressWords>,
    groups: BTreeSet<AddressKey>,
    own_mac_map: Array<MapData, u64>,
    own_mac: u64,
    links: Set<LinkKey>,
    channels: Set<[u8; size_of::<ChannelKey>()]>,
    local_filter: Bitmap,
    local_sources: Set<[u8; 4]>,
}

/// An array map that is used as a bitmap.
pub(super) struct Bitmap {
    map: Array<MapData, u64>,
    /// The words that are not zero.
    words: BTreeMap<u32, u64>,
}

impl Bitmap {
    pub fn new(map: Array<MapData, u64>) -> Self {
        Self { map, words: BTreeMap::new() }
    }

    /// Sets the given bits and clears all others. Each bit is specified as a word index and a mask.
    pub fn replace(&mut self, bits: impl Iterator<Item = (u32, u64)>) -> Result<(), MapError> {
        let mut wanted: BTreeMap<u32, u64> = self.words.keys().map(|word| (*word, 0)).collect();
        bits.for_each(|(word, bit)| *wanted.entry(word).or_default() |= bit);
        for (word, bits) in wanted {
            if self.words.get(&word) != Some(&bits) {
                self.map.set(word, &bits, 0)?;
                self.words.insert(word, bits);
            }
        }
        self.words.retain(|_, bits| *bits != 0);
        Ok(())
    }
}

/// A BPF hash map used as a set, with a userspace copy of its keys.
struct Set<K: Pod> {
    map: HashMap<MapData, K, u32>,
    installed: BTreeSet<K>,
    capacity: usize,
}

impl HostMaps {
    /// Takes ownership of the maps in a loaded BPF object. `groups` lists the multicast groups to steer in addition to
    /// the host's own addresses.
    pub fn take(ebpf: &mut Ebpf, groups: &[IpAddr]) -> Result<Self, String> {
        Ok(Self {
            addresses: Set::new(take_map(ebpf, maps::ADDRESSES)?, maps::ADDRESS_COUNT),
            address_cache: take_map(ebpf, maps::ADDRESS_CACHE)?,
            groups: groups.iter().map(key).collect(),
            own_mac_map: take_map(ebpf, maps::OWN_MAC)?,
            own_mac: 0,
            links: Set::new(take_map(ebpf, maps::LINKS)?, maps::LINK_COUNT),
            channels: Set::new(take_map(ebpf, maps::CHANNELS)?, maps::CHANNEL_COUNT),
            local_filter: Bitmap::new(take_map(ebpf, maps::LOCAL_FILTER)?),
            local_sources: Set::new(take_map(ebpf, maps::LOCAL_SOURCES)?, maps::LOCAL_SOURCE_COUNT),
        })
    }

    pub fn own_mac(&self) -> u64 {
        self.own_mac
    }

    pub fn addresses(&self) -> Vec<AddressKey> {
        self.addresses.installed.iter().copied().collect()
    }

    pub fn local_sources(&self) -> Vec<[u8; 4]> {
        self.local_sources.installed.iter().copied().collect()
    }

    /// Replaces the multicast channels that are steered.
    pub fn set_channels(&mut self, channels: &[SteeredChannel]) -> Result<AddressChange, String> {
        let keys = |steered: &SteeredChannel| {
            let Channel { port, group, source } = steered.channel;
            let (group, source) = (key(&group), source.as_ref().map_or(ANY_SOURCE, key));
            (0..=u16::from(steered.includes_vlans))
                .map(move |is_tagged| ChannelKey { group, source, port, is_tagged }.to_bytes())
        };
        let wanted = channels.iter().flat_map(keys).collect();
        self.channels.replace(&wanted).map_err(|error| format!("channel map: {}", describe(&error)))
    }

    /// Replaces the set of local source addresses. Packets from these addresses are passed to the kernel.
    pub fn set_local_sources(&mut self, addresses: &BTreeSet<Ipv4Addr>) -> Result<AddressChange, String> {
        let failed = |error: MapError| format!("cannot update the map of local addresses: {}", describe(&error));
        let wanted: BTreeSet<_> = addresses.iter().map(Ipv4Addr::octets).collect();
        self.local_filter.replace(wanted.iter().copied().map(maps::local_filter_bit)).map_err(failed)?;
        self.local_sources.replace(&wanted).map_err(failed)
    }

    pub fn set_groups(&mut self, groups: &[IpAddr]) {
        self.groups = groups.iter().map(key).collect();
    }

    /// Sets the steered addresses to `own` plus the multicast groups.
    pub fn set_addresses(&mut self, own: &BTreeSet<IpAddr>) -> Result<AddressChange, String> {
        let wanted = own.iter().map(key).chain(self.groups.iter().copied()).collect();
        let failed = |error: MapError| format!("address map: {}", describe(&error));
        let change = self.addresses.replace(&wanted).map_err(failed)?;
        if change.added + change.removed > 0 {
            let entries = cache_entries(&self.addresses.installed);
            (0..)
                .zip(entries)
                .try_for_each(|(index, entry)| self.address_cache.set(index, &entry, 0))
                .map_err(failed)?;
        }
        Ok(change)
    }

    /// Replaces the MAC addresses and VLANs for which packets are steered.
    pub fn set_links(&mut self, local_links: &LocalLinks) -> Result<AddressChange, String> {
        let failed = |error: MapError| format!("link map: {}", describe(&error));
        let mac = local_links.mac.unwrap_or_default();
        if self.own_mac != mac {
            self.own_mac_map.set(0, &mac, 0).map_err(failed)?;
            self.own_mac = mac;
        }
        self.links.replace(&local_links.links).map_err(failed)
    }
}

impl<K: Pod + Ord> Set<K> {
    fn new(map: HashMap<MapData, K, u32>, capacity: usize) -> Self {
        Self { map, installed: BTreeSet::new(), capacity }
    }

    fn replace(&mut self, wanted: &BTreeSet<K>) -> Result<AddressChange, MapError> {
        let mut change = AddressChange::default();
        for gone in self.installed.difference(wanted).copied().collect::<Vec<_>>() {
            self.map.remove(&gone)?;
            self.installed.remove(&gone);
            change.removed += 1;
        }
        for new in wanted.difference(&self.installed).copied().collect::<Vec<_>>() {
            if self.installed.len() == self.capacity {
                change.without_room += 1;
                continue;
            }
            self.map.insert(&new, &1, 0)?;
            self.installed.insert(new);
            change.added += 1;
        }
        Ok(change)
    }
}

/// Returns the contents of [`maps::ADDRESS_CACHE`].
///
/// A host's IPv4 and IPv6 addresses often end alike, and so compete for an entry. A routable IPv6 address wins, because
/// most IPv4 packets take the [shortcut](eventstream_steer::shortcut).
fn cache_entries(addresses: &BTreeSet<AddressKey>) -> [AddressWords; maps::ADDRESS_CACHE_COUNT] {
    let mut entries = [AddressWords::default(); _];
    // IPv4 addresses sort first, and link-local and multicast ones last.
    let (routable, others): (Vec<_>, _) = addresses.iter().rev().partition(|key| (0x20..0xfe).contains(&key[0]));
    for address in others.into_iter().chain(routable).map(maps::address_words) {
        entries[maps::cache_index(address) as usize] = address;
    }
    entries
}

fn key(address: &IpAddr) -> AddressKey {
    match address {
        IpAddr::V4(v4) => maps::v4_mapped(v4.octets()),
        IpAddr::V6(v6) => v6.octets(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_routable_ipv6_address_wins_a_cache_entry_and_a_link_local_one_loses_it() {
        let parse = |address: &str| key(&address.parse().unwrap());
        let all = ["192.0.2.1", "2001:db8::1", "fe80::1", "192.0.2.2", "fe80::2", "fe80::3"];
        let entries = cache_entries(&all.map(parse).into());
        assert_eq!(entries[1..4], ["2001:db8::1", "192.0.2.2", "fe80::3"].map(parse).map(maps::address_words));
    }
}
