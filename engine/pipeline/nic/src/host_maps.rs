//! Maintains the maps that identify the host's own packets: IP addresses, multicast channels, MAC addresses and VLANs.
//!
//! - **Thread**: control. **In**: the desired contents of the maps. **Out**: a summary of the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use aya::maps::{Array, HashMap, Map, MapData, MapError};
use aya::{Ebpf, Pod};
use eventstream_steer::maps::{self, ANY_SOURCE, AddressKey, AddressWords, ChannelKey, LinkKey};

use super::addresses::LocalLinks;
use super::error::describe;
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
    /// `None` for older object files.
    address_cache: Option<Array<MapData, AddressWords>>,
    groups: BTreeSet<AddressKey>,
    /// The MAC address and VLAN maps. `None` for older object files, which do not check MAC addresses or VLANs.
    links: Option<(Array<MapData, u64>, Set<LinkKey>)>,
    own_mac: u64,
    /// The multicast channel map. `None` for older object files, which pass all channels to the kernel.
    channels: Option<Set<[u8; size_of::<ChannelKey>()]>>,
    /// The local source address maps. `None` for older object files, which do not check source addresses.
    local_sources: Option<(Bitmap, Set<[u8; 4]>)>,
}

/// An array map that is used as a bitmap.
pub(super) struct Bitmap {
    map: Array<MapData, u64>,
    /// The words that are not zero.
    words: BTreeMap<u32, u64>,
}

impl Bitmap {
    pub fn new(map: Map) -> Result<Self, MapError> {
        Ok(Self { map: Array::try_from(map)?, words: BTreeMap::new() })
    }

    /// Sets the given bits and clears all others. Each bit is specified as a word index and a mask.
    pub fn replace(&mut self, bits: impl Iterator<Item = (u32, u64)>) -> Result<(), MapError> {
        let mut wanted: BTreeMap<u32, u64> = self.words.keys().map(|word| (*word, 0)).collect();
        bits.for_each(|(word, bit)| *wanted.entry(word).or_default() |= bit);
        for (word, bits) in wanted {
            if self.words.get(&word) != Some(&bits) {
                self.map.set(word, bits, 0)?;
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
        let text = |error: MapError| format!("steering map: {}", describe(&error));
        let missing = || format!("the XDP steering object has no map named {}", maps::ADDRESSES);
        let addresses = ebpf.take_map(maps::ADDRESSES).ok_or_else(missing)?;
        let links = match (ebpf.take_map(maps::OWN_MAC), ebpf.take_map(maps::LINKS)) {
            (Some(own_mac), Some(links)) => {
                let own_mac = Array::try_from(own_mac).map_err(text)?;
                Some((own_mac, Set::new(links, maps::LINK_COUNT).map_err(text)?))
            }
            _ => None,
        };
        let addresses = Set::new(addresses, maps::ADDRESS_COUNT).map_err(text)?;
        let channels = ebpf.take_map(maps::CHANNELS).map(|map| Set::new(map, maps::CHANNEL_COUNT));
        let channels = channels.transpose().map_err(text)?;
        let local_sources = match (ebpf.take_map(maps::LOCAL_FILTER), ebpf.take_map(maps::LOCAL_SOURCES)) {
            (Some(filter), Some(sources)) => {
                Some((Bitmap::new(filter).map_err(text)?, Set::new(sources, maps::LOCAL_SOURCE_COUNT).map_err(text)?))
            }
            _ => None,
        };
        let address_cache = ebpf.take_map(maps::ADDRESS_CACHE).map(Array::try_from).transpose().map_err(text)?;
        Ok(Self {
            addresses,
            address_cache,
            groups: groups.iter().map(key).collect(),
            links,
            own_mac: 0,
            channels,
            local_sources,
        })
    }

    pub fn own_mac(&self) -> u64 {
        self.own_mac
    }

    pub fn addresses(&self) -> Vec<AddressKey> {
        self.addresses.installed.iter().copied().collect()
    }

    pub fn local_sources(&self) -> Vec<[u8; 4]> {
        self.local_sources.iter().flat_map(|(_, sources)| &sources.installed).copied().collect()
    }

    /// Replaces the multicast channels that are steered.
    pub fn set_channels(&mut self, channels: &[SteeredChannel]) -> Result<AddressChange, String> {
        let Some(map) = &mut self.channels else { return Ok(AddressChange::default()) };
        let keys = |steered: &SteeredChannel| {
            let Channel { port, group, source } = steered.channel;
            let (group, source) = (key(&group), source.as_ref().map_or(ANY_SOURCE, key));
            (0..=u16::from(steered.includes_vlans))
                .map(move |is_tagged| ChannelKey { group, source, port, is_tagged }.to_bytes())
        };
        let wanted = channels.iter().flat_map(keys).collect();
        map.replace(&wanted).map_err(|error| format!("channel map: {}", describe(&error)))
    }

    /// Replaces the set of local source addresses. Packets from these addresses are passed to the kernel.
    pub fn set_local_sources(&mut self, addresses: &BTreeSet<Ipv4Addr>) -> Result<AddressChange, String> {
        let failed = |error: MapError| format!("cannot update the map of local addresses: {}", describe(&error));
        let Some((filter, sources)) = &mut self.local_sources else { return Ok(AddressChange::default()) };
        let wanted: BTreeSet<_> = addresses.iter().map(Ipv4Addr::octets).collect();
        filter.replace(wanted.iter().copied().map(maps::local_filter_bit)).map_err(failed)?;
        sources.replace(&wanted).map_err(failed)
    }

    pub fn set_groups(&mut self, groups: &[IpAddr]) {
        self.groups = groups.iter().map(key).collect();
    }

    /// Sets the steered addresses to `own` plus the multicast groups.
    pub fn set_addresses(&mut self, own: &BTreeSet<IpAddr>) -> Result<AddressChange, String> {
        let wanted = own.iter().map(key).chain(self.groups.iter().copied()).collect();
        let failed = |error: MapError| format!("address map: {}", describe(&error));
        let change = self.addresses.replace(&wanted).map_err(failed)?;
        if let Some(cache) = self.address_cache.as_mut().filter(|_| change.added + change.removed > 0) {
            let entries = cache_entries(&self.addresses.installed);
            (0..).zip(entries).try_for_each(|(index, entry)| cache.set(index, entry, 0)).map_err(failed)?;
        }
        Ok(change)
    }

    /// Replaces the MAC addresses and VLANs for which packets are steered.
    pub fn set_links(&mut self, local_links: &LocalLinks) -> Result<AddressChange, String> {
        let failed = |error: MapError| format!("link map: {}", describe(&error));
        let Some((own_mac, links)) = &mut self.links else { return Ok(AddressChange::default()) };
        let mac = local_links.mac.unwrap_or_default();
        if self.own_mac != mac {
            own_mac.set(0, mac, 0).map_err(failed)?;
            self.own_mac = mac;
        }
        links.replace(&local_links.links).map_err(failed)
    }
}

impl<K: Pod + Ord> Set<K> {
    fn new(map: Map, capacity: usize) -> Result<Self, MapError> {
        Ok(Self { map: HashMap::try_from(map)?, installed: BTreeSet::new(), capacity })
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
            self.map.insert(new, 1, 0)?;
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
