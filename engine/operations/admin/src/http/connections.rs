//! Accepts the admin port's connections, with or without TLS, and tells the routes who the client is.

use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::serve::Listener;
use axum::{Extension, Router};
use eventstream_core::runtime::descriptors;
use eventstream_http::Connections;
use eventstream_server::Accepted;
use eventstream_server::access::Route;
use eventstream_server::tls::{Port, Server, TlsTasks};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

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

    /// Serves the client on `stream`.
    async fn serve(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        router: &Router,
        connections: &mut Connections,
    ) {
        let is_authenticated = self.is_authenticated.clone();
        connections.serve(stream, router.clone().layer(Extension(self)), is_authenticated).await;
    }
}

/// Serves plain HTTP until the runtime shuts down.
pub(super) async fn serve(mut listener: TcpListener, router: Router) {
    let mut connections = Connections::default();
    loop {
        let (stream, _) = Listener::accept(&mut listener).await;
        // The remaining file descriptors are reserved for the event log.
        if descriptors::may_keep(&stream, descriptors::Use::Reader) {
            let peer = Peer { route: Some(Route::of(&stream)), ..Peer::default() };
            peer.serve(stream, &router, &mut connections).await;
        }
    }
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
            peer.serve(stream, &router, &mut connections).await;
        }
    });
    Ok(accepting)
}

fn peer_of(accepted: &Accepted) -> Peer {
    let Some(origin) = &accepted.origin else { return Peer::default() };
    Peer { route: Some(Route::of(origin)), certificate_names: origin.certificate_names(), ..Peer::default() }
}
