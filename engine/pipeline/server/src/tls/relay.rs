//! Relays data in both directions between a TLS client and its TCP agent, until both sides have closed.
//!
//! - **Input**: TLS records from the client, and plaintext from the agent.
//! - **Output**: plaintext for the agent, and TLS records for the client.
//! - **Overload**: each direction reads more only after the previous data has been written.
//!
//! This module drives rustls directly, because the usual async adapters keep a buffer per direction for every idle
//! client, and read only 4 KiB at a time.

use std::cell::RefCell;
use std::io::{self, ErrorKind, Write as _};

use rustix::net::Shutdown;
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::sync::watch;

use super::client::{Client, Received};
use super::{RelayHandle, Stage};

/// Maximum number of bytes read from the engine at once.
const READ_BYTES: usize = 64 << 10;
/// Number of reads after which a relay yields to other clients. This amounts to a few hundred KiB.
const TURN_STEPS: usize = 8;

thread_local! {
    /// A read buffer shared by all relays on a thread. It is never held across an await point.
    static READ_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

/// The condition that one direction of the relay is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    ForClient,
    ForEngine,
    /// The relay has more work, and continues after yielding to other clients.
    ForTurn,
    /// This direction has closed.
    Over,
}

pub(crate) struct Relay {
    client: Client,
    engine: UnixStream,
    /// The plaintext of the last read from the client that the engine has not received yet.
    plaintext: Vec<u8>,
    /// The error that ends the relay once `plaintext` has been passed on.
    inbound_error: Option<io::Error>,
    is_shut: bool,
    is_engine_closed: bool,
    /// Whether anything was sent to the client. If not, a drain does not wait for the client to close.
    has_sent_output: bool,
    handle: Option<RelayHandle>,
}

impl Relay {
    pub const fn new(client: Client, engine: UnixStream, handle: Option<RelayHandle>) -> Self {
        Self {
            client,
            engine,
            plaintext: Vec::new(),
            inbound_error: None,
            is_shut: false,
            is_engine_closed: false,
            has_sent_output: false,
            handle,
        }
    }

    /// Relays data until both directions have closed or one has failed.
    pub async fn run(mut self, mut stage: watch::Receiver<Stage>) {
        let mut drains = false;
        loop {
            let (Ok(inbound), Ok(outbound)) = (self.relay_inbound(), self.relay_outbound()) else {
                // If the client violated the TLS protocol, send it the queued alert.
                let _ = self.client.send();
                return;
            };
            if outbound == Wait::Over {
                // Close the socket pair now, because the engine is waiting for EOF on it.
                drop(self.engine);
                if drains && !self.has_sent_output {
                    return;
                }
                return self.client.close().await;
            }
            let client = interest(inbound == Wait::ForClient, outbound == Wait::ForClient);
            let engine = interest(outbound == Wait::ForEngine, inbound == Wait::ForEngine);
            tokio::select! {
                () = ready(client, |interest| self.client.socket.ready(interest)) => {}
                () = ready(engine, |interest| self.engine.ready(interest)) => {}
                () = tokio::task::yield_now(), if inbound == Wait::ForTurn || outbound == Wait::ForTurn => {}
                _ = stage.changed(), if !drains => {
                    drains = true;
                    self.client.stop_after_unread_bytes();
                }
            }
        }
    }

    /// Relays data from the client to the engine.
    fn relay_inbound(&mut self) -> io::Result<Wait> {
        for _ in 0..TURN_STEPS {
            while !self.plaintext.is_empty() {
                match self.engine.try_write(&self.plaintext) {
                    Ok(count) => drop(self.plaintext.drain(..count)),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Wait::ForEngine),
                    // The engine has stopped reading.
                    Err(_) => self.plaintext.clear(),
                }
            }
            self.inbound_error.take().map_or(Ok(()), Err)?;
            match self.client.receive_all(&mut self.plaintext) {
                Err(error) => self.inbound_error = Some(error),
                Ok(Received::Something) => {}
                Ok(_) if !self.plaintext.is_empty() => {}
                Ok(Received::NothingYet) => {
                    self.plaintext = Vec::new();
                    return Ok(Wait::ForClient);
                }
                Ok(Received::End) => {
                    if !std::mem::replace(&mut self.is_shut, true) {
                        if let Some(handle) = self.handle.as_ref().filter(|_| self.client.has_sent_close_notify) {
                            handle.set_closed_normally();
                        }
                        let _ = rustix::net::shutdown(&self.engine, Shutdown::Write);
                    }
                    return Ok(Wait::Over);
                }
            }
        }
        Ok(Wait::ForTurn)
    }

    /// Relays data from the engine to the client.
    fn relay_outbound(&mut self) -> io::Result<Wait> {
        for _ in 0..TURN_STEPS {
            if !self.client.send()? {
                return Ok(Wait::ForClient);
            }
            if self.is_engine_closed {
                return Ok(Wait::Over);
            }
            let taken = READ_BUFFER.with_borrow_mut(|taken| match self.engine.try_read(taken) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
                Ok(0) | Err(_) => {
                    self.is_engine_closed = true;
                    self.client.tls.send_close_notify();
                    Ok(true)
                }
                Ok(count) => {
                    self.has_sent_output = true;
                    self.client.tls.writer().write_all(&taken[..count]).map(|()| true)
                }
            })?;
            if !taken {
                return Ok(Wait::ForEngine);
            }
        }
        Ok(Wait::ForTurn)
    }
}

fn interest(reads: bool, writes: bool) -> Option<Interest> {
    match (reads, writes) {
        (true, true) => Some(Interest::READABLE | Interest::WRITABLE),
        (true, false) => Some(Interest::READABLE),
        (false, true) => Some(Interest::WRITABLE),
        (false, false) => None,
    }
}

/// Waits until a socket is ready. Also returns if it has failed, in which case the next read or write reports the
/// error.
async fn ready<F: Future>(interest: Option<Interest>, wait: impl FnOnce(Interest) -> F) {
    match interest {
        Some(interest) => _ = wait(interest).await,
        None => std::future::pending().await,
    }
}
