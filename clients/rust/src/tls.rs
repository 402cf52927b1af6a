//! TLS support for engine connections. Requires the `tls` feature.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread;
use std::time::Duration;

use eventstream_net::tls::ClientFiles;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::error::tls::failure;
use crate::error::{Error, Failure};
use crate::reconnect;
use crate::wire::encode_hello;

/// Maximum number of bytes encrypted per write: four full TLS records.
const WRITE_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 64 << 10;
/// Delay before retrying a read while another thread is reading.
const READ_RETRY_DELAY: Duration = Duration::from_millis(10);

/// TLS settings: the trusted CAs and an optional client certificate. The PEM files are read for each connection, so
/// certificates can be renewed without a restart.
///
/// ```no_run
/// use eventstream_client::{Endpoint, Message, Options, Publisher, Tls};
///
/// let tls = Tls::new().ca_file("ca.pem").client_certificate("client.pem", "client.key");
/// let publisher = Publisher::connect(&Endpoint::new("engine.example:8081").tls(tls), Options::default())?;
/// publisher.publish(Message::new("sensor/temp", "23.5"))?.wait()?;
/// # Ok::<(), eventstream_client::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Tls {
    ca_file: Option<PathBuf>,
    client: Option<(PathBuf, PathBuf)>,
    server_name: Option<String>,
}

impl Tls {
    /// Creates settings that trust the system's CAs and use no client certificate.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the CAs in this file.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sets the client certificate and its private key, for an engine that requires one.
    pub fn client_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.client = Some((certificate.into(), key.into()));
        self
    }

    /// Sets the name or IP address expected in the engine's certificate, if it differs from the address being connected
    /// to.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Returns these settings as a rustls configuration, for connecting to servers other than an engine.
    pub fn client_config(&self) -> Result<ClientConfig, Error> {
        self.config().map_err(Error::Usage)
    }

    /// Validates the server name and the certificate files, so that mistakes are reported before the first connection.
    pub(crate) fn check(&self, address: &str) -> Result<(), Error> {
        self.name(address).and_then(|_| self.config()).map(|_| ()).map_err(Error::Usage)
    }

    fn name(&self, address: &str) -> Result<ServerName<'static>, String> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = self.server_name.as_deref().unwrap_or_else(|| host.trim_matches(['[', ']']));
        if let Ok(ip) = name.parse::<IpAddr>() {
            return Ok(ip.into());
        }
        ServerName::try_from(name.to_owned()).map_err(|_| format!("`{name}` is neither a host name nor an IP address"))
    }

    fn config(&self) -> Result<ClientConfig, String> {
        let identity = self.client.as_ref().map(|(certificate, key)| (certificate.as_path(), key.as_path()));
        ClientFiles::new(self.ca_file.as_deref(), identity).config()
    }

    /// Opens a new connection and sends a greeting. Returns whether the engine replies within `timeout`. A paused
    /// engine does not reply.
    pub fn greet(&self, address: &str, timeout: Duration) -> Result<bool, Error> {
        let stream = self.connect(address, reconnect::CONNECT_TIMEOUT).map_err(Failure::into_error)?;
        let mut hello = Vec::new();
        encode_hello(&mut hello)?;
        let answered = stream.socket.set_read_timeout(Some(timeout)).and_then(|()| {
            stream.write(&hello)?;
            stream.read(&mut [0; 64])
        });
        match answered {
            Ok(count) => Ok(count > 0),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(false),
            Err(error) => Err(Failure::from(error).into_error()),
        }
    }

    pub(crate) fn connect(&self, address: &str, timeout: Duration) -> Result<TlsStream, Failure> {
        let to_error = |what: String| Failure::Broken(format!("{address}: {what}"));
        let (name, config) = (self.name(address).map_err(to_error)?, self.config().map_err(to_error)?);
        let mut socket = reconnect::connect(address, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let mut session = ClientConnection::new(Arc::new(config), name).map_err(failure)?;
        session.set_buffer_limit(None);
        while session.is_handshaking() {
            session.complete_io(&mut socket).map_err(|error| match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                    to_error("the TLS handshake timed out; check that this port uses TLS".to_owned())
                }
                ErrorKind::UnexpectedEof => to_error("the connection was closed during the TLS handshake".to_owned()),
                _ => error.into(),
            })?;
        }
        socket.set_read_timeout(None)?;
        socket.set_write_timeout(None)?;
        Ok(TlsStream { socket, session: Mutex::new(session), received: Mutex::default(), records: Mutex::default() })
    }
}

/// A TLS connection. One thread may read while another writes, because neither holds the session lock during socket
/// I/O.
#[derive(Debug)]
pub(crate) struct TlsStream {
    socket: TcpStream,
    session: Mutex<ClientConnection>,
    /// Received bytes that have not been decrypted yet. Locked by the reading thread.
    received: Mutex<Received>,
    /// Encrypted output. The writing thread holds this lock until the bytes are sent, to keep TLS records in order.
    records: Mutex<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Received {
    bytes: Vec<u8>,
    taken: usize,
    end: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl TlsStream {
    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns whether bytes have been received from the socket, but not yet read.
    pub fn has_buffered_input(&self) -> bool {
        self.received.try_lock().is_ok_and(|received| received.taken < received.end)
            || !lock(&self.session).wants_read()
    }

    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut received = match self.received.try_lock() {
            Ok(received) => received,
            Err(TryLockError::Poisoned(received)) => received.into_inner(),
            Err(TryLockError::WouldBlock) => {
                // Another thread is reading, possibly without a timeout. Do not block on the lock, because this caller
                // has a deadline.
                thread::sleep(READ_RETRY_DELAY);
                return Err(ErrorKind::WouldBlock.into());
            }
        };
        loop {
            {
                let mut session = lock(&self.session);
                match session.reader().read(buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    // A missing `close_notify` is harmless, because the framing reveals truncation.
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(0),
                    read => return read,
                }
                if received.taken < received.end {
                    let count = session.read_tls(&mut &received.bytes[received.taken..received.end])?;
                    received.taken += count;
                    session.process_new_packets().map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
                    continue;
                }
            }
            let Received { bytes, taken, end } = &mut *received;
            bytes.resize(READ_BYTES, 0);
            let count = (&self.socket).read(bytes)?;
            (*taken, *end) = (0, count);
            if count == 0 {
                return Ok(0);
            }
        }
    }

    pub fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(WRITE_BYTES)];
        let mut records = lock(&self.records);
        self.send(&mut records, |session| session.writer().write_all(part))?;
        Ok(part.len())
    }

    fn send(&self, records: &mut Vec<u8>, add: impl FnOnce(&mut ClientConnection) -> io::Result<()>) -> io::Result<()> {
        records.clear();
        {
            let mut session = lock(&self.session);
            add(&mut session)?;
            while session.wants_write() {
                session.write_tls(records)?;
            }
        }
        (&self.socket).write_all(records)
    }

    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        // An immediate close skips `close_notify`, because it must not block on a full socket.
        if how == Shutdown::Write {
            let mut records = match self.records.try_lock() {
                Ok(records) => records,
                Err(TryLockError::Poisoned(records)) => records.into_inner(),
                Err(TryLockError::WouldBlock) => return self.socket.shutdown(how),
            };
            self.send(&mut records, |session| {
                session.send_close_notify();
                Ok(())
            })?;
        }
        self.socket.shutdown(how)
    }
}
