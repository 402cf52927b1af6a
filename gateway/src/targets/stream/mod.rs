//! A TCP or TLS connection to a syslog or Graphite receiver.
//!
//! A transfer is complete once the kernel has transmitted all of it, which needs space in the receiver's window.
//! With `confirm`, the gateway also closes its side and waits for the receiver to close the other. A receiver that
//! closes with unread data, or before the data arrives, causes a reset instead.

mod backpressure;
pub mod trust;
mod unconfirmed;

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConnection;
use socket2::SockRef;

pub use self::unconfirmed::{CLOSE_TIMEOUT, Unconfirmed};
use super::tls::RECEIVER;
use crate::config::Link;
use crate::liveness::Liveness;

/// How long a new socket is watched for a refusal before it is trusted. A proxy without a backend, a TLS 1.3 server
/// that rejects the client's certificate, and a closed UDP port all report their errors only after the first step
/// succeeded.
pub const PROBATION: Duration = Duration::from_millis(200);
/// How often a connection in use is checked for signs of life.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(100);
/// How often a closing socket is checked. `poll` has no event for the end of the close.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// Lower bound on the time that the receiver's host gets to acknowledge data. It allows for a few retransmissions.
const ACK_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The first bytes of a TLS alert (RFC 8446, section 5.1).
const TLS_ALERT: [u8; 2] = [21, 3];

pub fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    address.to_socket_addrs().map(Iterator::collect).map_err(|error| format!("cannot resolve the address: {error}"))
}

pub struct Stream {
    config: Arc<Link>,
    socket: TcpStream,
    tls: Option<Box<ClientConnection>>,
    liveness: Liveness,
    /// When `liveness` was last checked, and the time at which the connection was then known to have worked.
    checked_at: Instant,
    alive_at: Instant,
    /// The batch, as it appears on the wire.
    output: Vec<u8>,
    written_bytes: usize,
    /// The data that a RELP receiver has sent.
    pub input: Vec<u8>,
}

