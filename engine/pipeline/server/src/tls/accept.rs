//! Accepts TLS clients on a port, performs their handshakes, and passes the successful ones to the TCP agent.
//!
//! - **Overload**: pending handshakes are limited in number, duration and memory. At the limit, a new client evicts the
//!   oldest pending handshake, so that stalled clients cannot lock others out.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use eventstream_core::runtime::descriptors;
use eventstream_core::tcp_info::TcpOrigin;
use eventstream_metrics::Counter;
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::client::Client;
use super::refusals::Refused;
use super::relay::Relay;
use super::{RelayHandle, Stage, TlsContext};
use crate::control::Fault;
use crate::{Accepted, Admission, Handover};

const LOG_TARGET: &str = "eventstream::tls::accept";

/// Interval for checking whether the engine may start accepting clients.
const CLOSED_PAUSE: Duration = Duration::from_millis(5);
/// Delay before accepting again after running out of file descriptors or memory.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);

/// The server that receives clients after their TLS handshake.
pub trait Server: Send + Sync + 'static {
    /// Takes over a client's connection. Returns `false` if the server's queue is full or the server has stopped.
    fn take(&self, accepted: Accepted) -> bool;
    /// Returns the plaintext error to send to a client that connects without TLS.
    fn tls_required() -> Vec<u8>;
    /// Records a failed handshake. Returns whether the caller should count and log it.
    fn note_refusal(&self, _why: &Refused) -> bool {
        true
    }
}

impl Server for Handover {
    fn take(&self, accepted: Accepted) -> bool {
        self.give(accepted)
    }

    fn tls_required() -> Vec<u8> {
        Fault { code: "tls_required", message: "this port requires TLS".to_owned(), at_byte: 0 }.to_frame(true)
    }
}

/// A listening port and the server for its clients.
pub struct Port<S> {
    pub listener: std::net::TcpListener,
    /// If present, the flag that must be set before any clients are accepted.
    pub admission: Option<Admission>,
    pub to: S,
}

/// The pending handshakes of one port, oldest first.
#[derive(Default)]
pub(super) struct UnfinishedHandshakes(Mutex<VecDeque<oneshot::Sender<()>>>);

impl UnfinishedHandshakes {
    /// Adds a handshake, evicting the oldest one if the limit has been reached. The returned receiver resolves if the
    /// new handshake is later evicted. Drop the receiver when the handshake is done.
    pub(super) fn add(&self, shared: &TlsContext) -> oneshot::Receiver<()> {
        let limit = shared.settings.load().max_handshakes;
        let mut handshakes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if handshakes.len() >= limit {
            handshakes.retain(|handshake| !handshake.is_closed());
            let excess = (handshakes.len() + 1).saturating_sub(limit);
            handshakes.drain(..excess);
        }
        let (evict, evicted) = oneshot::channel();
        handshakes.push_back(evict);
        evicted
    }
}

/// Serves the port until the engine has shut down and all clients have disconnected or timed out.
pub async fn serve<S: Server + Clone>(port: Port<S>, shared: Arc<TlsContext>, mut stage: watch::Receiver<Stage>) {
    let mut clients = JoinSet::new();
    let (end, mut drain) = (ended(stage.clone()), stage.clone());
    let served = async {
        tokio::select! {
            () = accept(port, &shared, &mut clients, &stage) => {}
            _ = drain.changed() => {}
        }
        while clients.join_next().await.is_some() {}
        // Keep waiting, because the last clients may disconnect before the drain has finished.
        let _ = stage.wait_for(|stage| matches!(stage, Stage::Ending(_))).await;
    };
    tokio::select! {
        () = served => {}
        () = end => {}
    }
}

/// Waits for the shutdown deadline, at which the remaining clients are dropped.
async fn ended(mut stage: watch::Receiver<Stage>) {
    let end = stage.wait_for(|stage| matches!(stage, Stage::Ending(_))).await.map(|stage| *stage);
    if let Ok(Stage::Ending(at)) = end {
        tokio::time::sleep_until(at.into()).await;
    }
}

