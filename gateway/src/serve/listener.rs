//! Connections of callers: how many, with or without TLS, and how long one may take to say what it wants.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tower::Service as _;

use super::caller::Peer;
use super::engine::upstream;
use crate::config::Certificate;

/// For TLS, and for the head of each request. A connection without a request ends after it, too.
const HEAD_WITHIN: Duration = Duration::from_secs(30);
/// For the head of a request, and for text that a caller does not read: what waits beyond it is not made yet.
const BUFFER_BYTES: usize = 64 << 10;
/// After an error of the system's, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
/// For files that are no connections.
const OTHER_FILES: u64 = 256;
/// Refused callers that are given time to read their answer, among the other files; and that time.
const LINGERING_MAX: usize = 64;
const LINGER: Duration = Duration::from_secs(1);

pub struct Listening {
    pub listener: TcpListener,
    pub tls: Option<Arc<Tls>>,
    pub router: Router,
    pub places: Arc<Semaphore>,
    pub connections_max: usize,
}

/// A caller's share of the connections. Among the extensions of its requests, for those that keep the connection for themselves.
pub type Place = Arc<OwnedSemaphorePermit>;

/// Asks for as many open files as it takes. Many systems give a program 1024 unless it asks.
pub fn raise_limit_of_files(connections: u64) {
    let wanted = connections + OTHER_FILES;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let reached = maximum.map_or(wanted, |maximum| wanted.min(maximum));
    if current.is_some_and(|current| current < reached) {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(reached), maximum });
    }
}

/// The gateway's certificate. A renewed one is used without a restart.
pub struct Tls {
    files: Certificate,
    current: RwLock<TlsAcceptor>,
    /// The files could not be read last time.
    is_failing: AtomicBool,
}

impl Tls {
    pub fn new(files: Certificate) -> Result<Self, String> {
        let current = RwLock::new(acceptor(&files)?);
        Ok(Self { files, current, is_failing: AtomicBool::new(false) })
    }

    /// Reads the files again.
    pub fn renew(&self) {
        let read = acceptor(&self.files);
        let was_failing = self.is_failing.swap(read.is_err(), Ordering::Relaxed);
        match read {
            Ok(acceptor) => *self.current.write().unwrap_or_else(PoisonError::into_inner) = acceptor,
            Err(error) if !was_failing => {
                tracing::error!(%error, "cannot read the certificate again; the last one stays in use")
            }
            Err(_) => {}
        }
    }

    fn acceptor(&self) -> TlsAcceptor {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// `ring` as everywhere: see the client's own TLS.
#[allow(deprecated)]
fn acceptor(files: &Certificate) -> Result<TlsAcceptor, String> {
    let Certificate { certificate_file, key_file } = files;
    let wrong =
        |path: &std::path::Path, error: &dyn std::fmt::Display| format!("listen.tls: {}: {error}", path.display());
    let chain = CertificateDer::pem_file_iter(certificate_file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.map_err(|error| wrong(certificate_file, &error))?;
    let key = PrivateKeyDer::from_pem_file(key_file).map_err(|error| wrong(key_file, &error))?;
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let config = builder.with_no_client_auth().with_single_cert(chain, key);
    let mut config = config.map_err(|error| wrong(certificate_file, &error))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

/// Returns when the gateway is to stop.
pub async fn stopped(mut is_stopping: watch::Receiver<bool>) {
    // An error: nobody is left to stop it.
    let _ = is_stopping.wait_for(|is_stopping| *is_stopping).await;
}

impl Listening {
    /// Until it is to stop, and all requests under way are answered.
    pub async fn serve(self, is_stopping: watch::Receiver<bool>) {
        let (room, lingering) = (self.places, Arc::new(Semaphore::new(LINGERING_MAX)));
        let builder = Arc::new(builder());
        let mut has_failed = false;
        loop {
            let accepted = tokio::select! {
                accepted = self.listener.accept() => accepted,
                () = stopped(is_stopping.clone()) => break,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::warn!(%error, "cannot accept callers for now; others wait");
                    }
                    tokio::time::sleep(PAUSE).await;
                    continue;
                }
            };
            let Ok(place) = room.clone().try_acquire_owned() else {
                tracing::debug!(%address, "refused a caller: there are limits.connections already");
                if self.tls.is_none() {
                    refuse(stream, &lingering);
                }
                continue;
            };
            let (router, builder) = (self.router.clone(), builder.clone());
            let tls = self.tls.as_ref().map(|tls| tls.acceptor());
            let is_stopping = is_stopping.clone();
            tokio::spawn(async move {
                let from = (address.ip(), Arc::new(place));
                let served = async {
                    upstream::prepare(&stream)?;
                    let Some(tls) = tls else {
                        converse(&builder, stream, from, router, is_stopping).await;
                        return Ok(());
                    };
                    let stream = tokio::time::timeout(HEAD_WITHIN, tls.accept(stream)).await??;
                    converse(&builder, stream, from, router, is_stopping).await;
                    Ok::<_, io::Error>(())
                };
                if let Err(error) = served.await {
                    tracing::debug!(%address, %error, "a caller's connection failed");
                }
            });
        }
        drop(self.listener);
        // All places are free again once every connection has ended.
        let _ = room.acquire_many(self.connections_max as u32).await;
    }
}

fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_WITHIN).max_buf_size(BUFFER_BYTES);
    builder.http2().timer(TokioTimer::new()).keep_alive_interval(HEAD_WITHIN).max_send_buf_size(BUFFER_BYTES);
    builder
}

/// Answers a caller too many, and reads its request: a socket that is closed before that resets the connection, and the caller may never
/// see the answer. In a flood of callers most are closed at once all the same.
fn refuse(mut stream: TcpStream, lingering: &Arc<Semaphore>) {
    const ANSWER: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\nconnection: close\r\n\r\n{\"error\":{\"code\":\"busy\",\"message\":\"there are limits.connections callers already\"}}";
    let Ok(place) = lingering.clone().try_acquire_owned() else {
        let _ = stream.try_write(ANSWER);
        return;
    };
    tokio::spawn(tokio::time::timeout(LINGER, async move {
        let _place = place;
        stream.write_all(ANSWER).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    }));
}

async fn converse(
    builder: &Builder<TokioExecutor>,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    (address, place): (IpAddr, Place),
    router: Router,
    is_stopping: watch::Receiver<bool>,
) {
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Peer(address));
        request.extensions_mut().insert(place.clone());
        let mut router = router.clone();
        async move { Ok::<_, Infallible>(router.call(request.map(Body::new)).await.unwrap_or_else(|never| match never {})) }
    });
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = stopped(is_stopping) => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%address, %error, "a caller's connection broke");
    }
}
