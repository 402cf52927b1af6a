//! Joins the configured multicast groups, and keeps them joined when interfaces, routes or the configuration change.
//!
//! - **Thread**: the thread that builds the engine, then the control thread.
//! - **Output**: one socket per channel. The first UDP agent reads all of them.
//! - **Invariant**: a channel that a reload leaves unchanged keeps its socket and loses no packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use eventstream_config::{Config, Input};
use eventstream_handover::{Descriptors, Name};
use eventstream_ingest::Changes;
use eventstream_ingest::inputs::Multicast;
use eventstream_ingest::udp::UdpChange;
use eventstream_nic::{Channel, HostGroups, JoinOn, LinkStatus, Membership, SocketHandle, SteeredChannel, UdpSocket};

use super::udp_sockets;

const LOG_TARGET: &str = "eventstream::engine::udp_sockets";

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A channel on an interface.
type Key = (Channel, JoinOn);

/// A configured multicast channel.
struct ConfiguredChannel {
    key: Key,
    /// The input or configuration key that requested the channel, for use in messages.
    owner: String,
    /// The entry for the XDP program of the channel's interface, if that has one.
    steered: Option<SteeredChannel>,
}

fn wanted(config: &Config, frame_port: u16) -> Vec<ConfiguredChannel> {
    let mut all = Vec::new();
    let xdp_interfaces = Vec::from_iter(config.xdp.interface.iter().cloned().map(JoinOn::Named));
    let of_interface = |port, owner: &str, is_taken: &dyn Fn(&IpAddr) -> bool| {
        let mut channels = Vec::new();
        for group in config.xdp.multicast_groups.iter().filter(|group| !is_taken(group)) {
            let channel = Channel { port, group: *group, source: None };
            let steered = Some(SteeredChannel { channel, includes_vlans: true });
            let join = |on: &JoinOn| ConfiguredChannel { key: (channel, on.clone()), owner: owner.to_owned(), steered };
            channels.extend(xdp_interfaces.iter().map(join));
        }
        channels
    };
    all.extend(of_interface(frame_port, &config.places.of("xdp.multicast_groups"), &|_| false));
    for input in &config.inputs {
        let Some(port) = input.udp_port else { continue };
        let owner = format!("input {}", input.name);
        let on_port = || config.inputs.iter().filter(|other| other.udp_port == Some(port));
        if input.multicast_groups.is_empty() && input.address.is_none() {
            all.extend(of_interface(port, &owner, &|group| {
                on_port().any(|other| other.multicast_groups.contains(group))
            }));
        }
        // The XDP program has one allow list per port, taken from the input that receives the port's unicast traffic.
        let is_steered = input.address.is_none()
            && on_port().any(|other| other.takes_unicast(&config.inputs) && other.allow == input.allow);
        for (group, source) in input.channels() {
            let channel = Channel { port, group, source };
            let on =
                chosen_interface(input).or_else(|| xdp_interfaces.first().cloned()).unwrap_or(JoinOn::Route(group));
            let steered =
                is_steered.then_some(SteeredChannel { channel, includes_vlans: input.multicast_interface.is_none() });
            all.push(ConfiguredChannel { key: (channel, on), owner: owner.clone(), steered });
        }
    }
    all
}

fn chosen_interface(input: &Input) -> Option<JoinOn> {
    let address = input.address.map(|address| address.to_canonical());
    let own = address.filter(|address| !address.is_unspecified() && !address.is_multicast());
    input.multicast_interface.clone().map(JoinOn::Named).or(own.map(JoinOn::Address))
}

/// Returns the channels that the XDP program of `interface` steers.
pub(super) fn steered(config: &Config, interface: &str) -> Vec<SteeredChannel> {
    let on = JoinOn::Named(interface.to_owned());
    let channels = wanted(config, config.listen.udp_port).into_iter();
    channels.filter(|wanted| wanted.key.1 == on).filter_map(|wanted| wanted.steered).collect()
}

/// Returns an error for each multicast group whose interface does not exist on this host.
pub fn check_multicast(config: &Config) -> Vec<String> {
    let error = |ConfiguredChannel { key, owner, .. }| key.1.resolve().err().map(|error| failure(&owner, &key, &error));
    wanted(config, config.listen.udp_port).into_iter().filter_map(error).collect()
}

/// Returns the key that identifies a channel's socket to the agents.
fn agent_key((channel, on): &Key) -> Multicast {
    let interface = if let JoinOn::Named(name) = on { Some(name.as_str()) } else { None };
    Multicast::new(channel.group, channel.source, interface)
}