impl Stream {
    pub fn connect(config: &Arc<Link>, needs_probation: bool) -> Result<Self, String> {
        let (timeout, started_at) = (Duration::from_millis(config.timeout_ms), Instant::now());
        let mut socket = Err(io::Error::other("the name has no address"));
        for address in resolve(&config.address)? {
            socket = socket.or_else(|_| TcpStream::connect_timeout(&address, timeout));
        }
        let socket = socket.map_err(|error| format!("cannot connect: {error}"))?;
        let tls = trust::session(config)?.map(Box::new);
        // The margin lets a dead connection fail before the receiver is reported as slow.
        let liveness = Liveness::new(&socket, ACK_TIMEOUT_MIN.max(timeout * 4 / 5));
        let mut stream = Self {
            config: config.clone(),
            socket,
            tls,
            liveness: liveness.map_err(|error| format!("cannot connect: {error}"))?,
            checked_at: started_at,
            alive_at: started_at,
            output: Vec::new(),
            written_bytes: 0,
            input: Vec::new(),
        };
        stream.prepare(timeout, needs_probation).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => {
                "cannot connect: the TLS handshake timed out; check that this port uses TLS".to_owned()
            }
            _ => format!("cannot connect: {error}"),
        })?;
        Ok(stream)
    }

    fn prepare(&mut self, timeout: Duration, needs_probation: bool) -> io::Result<()> {
        self.socket.set_nodelay(true)?;
        self.socket.set_read_timeout(Some(timeout))?;
        self.socket.set_write_timeout(Some(timeout))?;
        if self.config.settles {
            // The socket is now writable only if it has no unsent data, so megabytes cannot pile up behind a dead
            // receiver.
            SockRef::from(&self.socket).set_tcp_notsent_lowat(1)?;
        }
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.is_handshaking()) {
            tls.complete_io(&mut self.socket).map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => io::Error::other(RECEIVER.explain_close()),
                _ => RECEIVER.explain_cause(&error).map_or(error, io::Error::other),
            })?;
        }
        self.socket.set_nonblocking(true)?;
        let deadline = Instant::now() + PROBATION;
        while needs_probation && Instant::now() < deadline {
            self.wait(PollFlags::IN, deadline)?;
            self.expect_open()?;
        }
        Ok(())
    }

    pub fn is_open(&mut self) -> bool {
        self.expect_open().is_ok()
    }

    pub fn expect_open(&mut self) -> io::Result<()> {
        if self.has_closed()? { Err(io::Error::other("the receiver closed the connection")) } else { Ok(()) }
    }

    /// Returns the last time at which the connection is known to have worked.
    pub fn alive_at(&self) -> Instant {
        self.alive_at
    }

    /// Reads pending input, such as TLS session tickets. Returns whether the receiver has closed its side, and fails if
    /// the connection is dead.
    fn has_closed(&mut self) -> io::Result<bool> {
        let now = Instant::now();
        if now >= self.checked_at + LIVENESS_INTERVAL {
            self.checked_at = now;
            self.alive_at = now.checked_sub(self.liveness.check(&self.socket)?).unwrap_or(self.alive_at);
        }
        let mut buffer = [0; 4096];
        // The limit keeps a receiver that never stops sending from blocking the lane.
        for _ in 0..64 {
            if !self.config.has_responses {
                self.input.clear();
            }
            let read = match &mut self.tls {
                None => self.socket.read(&mut buffer).inspect(|count| self.input.extend_from_slice(&buffer[..*count])),
                Some(tls) => tls.read_tls(&mut self.socket).and_then(|count| {
                    let state =
                        tls.process_new_packets().map_err(|error| io::Error::other(RECEIVER.explain(&error)))?;
                    // This fails once the decrypted data is used up, but keeps that data.
                    let _ = tls.reader().read_to_end(&mut self.input);
                    Ok(if state.peer_has_closed() { 0 } else { count })
                }),
            };
            if self.tls.is_none() && self.input.starts_with(&TLS_ALERT) {
                return Err(io::Error::other("the receiver expects TLS: check `transport` and `tls`"));
            }
            match read {
                Ok(0) => return Ok(true),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Closes our side. All output must have been transmitted.
    pub fn close_output(&mut self) -> io::Result<()> {
        self.notify_close();
        self.socket.shutdown(Shutdown::Write)
    }

    /// Returns whether the receiver has followed our close with its own, which shows that it has read everything.
    pub fn has_closed_in_order(&mut self) -> io::Result<bool> {
        // The receiver's FIN may have crossed our data. The socket keeps its peer until either our own FIN, and with it
        // every byte, is acknowledged, or the data has provoked a reset.
        if !self.has_closed()? || self.socket.peer_addr().is_ok() {
            return Ok(false);
        }
        self.socket.take_error()?.map_or(Ok(true), Err)
    }

    /// Sends the `close_notify` alert that RFC 5425 requires, unless a batch is incomplete.
    fn notify_close(&mut self) {
        if let Some(tls) = self.tls.as_mut().filter(|_| self.written_bytes == self.output.len() && !self.config.confirm)
        {
            tls.send_close_notify();
            let _ = tls.write_tls(&mut self.socket);
        }
    }

    /// Waits until the socket is ready for `events`, the deadline has passed, or a check is due. Returns whether it is
    /// writable.
    fn wait(&self, events: PollFlags, deadline: Instant) -> io::Result<bool> {
        let left = deadline.saturating_duration_since(Instant::now()).min(LIVENESS_INTERVAL);
        let left = Timespec::try_from(left).map_err(io::Error::other)?;
        let mut sockets = [PollFd::new(&self.socket, events)];
        rustix::io::retry_on_intr(|| poll(&mut sockets, Some(&left)))?;
        Ok(sockets[0].revents().contains(PollFlags::OUT))
    }

    /// Adds a batch to the output.
    pub fn queue(&mut self, frames: &[u8]) -> io::Result<()> {
        self.output.drain(..std::mem::take(&mut self.written_bytes));
        let Some(tls) = &mut self.tls else { return self.output.write_all(frames) };
        tls.writer().write_all(frames)?;
        if self.config.confirm {
            tls.send_close_notify();
        }
        while tls.wants_write() {
            tls.write_tls(&mut self.output)?;
        }
        Ok(())
    }

    /// Sends the rest of the batch. Returns `false` if the receiver makes no progress within the timeout.
    pub fn transfer(&mut self) -> io::Result<bool> {
        let timeout = Duration::from_millis(self.config.timeout_ms);
        let mut deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            let is_written = self.written_bytes == self.output.len();
            if is_written && self.config.confirm {
                self.wait(PollFlags::IN, deadline)?;
                if self.has_closed_in_order()? {
                    return Ok(true);
                }
                std::thread::sleep(CLOSE_CHECK_INTERVAL);
                continue;
            }
            let is_writable = self.wait(PollFlags::IN | PollFlags::OUT, deadline)?;
            self.expect_open()?;
            if is_writable && is_written {
                return Ok(true);
            } else if is_writable {
                self.write()?;
                deadline = Instant::now() + timeout;
            }
        }
        Ok(false)
    }

    /// Writes and reads once, after waiting until either is possible or the deadline has passed.
    pub fn exchange(&mut self, deadline: Instant) -> io::Result<()> {
        let is_written = self.written_bytes == self.output.len();
        let is_writable =
            self.wait(if is_written { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT }, deadline)?;
        self.expect_open()?;
        if is_writable { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> io::Result<()> {
        match self.socket.write(&self.output[self.written_bytes..]) {
            Ok(count) => self.written_bytes += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        let is_last = self.config.confirm && self.written_bytes == self.output.len();
        if is_last { self.socket.shutdown(Shutdown::Write) } else { Ok(()) }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.notify_close();
        Liveness::end(&self.socket);
    }
}
