//! Finds the input for a multicast datagram when several inputs may share its port.
//!
//! - **Threads**: the control thread builds the tables. Ingest agents search them without allocating.

use std::net::{IpAddr, SocketAddr};

use eventstream_config::Input;
use eventstream_core::memory::Peer;
use eventstream_steer::maps::{ANY_SOURCE, AddressKey};
use xxhash_rust::xxh3::xxh3_64;

/// Identifies an interface by the hash of its name, because its index can change. The default value means an
/// unspecified interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InterfaceId(u64);

impl InterfaceId {
    pub fn of(name: Option<&str>) -> Self {
        Self(name.map_or(0, |name| xxh3_64(name.as_bytes())))
    }
}

/// A multicast group, source and interface. Describes either one datagram, or the traffic that a socket or an input
/// receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Multicast {
    pub group: AddressKey,
    pub source: AddressKey,
    pub interface: InterfaceId,
}

impl Multicast {
    pub fn new(group: IpAddr, source: Option<IpAddr>, interface: Option<&str>) -> Self {
        let key = |address| Peer::from(SocketAddr::new(address, 0)).address;
        Self { group: key(group), source: source.map_or(ANY_SOURCE, key), interface: InterfaceId::of(interface) }
    }
}

/// A datagram's destination port and, for multicast, its group.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    pub port: u16,
    pub multicast: Option<&'a Multicast>,
}

impl From<u16> for Destination<'_> {
    #[inline]
    fn from(port: u16) -> Self {
        Self { port, multicast: None }
    }
}

/// Maps multicast channels to per-input values. Entries are sorted by port and group.
#[derive(Debug)]
pub(crate) struct ChannelTable<T>(Vec<(u16, Multicast, T)>);

impl<T> Default for ChannelTable<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Clone> ChannelTable<T> {
    /// Builds the table. If two inputs match a datagram, the earlier one wins.
    pub fn new<'a>(inputs: impl Iterator<Item = (&'a Input, T)>) -> Self {
        let mut table = Vec::new();
        for (input, value) in inputs {
            let Some(port) = input.udp_port else { continue };
            for (group, source) in input.channels() {
                table.push((port, Multicast::new(group, source, input.multicast_interface.as_deref()), value.clone()));
            }
        }
        table.sort_by_key(|(port, channel, _)| order(*port, channel));
        Self(table)
    }

    #[inline]
    pub fn find(&self, port: u16, datagram: &Multicast) -> Option<&T> {
        let wanted = order(port, datagram);
        let first = self.0.partition_point(|(port, channel, _)| order(*port, channel) < wanted);
        let mut of_group = self.0.iter().skip(first).take_while(|(port, channel, _)| order(*port, channel) == wanted);
        let (.., value) = of_group.find(|(_, channel, _)| {
            [ANY_SOURCE, datagram.source].contains(&channel.source)
                && [InterfaceId::default(), datagram.interface].contains(&channel.interface)
        })?;
        Some(value)
    }
}

#[inline]
const fn order(port: u16, channel: &Multicast) -> (u16, u128) {
    (port, u128::from_ne_bytes(channel.group))
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;
    use eventstream_core::frame::{Limits, Parser, Priority, Transport};

    use super::super::{InputCell, InputReader};
    use super::*;

    /// Returns inputs that share one port, built from (topic, group) pairs.
    fn inputs(all: &[(&str, &str)]) -> Vec<Input> {
        let input = |(topic, group): &(&str, &str)| {
            format!("{{udp_port: 7, format: lines, topic: {topic}, multicast_groups: [{group}]}}")
        };
        let all: Vec<String> = all.iter().map(input).collect();
        Config::parse(&format!("inputs: [{}]", all.join(", ")), "test").unwrap().inputs
    }

    fn topic(reader: &mut InputReader, group: &str) -> Option<String> {
        let multicast = Multicast::new(group.parse().unwrap(), Some([10, 0, 0, 1].into()), Some("eth0"));
        let (index, _) = reader.find(Destination { port: 7, multicast: Some(&multicast) })?;
        Some(reader.table.entries[index].input.topic.as_str().to_owned())
    }

    #[test]
    fn datagrams_in_flight_during_a_reload_go_to_the_input_of_their_group() {
        let cell = InputCell::new(&inputs(&[("a", "239.0.0.1"), ("unicast", "")]));
        let parser = Parser::new(Limits { frame_bytes: 1 << 20, topic_bytes: 255 }, Transport::Udp, Priority::High, 7);
        let mut reader = InputReader::new(cell.clone(), 8082, parser);
        // The second feed takes over the default name of the first one.
        cell.publish(&inputs(&[("b", "239.0.0.2")]));
        assert_eq!(topic(&mut reader, "239.0.0.2").as_deref(), Some("b"), "before the agent's housekeeping");
        assert_eq!(topic(&mut reader, "239.0.0.1").as_deref(), Some("a"), "a group that was just left");
        assert_eq!(topic(&mut reader, "239.0.0.3"), None);
    }
}
