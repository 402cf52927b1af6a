//! TLS for TCP inputs (RFC 5425). It uses the handshake and the relay of clients, on connections that an agent has accepted.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::net::TcpStream;
use tokio::sync::watch;

use super::accept::{Server, UnfinishedHandshakes, serve_client};
use super::{Prepared, Shared, Stage};
use crate::ingest::framing::stream::Relayed;
use crate::metrics::Counters;

/// The TLS settings and unfinished handshakes of one input.
pub(crate) struct InputTls {
    shared: Arc<Shared>,
    unfinished: UnfinishedHandshakes,
}

impl InputTls {
    pub fn new(mut settings: Prepared, counters: Arc<Mutex<Counters>>) -> Self {
        // Senders never read. If one closes its socket with an unread session ticket in it, its kernel resets the connection and
        // discards the messages that it has not sent yet.
        let server = Arc::make_mut(&mut settings.0.server);
        server.send_tls13_tickets = 0;
        Self { shared: Shared::with_counters(settings, counters), unfinished: UnfinishedHandshakes::default() }
    }

    /// Performs the handshake, gives the connection to the server that `to` returns, and relays it until it closes.
    pub async fn serve<S: Server>(&self, socket: TcpStream, address: SocketAddr, to: impl FnOnce(RelayHandle) -> S) {
        let (stage, watched) = watch::channel(Stage::Serving);
        let to = to(RelayHandle(Arc::new(RelayState { stage, is_closed_normally: AtomicBool::new(false) })));
        let evicted = self.unfinished.add(&self.shared);
        serve_client(socket, address, self.shared.clone(), to, watched, evicted).await;
    }
}

/// Connects the relay of one sender with the agent that reads it.
#[derive(Clone, Debug)]
pub struct RelayHandle(Arc<RelayState>);

#[derive(Debug)]
struct RelayState {
    stage: watch::Sender<Stage>,
    is_closed_normally: AtomicBool,
}

impl RelayHandle {
    /// Records that the sender has sent `close_notify`, without which its last line may be truncated.
    pub(super) fn set_closed_normally(&self) {
        // Release: paired with the Acquire in `is_closed_normally`.
        self.0.is_closed_normally.store(true, Ordering::Release);
    }
}

impl Relayed for RelayHandle {
    fn stop(&self) {
        self.0.stage.send_replace(Stage::Draining);
    }

    fn is_closed_normally(&self) -> bool {
        // Acquire: paired with the Release in `set_closed_normally`.
        self.0.is_closed_normally.load(Ordering::Acquire)
    }
}
