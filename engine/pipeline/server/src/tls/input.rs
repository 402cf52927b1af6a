//! TLS for TCP inputs (RFC 5425). Reuses the handshake and relay of the client port, for connections that a TCP agent
//! has accepted.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};

use eventstream_core::runtime::lock;
use eventstream_ingest::framing::stream::Relayed;
use eventstream_metrics::Counters;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::accept::{Server, UnfinishedHandshakes, serve_client};
use super::certificates::Negotiated;
use super::{Prepared, Stage, TlsContext, TlsStatus};

/// The TLS settings and connections of one input.
pub(crate) struct InputTls {
    shared: Arc<TlsContext>,
    unfinished: UnfinishedHandshakes,
    relays: Mutex<Vec<Weak<RelayState>>>,
}

impl InputTls {
    pub fn new(settings: Prepared, counters: Arc<Mutex<Counters>>) -> Self {
        let shared = TlsContext::new(without_tickets(settings), counters);
        Self { shared, unfinished: UnfinishedHandshakes::default(), relays: Mutex::default() }
    }

    /// Applies new settings, and closes the connections that they would not accept.
    pub fn reload(&self, settings: Prepared) {
        self.shared.reload(without_tickets(settings));
        let settings = self.shared.settings.load();
        let relays: Vec<_> = lock(&self.relays).iter().filter_map(Weak::upgrade).collect();
        // A handshake in progress is checked when it ends. With TLS 1.3, its sender may already have sent messages.
        let is_refused = |relay: &Arc<RelayState>| relay.negotiated.get().is_some_and(|done| !settings.accepts(done));
        relays.into_iter().filter(is_refused).for_each(|relay| RelayHandle(relay).stop());
    }

    /// Returns the state of the certificates.
    pub fn status(&self) -> TlsStatus {
        self.shared.settings.load().status.clone()
    }

    /// Performs the handshake, passes the connection to the server that `to` returns, and relays data until the
    /// connection closes.
    pub async fn serve<S: Server>(&self, socket: TcpStream, address: SocketAddr, to: impl FnOnce(RelayHandle) -> S) {
        let (stage, watched) = watch::channel(Stage::Serving);
        let relay = Arc::new(RelayState { stage, negotiated: OnceLock::new(), is_closed_normally: false.into() });
        self.add(&relay);
        let evicted = self.unfinished.add(&self.shared);
        let handle = RelayHandle(relay);
        serve_client(socket, address, self.shared.clone(), to(handle.clone()), Some(handle), watched, evicted).await;
    }

    fn add(&self, relay: &Arc<RelayState>) {
        let mut relays = lock(&self.relays);
        // Prune only when the list is about to grow, so that the amortized cost per connection is constant.
        if relays.len() == relays.capacity() {
            relays.retain(|relay| relay.strong_count() > 0);
            let count = relays.len();
            relays.reserve(count);
        }
        relays.push(Arc::downgrade(relay));
    }
}

/// Disables TLS 1.3 session tickets, because senders never read. If a sender closes its socket with an unread ticket in
/// it, its kernel resets the connection and discards any unsent messages.
fn without_tickets(mut settings: Prepared) -> Prepared {
    Arc::make_mut(&mut settings.server).send_tls13_tickets = 0;
    settings
}

/// A handle shared between one sender's TLS relay and the agent that reads from it.
#[derive(Clone, Debug)]
pub struct RelayHandle(Arc<RelayState>);

#[derive(Debug)]
struct RelayState {
    stage: watch::Sender<Stage>,
    negotiated: OnceLock<Negotiated>,
    is_closed_normally: AtomicBool,
}

impl RelayHandle {
    /// Records the handshake results, so that a reload can check them against new settings.
    pub(super) fn set_negotiated(&self, tls: &rustls::ServerConnection) -> &Negotiated {
        let chain = tls.peer_certificates().unwrap_or_default().to_vec();
        self.0.negotiated.get_or_init(|| Negotiated { version: tls.protocol_version(), chain })
    }

    /// Records that the sender has sent `close_notify`. Without that alert, the sender's last line may have been
    /// truncated.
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