struct Member {
    owner: String,
    /// The membership, or the reason why the group is not currently joined.
    membership: Result<Membership, String>,
    /// Name of the interface on which the group was last joined. Empty until then.
    interface: String,
}

/// The multicast channels of a new configuration. Added channels have been joined, but no agent reads them yet. If this
/// value is dropped, the engine leaves those groups.
pub(super) struct PreparedChannels {
    owners: BTreeMap<Key, String>,
    added: Vec<(Key, Option<UdpSocket>, Member)>,
}

/// The engine's multicast memberships.
pub(crate) struct Groups {
    agent: Changes<UdpChange>,
    frame_port: u16,
    /// The unicast sockets of each port.
    unicast: BTreeMap<u16, Vec<SocketHandle>>,
    members: BTreeMap<Key, Member>,
    next_check: Instant,
    descriptors: Descriptors,
}

impl Groups {
    /// Creates an empty set of memberships. `frames` are the sockets bound to `listen.udp_port`.
    pub(super) fn new(agent: Changes<UdpChange>, frames: &[&UdpSocket], descriptors: Descriptors) -> Self {
        let frame_port = frames.first().map_or(0, |socket| socket.local_port());
        let unicast = BTreeMap::from([(frame_port, frames.iter().map(|socket| socket.handle()).collect())]);
        Self { agent, frame_port, unicast, members: BTreeMap::new(), next_check: Instant::now(), descriptors }
    }

    /// Registers the unicast sockets of a port that was just bound.
    pub(super) fn add_port(&mut self, sockets: &[UdpSocket]) {
        for socket in sockets {
            let handles = self.unicast.entry(socket.local_port()).or_default();
            handles.retain(SocketHandle::is_open);
            handles.push(socket.handle());
        }
    }

    /// Joins the channels that `config` adds. Returns a message for the operator on failure, except on a port that
    /// `may_wait` for [`keep`](Self::keep).
    pub(super) fn prepare(&self, config: &Config, may_wait: &dyn Fn(u16) -> bool) -> Result<PreparedChannels, String> {
        let mut prepared = PreparedChannels { owners: BTreeMap::new(), added: Vec::new() };
        for ConfiguredChannel { key, owner, .. } in wanted(config, self.frame_port) {
            if !self.members.contains_key(&key) {
                let joined = key.1.resolve().and_then(|link| Ok((self.join(key.0, &link, config)?, link.name)));
                let (socket, membership, interface) = match joined {
                    Ok(((socket, membership), interface)) => (Some(socket), Ok(membership), interface),
                    Err(error) if may_wait(key.0.port) => (None, Err(error), String::new()),
                    Err(error) => return Err(failure(&owner, &key, &error)),
                };
                let member = Member { owner: owner.clone(), membership, interface };
                prepared.added.push((key.clone(), socket, member));
            }
            prepared.owners.insert(key, owner);
        }
        Ok(prepared)
    }

    /// Leaves the channels that are no longer configured, and hands the new ones to the agent.
    pub(super) fn commit(&mut self, PreparedChannels { mut owners, added }: PreparedChannels) {
        self.members.retain(|key, member| {
            let Some(owner) = owners.remove(key) else {
                unregister(&self.descriptors, key, &member.membership);
                self.agent.push(UdpChange::Remove(key.0.port, Some(agent_key(key))));
                return false;
            };
            member.owner = owner;
            true
        });
        for (key, socket, member) in added {
            if let (Some(socket), Ok(membership)) = (socket, &member.membership) {
                self.add(&key, socket, membership);
            }
            self.members.insert(key, member);
        }
    }

    fn add(&self, key: &Key, socket: UdpSocket, membership: &Membership) {
        let name = Name::channel(key.0, membership.interface_index());
        self.descriptors.leave_overlapping(name);
        self.descriptors.add_udp(name, &socket);
        self.agent.push(UdpChange::Add(socket, Some(agent_key(key))));
    }

    fn join(&self, channel: Channel, link: &LinkStatus, config: &Config) -> Result<(UdpSocket, Membership), String> {
        let unicast = self.unicast.get(&channel.port).map_or(&[][..], Vec::as_slice);
        self.descriptors.join_channel(channel, link.index, &udp_sockets::options(config), unicast)
    }

