//! Finds the links that receive packets through an interface: the interface itself, its VLAN and macvlan devices, and
//! the bridge or bond that it belongs to.
//!
//! - **Thread**: control. **In**: rtnetlink link messages for all interfaces. **Out**: MAC addresses, each with its
//!   VLAN tags.
//! - **Invariant**: links in other network namespaces are excluded, so their packets pass to the kernel.
//!
//! ```text
//!   br0 (own MAC) ── br0.42          packets of eth0 are for eth0 and br0 if untagged, for br0.42 with tag 42,
//!     │                              and for eth0.7 with tag 7
//!   eth0 ── eth0.7
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use eventstream_steer::maps::{self, LinkKey, VlanTags};

use super::netlink::{self, LINK_HEADER_BYTES, Message, Request, attributes, u16_at, u32_at};

// Nested in IFLA_INFO_DATA of a VLAN device (linux/if_link.h).
const IFLA_VLAN_ID: u16 = 1;
const IFLA_VLAN_PROTOCOL: u16 = 5;
// Nested in IFLA_INFO_DATA of a tap.
const IFLA_TUN_VNET_HDR: u16 = 5;
// Nested in IFLA_INFO_DATA of a bond, and in IFLA_INFO_SLAVE_DATA of its members.
const IFLA_BOND_MODE: u16 = 1;
const IFLA_BOND_SLAVE_STATE: u16 = 1;
const BOND_STATE_BACKUP: u8 = 1;
// linux/if_bonding.h
const BOND_MODE_ACTIVEBACKUP: u8 = 1;
const BOND_MODE_TLB: u8 = 5;
const BOND_MODE_ALB: u8 = 6;
/// EtherType of 802.1ad service tags, in network byte order.
const SERVICE_TAG: [u8; 2] = 0x88a8_u16.to_be_bytes();

/// The type of a link, which determines the packets that it receives from the underlying link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Receives the packets that have its VLAN tag.
    Vlan { is_service_tag: bool, id: u16 },
    /// Receives the packets sent to its MAC address.
    Macvlan,
    /// A bond that accepts all packets from each of its active members.
    Aggregate,
    /// A bond with one active member.
    ActiveBackup,
    /// A tap whose writer can pass GSO packets.
    GsoTap,
    /// Any other kind of link.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Link {
    kind: Kind,
    /// The link's address, encoded by [`maps::mac`]. `None` if the link is not Ethernet.
    mac: Option<u64>,
    is_up: bool,
    /// Index of the lower link in this namespace, or zero if there is none.
    lower: u32,
    /// Index of the bridge or bond that this link belongs to, or zero if there is none.
    master: u32,
    /// Whether the link is a member of a bond that discards its packets.
    is_standby: bool,
}

/// All links of the network namespace, by index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Links(BTreeMap<u32, Link>);

impl Links {
    pub fn load() -> io::Result<Self> {
        let mut links = Self::default();
        let request = Request::new(libc::RTM_GETLINK, libc::NLM_F_DUMP).link(0).without_statistics();
        netlink::query(request, |message| _ = links.apply(&message))?;
        Ok(links)
    }

    /// Returns whether a link is up, or `None` if it does not exist.
    pub fn is_up(&self, index: u32) -> Option<bool> {
        self.0.get(&index).map(|link| link.is_up)
    }

    /// Returns the members of a bond, or the ports of a bridge.
    pub fn members(&self, master: u32) -> impl Iterator<Item = u32> {
        self.0.iter().filter(move |(_, link)| link.master == master).map(|(index, _)| *index)
    }

    pub fn is_active_member(&self, bond: u32, index: u32) -> bool {
        self.reports_active_members(bond)
            && self.0.get(&index).is_some_and(|link| link.master == bond && !link.is_standby)
    }

    /// Returns whether a link is a bond whose members' states show which packets it accepts.
    pub fn reports_active_members(&self, bond: u32) -> bool {
        self.0.get(&bond).is_some_and(|link| matches!(link.kind, Kind::Aggregate | Kind::ActiveBackup))
    }

    pub fn is_gso_tap(&self, index: u32) -> bool {
        self.0.get(&index).is_some_and(|link| link.kind == Kind::GsoTap)
    }

