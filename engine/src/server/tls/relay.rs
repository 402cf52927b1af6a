//! Passes bytes between a client and its TCP agent, in both directions, until both have ended.
//!
//! - **In**: records from the client, plain bytes from the agent. **Out**: the same the other way round.
//! - **Overload**: each direction reads only when what it read before is written.
//!
//! This drives rustls by hand: the usual adapters to asynchronous streams keep a buffer for each direction of each idle client, and read
//! 4 KiB at a time.

use std::cell::RefCell;
use std::io::{self, BufRead as _, ErrorKind, Write as _};

use rustix::net::Shutdown;
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;

use super::client::{Client, Received};
use super::{RelayHandle, Stage};

/// Bytes taken from the engine at once.
const TAKE_BYTES: usize = 64 << 10;
/// Steps of one client before others get their turn: some hundred KiB.
const TURN_STEPS: usize = 64;

thread_local! {
    /// Between two waits only one relay of a thread uses it.
    static TAKEN: RefCell<Box<[u8]>> = RefCell::new(vec![0; TAKE_BYTES].into());
}

/// What a direction needs before it can go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    ForClient,
    ForEngine,
    /// Only its next turn.
    ForTurn,
    /// It has ended.
    Over,
}

pub struct Relay {
    client: Client,
    engine: UnixStream,
    /// The engine reads no more.
    discards: bool,
    is_shut: bool,
    engine_has_ended: bool,
    /// The client has something to read. A drain does not wait for others to end their side.
    has_answered: bool,
    handle: Option<RelayHandle>,
}

impl Relay {
    pub const fn new(client: Client, engine: UnixStream, handle: Option<RelayHandle>) -> Self {
        Self { client, engine, discards: false, is_shut: false, engine_has_ended: false, has_answered: false, handle }
    }

    /// Until both directions have ended, or one has failed.
    pub async fn run(mut self, mut stage: watch::Receiver<Stage>) {
        let mut drains = false;
        loop {
            let (Ok(inbound), Ok(outbound)) = (self.take_in(), self.hand_out()) else {
                // The client may have broken the protocol: then there is an alert for it.
                let _ = self.client.send();
                return;
            };
            if outbound == Wait::Over {
                // The engine waits for the end of this stream, too.
                drop(self.engine);
                if drains && !self.has_answered {
                    return;
                }
                return self.client.part().await;
            }
            let client = interest(inbound == Wait::ForClient, outbound == Wait::ForClient);
            let engine = interest(outbound == Wait::ForEngine, inbound == Wait::ForEngine);
            tokio::select! {
                () = client_ready(&self.client.socket, client) => {}
                () = engine_ready(&self.engine, engine) => {}
                () = tokio::task::yield_now(), if inbound == Wait::ForTurn || outbound == Wait::ForTurn => {}
                _ = stage.changed(), if !drains => {
                    drains = true;
                    self.client.end_behind_what_is_there();
                }
            }
        }
    }

    /// From the client to the engine.
    fn take_in(&mut self) -> io::Result<Wait> {
        for _ in 0..TURN_STEPS {
            // An error says that there is no plaintext now, or never again.
            while let Ok(plaintext @ [_, ..]) = self.client.tls.reader().fill_buf() {
                let count = match self.engine.try_write(plaintext) {
                    _ if self.discards => plaintext.len(),
                    Ok(count) => count,
                    Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(Wait::ForEngine),
                    Err(_) => {
                        self.discards = true;
                        plaintext.len()
                    }
                };
                self.client.tls.reader().consume(count);
            }
            match self.client.receive()? {
                Received::Something => {}
                Received::NothingYet => return Ok(Wait::ForClient),
                Received::End => {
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

    /// From the engine to the client.
    fn hand_out(&mut self) -> io::Result<Wait> {
        for _ in 0..TURN_STEPS {
            if !self.client.send()? {
                return Ok(Wait::ForClient);
            }
            if self.engine_has_ended {
                return Ok(Wait::Over);
            }
            let taken = TAKEN.with_borrow_mut(|taken| match self.engine.try_read(taken) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
                Ok(0) | Err(_) => {
                    self.engine_has_ended = true;
                    self.client.tls.send_close_notify();
                    Ok(true)
                }
                Ok(count) => {
                    self.has_answered = true;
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

/// Ready as well when the socket has failed: the next attempt tells.
async fn client_ready(socket: &TcpStream, interest: Option<Interest>) {
    match interest {
        Some(interest) => _ = socket.ready(interest).await,
        None => std::future::pending().await,
    }
}

async fn engine_ready(socket: &UnixStream, interest: Option<Interest>) {
    match interest {
        Some(interest) => _ = socket.ready(interest).await,
        None => std::future::pending().await,
    }
}
