//! Connections to the admin port.
//!
//! - **Overload**: their number is bounded, and so are the time and memory for the head of a request. While there are as many as there may
//!   be, further ones wait in the kernel. Where clients need an identity, the oldest that has yet to show one makes room.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustix::net::getpeername;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;

use crate::runtime::descriptors;
use crate::server::Accepted;
use crate::server::tls::{Port, Server, TlsTasks};

/// Far above what monitoring needs, and below what the descriptors for readers allow.
const CONNECTIONS_MAX: usize = 256;
/// Time for the head of a request, and between two requests of a connection.
const HEAD_PATIENCE: Duration = Duration::from_secs(30);
/// The longest head of a request. hyper takes no less than 8 KiB.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Pause when the process is out of descriptors or memory.
const EXHAUSTED_PAUSE: Duration = Duration::from_millis(100);
/// Clients that may wait behind their handshake.
const WAITING_MAX: usize = 64;

/// The other side of a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    pub address: Option<IpAddr>,
    /// Of its verified certificate.
    pub certificate_names: Option<Arc<[String]>>,
    /// It has put a request as a user.
    pub is_known: Arc<AtomicBool>,
}

/// The connections that there may be.
pub(super) struct Places {
    free: Arc<Semaphore>,
    /// Where clients need an identity: those without one, and some that have shown theirs since, the oldest first.
    strangers: Option<VecDeque<(Arc<AtomicBool>, AbortHandle)>>,
}

impl Places {
    pub fn new(need_identity: bool) -> Self {
        Self { free: Arc::new(Semaphore::new(CONNECTIONS_MAX)), strangers: need_identity.then(VecDeque::new) }
    }

    /// Waits for a place. `None`: never.
    async fn next(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = self.free.clone().try_acquire_owned() {
            return Some(place);
        }
        while let Some((is_known, connection)) = self.strangers.as_mut().and_then(VecDeque::pop_front) {
            if !is_known.load(Ordering::Relaxed) && !connection.is_finished() {
                connection.abort();
                break;
            }
        }
        self.free.clone().acquire_owned().await.ok()
    }

    /// Serves a client, which has the place until it goes.
    fn serve(
        &mut self,
        place: OwnedSemaphorePermit,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: Peer,
        router: Router,
    ) {
        let is_known = peer.is_known.clone();
        let task = tokio::spawn(async move {
            converse(stream, peer, router).await;
            drop(place);
        });
        if let Some(strangers) = &mut self.strangers {
            if strangers.len() >= 2 * CONNECTIONS_MAX {
                strangers.retain(|(is_known, task)| !is_known.load(Ordering::Relaxed) && !task.is_finished());
            }
            strangers.push_back((is_known, task.abort_handle()));
        }
    }
}

/// Serves a port without TLS until the runtime ends.
pub(super) async fn serve(listener: TcpListener, mut places: Places, router: Router) {
    while let Some(place) = places.next().await {
        match listener.accept().await {
            // It would take the event log's descriptors.
            Ok((stream, _)) if !descriptors::may_keep(&stream, descriptors::Use::Reader) => {}
            Ok((stream, address)) => {
                let peer = Peer { address: Some(address.ip()), ..Peer::default() };
                places.serve(place, stream, peer, router.clone());
            }
            Err(_) => tokio::time::sleep(EXHAUSTED_PAUSE).await,
        }
    }
}

/// Answers the requests of one client.
pub(super) async fn converse(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, peer: Peer, router: Router) {
    let service = TowerToHyperService::new(router.layer(Extension(peer)));
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_PATIENCE).max_buf_size(HEAD_BYTES_MAX);
    // An error is the client's: it has gone, or sent no HTTP.
    let _ = http.serve_connection(TokioIo::new(stream), service).await;
}

/// Takes clients over from the tasks that do their handshakes.
#[derive(Clone)]
struct Inlet(mpsc::Sender<Accepted>);

impl Server for Inlet {
    fn take(&self, accepted: Accepted) -> bool {
        self.0.try_send(accepted).is_ok()
    }

    fn tls_required() -> Vec<u8> {
        let text = "this port takes clients with TLS only: use https\n";
        let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
        format!("{head}\r\ncontent-length: {}\r\n\r\n{text}", text.len()).into_bytes()
    }
}

/// The same for a port with TLS.
pub(super) fn serve_tls(listener: TcpListener, tls: &TlsTasks, mut places: Places, router: Router) -> io::Result<()> {
    let (to, mut clients) = mpsc::channel::<Accepted>(WAITING_MAX);
    tls.serve(Port { listener: listener.into_std()?, admission: None, to: Inlet(to) });
    tokio::spawn(async move {
        while let Some(accepted) = clients.recv().await
            && let Some(place) = places.next().await
        {
            let peer = peer_of(&accepted);
            let Ok(stream) = UnixStream::from_std(StdUnixStream::from(accepted.socket)) else { continue };
            places.serve(place, stream, peer, router.clone());
        }
    });
    Ok(())
}

fn peer_of(accepted: &Accepted) -> Peer {
    let Some(origin) = &accepted.origin else { return Peer::default() };
    let address = getpeername(origin).ok().flatten().and_then(|address| SocketAddr::try_from(address).ok());
    let address = address.map(|address| address.ip());
    Peer { address, certificate_names: origin.certificate_names(), ..Peer::default() }
}
