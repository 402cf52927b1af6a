//! Connections to an engine over TCP, TLS or an in-process socket pair. A reader thread and a writer thread may share
//! one connection.

use std::fmt;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::RecvFlags;
use rustix::net::sockopt::{self, Timeout};

use crate::error::Failure;
use crate::heartbeat::{ATTEMPT_TIMEOUT, Watch};
use crate::reconnect::{self, BACKOFF_MAX, CLUSTER_BACKOFF_MAX, CONNECT_TIMEOUT};
#[cfg(feature = "tls")]
use crate::tls::{Tls, TlsStream};

/// Callback that opens a connection to an engine in the same process.
pub(crate) type LocalConnect = Arc<dyn Fn() -> io::Result<UnixStream> + Send + Sync>;

/// The address of an engine, or the addresses of all cluster nodes. Connection attempts use them in round-robin order.
#[derive(Clone, Debug)]
pub(crate) struct Addresses {
    all: Arc<[String]>,
    next: Arc<AtomicUsize>,
}

impl Addresses {
    /// Parses a comma-separated list of addresses.
    pub fn new(text: &str) -> Self {
        Self { all: text.split(',').map(|address| address.trim().to_owned()).collect(), next: Arc::default() }
    }

    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.all.iter().map(String::as_str)
    }

    /// Returns the address of the latest attempt.
    pub fn current(&self) -> &str {
        &self.all[self.next.load(Ordering::Relaxed).saturating_sub(1) % self.all.len()]
    }

    fn take_next(&self) -> &str {
        // Relaxed: the counter does not synchronize any other data.
        &self.all[self.next.fetch_add(1, Ordering::Relaxed) % self.all.len()]
    }
}

/// The transport and addresses used to connect to the engine.
#[derive(Clone)]
pub(crate) enum Target {
    Tcp(Addresses),
    #[cfg(feature = "tls")]
    Tls(Addresses, Tls),
    Local(LocalConnect),
}

impl fmt::Debug for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(addresses) => f.write_str(&addresses.all.join(",")),
            #[cfg(feature = "tls")]
            Self::Tls(addresses, _) => write!(f, "{} with TLS", addresses.all.join(",")),
            Self::Local(_) => f.write_str("an engine in this process"),
        }
    }
}

impl Target {
    pub fn addresses(&self) -> Option<&Addresses> {
        match self {
            Self::Tcp(addresses) => Some(addresses),
            #[cfg(feature = "tls")]
            Self::Tls(addresses, _) => Some(addresses),
            Self::Local(_) => None,
        }
    }

    pub fn watch(&self) -> Watch {
        let Some(addresses) = self.addresses() else { return Watch::Off };
        if addresses.all.len() > 1 { Watch::SeveralAddresses } else { Watch::OneAddress }
    }

    /// Returns the maximum backoff between connection attempts.
    pub fn backoff_max(&self) -> Duration {
        if self.watch() == Watch::SeveralAddresses { CLUSTER_BACKOFF_MAX } else { BACKOFF_MAX }
    }

    pub fn connect_timeout(&self) -> Duration {
        if self.watch() == Watch::SeveralAddresses { ATTEMPT_TIMEOUT } else { CONNECT_TIMEOUT }
    }

    pub fn connect(&self) -> Result<Connection, Failure> {
        let timeout = self.connect_timeout();
        match self {
            Self::Tcp(addresses) => reconnect::connect(addresses.take_next(), timeout).map(Connection::Tcp),
            #[cfg(feature = "tls")]
            Self::Tls(addresses, tls) => tls.connect(addresses.take_next(), timeout).map(Box::new).map(Connection::Tls),
            Self::Local(connect) => Ok(Connection::Local(connect()?)),
        }
    }
}

#[derive(Debug)]
pub(crate) enum Connection {
    Tcp(TcpStream),
    #[cfg(feature = "tls")]
    Tls(Box<TlsStream>),
    Local(UnixStream),
}

impl Connection {
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        match self {
            Self::Tcp(stream) => stream.shutdown(how),
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.shutdown(how),
            Self::Local(stream) => stream.shutdown(how),
        }
    }

    /// Configures the socket to discard unsent bytes when it is closed. Otherwise those bytes could reach the engine
    /// long after the client has resent them on another connection.
    pub fn discard_unsent(&self) {
        if !matches!(self, Self::Local(_)) {
            let _ = sockopt::set_socket_linger(self.socket(), Some(Duration::ZERO));
        }
    }

    /// Returns whether a read would find data, an error or the end of the stream. Does not block.
    pub fn is_readable(&self) -> bool {
        #[cfg(feature = "tls")]
        if matches!(self, Self::Tls(stream) if stream.has_buffered_input()) {
            return true;
        }
        rustix::net::recv(self.socket(), &mut [0_u8; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT) != Err(Errno::AGAIN)
    }

    pub fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        Ok(sockopt::set_socket_timeout(self.socket(), Timeout::Recv, timeout)?)
    }

    pub fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        Ok(sockopt::set_socket_timeout(self.socket(), Timeout::Send, timeout)?)
    }

    fn socket(&self) -> BorrowedFd<'_> {
        match self {
            Self::Tcp(stream) => stream.as_fd(),
            #[cfg(feature = "tls")]
            Self::Tls(stream) => stream.socket().as_fd(),
            Self::Local(stream) => stream.as_fd(),
        }
    }
}

impl io::Read for &Connection {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Connection::Tcp(stream) => (&*stream).read(buffer),
            #[cfg(feature = "tls")]
            Connection::Tls(stream) => stream.read(buffer),
            Connection::Local(stream) => (&*stream).read(buffer),
        }
    }
}

impl io::Write for &Connection {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Connection::Tcp(stream) => (&*stream).write(bytes),
            #[cfg(feature = "tls")]
            Connection::Tls(stream) => stream.write(bytes),
            Connection::Local(stream) => (&*stream).write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
