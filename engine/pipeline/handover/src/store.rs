//! systemd's file descriptor store, which keeps copies of a service's descriptors until the service is stopped. See
//! `FDSTORE=1` in sd_notify(3).

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;
use std::{env, io};

use super::ancillary::send_with;
use super::{Bundle, LOG_TARGET, NewSocketHook};

/// How long to wait if systemd's queue of notifications is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to the store.
pub struct Store {
    socket: UnixDatagram,
    capacity: usize,
    names: BTreeSet<String>,
    /// Whether a failure has been logged.
    has_failed: bool,
}

/// Returns the store's capacity, or `None` if there is no store. systemd sets `FDSTORE` since release 254, and the
/// packaged unit sets it for older releases.
pub fn capacity() -> Option<usize> {
    env::var("FDSTORE").ok()?.parse().ok().filter(|capacity| *capacity > 0)
}

/// Returns whether the store has passed descriptors to this process.
pub fn has_descriptors() -> bool {
    let number = |name| env::var(name).ok()?.parse::<u32>().ok();
    capacity().is_some() && number("LISTEN_PID") == Some(std::process::id()) && number("LISTEN_FDS") > Some(0)
}

/// Connects to a supervisor's socket, which is abstract if the address starts with `@`.
pub fn connect(address: &str) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    match address.strip_prefix('@') {
        Some(name) => socket.connect_addr(&SocketAddr::from_abstract_name(name)?)?,
        None => socket.connect(address)?,
    }
    Ok(socket)
}

fn storing(name: &str) -> String {
    // Without FDPOLL=0, systemd closes a descriptor that reports an error.
    format!("FDSTORE=1\nFDPOLL=0\nFDNAME={name}")
}

impl Store {
    /// Returns the store, if there is one, and the descriptors that the previous run left in it.
    pub fn from_env() -> (Option<Self>, Bundle) {
        let names = env::var("LISTEN_FDNAMES").unwrap_or_default();
        let descriptors = eventstream_nic::take_passed_descriptors().into_iter().map(Arc::new);
        let bundle: Bundle = names.split(':').map(str::to_owned).zip(descriptors).collect();
        let store = || {
            // The engine warns about an unreachable socket when it reports its status.
            let (capacity, socket) = (capacity()?, connect(&env::var("NOTIFY_SOCKET").ok()?).ok()?);
            socket.set_write_timeout(Some(SEND_TIMEOUT)).ok()?;
            let names = bundle.iter().map(|(name, _)| name.clone()).collect();
            Some(Self { socket, capacity, names, has_failed: false })
        };
        (store(), bundle)
    }

    /// Returns a function that stores a new socket before the run serves. systemd ignores the later duplicate.
    pub fn new_socket_hook(&self) -> Option<NewSocketHook> {
        let socket = self.socket.try_clone().ok()?;
        // A failure is reported when the socket is stored again.
        Some(Box::new(move |name, descriptor| drop(send_with(socket.as_fd(), storing(name).as_bytes(), &[descriptor]))))
    }

    /// Makes the store hold exactly these descriptors.
    pub(super) fn replace_all(&mut self, bundle: &Bundle) {
        let kept: BTreeSet<String> = bundle.iter().map(|(name, _)| name.clone()).collect();
        (&self.names - &kept).iter().for_each(|name| self.remove(name));
        bundle.iter().for_each(|(name, descriptor)| self.put(name, descriptor.as_fd()));
    }

    /// Stores a descriptor, replacing any of the same name.
    pub(super) fn put(&mut self, name: &str, descriptor: BorrowedFd<'_>) {
        self.remove(name);
        if self.names.len() >= self.capacity {
            return self.warn(name, &"the store is full; raise FileDescriptorStoreMax and FDSTORE in the unit");
        }
        self.names.insert(name.to_owned());
        self.send(name, &storing(name), Some(descriptor));
    }

    /// Returns whether a descriptor was sent to the store.
    pub(super) fn has(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    pub(super) fn remove(&mut self, name: &str) {
        if self.names.remove(name) {
            self.send(name, &format!("FDSTOREREMOVE=1\nFDNAME={name}"), None);
        }
    }

    fn send(&mut self, name: &str, message: &str, descriptor: Option<BorrowedFd<'_>>) {
        if let Err(error) = send_with(self.socket.as_fd(), message.as_bytes(), descriptor.as_slice()) {
            // Do not wait again for each of the other descriptors.
            let _ = self.socket.set_nonblocking(true);
            self.names.remove(name);
            self.warn(name, &error);
        }
    }

    fn warn(&mut self, name: &str, error: &dyn std::fmt::Display) {
        if !std::mem::replace(&mut self.has_failed, true) {
            tracing::warn!(
                target: LOG_TARGET, %name, %error,
                "cannot update systemd's descriptor store; the next restart may lose datagrams"
            );
        }
    }
}
