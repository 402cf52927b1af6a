//! TLS on a connection to an engine, with the feature `tls`.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::thread;
use std::time::Duration;

use eventstream_tls::provider;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::error::tls::failure;
use crate::error::{Error, Failure};
use crate::reconnect;
use crate::wire::encode_hello;

/// Encrypted at once: four of the largest records.
const WRITE_BYTES: usize = 64 << 10;
const READ_BYTES: usize = 64 << 10;
/// Interval between attempts to read while another thread does.
const OTHER_READS: Duration = Duration::from_millis(10);

/// Certificates by which a client and its engine recognize each other. Files in PEM form are read for each connection, so that renewed ones are
/// used without a restart.
///
/// ```no_run
/// use eventstream_client::{Message, Options, Publisher, Tls};
///
/// let tls = Tls::new().ca_file("ca.pem").client_certificate("client.pem", "client.key");
/// let publisher = Publisher::with_tls("engine.example:8081", Options::default(), tls)?;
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
    /// Trusts the authorities that the system trusts, and shows no certificate.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts the authorities in this file, and no others.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// The client's certificate and its private key, for an engine that asks for one.
    pub fn client_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.client = Some((certificate.into(), key.into()));
        self
    }

    /// The name or address in the engine's certificate, if it is not the one that the client connects to.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// The same for a connection to something else than an engine.
    pub fn client_config(&self) -> Result<ClientConfig, Error> {
        self.config().map_err(Error::Usage)
    }

    /// Finds out before the first connection what is wrong with files and names.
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
        let builder = ClientConfig::builder_with_provider(provider());
        let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
        let builder = builder.with_root_certificates(self.roots()?);
        let Some((certificate, key)) = &self.client else { return Ok(builder.with_no_client_auth()) };
        let chain = eventstream_tls::certificates(certificate).map_err(in_file(certificate))?;
        let read = eventstream_tls::key(key).map_err(in_file(key))?;
        builder.with_client_auth_cert(chain, read).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                format!("{} is not the key of the certificate in {}", key.display(), certificate.display())
            }
            error => format!("{}: {error}", certificate.display()),
        })
    }

    fn roots(&self) -> Result<RootCertStore, String> {
        let mut roots = RootCertStore::empty();
        let Some(path) = &self.ca_file else {
            let system = rustls_native_certs::load_native_certs();
            roots.add_parsable_certificates(system.certs);
            return match roots.is_empty() {
                true => Err("this system has no trusted authorities: name the file with the engine's".to_owned()),
                false => Ok(roots),
            };
        };
        eventstream_tls::authorities(path).map_err(in_file(path))
    }

    /// Says hello to an engine over a connection of its own. Returns whether it answers within `patience`: one that is paused does not.
    pub fn greet(&self, address: &str, patience: Duration) -> Result<bool, Error> {
        let told = |failure| match failure {
            Failure::Final(error) => error,
            Failure::Broken(reason) => Error::Socket(reason),
        };
        let stream = self.connect(address, reconnect::CONNECT_TIMEOUT).map_err(told)?;
        let mut hello = Vec::new();
        encode_hello(&mut hello)?;
        let answered = stream.socket.set_read_timeout(Some(patience)).and_then(|()| {
            stream.write(&hello)?;
            stream.read(&mut [0; 64])
        });
        match answered {
            Ok(count) => Ok(count > 0),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => Ok(false),
            Err(error) => Err(told(error.into())),
        }
    }

    pub(crate) fn connect(&self, address: &str, timeout: Duration) -> Result<TlsStream, Failure> {
        let told = |what: String| Failure::Broken(format!("{address}: {what}"));
        let (name, config) = (self.name(address).map_err(told)?, self.config().map_err(told)?);
        let mut socket = reconnect::connect(address, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(timeout))?;
        let mut session = ClientConnection::new(Arc::new(config), name).map_err(failure)?;
        session.set_buffer_limit(None);
        while session.is_handshaking() {
            session.complete_io(&mut socket).map_err(|error| match error.kind() {
                ErrorKind::WouldBlock | ErrorKind::TimedOut => {
                    told("no answer to the TLS handshake; does this port speak TLS?".to_owned())
                }
                ErrorKind::UnexpectedEof => told("the connection was closed during the TLS handshake".to_owned()),
                _ => error.into(),
            })?;
        }
        socket.set_read_timeout(None)?;
        socket.set_write_timeout(None)?;
        Ok(TlsStream { socket, session: Mutex::new(session), received: Mutex::default(), records: Mutex::default() })
    }
}

fn in_file(path: &Path) -> impl Fn(String) -> String {
    move |why| format!("{}: {why}", path.display())
}

/// An encrypted connection. One thread may read while another writes: neither holds the session while it waits for the socket.
#[derive(Debug)]
pub(crate) struct TlsStream {
    socket: TcpStream,
    session: Mutex<ClientConnection>,
    /// What was read and is not decrypted yet. Held by the thread that reads.
    received: Mutex<Received>,
    /// Encrypted bytes. Held by the thread that writes, until they are sent: records have an order.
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

    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut received = match self.received.try_lock() {
            Ok(received) => received,
            Err(TryLockError::Poisoned(received)) => received.into_inner(),
            Err(TryLockError::WouldBlock) => {
                // Another thread reads, maybe without a time limit. This one has one.
                thread::sleep(OTHER_READS);
                return Err(ErrorKind::WouldBlock.into());
            }
        };
        loop {
            {
                let mut session = lock(&self.session);
                match session.reader().read(buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    // Without a farewell: the frames say whether one is cut off.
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
        // A connection that is closed at once needs no farewell, and must not wait for a socket that is full.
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
