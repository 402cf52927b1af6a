//! Connection handling for the admin port.
//!
//! - **Overload**: the number of connections is limited, as are the time and memory used to read request headers. At
//!   the limit, new connections wait in the kernel's backlog. If authentication is enabled, the oldest unauthenticated
//!   connection is evicted.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::{Extension, Router};
use eventstream_core::runtime::descriptors;
use eventstream_server::Accepted;
use eventstream_server::tls::{Port, Server, TlsTasks};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::net::getpeername;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;

/// Maximum number of connections. This is far more than monitoring needs, and stays within the file descriptor budget.
const CONNECTIONS_MAX: usize = 256;
/// Timeout for reading request headers. Also the idle timeout between requests.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the request headers, in bytes. hyper requires at least 8 KiB.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Delay before accepting again when the process is out of file descriptors or memory.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of clients that have completed the TLS handshake and are waiting to be served.
const WAITING_MAX: usize = 64;

/// The client at the other end of a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    pub address: Option<IpAddr>,
    /// The names in the client's verified certificate.
    pub certificate_names: Option<Arc<[String]>>,
    /// Whether the client has sent an authenticated request.
    pub is_authenticated: Arc<AtomicBool>,
}

/// Enforces the connection limit.
pub(super) struct ConnectionSlots {
    free: Arc<Semaphore>,
    /// Connections that may be evicted, oldest first. Some may have authenticated since they were added. `None` if
    /// authentication is disabled.
    unauthenticated: Option<VecDeque<(Arc<AtomicBool>, AbortHandle)>>,
}

impl ConnectionSlots {
    pub fn new(need_identity: bool) -> Self {
        Self { free: Arc::new(Semaphore::new(CONNECTIONS_MAX)), unauthenticated: need_identity.then(VecDeque::new) }
    }

    /// Waits for a free connection slot. Returns `None` if the semaphore is closed.
    async fn next(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(slot) = self.free.clone().try_acquire_owned() {
            return Some(slot);
        }
        while let Some((is_authenticated, connection)) = self.unauthenticated.as_mut().and_then(VecDeque::pop_front) {
            if !is_authenticated.load(Ordering::Relaxed) && !connection.is_finished() {
                connection.abort();
                break;
            }
        }
        self.free.clone().acquire_owned().await.ok()
    }

    /// Spawns a task that serves the client and holds the slot until the client disconnects.
    fn serve(
        &mut self,
        slot: OwnedSemaphorePermit,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: Peer,
        router: Router,
    ) {
        let is_authenticated = peer.is_authenticated.clone();
        let task = tokio::spawn(async move {
            serve_connection(stream, peer, router).await;
            drop(slot);
        });
        if let Some(unauthenticated) = &mut self.unauthenticated {
            if unauthenticated.len() >= 2 * CONNECTIONS_MAX {
                unauthenticated.retain(|(is_authenticated, task)| {
                    !is_authenticated.load(Ordering::Relaxed) && !task.is_finished()
                });
            }
            unauthenticated.push_back((is_authenticated, task.abort_handle()));
        }
    }
}

/// Serves plain HTTP until the runtime shuts down.
pub(super) async fn serve(listener: TcpListener, mut slots: ConnectionSlots, router: Router) {
    while let Some(slot) = slots.next().await {
        match listener.accept().await {
            // The remaining file descriptors are reserved for the event log.
            Ok((stream, _)) if !descriptors::may_keep(&stream, descriptors::Use::Reader) => {}
            Ok((stream, address)) => {
                let peer = Peer { address: Some(address.ip()), ..Peer::default() };
                slots.serve(slot, stream, peer, router.clone());
            }
            Err(_) => tokio::time::sleep(EXHAUSTED_PAUSE).await,
        }
    }
}

/// Serves the requests on one connection.
pub(super) async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Peer,
    router: Router,
) {
    let service = TowerToHyperService::new(router.layer(Extension(peer)));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    // Errors are caused by the client, which either disconnected or sent invalid HTTP.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

/// Receives connections from the TLS handshake tasks.
#[derive(Clone)]
struct HandshakeReceiver(mpsc::Sender<Accepted>);

impl Server for HandshakeReceiver {
    fn take(&self, accepted: Accepted) -> bool {
        self.0.try_send(accepted).is_ok()
    }

    fn tls_required() -> Vec<u8> {
        let text = "this port requires TLS: use https\n";
        let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
        format!("{head}\r\ncontent-length: {}\r\n\r\n{text}", text.len()).into_bytes()
    }
}

/// Serves HTTPS until the returned task is aborted or the runtime shuts down.
pub(super) fn serve_tls(
    listener: TcpListener,
    tls: &TlsTasks,
    mut slots: ConnectionSlots,
    router: Router,
) -> io::Result<tokio::task::JoinHandle<()>> {
    let (to, mut clients) = mpsc::channel::<Accepted>(WAITING_MAX);
    let accepting = tls.serve(Port { listener: listener.into_std()?, admission: None, to: HandshakeReceiver(to) });
    tokio::spawn(async move {
        while let Some(accepted) = clients.recv().await
            && let Some(slot) = slots.next().await
        {
            let peer = peer_of(&accepted);
            let Ok(stream) = UnixStream::from_std(StdUnixStream::from(accepted.socket)) else { continue };
            slots.serve(slot, stream, peer, router.clone());
        }
    });
    Ok(accepting)
}

fn peer_of(accepted: &Accepted) -> Peer {
    let Some(origin) = &accepted.origin else { return Peer::default() };
    let address = getpeername(origin).ok().flatten().and_then(|address| SocketAddr::try_from(address).ok());
    let address = address.map(|address| address.ip());
    Peer { address, certificate_names: origin.certificate_names(), ..Peer::default() }
}
