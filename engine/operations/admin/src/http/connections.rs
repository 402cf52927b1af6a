//! Connection handling for the admin port.
//!
//! - **Overload**: the number of connections is limited, as are the time and memory used to read request headers. At
//!   the limit, a new connection evicts the oldest unauthenticated one, or else the oldest, so that probes get through.

use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::{Extension, Router};
use eventstream_core::runtime::descriptors;
use eventstream_server::Accepted;
use eventstream_server::access::Route;
use eventstream_server::tls::{Port, Server, TlsTasks};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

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
    pub route: Option<Route>,
    /// The names in the client's verified certificate.
    pub certificate_names: Option<Arc<[String]>>,
    /// Whether the client has sent an authenticated request.
    pub is_authenticated: Arc<AtomicBool>,
}

impl Peer {
    pub fn address(&self) -> Option<IpAddr> {
        self.route.map(|route| route.client.ip())
    }
}

/// The open connections, oldest first, each with whether it has authenticated.
#[derive(Default)]
struct Connections(Vec<(Arc<AtomicBool>, JoinHandle<()>)>);

impl Connections {
    /// Spawns a task that serves the client, after evicting another at the limit.
    async fn serve(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: Peer,
        router: Router,
    ) {
        self.0.retain(|(_, task)| !task.is_finished());
        if self.0.len() >= CONNECTIONS_MAX {
            let unauthenticated =
                self.0.iter().position(|(is_authenticated, _)| !is_authenticated.load(Ordering::Relaxed));
            let (_, task) = self.0.remove(unauthenticated.unwrap_or(0));
            task.abort();
            let _ = task.await;
        }
        self.0.push((peer.is_authenticated.clone(), tokio::spawn(serve_connection(stream, peer, router))));
    }
}

/// Serves plain HTTP until the runtime shuts down.
pub(super) async fn serve(listener: TcpListener, router: Router) {
    let mut connections = Connections::default();
    loop {
        match listener.accept().await {
            // The remaining file descriptors are reserved for the event log.
            Ok((stream, _)) if !descriptors::may_keep(&stream, descriptors::Use::Reader) => {}
            Ok((stream, _)) => {
                let peer = Peer { route: Some(Route::of(&stream)), ..Peer::default() };
                connections.serve(stream, peer, router.clone()).await;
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
pub(super) fn serve_tls(listener: TcpListener, tls: &TlsTasks, router: Router) -> io::Result<JoinHandle<()>> {
    let (to, mut clients) = mpsc::channel::<Accepted>(WAITING_MAX);
    let accepting = tls.serve(Port { listener: listener.into_std()?, admission: None, to: HandshakeReceiver(to) });
    tokio::spawn(async move {
        let mut connections = Connections::default();
        while let Some(accepted) = clients.recv().await {
            let peer = peer_of(&accepted);
            let Ok(stream) = UnixStream::from_std(StdUnixStream::from(accepted.socket)) else { continue };
            connections.serve(stream, peer, router.clone()).await;
        }
    });
    Ok(accepting)
}

fn peer_of(accepted: &Accepted) -> Peer {
    let Some(origin) = &accepted.origin else { return Peer::default() };
    Peer { route: Some(Route::of(origin)), certificate_names: origin.certificate_names(), ..Peer::default() }
}
