//! Connections between nodes, which TLS authenticates, or else the caller's address and the cluster's secret.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use eventstream_net::tls::Terms;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::{Connected, TcpConnectInfo};

use super::{MemberHosts, Refusals, Secret, proof};

/// Timeout for establishing a connection, including the handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of concurrent handshakes. A five-node cluster makes about twenty at startup.
const HANDSHAKES_MAX: usize = 64;
/// Delay after `accept` fails, for example because the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// The ALPN protocol identifier for HTTP/2.
const HTTP2: &[u8] = b"h2";
/// The reason for refusing a host, with the steps that admit it.
const NOT_A_MEMBER: &str = "no member has this address. To admit a new node, run `eventstream cluster add`. If a member \
                            has moved, correct cluster.nodes; if it connects through NAT, set cluster.tls";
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
    fn socket(&self) -> &TcpStream;
}

impl Connection for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }
}

impl Connection for TlsStream<TcpStream> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0
    }
}

impl Connected for Box<dyn Connection> {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.socket().connect_info()
    }
}

/// Connects to the node at `address`.
pub async fn connect(tls: Option<PeerTls>, own_address: &str, address: &str) -> io::Result<Box<dyn Connection>> {
    let socket = match tls {
        Some(_) => TcpStream::connect(address).await?,
        None => connect_from(own_address, address).await?,
    };
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
    let secured = TlsConnector::from(tls.client.load_full()).connect(name, socket).await;
    let secured = secured.map_err(|error| CALLER.explain_cause(&error).map_or(error, io::Error::other))?;
    Ok(Box::new(TlsStream::from(secured)))
}

/// Connects from the address by which the peer knows this node. On a host with several, the kernel may choose another.
async fn connect_from(own_address: &str, address: &str) -> io::Result<TcpStream> {
    let own = Vec::from_iter(lookup_host(own_address).await.into_iter().flatten().filter(|it| !it.ip().is_loopback()));
    let mut failure = io::ErrorKind::AddrNotAvailable.into();
    for peer in lookup_host(address).await? {
        let attempt = async {
            let socket = if peer.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            for mut source in own.iter().copied().filter(|own| own.is_ipv4() == peer.is_ipv4()) {
                source.set_port(0);
                // Behind NAT, the address is not on this host.
                if socket.bind(source).is_ok() {
                    break;
                }
            }
            socket.connect(peer).await
        };
        match attempt.await {
            Ok(socket) => return Ok(socket),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Starts the thread on which all connections run.
pub fn new_runtime() -> io::Result<Runtime> {
    Builder::new_multi_thread().worker_threads(1).thread_name("cluster-net").enable_all().build()
}

/// A stream of incoming connections for the gRPC server.
pub type Connections = ReceiverStream<io::Result<Box<dyn Connection>>>;

/// The evidence by which a node judges incoming connections.
pub struct PeerAdmission {
    pub node: u64,
    pub tls: Option<PeerTls>,
    /// The hosts that are served without `tls`.
    pub hosts: MemberHosts,
    pub secret: Arc<Secret>,
}

/// Starts accepting connections in the background. Returns those of callers that have only a member's address, and
/// those of callers that have proved a certificate or the secret.
pub fn listen(
    runtime: &Runtime,
    listener: std::net::TcpListener,
    admission: PeerAdmission,
    refusals: Arc<Refusals>,
) -> io::Result<[Connections; 2]> {
    listener.set_nonblocking(true)?;
    let _context = runtime.enter();
    let [(to_unproven, unproven), (to_proven, proven)] = [(); 2].map(|()| mpsc::channel(1));
    runtime.spawn(accept(TcpListener::from_std(listener)?, admission.into(), refusals, [to_unproven, to_proven]));
    Ok([unproven, proven].map(ReceiverStream::new))
}

/// Accepts connections until the runtime shuts down.
async fn accept(
    listener: TcpListener,
    admission: Arc<PeerAdmission>,
    refusals: Arc<Refusals>,
    accepted: [mpsc::Sender<io::Result<Box<dyn Connection>>>; 2],
) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Ok(place) = handshakes.clone().acquire_owned().await {
        let Ok((socket, remote)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let host = remote.ip().to_canonical();
        let (admission, refusals, accepted) = (admission.clone(), refusals.clone(), accepted.clone());
        tokio::spawn(async move {
            let admitted = match &admission.tls {
                Some(tls) => secure(socket, tls, place).await.map(|connection| Some((connection, true))),
                None => {
                    // `hosts` has its own limit, so that unknown hosts cannot hold up the known ones.
                    drop(place);
                    admit(socket, host, &admission).await
                }
            };
            match admitted {
                Ok(Some((connection, is_proven))) => {
                    refusals.forget(&host.to_string());
                    // The receiver is gone only if the node is shutting down.
                    drop(accepted[usize::from(is_proven)].send(Ok(connection)).await);
                }
                Ok(None) => {}
                Err(why) => refusals.note(host.to_string(), why),
            }
        });
    }
}

/// Returns the connection and whether its caller has proved the secret, or `None` if the caller has given up.
async fn admit(
    mut socket: TcpStream,
    host: IpAddr,
    PeerAdmission { node, hosts, secret, .. }: &PeerAdmission,
) -> Result<Option<(Box<dyn Connection>, bool)>, String> {
    if !hosts.admits(host).await {
        return Err(NOT_A_MEMBER.to_owned());
    }
    socket.set_nodelay(true).map_err(|error| error.to_string())?;
    let proved = tokio::time::timeout(HANDSHAKE_TIMEOUT, proof::answer(&mut socket, secret, *node)).await;
    Ok(proved.ok().and_then(Result::ok).map(|is_proven| (Box::new(socket) as _, is_proven)))
}

async fn secure(
    socket: TcpStream,
    tls: &PeerTls,
    _permit: OwnedSemaphorePermit,
) -> Result<Box<dyn Connection>, String> {
    let handshake = async {
        socket.set_nodelay(true)?;
        tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(tls.server.load_full()).accept(socket)).await?
    };
    let secured = handshake.await.map_err(|error: io::Error| {
        format!("TLS handshake failed: {}", CALLED.explain_cause(&error).unwrap_or_else(|| error.to_string()))
    })?;
    Ok(Box::new(TlsStream::from(secured)))
}
