//! Connections between nodes, with optional TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use eventstream_net::tls::Terms;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use super::Refusals;

/// Timeout for establishing a connection, including the handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent handshakes. A five-node cluster makes about twenty at startup.
const HANDSHAKES_MAX: usize = 64;
/// Delay after `accept` fails, for example because the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The ALPN protocol identifier for HTTP/2.
const HTTP2: &[u8] = b"h2";
/// The words in TLS errors, at either end of a connection.
const CALLER: Terms<'_> = Terms::client("this node", "the peer", "cluster.tls.ca_file", "cluster.tls.cert_file");
const CALLED: Terms<'_> = Terms::server("this node", "the peer", "cluster.tls.ca_file", "cluster.tls.cert_file");

/// Mutual TLS configuration for connections between nodes.
///
/// The server configuration must require client certificates, and the client configuration must present one. Any peer
/// with an accepted certificate is trusted as a node, under whichever id it claims, so these certificates need a
/// dedicated CA. The connecting node verifies that the peer's certificate matches the host in the peer's address.
#[derive(Clone, Debug)]
pub struct PeerTls {
    server: Arc<ArcSwap<ServerConfig>>,
    client: Arc<ArcSwap<ClientConfig>>,
}

impl PeerTls {
    pub fn new(mut server: ServerConfig, mut client: ClientConfig) -> Self {
        server.alpn_protocols = vec![HTTP2.to_vec()];
        client.alpn_protocols = vec![HTTP2.to_vec()];
        Self { server: ArcSwap::from_pointee(server).into(), client: ArcSwap::from_pointee(client).into() }
    }

    /// Replaces the certificates that this value and all its clones use for new connections.
    pub fn replace(&self, renewed: &Self) {
        self.server.store(renewed.server.load_full());
        self.client.store(renewed.client.load_full());
    }
}

/// An established connection.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {
    fn remote(&self) -> Remote;
}

/// The remote address of a connection, if known.
#[derive(Clone, Copy, Debug)]
pub struct Remote(pub Option<SocketAddr>);

impl Connection for TcpStream {
    fn remote(&self) -> Remote {
        Remote(self.peer_addr().ok())
    }
}

impl Connection for TlsStream<TcpStream> {
    fn remote(&self) -> Remote {
        self.get_ref().0.remote()
    }
}

impl Connected for Box<dyn Connection> {
    type ConnectInfo = Remote;

    fn connect_info(&self) -> Remote {
        self.remote()
    }
}

/// Connects to a node.
pub async fn connect(address: String, tls: Option<PeerTls>) -> io::Result<Box<dyn Connection>> {
    let socket = TcpStream::connect(&address).await?;
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    let secured = TlsConnector::from(tls.client.load_full()).connect(name, socket).await;
    let secured = secured.map_err(|error| CALLER.explain_cause(&error).map_or(error, io::Error::other))?;
    Ok(Box::new(TlsStream::from(secured)))
}

/// A stream of incoming connections for the gRPC server.
pub type Connections = ReceiverStream<io::Result<Box<dyn Connection>>>;

/// Starts accepting connections in the background.
pub fn listen(
    runtime: &Runtime,
    listener: std::net::TcpListener,
    tls: Option<PeerTls>,
    refusals: Arc<Refusals>,
) -> io::Result<Connections> {
    listener.set_nonblocking(true)?;
    let _context = runtime.enter();
    let (accepted, connections) = mpsc::channel(1);
    runtime.spawn(accept(TcpListener::from_std(listener)?, tls, refusals, accepted));
    Ok(ReceiverStream::new(connections))
}

/// Accepts connections until the runtime shuts down.
async fn accept(
    listener: TcpListener,
    tls: Option<PeerTls>,
    refusals: Arc<Refusals>,
    accepted: mpsc::Sender<io::Result<Box<dyn Connection>>>,
) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Ok(place) = handshakes.clone().acquire_owned().await {
        let (socket, remote) = match listener.accept().await {
            Ok(connection) => connection,
            Err(_) => {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let (tls, refusals, accepted) = (tls.clone(), refusals.clone(), accepted.clone());
        tokio::spawn(async move {
            let secured = tokio::time::timeout(HANDSHAKE_TIMEOUT, secure(socket, tls)).await;
            drop(place);
            match secured.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
                // The receiver is gone only if the node is shutting down.
                Ok(connection) => drop(accepted.send(Ok(connection)).await),
                Err(error) => {
                    let why = CALLED.explain_cause(&error).unwrap_or_else(|| error.to_string());
                    refusals.note(remote.ip().to_string(), format!("TLS handshake failed: {why}"));
                }
            }
        });
    }
}

async fn secure(socket: TcpStream, tls: Option<PeerTls>) -> io::Result<Box<dyn Connection>> {
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    Ok(Box::new(TlsStream::from(TlsAcceptor::from(tls.server.load_full()).accept(socket).await?)))
}
