//! The table of a run's descriptors: those that it inherited and has not claimed yet, and those that it uses.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream_nic::{Channel, Membership, SocketHandle, Spread, UdpSocket, UdpSocketOptions};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::store::Store;
use super::{Bundle, LOG_TARGET, Name, NewSocketHook, Role};

/// The listen backlog, which holds connections between duty cycles and during a restart. The kernel caps it at
/// `net.core.somaxconn` (4096 by default).
pub const BACKLOG: i32 = 4096;

/// A shared handle to the table. Sockets are opened through it, so that an inherited one is reused if there is one.
#[derive(Clone, Default)]
pub struct Descriptors(Arc<Mutex<Table>>);

#[derive(Default)]
struct Table {
    inherited: Leftovers,
    in_use: BTreeMap<Name, Entry>,
    /// Present until the run starts to serve.
    on_new_socket: Option<NewSocketHook>,
    store: Option<Store>,
    is_inheriting: bool,
    is_handed_over: bool,
    accepts_absent_addresses: bool,
}

/// Inherited descriptors that have not been claimed.
#[derive(Default)]
pub struct Leftovers {
    pub udp: BTreeMap<Name, UdpSocket>,
    pub others: BTreeMap<Name, OwnedFd>,
}

enum Entry {
    /// A socket that an agent owns, and the drop count that the agent has reached.
    Udp(SocketHandle, Arc<AtomicU32>),
    /// A duplicate of any other descriptor.
    Duplicate(Arc<OwnedFd>),
}

impl Entry {
    fn descriptor(&self) -> Option<Arc<OwnedFd>> {
        match self {
            Self::Udp(socket, _) => socket.upgrade(),
            Self::Duplicate(descriptor) => Some(descriptor.clone()),
        }
    }
}

impl Table {
    fn share_new_socket(&self, name: Name, socket: BorrowedFd<'_>) {
        self.on_new_socket.iter().for_each(|hook| hook(&name.to_string(), socket));
    }

    fn binds_ahead(&self, role: Role, address: IpAddr) -> bool {
        self.accepts_absent_addresses && matches!(role, Role::Udp | Role::Tcp | Role::Cluster) && is_absent(address)
    }
}

