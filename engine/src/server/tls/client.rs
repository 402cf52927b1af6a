//! One client's side of a relay: its socket, and the state of its encryption.
//!
//! - **Invariant**: a client that has nothing under way holds no buffer but rustls' own small ones.

use std::io::{self, ErrorKind, IoSlice, Write};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::Shutdown;
use rustls::ServerConnection;
use rustls::server::ServerConfig;
use tokio::net::TcpStream;

use super::certificates::names_in;
use super::troubles::Refused;

/// Read at once: four of the largest records. Smaller reads cost more system calls than decrypting them does.
const READ_BYTES: usize = 64 << 10;
/// Time that a client has to end its side after the engine has. The engine itself gives as much to clients without TLS.
const LINGER: Duration = Duration::from_secs(2);
/// The first byte of a TLS record that begins a handshake, and the first one of its version.
const HANDSHAKE: [u8; 2] = [22, 3];
/// The first bytes of the PROXY protocol's two versions.
const PROXY_HEADERS: [[u8; 2]; 2] = [*b"PR", *b"\r\n"];

pub struct Client {
    pub socket: Arc<TcpStream>,
    pub tls: ServerConnection,
    /// Records that were read, decrypted up to `taken`.
    records: Vec<u8>,
    taken: usize,
    /// Bytes that are still to be read, once the engine drains.
    left: Option<usize>,
    /// The client has ended its side, or nothing more is to be read.
    pub has_ended: bool,
    pub has_sent_close_notify: bool,
}

/// What a look at the socket brought.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received {
    Something,
    NothingYet,
    End,
}

/// Writes without waiting.
struct Unblocked<'a>(&'a TcpStream);

impl Write for Unblocked<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Client {
    pub fn new(socket: TcpStream, config: Arc<ServerConfig>) -> Result<Self, Refused> {
        let mut tls = ServerConnection::new(config).map_err(Refused::Handshake)?;
        // The relay takes no more from the engine before this is written.
        tls.set_buffer_limit(None);
        Ok(Self {
            socket: Arc::new(socket),
            tls,
            records: Vec::new(),
            taken: 0,
            left: None,
            has_ended: false,
            has_sent_close_notify: false,
        })
    }

    /// Decrypts a portion of what the client has sent. Only when all plaintext before it has been taken.
    pub fn receive(&mut self) -> io::Result<Received> {
        if self.has_ended {
            return Ok(Received::End);
        }
        if self.taken == self.records.len() {
            self.records.clear();
            self.taken = 0;
            self.records.reserve(READ_BYTES);
            let read = if self.left == Some(0) { Ok(0) } else { self.socket.try_read_buf(&mut self.records) };
            match read {
                Ok(0) => {
                    self.has_ended = true;
                    return Ok(Received::End);
                }
                Ok(count) => self.left = self.left.map(|left| left.saturating_sub(count)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.records = Vec::new();
                    return Ok(Received::NothingYet);
                }
                Err(error) => return Err(error),
            }
        }
        self.taken += self.tls.read_tls(&mut &self.records[self.taken..])?;
        let state = self.tls.process_new_packets().map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        self.has_sent_close_notify = state.peer_has_closed();
        self.has_ended |= self.has_sent_close_notify;
        Ok(Received::Something)
    }

    /// Sends the records that wait, as far as the socket takes them. True: all of them.
    pub fn send(&mut self) -> io::Result<bool> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut Unblocked(&self.socket)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Reads what the socket holds now, and then takes it for the end.
    pub fn end_behind_what_is_there(&mut self) {
        let unread = rustix::io::ioctl_fionread(&*self.socket).unwrap_or(0);
        self.left = Some(usize::try_from(unread).unwrap_or(0));
    }

    pub async fn handshake(&mut self) -> Result<(), Refused> {
        let mut first = [0; HANDSHAKE.len()];
        match self.socket.peek(&mut first).await {
            Ok(0) | Err(_) => return Err(Refused::NoData),
            Ok(_) if PROXY_HEADERS.contains(&first) => return Err(Refused::Proxy),
            Ok(count) if first[..count] != HANDSHAKE[..count] => return Err(Refused::Plain),
            Ok(_) => {}
        }
        loop {
            while !self.send().map_err(|_| Refused::Gone)? {
                self.socket.writable().await.map_err(|_| Refused::Gone)?;
            }
            if !self.tls.is_handshaking() {
                return Ok(());
            }
            match self.receive() {
                Ok(Received::Something) => {}
                Ok(Received::NothingYet) => self.socket.readable().await.map_err(|_| Refused::Gone)?,
                Ok(Received::End) => return Err(Refused::Gone),
                Err(error) => return Err(error.downcast::<rustls::Error>().map_or(Refused::Gone, Refused::Handshake)),
            }
        }
    }

    /// The names in the certificate that the client has shown.
    pub fn certificate_names(&self) -> Option<Arc<[String]>> {
        self.tls.peer_certificates()?.first().map(|certificate| names_in(certificate).into())
    }

    /// Sends the reason for a refusal: what rustls has queued, or `plain` bytes.
    pub async fn dismiss(mut self, plain: &[u8]) {
        match plain {
            [] => _ = self.send(),
            plain => _ = self.socket.try_write(plain),
        }
        self.part().await;
    }

    /// Ends the engine's side, and waits for the client to end its own. Bytes that it sends meanwhile are discarded: left unread, they
    /// would reset the connection, and with it destroy what the client has yet to read.
    pub async fn part(self) {
        let _ = rustix::net::shutdown(&*self.socket, Shutdown::Write);
        let ended = async {
            let mut discarded = [0; 4096];
            while self.socket.readable().await.is_ok() {
                match self.socket.try_read(&mut discarded) {
                    Ok(0) => return,
                    Err(error) if error.kind() != ErrorKind::WouldBlock => return,
                    _ => {}
                }
            }
        };
        // An error says that it had the time to read.
        let _ = tokio::time::timeout(LINGER, ended).await;
    }
}
