//! The client side of a TLS relay: the TCP socket and its TLS state.
//!
//! - **Invariant**: an idle client holds no buffers except the small ones inside rustls.

use std::io::{self, BufRead as _, ErrorKind, IoSlice, Write};
use std::sync::Arc;
use std::time::Duration;

use eventstream_net::tls::names_in;
use rustix::net::Shutdown;
use rustls::ServerConnection;
use rustls::server::ServerConfig;
use tokio::net::TcpStream;

use super::refusals::Refused;

/// The read size, which fits four maximum-size TLS records. With smaller reads, the system calls would cost more than
/// the decryption.
const READ_BYTES: usize = 64 << 10;
/// Time allowed for a client to close its side after the engine has closed its own. Plaintext clients get the same
/// time.
const LINGER: Duration = Duration::from_secs(2);
/// The first two bytes of a TLS handshake record: the content type and the major version.
const HANDSHAKE: [u8; 2] = [22, 3];
/// The first two bytes of a PROXY protocol header, for versions 1 and 2.
const PROXY_HEADERS: [[u8; 2]; 2] = [*b"PR", *b"\r\n"];

pub(crate) struct Client {
    pub socket: Arc<TcpStream>,
    pub tls: ServerConnection,
    /// TLS records read from the socket. The first `taken` bytes have been decrypted.
    records: Vec<u8>,
    taken: usize,
    /// During a drain, the number of bytes that remain to be read.
    left: Option<usize>,
    /// Whether the client has closed its side of the connection, or a drain has read all remaining data.
    pub is_closed: bool,
    pub has_sent_close_notify: bool,
}

/// The result of one attempt to read from the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Received {
    Something,
    NothingYet,
    End,
}

/// Adapts a tokio `TcpStream` to non-blocking [`Write`].
struct NonBlocking<'a>(&'a TcpStream);

impl Write for NonBlocking<'_> {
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
        // No limit is needed, because the relay reads from the engine only after this buffer has been written.
        tls.set_buffer_limit(None);
        Ok(Self {
            socket: Arc::new(socket),
            tls,
            records: Vec::new(),
            taken: 0,
            left: None,
            is_closed: false,
            has_sent_close_notify: false,
        })
    }

    /// Reads and decrypts more data from the client. Call this only after all earlier plaintext has been consumed.
    fn receive(&mut self) -> io::Result<Received> {
        if self.is_closed {
            return Ok(Received::End);
        }
        if self.taken == self.records.len() {
            self.records.clear();
            self.taken = 0;
            self.records.reserve(READ_BYTES);
            let read = if self.left == Some(0) { Ok(0) } else { self.socket.try_read_buf(&mut self.records) };
            match read {
                Ok(0) => {
                    self.is_closed = true;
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
        self.is_closed |= self.has_sent_close_notify;
        Ok(Received::Something)
    }

    /// Reads once from the client, and appends the plaintext of all complete records. If a record is invalid, those
    /// before it are still appended.
    pub fn receive_all(&mut self, plaintext: &mut Vec<u8>) -> io::Result<Received> {
        // The handshake's last read may have included data.
        if self.take_plaintext(plaintext) {
            return Ok(Received::Something);
        }
        loop {
            let received = self.receive();
            self.take_plaintext(plaintext);
            if received.as_ref().ok() != Some(&Received::Something) || self.taken == self.records.len() {
                return received;
            }
        }
    }

    /// Moves the decrypted bytes to `plaintext`. Returns whether there were any.
    fn take_plaintext(&mut self, plaintext: &mut Vec<u8>) -> bool {
        let before = plaintext.len();
        // An error means that no plaintext is available, either for now or for good.
        while let Ok(chunk @ [_, ..]) = self.tls.reader().into_first_chunk() {
            let count = chunk.len();
            plaintext.reserve(count + self.records.len() - self.taken);
            plaintext.extend_from_slice(chunk);
            self.tls.reader().consume(count);
        }
        plaintext.len() > before
    }

    /// Sends as many pending TLS records as the socket accepts. Returns whether all were sent.
    pub fn send(&mut self) -> io::Result<bool> {
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut NonBlocking(&self.socket)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Limits further reads to the bytes that are already in the socket. Once they have been read, the stream is
    /// treated as closed.
    pub fn stop_after_unread_bytes(&mut self) {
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

    /// Returns the names in the client's certificate, if it presented one.
    pub fn certificate_names(&self) -> Option<Arc<[String]>> {
        self.tls.peer_certificates()?.first().map(|certificate| names_in(certificate).into())
    }

    /// Refuses the client and closes the connection. Sends the plaintext message `plain`, or the TLS alert queued by
    /// rustls if `plain` is empty.
    pub async fn refuse(mut self, plain: &[u8]) {
        match plain {
            [] => _ = self.send(),
            plain => _ = self.socket.try_write(plain),
        }
        self.close().await;
    }

    /// Shuts down the sending side and waits for the client to close. Incoming bytes are discarded meanwhile, because
    /// closing with unread data would reset the connection and discard output that the client has not read yet.
    pub async fn close(self) {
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
        // A timeout is fine: the client has had enough time to read.
        let _ = tokio::time::timeout(LINGER, ended).await;
    }
}