    /// Rejoins a multicast group if its interface was replaced or the membership was lost. Returns whether the UDP
    /// agent has changes to apply.
    pub fn keep(&mut self, config: &Config) -> bool {
        let now = Instant::now();
        if self.members.is_empty() || now < self.next_check {
            return false;
        }
        self.next_check = now + CHECK_INTERVAL;
        let (mut host, mut links, mut has_changed) = (HostGroups::read(), BTreeMap::new(), false);
        let is_joined = |member: &Member, host: &HostGroups| {
            member.membership.as_ref().is_ok_and(|membership| membership.is_open() && host.has(membership))
        };
        if !self.members.values().all(|member| is_joined(member, &host)) {
            // Read again: the kernel produces the lists in chunks, and can skip a line if another process leaves a
            // group at the same time.
            host = HostGroups::read();
        }
        let mut members = std::mem::take(&mut self.members);
        let mut broken = Vec::new();
        for (key, member) in &mut members {
            let link: &Result<LinkStatus, String> = links.entry(key.1.clone()).or_insert_with(|| key.1.resolve());
            let index = member.membership.as_ref().ok().map(Membership::interface_index);
            // A membership stays valid even if the name or route that identified its interface disappears.
            if is_joined(member, &host) && link.as_ref().ok().is_none_or(|link| Some(link.index) == index) {
                if let Ok(link) = link {
                    member.interface.clone_from(&link.name);
                }
                continue;
            }
            // Drop all stale memberships before renewing any. Dropping one later would remove the group from the
            // interface again.
            unregister(&self.descriptors, key, &member.membership);
            if std::mem::replace(&mut member.membership, Err(String::new())).is_ok() {
                self.agent.push(UdpChange::Remove(key.0.port, Some(agent_key(key))));
                has_changed = true;
            }
            broken.push((key, member, link.clone()));
        }
        for (key, member, link) in broken {
            match link.and_then(|link| Ok((self.join(key.0, &link, config)?, link.name))) {
                Ok(((socket, membership), interface)) => {
                    tracing::info!(target: LOG_TARGET, %interface, "{}: rejoined the multicast group {}", member.owner, key.0);
                    self.add(key, socket, &membership);
                    (member.membership, member.interface, has_changed) = (Ok(membership), interface, true);
                }
                Err(error) => member.membership = Err(error),
            }
        }
        self.members = members;
        has_changed
    }

    /// Returns the channel that continues an inherited socket whose sources have changed. Returns `None` unless exactly
    /// one input receives that socket's traffic now.
    pub fn replacement_of(&self, inherited: &Name) -> Option<Multicast> {
        let mut overlapping = self.members.iter().filter(|((channel, _), member)| {
            let name = |membership: &Membership| Name::channel(*channel, membership.interface_index());
            member.membership.as_ref().is_ok_and(|membership| name(membership).overlaps(inherited))
        });
        let (key, first) = overlapping.next()?;
        overlapping.all(|(_, other)| other.owner == first.owner).then(|| agent_key(key))
    }

    /// Returns the names of the interfaces on which groups are joined.
    pub fn interfaces(&self) -> BTreeSet<&str> {
        self.members.values().map(|member| member.interface.as_str()).filter(|name| !name.is_empty()).collect()
    }

    /// Returns the owner of each channel that has never been joined, with the reason.
    pub fn unstarted(&self) -> BTreeMap<&str, &str> {
        let members = self.members.values().filter(|member| member.interface.is_empty());
        members.filter_map(|member| Some((member.owner.as_str(), member.membership.as_ref().err()?.as_str()))).collect()
    }

    /// Returns a message for each channel that is not currently joined.
    pub fn failures(&self) -> Vec<String> {
        let failed =
            |(key, member): (&Key, &Member)| Some(failure(&member.owner, key, member.membership.as_ref().err()?));
        self.members.iter().filter_map(failed).collect()
    }
}

impl Drop for Groups {
    /// Does not leave the groups, because the next run may be using the same sockets.
    fn drop(&mut self) {
        std::mem::take(&mut self.members).into_values().flat_map(|member| member.membership).for_each(Membership::keep);
    }
}

fn unregister(descriptors: &Descriptors, (channel, _): &Key, membership: &Result<Membership, String>) {
    if let Ok(membership) = membership {
        descriptors.remove(|name| *name == Name::channel(*channel, membership.interface_index()));
    }
}

fn failure(owner: &str, (channel, _): &Key, error: &str) -> String {
    format!("{owner}: cannot join the multicast group {channel}: {error}")
}
