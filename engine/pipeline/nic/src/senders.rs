//! Maintains the steering program's map of the source networks that are allowed on each port.
//!
//!
//! - **Thread**: control. **In**: the allow lists of all steered ports.
//! - **Invariant**: a sender that is allowed both before and after an update is never rejected during it, because new
//!   entries are added before old ones are removed.

use std::collections::BTreeMap;
use std::net::IpAddr;

use aya::Ebpf;
use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{MapData, MapError, PerCpuArray, PerCpuValues};
use eventstream_core::memory::Peer;
use eventstream_steer::maps::{self, AddressKey, v4_mapped};
use eventstream_steer::senders::{NetworkKey, PORT_BITS, network_key};

use super::error::describe;
use super::load::take_map;
use super::options::PortSenders;

/// Length of the prefix of an IPv4-mapped IPv6 address, in bits.
const V4_MAPPED_BITS: u32 = 96;
const ADMITTED: u32 = 1;
const REFUSED: u32 = 0;

/// Why a sender's datagrams are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SourceRefusal {
    /// The sender's network is not allowed on the port.
    Network,
    /// The sender exceeded its rate limit.
    Rate,
}

/// The entries of the allowed networks map, indexed by prefix length and network key.
type Entries = BTreeMap<(u32, NetworkKey), u32>;

pub(super) struct SenderMap {
    map: LpmTrie<MapData, NetworkKey, u32>,
    installed: Entries,
    wanted: Entries,
}

impl SenderMap {
    pub fn take(ebpf: &mut Ebpf) -> Result<Self, String> {
        Ok(Self { map: take_map(ebpf, maps::NETWORKS)?, installed: Entries::new(), wanted: Entries::new() })
    }

    /// Starts an update by adding the given senders. The previous senders remain allowed until [`finish`](Self::finish)
    /// is called. Returns whether the program must check senders.
    pub fn begin(&mut self, senders: &[PortSenders]) -> Result<bool, String> {
        // If every port is open to all senders, the program skips the lookup.
        let has_lists = senders.iter().any(|port| port.networks.is_some());
        let wanted: Entries = if has_lists { senders.iter().flat_map(entries).collect() } else { Entries::new() };
        for (entry, value) in &wanted {
            if self.installed.get(entry) != Some(value) {
                self.map.insert(&Key::new(entry.0, entry.1), value, 0).map_err(|error| failed(&error))?;
                self.installed.insert(*entry, *value);
            }
        }
        self.wanted = wanted;
        Ok(has_lists)
    }

    /// Removes all entries that were not included in the last call to `begin`.
    pub fn finish(&mut self) -> Result<(), String> {
        let gone: Vec<_> = self.installed.keys().filter(|entry| !self.wanted.contains_key(entry)).copied().collect();
        for entry in gone {
            self.map.remove(&Key::new(entry.0, entry.1)).map_err(|error| failed(&error))?;
            self.installed.remove(&entry);
        }
        Ok(())
    }
}

/// Empties [`maps::REFUSED_SOURCES`], which has at most one source per reason and CPU.
pub(super) fn take_refused(map: &mut PerCpuArray<MapData, AddressKey>) -> Vec<(SourceRefusal, IpAddr)> {
    let mut refused = Vec::new();
    for (index, why) in [(maps::NOT_ADMITTED, SourceRefusal::Network), (maps::OVER_RATE, SourceRefusal::Rate)] {
        let Ok(addresses) = map.get(&index, 0) else { continue };
        let before = refused.len();
        let found = addresses.iter().filter(|address| **address != [0; 16]);
        refused.extend(found.map(|address| (why, Peer { address: *address, port: 0 }.socket_address().ip())));
        if refused.len() > before
            && let Ok(none) = PerCpuValues::try_from(vec![[0; 16]; addresses.len()])
        {
            // This may erase a concurrent update, but that sender's next packet records it again.
            let _ = map.set(index, none, 0);
        }
    }
    refused
}

fn failed(error: &MapError) -> String {
    format!("cannot update the map of allowed networks: {}", describe(error))
}

fn entries(PortSenders { port, networks }: &PortSenders) -> Entries {
    let entry = |address: [u8; 16], bits: u32| (PORT_BITS + bits, network_key(*port, &address));
    let Some(networks) = networks else { return Entries::from([(entry([0; 16], 0), ADMITTED)]) };
    // A short IPv6 prefix such as ::/0 also covers the IPv4-mapped addresses, so exclude them explicitly. If all of
    // IPv4 is allowed, that entry overwrites this one.
    let no_v4 = (entry(v4_mapped([0; 4]), V4_MAPPED_BITS), REFUSED);
    let admitted = networks.iter().map(|(address, bits)| match address {
        IpAddr::V4(v4) => entry(v4_mapped(v4.octets()), V4_MAPPED_BITS + u32::from(*bits)),
        IpAddr::V6(v6) => entry(v6.octets(), u32::from(*bits)),
    });
    std::iter::once(no_v4).chain(admitted.map(|entry| (entry, ADMITTED))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_networks_do_not_admit_ipv4() {
        let of = |networks: &[(&str, u8)]| {
            let networks = networks.iter().map(|(address, bits)| (address.parse().unwrap(), *bits)).collect();
            entries(&PortSenders { port: 8082, networks: Some(networks) })
        };
        let whole_v4 = (PORT_BITS + V4_MAPPED_BITS, network_key(8082, &v4_mapped([0; 4])));
        assert_eq!(of(&[("::", 0)]).get(&whole_v4), Some(&REFUSED));
        assert_eq!(of(&[("::", 0), ("0.0.0.0", 0)]).get(&whole_v4), Some(&ADMITTED));
        let ten = of(&[("10.0.0.0", 8)]);
        assert_eq!(ten.get(&(PORT_BITS + 104, network_key(8082, &v4_mapped([10, 0, 0, 0])))), Some(&ADMITTED));
        let open_port = entries(&PortSenders { port: 8082, networks: None });
        assert_eq!(open_port, Entries::from([((PORT_BITS, network_key(8082, &[0; 16])), ADMITTED)]));
    }
}