impl Descriptors {
    /// Creates a table from a predecessor's descriptors, given the drop counts in its state if it has one.
    pub fn inherit(
        bundle: Bundle,
        counted_drops: Option<&BTreeMap<String, u32>>,
        on_new_socket: Option<NewSocketHook>,
    ) -> io::Result<Self> {
        let is_inheriting = !bundle.is_empty();
        let mut inherited = Leftovers::default();
        for (text, descriptor) in bundle {
            let descriptor = Arc::try_unwrap(descriptor).or_else(|shared| shared.try_clone())?;
            match Name::parse(&text) {
                Some(name) if name.role.is_udp() => {
                    let is_first = name.index == 0 || name.role == Role::Multicast;
                    let counted_drops = counted_drops.map(|counted| counted.get(&text).copied().unwrap_or(0));
                    inherited.udp.insert(name, UdpSocket::inherit(descriptor, is_first, counted_drops)?);
                }
                Some(name) => drop(inherited.others.insert(name, descriptor)),
                None => tracing::warn!(target: LOG_TARGET, name = %text, "closing an unknown inherited descriptor"),
            }
        }
        Ok(Self(Arc::new(Mutex::new(Table { inherited, on_new_socket, is_inheriting, ..Table::default() }))))
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets the ports that cannot open later bind an address that the host lacks. They receive once it appears.
    pub fn accept_absent_addresses(&self) {
        self.lock().accepts_absent_addresses = true;
    }

    /// Returns whether an inherited socket can be used where `role` is configured on `address`.
    pub fn has_inherited(&self, role: Role, address: SocketAddr) -> bool {
        let Leftovers { udp, others } = &self.lock().inherited;
        udp.keys().chain(others.keys()).any(|name| name.matches(role, address))
    }

    /// Claims the inherited descriptor of a role without a port.
    pub fn take(&self, role: Role) -> Option<OwnedFd> {
        self.lock().inherited.others.remove(&Name::only(role))
    }

    /// Returns the address of a role's inherited listener.
    pub fn inherited_address(&self, role: Role) -> Option<SocketAddr> {
        self.lock().inherited.others.keys().find(|name| name.role == role).map(|name| name.address)
    }

    /// Claims all inherited descriptors of a role.
    pub fn take_all(&self, role: Role) -> Vec<OwnedFd> {
        self.lock().inherited.others.extract_if(.., |name, _| name.role == role).map(|(_, found)| found).collect()
    }

    /// Returns the number of inherited sockets that [`bind_udp`](Self::bind_udp) can reuse, or `None` unless the run is
    /// a restart that does not serve yet.
    pub fn inherited_udp_count(&self, role: Role, address: SocketAddr) -> Option<usize> {
        let table = self.lock();
        table.is_inheriting.then(|| table.inherited.udp.keys().filter(|name| name.matches(role, address)).count())
    }

    /// Returns the registered sockets of an input's UDP port, in the order of their agents.
    pub fn input_sockets(&self, port: u16) -> Vec<SocketHandle> {
        let on_port = |(name, entry): (&Name, &Entry)| match entry {
            Entry::Udp(socket, _) if name.role == Role::UdpInput && name.address.port() == port => Some(socket.clone()),
            _ => None,
        };
        self.lock().in_use.iter().filter_map(on_port).collect()
    }

    /// Returns `count` sockets on a UDP port: the inherited ones, and new ones for the rest.
    pub fn bind_udp(&self, role: Role, options: &UdpSocketOptions, count: usize) -> Result<Vec<UdpSocket>, String> {
        self.bind_spread_udp(role, options, count, Spread::ByPort)
    }

    /// Like [`bind_udp`](Self::bind_udp). If no socket is inherited, the port has `rule` from the start.
    pub fn bind_spread_udp(
        &self,
        role: Role,
        options: &UdpSocketOptions,
        count: usize,
        rule: Spread,
    ) -> Result<Vec<UdpSocket>, String> {
        let table = &mut *self.lock();
        let is_ahead = table.binds_ahead(role, options.address);
        let (inherited, address) = (&mut table.inherited.udp, SocketAddr::new(options.address, options.port));
        let names: Vec<Name> =
            inherited.keys().filter(|name| name.matches(role, address)).take(count).copied().collect();
        let mut sockets: Vec<_> = names.iter().filter_map(|name| inherited.remove(name)).collect();
        if is_ahead && sockets.is_empty() {
            sockets.push(bind_udp_ahead(address).map_err(|error| format!("cannot bind UDP {address}: {error}"))?);
        }
        // A further socket could not join the port.
        let count = if is_ahead { sockets.len() } else { count };
        // Inherited sockets with another address stay open until they are empty.
        let others = inherited.iter().filter(|(name, _)| name.is_on_port(role, options.port));
        let is_port_shared = others.map(|(_, socket)| socket.allow_sharing(true)).count() > 0;
        let sockets = UdpSocket::complete_port(options, count, sockets, is_port_shared, rule)?;
        for (index, socket) in (0..).zip(&sockets).skip(names.len()) {
            table.share_new_socket(
                Name::socket(role, SocketAddr::new(address.ip(), socket.local_port()), index),
                socket.as_fd(),
            );
        }
        Ok(sockets)
    }

    /// Returns the socket of a multicast channel. See [`UdpSocket::join_channel`].
    pub fn join_channel(
        &self,
        channel: Channel,
        interface_index: u32,
        options: &UdpSocketOptions,
        unicast: &[SocketHandle],
    ) -> Result<(UdpSocket, Membership), String> {
        let (table, name) = (&mut *self.lock(), Name::channel(channel, interface_index));
        let inherited = &mut table.inherited.udp;
        if let Some(socket) = inherited.remove(&name) {
            return socket.continue_channel(channel, interface_index, options);
        }
        let is_in_the_way = |name: &Name| name.role.is_unicast_udp() && name.address.port() == channel.port;
        let others = inherited.iter().filter(|(name, _)| is_in_the_way(name)).map(|(_, socket)| socket.handle());
        let unicast = [unicast, &others.collect::<Vec<_>>()].concat();
        let joined = UdpSocket::join_channel(channel, interface_index, options, &unicast);
        joined.inspect(|(socket, _)| table.share_new_socket(name, socket.as_fd()))
    }

    /// Makes the unclaimed sockets that overlap a channel leave its group, so that no datagram is queued twice.
    pub fn leave_overlapping(&self, channel: Name) {
        for (name, socket) in self.lock().inherited.udp.iter().filter(|(name, _)| name.overlaps(&channel)) {
            socket.leave_group(name.address.ip(), name.index);
        }
    }

    /// Returns listener number `index` of the `count` that share a TCP port, and the port's number.
    pub fn listen(&self, role: Role, address: SocketAddr, index: u32, count: u32) -> Result<(OwnedFd, u16), Errno> {
        let table = &mut *self.lock();
        let is_ahead = table.binds_ahead(role, address.ip());
        let inherited = &mut table.inherited.others;
        let name = inherited.keys().find(|name| name.matches(role, address) && name.index == index).copied();
        let socket = match name.and_then(|name| inherited.remove(&name)) {
            Some(socket) => socket,
            None => {
                // The first listener binds without SO_REUSEPORT, so that it fails if another engine is using the port.
                // But inherited listeners with another address stay open until their backlog has been accepted.
                let mut is_port_shared = index > 0;
                for (_, other) in inherited.iter().filter(|(name, _)| name.is_on_port(role, address.port())) {
                    sockopt::set_socket_reuseport(other, true)?;
                    is_port_shared = true;
                }
                bind_tcp(address, is_port_shared, is_ahead)?
            }
        };
        rustix::net::listen(&socket, BACKLOG)?;
        if count > 1 {
            sockopt::set_socket_reuseport(&socket, true)?;
        }
        let port = SocketAddr::try_from(rustix::net::getsockname(&socket)?)?.port();
        if name.is_none() {
            table.share_new_socket(Name::socket(role, SocketAddr::new(address.ip(), port), index), socket.as_fd());
        }
        Ok((socket, port))
    }

    /// Opens and registers the only listener of a role.
    pub fn listen_alone(&self, role: Role, address: SocketAddr) -> io::Result<std::net::TcpListener> {
        let (socket, port) = self.listen(role, address, 0, 1)?;
        self.add(Name::socket(role, SocketAddr::new(address.ip(), port), 0), socket.as_fd());
        Ok(socket.into())
    }

    /// Registers a descriptor other than a UDP socket, replacing any of the same name.
    pub fn add(&self, name: Name, descriptor: BorrowedFd<'_>) {
        match descriptor.try_clone_to_owned() {
            Ok(duplicate) => self.insert(name, Entry::Duplicate(Arc::new(duplicate))),
            Err(error) => tracing::warn!(
                target: LOG_TARGET, %name, %error,
                "cannot duplicate a descriptor; it will be closed during a restart"
            ),
        }
    }

    /// Registers the sockets that share a UDP port. `address` is the configured one.
    pub fn add_udp_port(&self, role: Role, address: IpAddr, sockets: &[UdpSocket]) {
        for (index, socket) in (0..).zip(sockets) {
            self.add_udp(Name::socket(role, SocketAddr::new(address, socket.local_port()), index), socket);
        }
    }

    pub fn add_udp(&self, name: Name, socket: &UdpSocket) {
        self.insert(name, Entry::Udp(socket.handle(), socket.counted_drops().clone()));
    }

    fn insert(&self, name: Name, entry: Entry) {
        let table = &mut *self.lock();
        if let Some((store, descriptor)) = table.store.as_mut().zip(entry.descriptor()) {
            store.put(&name.to_string(), descriptor.as_fd());
        }
        table.in_use.insert(name, entry);
    }

    /// Returns whether the next run will receive a descriptor.
    pub fn is_kept(&self, name: Name) -> bool {
        let table = self.lock();
        table.in_use.contains_key(&name) && table.store.as_ref().is_none_or(|store| store.has(&name.to_string()))
    }

    /// Unregisters descriptors, so that they close when their owner drops them.
    pub fn remove(&self, is_removed: impl Fn(&Name) -> bool) {
        let Table { in_use, store, .. } = &mut *self.lock();
        for (name, _) in in_use.extract_if(.., |name, _| is_removed(name)) {
            store.iter_mut().for_each(|store| store.remove(&name.to_string()));
        }
    }

    /// Returns the inherited UDP sockets, each with the drop count that the predecessor reached.
    pub fn inherited_udp(&self) -> Vec<(SocketHandle, u32)> {
        let counted = |socket: &UdpSocket| (socket.handle(), socket.counted_drops().load(Ordering::Relaxed));
        self.lock().inherited.udp.values().map(counted).collect()
    }

    /// Takes the inherited descriptors that this run does not use.
    pub fn take_leftovers(&self) -> Leftovers {
        let mut table = self.lock();
        table.on_new_socket = None;
        table.is_inheriting = false;
        std::mem::take(&mut table.inherited)
    }

    /// Returns the drop count that this run has reached on each UDP socket.
    pub fn counted_drops(&self) -> BTreeMap<String, u32> {
        let counted = |(name, entry): (&Name, &Entry)| match entry {
            Entry::Udp(_, counted) => Some((name.to_string(), counted.load(Ordering::Relaxed))),
            Entry::Duplicate(_) => None,
        };
        self.lock().in_use.iter().filter_map(counted).collect()
    }

    /// Makes the store's contents match the descriptors in use, now and after every change.
    pub fn keep_in(&self, mut store: Store) {
        store.replace_all(&self.bundle());
        self.lock().store = Some(store);
    }

    /// Returns the descriptors in use. They stay open for as long as the result exists.
    pub fn bundle(&self) -> Bundle {
        let named = |(name, entry): (&Name, &Entry)| Some((name.to_string(), entry.descriptor()?));
        self.lock().in_use.iter().filter_map(named).collect()
    }

    /// Records that the descriptors now belong to the next run.
    pub fn set_handed_over(&self) {
        self.lock().is_handed_over = true;
    }

    pub fn is_handed_over(&self) -> bool {
        self.lock().is_handed_over
    }

    /// Closes this table's copies of the descriptors. The store's copies are closed too, unless they were handed over.
    pub fn close(&self) {
        if self.is_handed_over() {
            self.lock().store = None;
        }
        self.remove(|_| true);
        self.lock().store = None;
    }
}

/// Returns whether this host lacks `address`, or is still checking that no other host has it.
pub fn is_absent(address: IpAddr) -> bool {
    !address.is_unspecified()
        && std::net::UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

fn bind_udp_ahead(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = new_socket(address, SocketType::DGRAM, true)?;
    rustix::net::bind(&socket, &address)?;
    let socket = UdpSocket::inherit(socket, true, None)?;
    socket.ignore_other_groups().map(|()| socket)
}

fn new_socket(address: SocketAddr, kind: SocketType, is_ahead: bool) -> Result<OwnedFd, Errno> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(family, kind, flags, None)?;
    if address.is_ipv6() {
        // Accept both IPv4 and IPv6, regardless of net.ipv6.bindv6only.
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    if is_ahead {
        // The option applies to IPv6 too.
        sockopt::set_ip_freebind(&socket, true)?;
    }
    Ok(socket)
}

fn bind_tcp(address: SocketAddr, is_port_shared: bool, is_ahead: bool) -> Result<OwnedFd, Errno> {
    let socket = new_socket(address, SocketType::STREAM, is_ahead)?;
    // Without this, connections in TIME_WAIT would hold the port for a minute after a restart.
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if is_port_shared {
        sockopt::set_socket_reuseport(&socket, true)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}