async fn accept<S: Server + Clone>(
    port: Port<S>,
    shared: &Arc<TlsContext>,
    clients: &mut JoinSet<()>,
    stage: &watch::Receiver<Stage>,
) {
    let Port { listener, admission, to } = port;
    let listener = match TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            return tracing::error!(target: LOG_TARGET, %error, "cannot poll the TLS port; it will not accept connections");
        }
    };
    while admission.as_ref().is_some_and(|admission| !admission.is_open()) {
        tokio::time::sleep(CLOSED_PAUSE).await;
    }
    let unfinished = UnfinishedHandshakes::default();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((socket, client)) => {
                    let evicted = unfinished.add(shared);
                    let serve = serve_client(socket, client, shared.clone(), to.clone(), None, stage.clone(), evicted);
                    clients.spawn(serve);
                }
                // The error affects either one connection or the whole process. In the latter case, clients wait in the
                // backlog.
                Err(_) => tokio::time::sleep(EXHAUSTED_PAUSE).await,
            },
            Some(_) = clients.join_next(), if !clients.is_empty() => {}
        }
    }
}

/// Performs one client's handshake, unless it is evicted first, and then relays its connection. The relay reports
/// through `handle` how the connection closed.
pub(super) async fn serve_client<S: Server>(
    socket: TcpStream,
    address: SocketAddr,
    shared: Arc<TlsContext>,
    to: S,
    handle: Option<RelayHandle>,
    mut stage: watch::Receiver<Stage>,
    mut evicted: oneshot::Receiver<()>,
) {
    let settings = shared.settings.load_full();
    let refuse = |why: &Refused| {
        if to.note_refusal(why) {
            shared.count(Counter::TLS_HANDSHAKES_FAILED);
            shared.refusals.log(address, why, &settings);
        }
    };
    if !descriptors::may_keep(&socket, descriptors::Use::Client) {
        return refuse(&Refused::NoDescriptors);
    }
    let mut client = match Client::new(socket, settings.server.clone()) {
        Ok(client) => client,
        Err(why) => return refuse(&why),
    };
    let handshake_result = tokio::select! {
        handshake_result = tokio::time::timeout(settings.handshake_timeout, client.handshake()) => handshake_result,
        _ = &mut evicted => return refuse(&Refused::TooSlow),
        _ = stage.changed() => return,
    };
    if let Err(why) = handshake_result.unwrap_or(Err(Refused::TooSlow)) {
        refuse(&why);
        let reason = match why {
            Refused::Plain => S::tls_required(),
            _ => Vec::new(),
        };
        tokio::select! {
            biased;
            () = client.refuse(&reason) => {}
            _ = evicted => {}
        }
        return;
    }
    drop(evicted);
    // A reload checks only the handshakes that are complete, so this one is recorded before the settings are read.
    if let Some(negotiated) = handle.as_ref().map(|handle| handle.set_negotiated(&client.tls))
        && let current = shared.settings.load_full()
        && !Arc::ptr_eq(&current, &settings)
        && !current.accepts(negotiated)
    {
        return refuse(&Refused::Outdated);
    }
    shared.count(Counter::TLS_HANDSHAKES);
    let relay = match hand_over(&client, &to) {
        Ok(engine) => Relay::new(client, engine, handle),
        Err(why) => return refuse(&why),
    };
    // Drop the server now, because a drain treats an input's handshake as pending until then.
    drop(to);
    relay.run(stage).await;
}

/// Creates a socket pair, passes one end to the server, and returns the other.
fn hand_over(client: &Client, to: &impl Server) -> Result<UnixStream, Refused> {
    let pair = StdUnixStream::pair().and_then(|(ours, theirs)| {
        ours.set_nonblocking(true)?;
        theirs.set_nonblocking(true)?;
        Ok((UnixStream::from_std(ours)?, OwnedFd::from(theirs)))
    });
    let (ours, socket) = pair.map_err(|_| Refused::NoDescriptors)?;
    if !descriptors::may_keep(&ours, descriptors::Use::Client) {
        return Err(Refused::NoDescriptors);
    }
    let origin = TcpOrigin::new(client.socket.clone()).with_certificate(client.certificate_names());
    if to.take(Accepted { socket, origin: Some(origin) }) { Ok(ours) } else { Err(Refused::Busy) }
}
