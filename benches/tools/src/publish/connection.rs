//! A TCP connection that writes complete batches while reading the server's responses.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create, sendfile};

use super::STALL_TIMEOUT;
use super::protocol::{Protocol, Responses};
use crate::stop;

const RESPONSE_BYTES: usize = 64 << 10;

/// A pre-encoded batch of messages that is sent repeatedly.
pub(super) struct Batch {
    file: OwnedFd,
    pub bytes: usize,
    pub messages: u64,
}

impl Batch {
    pub fn new(bytes: &[u8], messages: u64) -> io::Result<Self> {
        let file = memfd_create("batch", MemfdFlags::CLOEXEC)?;
        let mut file = File::from(file);
        file.write_all(bytes)?;
        Ok(Self { file: file.into(), bytes: bytes.len(), messages })
    }
}

pub(super) struct Connection {
    protocol: Protocol,
    stream: TcpStream,
    /// Number of messages that the kernel has fully accepted.
    pub sent: u64,
    responses: Responses,
    /// Whether the server has closed the connection.
    is_over: bool,
}

impl Connection {
    pub fn open(protocol: Protocol, remote: SocketAddr) -> Result<Self, String> {
        let stream = TcpStream::connect(remote).map_err(|error| error.to_string())?;
        let prepared = stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true));
        prepared.map_err(|error| error.to_string())?;
        let mut connection = Self { protocol, stream, sent: 0, responses: Responses::default(), is_over: false };
        connection.write(protocol.handshake())?;
        Ok(connection)
    }

    /// Sends a complete batch with `sendfile`, which avoids a copy on the sending side.
    pub fn send(&mut self, batch: &Batch) -> Result<(), String> {
        self.transfer(batch.bytes, |stream, sent| {
            let mut offset = sent as u64;
            Ok(sendfile(stream, &batch.file, Some(&mut offset), batch.bytes - sent)?)
        })?;
        self.sent += batch.messages;
        if self.protocol.replies_to_each_message() { self.listen() } else { Ok(()) }
    }

    fn write(&mut self, words: &[u8]) -> Result<(), String> {
        self.transfer(words.len(), |mut stream, sent| stream.write(&words[sent..]))
    }

    /// Calls `write_from` with the current offset until `bytes` bytes have been sent. Signals do not interrupt the
    /// transfer, so the stream never stops in the middle of a message.
    fn transfer(
        &mut self,
        bytes: usize,
        mut write_from: impl FnMut(&TcpStream, usize) -> io::Result<usize>,
    ) -> Result<(), String> {
        let (mut sent, mut since) = (0, Instant::now());
        while sent < bytes {
            match write_from(&self.stream, sent) {
                Ok(count) => {
                    sent += count;
                    since = Instant::now();
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.wait(PollFlags::OUT, since)?,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => {
                    // The server may have sent a more specific error before closing.
                    self.listen()?;
                    return Err(error.to_string());
                }
            }
        }
        Ok(())
    }

    pub fn begin_close(&mut self) -> Result<(), String> {
        match self.protocol.closing_bytes() {
            Some(words) => self.write(words),
            None => self.stream.shutdown(Shutdown::Write).map_err(|error| error.to_string()),
        }
    }

    /// Waits until the server has received all messages.
    pub fn wait_for_close(&mut self) -> Result<(), String> {
        let (protocol, since) = (self.protocol, Instant::now());
        let wanted = protocol.responses(self.sent);
        let closes = protocol.closing_bytes().is_none();
        while if closes { !self.is_over } else { self.responses.count < wanted } {
            if self.is_over {
                return Err(format!(
                    "the server closed the connection after {} of {wanted} responses",
                    self.responses.count
                ));
            }
            self.wait(PollFlags::IN, since)?;
        }
        Ok(())
    }

    /// Polls briefly for `what`, and reads any pending responses.
    fn wait(&mut self, what: PollFlags, since: Instant) -> Result<(), String> {
        if since.elapsed() > STALL_TIMEOUT {
            return Err(format!("the server has not read or responded for {} s", STALL_TIMEOUT.as_secs()));
        }
        if stop::is_requested() && what == PollFlags::IN {
            return Err("interrupted".to_owned());
        }
        let mut files = [PollFd::from_borrowed_fd(self.stream.as_fd(), what | PollFlags::IN)];
        match poll(&mut files, Some(&stop::POLL_INTERVAL)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(io::Error::from(error).to_string()),
        }
        let has_responses = files[0].revents().intersects(PollFlags::IN | PollFlags::HUP | PollFlags::ERR);
        if has_responses { self.listen() } else { Ok(()) }
    }

    /// Reads all responses that are currently available.
    fn listen(&mut self) -> Result<(), String> {
        let mut bytes = [0; RESPONSE_BYTES];
        loop {
            match self.stream.read(&mut bytes) {
                Ok(0) => {
                    self.is_over = true;
                    return Ok(());
                }
                Ok(count) => self.responses.take(self.protocol, &bytes[..count])?,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.to_string()),
            }
        }
    }
}
