//! A subscription with a dedicated connection, which is read only as fast as the caller reads. A slow caller therefore
//! applies backpressure to the engine, just like a native client.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use eventstream_client::{Delivery, Error, Session, Subscription};
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout, timeout_at};

use super::attempts::Attempts;
use super::connector::{Node, Stream, explained};
use crate::serve::caller::Token;
use crate::serve::problem::Problem;

/// Timeout for each step of subscribing, and for sending acks.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the engine to read the last acks and close the connection.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time to wait for data. This prevents a false idle timeout when a slow caller has delayed the next read.
const READ_GRACE: Duration = Duration::from_millis(100);
/// Initial size of a subscription's read buffer. It grows if the subscription is busy.
const READ_BYTES: usize = 4 << 10;
const READ_BYTES_MAX: usize = 64 << 10;

pub struct Upstream {
    session: Session,
    stream: Box<dyn Stream>,
    output: Vec<u8>,
    sent: usize,
    buffer: Vec<u8>,
    last_read_at: Instant,
    token: Option<Token>,
    attempts: Arc<Attempts>,
    /// A future that determines why the connection failed. It is stored here so that `next` is cancel safe.
    failure: Option<BoxFuture<'static, Problem>>,
}

fn broken(error: io::Error) -> Error {
    Error::Socket(explained(error).to_string())
}

impl Upstream {
    /// Connects to a node, and waits until it accepts the subscription.
    pub async fn subscribe(
        node: &Node,
        attempts: &Arc<Attempts>,
        token: &Option<Token>,
        subscription: Subscription,
        can_fail_over: bool,
    ) -> Result<Self, Problem> {
        let session = Session::with_heartbeats(subscription, token.as_ref().map(Token::as_str), can_fail_over)?;
        let late = |_| Err(Error::Socket(format!("{}: no response within {TIMEOUT:?}", node.address)));
        let greeted = async {
            let stream = node.connect().await.map_err(|error| Error::Socket(format!("{}: {error}", node.address)))?;
            let (output, buffer, token, attempts) = (Vec::new(), vec![0; READ_BYTES], token.clone(), attempts.clone());
            let mut upstream = Self {
                session,
                stream,
                output,
                sent: 0,
                buffer,
                last_read_at: Instant::now(),
                token,
                attempts,
                failure: None,
            };
            upstream.exchange().await.map(|()| upstream)
        };
        let greeted = timeout(TIMEOUT, greeted).await.unwrap_or_else(late).map_err(Problem::from);
        let mut upstream = greeted.inspect_err(|problem| attempts.note(token, problem))?;
        // The token is sent only in response to the greeting.
        let _turn = attempts.admit(token).await?;
        let granted = async {
            while !upstream.session.is_granted() {
                upstream.exchange().await?;
            }
            Ok(())
        };
        let granted = timeout(TIMEOUT, granted).await.unwrap_or_else(|late| Err(broken(late.into())));
        granted.map_err(Problem::from).inspect_err(|problem| attempts.note(token, problem))?;
        Ok(upstream)
    }

    /// Returns the next delivery. This method is cancel safe. The subscription cannot be used after an error.
    pub async fn next(&mut self) -> Result<Delivery, Problem> {
        loop {
            if let Some(failure) = &mut self.failure {
                return Err(failure.await);
            }
            if let Some(delivery) = self.session.next_delivery() {
                return Ok(delivery);
            }
            let exchanged = match self.session.idle_timeout() {
                Some(limit) => {
                    timeout_at((self.last_read_at + limit).max(Instant::now() + READ_GRACE), self.exchange())
                        .await
                        .map_err(|_| Error::Socket(format!("the engine has sent nothing for {} s", limit.as_secs())))?
                }
                None => self.exchange().await,
            };
            match exchanged.map_err(Problem::from) {
                Ok(()) => {}
                // Check whether the token was revoked. The engine cannot send its reason mid-frame, or to a client that
                // is not reading.
                Err(problem) if problem.is_unreachable() => {
                    let revocation = self.attempts.clone().revocation(self.token.clone());
                    self.failure = Some(Box::pin(async { revocation.await.unwrap_or(problem) }));
                }
                Err(problem) => {
                    self.attempts.note(&self.token, &problem);
                    return Err(problem);
                }
            }
        }
    }

    /// Returns a buffered delivery without waiting.
    pub fn ready(&mut self) -> Option<Delivery> {
        self.session.next_delivery()
    }

    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Calls `ack` to record acknowledgements in the session, then sends them to the engine.
    pub async fn acknowledge(&mut self, ack: impl FnOnce(&mut Session) -> Result<(), Error>) -> Result<(), Problem> {
        ack(&mut self.session)?;
        // If the connection is broken, `next` reports the cause.
        let _ = timeout(TIMEOUT, self.send()).await.map_err(|late| broken(late.into()))?;
        Ok(())
    }

    /// Closes the connection once the engine has read all acks. Closing a socket with unread events would reset the
    /// connection and could lose the acks.
    pub async fn finish(mut self) {
        let finished = async {
            self.send().await?;
            self.stream.shutdown().await?;
            tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await
        };
        // If any acks are lost, the engine redelivers those events.
        let _ = timeout(FINISH_TIMEOUT, finished).await;
    }

    async fn send(&mut self) -> io::Result<()> {
        self.output.extend(self.session.take_output());
        while self.sent < self.output.len() {
            match self.stream.write(&self.output[self.sent..]).await {
                Ok(count) => self.sent += count,
                Err(error) => {
                    (self.output, self.sent) = (Vec::new(), 0);
                    return Err(error);
                }
            }
        }
        (self.output, self.sent) = (Vec::new(), 0);
        self.stream.flush().await
    }

    /// Sends any pending output, then reads from the socket once.
    async fn exchange(&mut self) -> Result<(), Error> {
        self.send().await.map_err(broken)?;
        let count = self.stream.read(&mut self.buffer).await.map_err(broken)?;
        if count == 0 {
            return Err(Error::Socket("the engine closed the connection".to_owned()));
        }
        self.last_read_at = Instant::now();
        self.session.receive(&self.buffer[..count])?;
        if count == self.buffer.len() && count < READ_BYTES_MAX {
            self.buffer.resize(2 * count, 0);
        }
        Ok(())
    }
}
