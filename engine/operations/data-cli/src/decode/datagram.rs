//! Turns captured packets into the UDP datagrams that a socket would have received.

use super::capture::Packet;
use super::duplicates::Duplicates;
use super::fragments::Fragments;
use super::headers::{self, IpPacket, Tap};
use super::skipped::{Skip, Skipped};

pub(crate) struct Datagram<'a> {
    /// The sender's address, IPv6-mapped if it is IPv4.
    pub source: [u8; 16],
    pub source_port: u16,
    pub payload: &'a [u8],
}

#[derive(Default)]
pub struct Receiver {
    fragments: Fragments,
    /// Fragments and datagrams are both checked, because a bridge may reassemble a datagram between two taps.
    fragment_copies: Duplicates,
    datagram_copies: Duplicates,
    reassembled: Vec<u8>,
    skipped: Skipped,
}

impl Receiver {
    /// Returns the datagram that a packet completes, and the index that `route` gives for its destination port.
    pub fn receive<'a>(
        &'a mut self,
        packet: &Packet<'a>,
        route: impl Fn(u16) -> Option<usize>,
    ) -> Option<(usize, Datagram<'a>)> {
        let headers = IpPacket::of(packet).and_then(|ip| Ok((ip, Tap::of(packet)?)));
        let (mut ip, tap) = headers.map_err(|reason| self.skipped.add(reason, 1)).ok()?;
        let (key, time_ns, mut packet_count) = (ip.key, packet.time_ns, 1);
        if ip.is_fragment() {
            let content = (key, ip.position, ip.payload);
            let added = match tap.is_some_and(|tap| self.fragment_copies.is_copy(content, true, tap, time_ns)) {
                true => Err(Skip::Duplicate),
                false => self.fragments.add(&ip, time_ns, &mut self.skipped),
            };
            let assembly = added.map_err(|reason| self.skipped.add(reason, 1)).ok()??;
            (ip.protocol, packet_count) = (assembly.protocol, assembly.packet_count());
            self.reassembled = assembly.into_payload();
            ip.payload = &self.reassembled;
        }
        let routed = headers::udp(ip.protocol, ip.payload).and_then(|(source_port, port, payload)| {
            let index = route(port).ok_or(Skip::OtherPort)?;
            // The destination address is left out, because it changes when a host forwards a port to a container.
            let content = (key.source, key.id, source_port, index, payload);
            match tap.is_some_and(|tap| self.datagram_copies.is_copy(content, key.id != 0, tap, time_ns)) {
                true => Err(Skip::Duplicate),
                false => Ok((index, Datagram { source: key.source, source_port, payload })),
            }
        });
        routed.map_err(|reason| self.skipped.add(reason, packet_count)).ok()
    }

    /// Returns the counts of skipped packets, and warnings about the capture.
    pub fn finish(mut self) -> (Skipped, Vec<String>) {
        self.fragments.finish(&mut self.skipped);
        let mut warnings = self.skipped.warnings();
        if let count @ 1.. = self.datagram_copies.uncertain_count {
            warnings.push(format!(
                "{count} decoded datagrams may be duplicates, because the capture does not identify its interfaces; \
                 capture on one interface, or with `tcpdump -i any -y LINUX_SLL2`"
            ));
        }
        (self.skipped, warnings)
    }
}