    pub fn is_aggregate(&self, bond: u32) -> bool {
        self.0.get(&bond).is_some_and(|link| link.kind == Kind::Aggregate)
    }

    /// Returns the links through which an interface receives, at any depth.
    pub fn below(&self, interface: u32) -> Vec<u32> {
        let (mut found, mut waiting) = (Vec::new(), vec![interface]);
        while let Some(index) = waiting.pop() {
            for lower in self.members(index).chain(self.0.get(&index).map(|link| link.lower)) {
                if lower != 0 && lower != interface && !found.contains(&lower) {
                    found.push(lower);
                    waiting.push(lower);
                }
            }
        }
        found
    }

    /// Applies a link message, and returns whether anything changed.
    pub fn apply(&mut self, message: &Message<'_>) -> bool {
        // Ignore AF_BRIDGE messages. They are incomplete, and their RTM_DELLINK only means that a port left its bridge.
        let is_whole = message.body.first() == Some(&(libc::AF_UNSPEC as u8));
        let Some(index) = u32_at(message.body, 4).filter(|_| is_whole) else { return false };
        match message.kind {
            libc::RTM_NEWLINK => read(message.body).is_some_and(|link| self.0.insert(index, link) != Some(link)),
            libc::RTM_DELLINK => self.0.remove(&index).is_some(),
            _ => false,
        }
    }

    /// Returns the interface's MAC address.
    pub fn mac(&self, interface: u32) -> Option<u64> {
        self.0.get(&interface)?.mac
    }

    /// Returns the BPF map keys for the MAC addresses and VLANs of the interface, and of all links stacked on top of
    /// it.
    pub fn on(&self, interface: u32) -> BTreeSet<LinkKey> {
        let mut above = BTreeMap::<u32, Vec<u32>>::new();
        for (index, link) in self.0.iter().filter(|(_, link)| link.is_up && link.lower != 0) {
            above.entry(link.lower).or_default().push(*index);
        }
        let mut found = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut waiting = vec![(interface, VlanTags::default())];
        while let Some((index, tags)) = waiting.pop() {
            let Some(link) = self.0.get(&index).filter(|_| visited.insert((index, tags))) else { continue };
            found.extend(link.mac.map(|mac| maps::link_key(tags, Some(mac))));
            waiting.push((link.master, tags));
            for index in above.get(&index).into_iter().flatten() {
                match self.0[index].kind {
                    // The XDP program reads at most two tags.
                    Kind::Vlan { is_service_tag, id } if tags >> 16 == 0 => {
                        let tags = maps::with_tag(tags, is_service_tag, id);
                        found.insert(maps::link_key(tags, None));
                        // The kernel also accepts the lower link's MAC address for the VLAN device.
                        found.extend(link.mac.map(|mac| maps::link_key(tags, Some(mac))));
                        waiting.push((*index, tags));
                    }
                    Kind::Macvlan => waiting.push((*index, tags)),
                    _ => {}
                }
            }
        }
        found
    }
}

/// Parses a link from an RTM_NEWLINK message. Returns `None` if the message does not describe a link.
fn read(body: &[u8]) -> Option<Link> {
    let is_up = u32_at(body, 8)? & libc::IFF_UP as u32 != 0;
    let mut link = Link { kind: Kind::Other, mac: None, is_up, lower: 0, master: 0, is_standby: false };
    let mut is_elsewhere = false;
    for (kind, content) in attributes(body.get(LINK_HEADER_BYTES..)?) {
        match kind {
            // Wireless events carry no other information about the link.
            libc::IFLA_WIRELESS => return None,
            libc::IFLA_ADDRESS => link.mac = <[u8; 6]>::try_from(content).ok().map(maps::mac),
            libc::IFLA_LINK => link.lower = u32_at(content, 0)?,
            // The lower link is in another namespace, so its index is meaningless here.
            libc::IFLA_LINK_NETNSID => is_elsewhere = true,
            libc::IFLA_MASTER => link.master = u32_at(content, 0)?,
            libc::IFLA_LINKINFO => (link.kind, link.is_standby) = (read_kind(content), is_standby(content)),
            _ => {}
        }
    }
    if is_elsewhere {
        link.lower = 0;
    }
    Some(link)
}

