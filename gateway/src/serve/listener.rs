//! Connections of callers: how many, with or without TLS, and how long one may take to say what it wants.

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tower::Service as _;

use super::caller::Peer;
use super::connection::{Connection, Socket};
use super::engine::connector::{self, Stream};
use super::tls::Tls;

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

/// Asks for as many open files as it takes. Many systems give a program 1024 unless it asks.
pub fn raise_limit_of_files(connections: u64) {
    let wanted = connections + OTHER_FILES;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let reached = maximum.map_or(wanted, |maximum| wanted.min(maximum));
    if current.is_some_and(|current| current < reached) {
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(reached), maximum });
    }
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
                let connection = Connection::new(place);
                let served = async {
                    connector::prepare(&stream)?;
                    let stream: Box<dyn Stream> = match tls {
                        Some(tls) => Box::new(tokio::time::timeout(HEAD_WITHIN, tls.accept(stream)).await??),
                        None => Box::new(stream),
                    };
                    converse(&builder, stream, (address.ip(), connection), router, is_stopping).await;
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
    stream: Box<dyn Stream>,
    (address, connection): (IpAddr, Arc<Connection>),
    router: Router,
    is_stopping: watch::Receiver<bool>,
) {
    let service = service_fn(|mut request: Request<Incoming>| {
        connection.note_request();
        request.extensions_mut().insert(Peer(address));
        request.extensions_mut().insert(connection.clone());
        let (mut router, connection, has_body) = (router.clone(), connection.clone(), !request.is_end_stream());
        async move {
            let response = router.call(request.map(Body::new)).await.unwrap_or_else(|never| match never {});
            connection.set_unread_input(has_body && !response.status().is_success());
            Ok::<_, Infallible>(response)
        }
    });
    let serving =
        builder.serve_connection_with_upgrades(TokioIo::new(Socket::new(stream, connection.clone())), service);
    tokio::pin!(serving);
    // hyper has no timeout until it knows the protocol, and none for an HTTP/2 connection that only answers pings.
    let silent = async {
        tokio::time::sleep(HEAD_WITHIN).await;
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
        tracing::debug!(%address, %error, "a caller's connection broke");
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
            let from = (IpAddr::from([127, 0, 0, 1]), connection);
            let served = converse(&builder, Box::new(server), from, Router::new(), is_stopping);
            assert!(tokio::time::timeout(HEAD_WITHIN + 2 * LINGER, served).await.is_ok(), "{sent:?}");
        }
    }
}
