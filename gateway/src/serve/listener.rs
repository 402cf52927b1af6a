//! Accepts client connections, with optional TLS, and enforces the connection limit and the header timeout.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::http::Request;
use eventstream_net::tls::Terms;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tower::Service as _;

use super::Gateway;
use super::caller::Peer;
use super::connection::{Connection, Socket};
use super::engine::connector::Stream;
use super::tls::Tls;
use super::watched::Watched;

/// Timeout for the TLS handshake and for each request's headers. A connection that sends no request is also closed
/// after this time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// Buffer size for request headers and for unsent output. No more output is generated while the buffer is full.
const BUFFER_BYTES: usize = 64 << 10;
/// Delay after an `accept` error, such as too many open files.
const PAUSE: Duration = Duration::from_millis(100);
/// Number of file descriptors reserved for uses other than client connections.
const OTHER_FILES: u64 = 256;
/// Maximum number of refused connections that are kept open briefly, so that the client can read the error. They use
/// the reserved file descriptors.
const LINGERING_MAX: usize = 64;
const LINGER: Duration = Duration::from_secs(1);
/// Timeout for the reply to an HTTP/2 ping, which hyper requires. A client that does not read is only slow, so the pings
/// merely keep the state in proxies.
const PING_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);
const TERMS: Terms<'_> = Terms::server("the gateway", "the client", "listen.tls", "listen.tls.cert_file");

/// Raises the soft limit on open files to fit `connections`. On many systems it defaults to 1024.
pub fn raise_file_limit(connections: u64) {
    let wanted = connections + OTHER_FILES;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let reached = maximum.map_or(wanted, |maximum| wanted.min(maximum));
    if current.is_some_and(|current| current < reached) {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(reached), maximum });
    }
}

/// Waits until shutdown is requested.
pub async fn stopped(mut is_stopping: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as shutdown.
    let _ = is_stopping.wait_for(|is_stopping| *is_stopping).await;
}

/// Accepts connections until shutdown, then waits for in-flight requests to finish.
pub async fn serve(listener: TcpListener, tls: Option<Arc<Tls>>, router: Router, gateway: Arc<Gateway>) {
    let lingering = Arc::new(Semaphore::new(LINGERING_MAX));
    let builder = Arc::new(builder());
    let mut has_failed = false;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = gateway.stopped() => break,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(%error, "cannot accept connections; new clients will wait until this is resolved");
                }
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        let Ok(slot) = gateway.connection_slots.clone().try_acquire_owned() else {
            tracing::debug!(%address, "refused a connection: the connection limit \
                (limits.connections) has been reached");
            if tls.is_none() {
                refuse(stream, &lingering);
            }
            continue;
        };
        let router = router.clone();
        let builder = builder.clone();
        let tls = tls.as_ref().map(|tls| tls.acceptor());
        let is_stopping = gateway.is_stopping.clone();
        tokio::spawn(async move {
            let connection = Connection::new(slot);
            let served = async {
                let peer = Peer::new(address, stream.local_addr()?);
                let stream = Watched::new(stream)?;
                let stream: Box<dyn Stream> = match tls {
                    Some(tls) => Box::new(tokio::time::timeout(HEADER_TIMEOUT, tls.accept(stream)).await??),
                    None => Box::new(stream),
                };
                serve_connection(&builder, stream, (peer, connection), router, is_stopping).await;
                Ok::<_, io::Error>(())
            };
            if let Err(error) = served.await {
                let error = TERMS.explain_cause(&error).unwrap_or_else(|| error.to_string());
                tracing::debug!(%address, %error, "a client connection failed");
            }
        });
    }
    drop(listener);
    // Acquiring every permit waits until all connections have closed.
    let _ = gateway.connection_slots.acquire_many(gateway.limits.connections as u32).await;
}

fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(BUFFER_BYTES);
    builder.http2().timer(TokioTimer::new()).max_send_buf_size(BUFFER_BYTES);
    builder.http2().keep_alive_interval(HEADER_TIMEOUT).keep_alive_timeout(PING_TIMEOUT);
    builder
}

/// Responds with 503 to a connection over the limit, then drains its request. Closing the socket with unread data would
/// reset the connection, and the client might never see the response. Under a flood, most connections are still closed
/// immediately.
fn refuse(mut stream: TcpStream, lingering: &Arc<Semaphore>) {
    const ANSWER: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: application/json\r\nretry-after: 1\r\nconnection: close\r\n\r\n{\"error\":{\"code\":\"busy\",\"message\":\"limits.connections has been reached\"}}";
    let Ok(slot) = lingering.clone().try_acquire_owned() else {
        let _ = stream.try_write(ANSWER);
        return;
    };
    tokio::spawn(tokio::time::timeout(LINGER, async move {
        let _slot = slot;
        stream.write_all(ANSWER).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    }));
}

async fn serve_connection(
    builder: &Builder<TokioExecutor>,
    stream: Box<dyn Stream>,
    (peer, connection): (Peer, Arc<Connection>),
    router: Router,
    is_stopping: watch::Receiver<bool>,
) {
    let service = service_fn(|mut request: Request<Incoming>| {
        connection.note_request();
        request.extensions_mut().insert(peer.clone());
        request.extensions_mut().insert(connection.clone());
        let (mut router, connection, has_body) = (router.clone(), connection.clone(), !request.is_end_stream());
        async move {
            let response = router.call(request.map(Body::new)).await.unwrap_or_else(|never| match never {});
            connection.set_unread_input(has_body && !response.status().is_success());
            Ok::<_, Infallible>(response)
        }
    });
    let socket = Socket { stream, connection: connection.clone() };
    let serving = builder.serve_connection_with_upgrades(TokioIo::new(socket), service);
    tokio::pin!(serving);
    // hyper has no timeout until it has detected the protocol, or for an HTTP/2 connection that only replies to pings.
    let silent = async {
        tokio::time::sleep(HEADER_TIMEOUT).await;
        if connection.has_request() {
            std::future::pending::<()>().await;
        }
    };
    let closing = async {
        tokio::select! {
            () = silent => {}
            () = stopped(is_stopping) => {}
        }
    };
    let ended = tokio::select! {
        ended = serving.as_mut() => ended,
        () = closing => {
            serving.as_mut().graceful_shutdown();
            match tokio::time::timeout(LINGER, serving.as_mut()).await {
                Ok(ended) => ended,
                Err(_) if connection.has_request() => serving.await,
                Err(_) => Ok(()),
            }
        }
    };
    if let Err(error) = ended {
        tracing::debug!(address = %peer.client, %error, "a client connection closed with an error");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_request_is_closed() {
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        for sent in [&b""[..], &preface[..5], preface, b"GET / HTTP/1.1\r\n"] {
            let (mut client, server) = tokio::io::duplex(BUFFER_BYTES);
            client.write_all(sent).await.unwrap();
            let connection = Connection::new(Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap());
            let (builder, (_stop, is_stopping)) = (builder(), watch::channel(false));
            let from = (Peer::default(), connection);
            let served = serve_connection(&builder, Box::new(server), from, Router::new(), is_stopping);
            assert!(tokio::time::timeout(HEADER_TIMEOUT + 2 * LINGER, served).await.is_ok(), "{sent:?}");
        }
    }
}