fn find(nested: &[u8], wanted: u16) -> &[u8] {
    netlink::find(nested, wanted).unwrap_or_default()
}

fn read_kind(information: &[u8]) -> Kind {
    let data = find(information, libc::IFLA_INFO_DATA);
    match find(information, libc::IFLA_INFO_KIND) {
        b"vlan\0" => read_vlan(data),
        b"macvlan\0" => Kind::Macvlan,
        b"tun\0" if find(data, IFLA_TUN_VNET_HDR) == [1] => Kind::GsoTap,
        b"bond\0" => match find(data, IFLA_BOND_MODE) {
            [BOND_MODE_ACTIVEBACKUP] => Kind::ActiveBackup,
            // In these modes, a member's state does not show which of its packets the bond accepts.
            [] | [BOND_MODE_TLB | BOND_MODE_ALB] => Kind::Other,
            _ => Kind::Aggregate,
        },
        _ => Kind::Other,
    }
}

fn is_standby(information: &[u8]) -> bool {
    find(information, libc::IFLA_INFO_SLAVE_KIND) == b"bond\0"
        && find(find(information, libc::IFLA_INFO_SLAVE_DATA), IFLA_BOND_SLAVE_STATE) == [BOND_STATE_BACKUP]
}

fn read_vlan(data: &[u8]) -> Kind {
    let is_service_tag = find(data, IFLA_VLAN_PROTOCOL) == SERVICE_TAG;
    u16_at(find(data, IFLA_VLAN_ID), 0).map_or(Kind::Other, |id| Kind::Vlan { is_service_tag, id })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UP: u32 = libc::IFF_UP as u32;

    fn attribute(kind: u16, content: &[u8]) -> Vec<u8> {
        let mut bytes = [&(4 + content.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), content].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn number(kind: u16, value: u32) -> Vec<u8> {
        attribute(kind, &value.to_ne_bytes())
    }

    /// Builds the message body for a link whose MAC address is 02:00:00:00:00:`last`.
    fn body(index: u32, flags: u32, last: u8, more: &[Vec<u8>]) -> Vec<u8> {
        let header = [&[0; 4][..], &index.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 4]].concat();
        [header, attribute(libc::IFLA_ADDRESS, &[2, 0, 0, 0, 0, last]), more.concat()].concat()
    }

    fn info(kind: &[u8], data: &[Vec<u8>]) -> Vec<u8> {
        let nested = libc::NLA_F_NESTED as u16;
        let data = attribute(libc::IFLA_INFO_DATA | nested, &data.concat());
        attribute(libc::IFLA_LINKINFO | nested, &[attribute(libc::IFLA_INFO_KIND, kind), data].concat())
    }

    fn vlan(id: u16, protocol: u16) -> Vec<u8> {
        let protocol = attribute(IFLA_VLAN_PROTOCOL, &protocol.to_be_bytes());
        info(b"vlan\0", &[attribute(IFLA_VLAN_ID, &id.to_ne_bytes()), protocol])
    }

    fn apply(links: &mut Links, kind: u16, body: &[u8]) {
        links.apply(&Message { kind, body });
    }

    fn links(bodies: &[Vec<u8>]) -> Links {
        let mut links = Links::default();
        bodies.iter().for_each(|body| apply(&mut links, libc::RTM_NEWLINK, body));
        links
    }

    /// Returns the map keys of interface 2 as pairs of VLAN tags and the last byte of the MAC address. The byte is
    /// `None` for a key without a MAC address.
    fn on_two(links: &Links) -> Vec<(VlanTags, Option<u8>)> {
        let last = |mac: u64| (mac != 0).then(|| mac.to_le_bytes()[5]);
        links.on(2).into_iter().map(|[tags, mac]| (tags as VlanTags, last(mac))).collect()
    }

    #[test]
    fn links_include_the_bridge_and_stacked_devices() {
        let below = |index| number(libc::IFLA_LINK, index);
        let mut links = links(&[
            body(2, UP, 2, &[number(libc::IFLA_MASTER, 3)]),
            body(3, UP, 3, &[info(b"bridge\0", &[])]),
            body(4, UP, 2, &[below(2), vlan(7, 0x8100)]),
            body(5, UP, 5, &[below(3), vlan(42, 0x88a8)]),
            body(6, UP, 6, &[below(2), info(b"macvlan\0", &[])]),
            // A nested VLAN, one nested too deeply, a VLAN that is down, a macvtap device and an unrelated link.
            body(7, UP, 7, &[below(4), vlan(8, 0x8100)]),
            body(8, UP, 8, &[below(7), vlan(9, 0x8100)]),
            body(9, 0, 9, &[below(2), vlan(10, 0x8100)]),
            body(10, UP, 10, &[below(2), info(b"macvtap\0", &[])]),
            body(11, UP, 11, &[]),
        ]);
        let (seven, eight, service) = (7, 7 << 16 | 8, 0x1000 | 42);
        let without_eight = [(0, Some(2)), (0, Some(3)), (0, Some(6)), (seven, None), (seven, Some(2))];
        let of_bridge = [(service, None), (service, Some(3)), (service, Some(5))];
        let of_eight = [(eight, None), (eight, Some(2)), (eight, Some(7))];
        assert_eq!(on_two(&links), [&without_eight[..], &of_bridge, &of_eight].concat());
        assert_eq!(links.mac(2), Some(maps::mac([2, 0, 0, 0, 0, 2])));

        apply(&mut links, libc::RTM_DELLINK, &body(7, UP, 7, &[]));
        apply(&mut links, libc::RTM_NEWLINK, &body(2, UP, 2, &[]));
        assert_eq!(
            on_two(&links),
            without_eight.iter().filter(|link| **link != (0, Some(3))).copied().collect::<Vec<_>>()
        );
    }

    #[test]
    fn the_members_of_tlb_and_alb_bonds_are_not_followed() {
        let bond = |mode| links(&[body(2, UP, 2, &[info(b"bond\0", &[attribute(IFLA_BOND_MODE, &[mode])])])]);
        assert_eq!(Vec::from_iter((0..7).filter(|mode| !bond(*mode).reports_active_members(2))), [5, 6]);
    }

    #[test]
    fn a_lower_link_in_another_namespace_is_ignored() {
        let elsewhere = [number(libc::IFLA_LINK, 2), number(libc::IFLA_LINK_NETNSID, 0), vlan(7, 0x8100)];
        assert_eq!(on_two(&links(&[body(2, UP, 2, &[]), body(4, UP, 4, &elsewhere)])), [(0, Some(2))]);
    }

    #[test]
    fn partial_messages_are_ignored() {
        let mut links = links(&[body(2, UP, 2, &[])]);
        let before = links.clone();
        apply(&mut links, libc::RTM_NEWLINK, &body(2, UP, 9, &[attribute(libc::IFLA_WIRELESS, &[0; 8])]));
        let mut of_bridge = body(2, UP, 9, &[]);
        of_bridge[0] = libc::AF_BRIDGE as u8;
        apply(&mut links, libc::RTM_NEWLINK, &of_bridge);
        apply(&mut links, libc::RTM_DELLINK, &of_bridge);
        for length in 0..LINK_HEADER_BYTES {
            apply(&mut links, libc::RTM_NEWLINK, &body(2, UP, 9, &[])[..length]);
        }
        assert_eq!(links, before);
    }

    #[test]
    fn search_terminates_on_cyclic_links() {
        let around = [number(libc::IFLA_LINK, 2), number(libc::IFLA_MASTER, 2), info(b"macvlan\0", &[])];
        assert_eq!(on_two(&links(&[body(2, UP, 2, &around)])), [(0, Some(2))]);
        // Netlink reports a veth's peer as its lower link, but neither receives through the other.
        let peers = |index, peer| body(index, UP, index as u8, &[number(libc::IFLA_LINK, peer), info(b"veth\0", &[])]);
        assert_eq!(on_two(&links(&[peers(2, 3), peers(3, 2)])), [(0, Some(2))]);
    }
}
