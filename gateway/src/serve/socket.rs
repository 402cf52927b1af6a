//! Subscriptions over WebSocket: `GET /v1/socket?filter=...`. Supports durable subscriptions and consumer groups, with
//! acks sent as messages.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::ws::{CloseFrame, Message, WebSocket, WebSocketUpgrade, close_code};
use axum::http::StatusCode;
use axum::response::Response;
use futures_util::SinkExt as _;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use super::Gateway;
use super::body::BODY_TIMEOUT;
use super::caller::{Caller, SUBPROTOCOL};
use super::connection::Connection;
use super::parameters::Parameters;
use super::problem::{Body, Problem};
use super::source::{Source, SubscriptionOptions};
use super::text;

/// Interval between pings. The traffic lets TCP detect a caller that has disappeared, and close its connection.
const PING: Duration = Duration::from_secs(20);
/// Maximum size of a client message, enough for ten thousand offsets.
const REQUEST_BYTES_MAX: usize = 256 << 10;
/// Timeout for each step of the closing handshake.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Size of each WebSocket's read and write buffers.
const BUFFER_BYTES: usize = 4 << 10;

/// A client message that acks, extends, retries or rejects events on a durable or group subscription.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
enum Request {
    Done(Vec<u64>),
    Working(Vec<u64>),
    Reject {
        offset: u64,
        reason: String,
    },
    Retry {
        offset: u64,
        #[serde(default)]
        delay_ms: u64,
    },
}

pub async fn subscribe(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    Extension(connection): Extension<Arc<Connection>>,
    Parameters(wanted): Parameters<SubscriptionOptions>,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, Problem> {
    let upgrade = upgrade.map_err(|rejected| {
        let message = format!("this endpoint requires a WebSocket connection: {}", rejected.body_text());
        Problem::new(StatusCode::UPGRADE_REQUIRED, "no_websocket", message)
    })?;
    gateway.engine.authenticate(&caller).await?;
    let (source, greeting) = source(&gateway, &caller, &wanted).await?;
    let request_bytes_max = REQUEST_BYTES_MAX.min(gateway.limits.body_bytes);
    let upgrade =
        upgrade.protocols([SUBPROTOCOL]).max_message_size(request_bytes_max).max_frame_size(request_bytes_max);
    let upgrade = upgrade.read_buffer_size(BUFFER_BYTES).write_buffer_size(BUFFER_BYTES);
    Ok(upgrade.on_upgrade(async move |socket| {
        connection.count_messages(gateway.memory.of(&caller));
        Subscriber { socket, source, connection }.serve(greeting, &gateway).await;
    }))
}

async fn source(gateway: &Gateway, caller: &Caller, wanted: &SubscriptionOptions) -> Result<(Source, String), Problem> {
    if wanted.is_shareable() {
        let listener = gateway.engine.listen(caller, wanted.topics()?).await?;
        return Ok((Source::Shared(listener), json!({"subscribed": {}}).to_string()));
    }
    let upstream = gateway.engine.subscribe(caller, wanted.subscription()?).await?;
    let session = upstream.session();
    let stream = session.stream().map_or_else(|| wanted.stream().to_owned(), str::to_owned);
    let greeting =
        json!({"subscribed": {"log": session.log().as_deref(), "stream": stream, "left_out": session.left_out()}});
    Ok((Source::own(upstream, None), greeting.to_string()))
}

struct Subscriber {
    socket: WebSocket,
    source: Source,
    connection: Arc<Connection>,
}

/// The reason that a WebSocket is closing.
enum CloseReason {
    /// The caller has sent a Close frame, or has disconnected.
    ByCaller,
    /// A write failed. Acks may still be waiting to be read.
    Broken,
    /// The gateway is closing the socket with this code, after sending the error if there is one to report.
    ByGateway(u16, Option<Problem>),
}

/// Returns the close code for an HTTP status (RFC 6455, 7.4.1). Only 1013 indicates that the caller should retry.
fn close_code_of(status: StatusCode) -> u16 {
    match status {
        StatusCode::PAYLOAD_TOO_LARGE => close_code::SIZE,
        status if status.is_client_error() => close_code::POLICY,
        _ => close_code::AGAIN,
    }
}

impl From<Problem> for CloseReason {
    fn from(problem: Problem) -> Self {
        Self::ByGateway(close_code_of(problem.status), Some(problem))
    }
}

impl CloseReason {
    fn of_read_error(error: axum::Error) -> Self {
        use tungstenite::error::{CapacityError, Error, ProtocolError};
        match error.into_inner().downcast::<Error>().map(|error| *error) {
            Ok(Error::Capacity(CapacityError::MessageTooLong { max_size, .. })) => {
                let rule = format!("which is the lower of limits.body_bytes and {REQUEST_BYTES_MAX}");
                Problem::too_large(format!("the message is larger than {max_size} bytes, {rule}")).into()
            }
            Ok(Error::Io(error)) if error.kind() == std::io::ErrorKind::OutOfMemory => {
                Problem::busy(error.to_string()).into()
            }
            Ok(Error::Protocol(ProtocolError::ResetWithoutClosingHandshake)) => Self::ByCaller,
            Ok(error @ Error::Protocol(_)) => {
                Self::ByGateway(close_code::PROTOCOL, Some(Problem::invalid(error.to_string())))
            }
            Ok(error @ Error::Utf8(_)) => {
                Self::ByGateway(close_code::INVALID, Some(Problem::invalid(error.to_string())))
            }
            _ => Self::ByCaller,
        }
    }
}

impl Subscriber {
    async fn serve(mut self, greeting: String, gateway: &Gateway) {
        let connection = self.connection.clone();
        let late = async {
            while !connection.is_message_late() {
                tokio::time::sleep(PING).await;
            }
        };
        let ending = tokio::select! {
            Err(ending) = self.deliver(greeting) => ending,
            () = late => Problem::too_slow("the message", BODY_TIMEOUT).into(),
            () = gateway.stopped() => CloseReason::ByGateway(close_code::AWAY, None),
        };
        // From here on, an error means that the caller has disconnected.
        let mut is_closed = matches!(ending, CloseReason::ByCaller);
        if let CloseReason::ByGateway(code, problem) = ending {
            let _ = timeout(CLOSE_TIMEOUT, self.close(code, problem)).await;
        }
        let last_acks = async {
            while !is_closed && let Some(Ok(message)) = self.socket.recv().await {
                is_closed = matches!(self.handle(message).await, Err(CloseReason::ByCaller));
            }
        };
        let _ = timeout(CLOSE_TIMEOUT, last_acks).await;
        connection.set_unread_input(!is_closed);
        if let Source::Own { upstream, .. } = self.source {
            upstream.finish().await;
        }
        // Sends the reply to the caller's Close frame, now that the engine has its acks.
        let _ = timeout(CLOSE_TIMEOUT, self.socket.flush()).await;
        connection.end_message();
    }

    async fn deliver(&mut self, greeting: String) -> Result<std::convert::Infallible, CloseReason> {
        let broken = |_| CloseReason::Broken;
        self.socket.send(Message::text(greeting)).await.map_err(broken)?;
        let mut pings = tokio::time::interval(PING);
        pings.reset();
        loop {
            tokio::select! {
                blocks = self.source.next() => {
                    let Some(blocks) = blocks else {
                        return Err(CloseReason::ByGateway(self.source.ending().map_or(close_code::AGAIN, close_code_of), None));
                    };
                    for line in text::lines(&blocks) {
                        self.socket.feed(Message::text(line)).await.map_err(broken)?;
                    }
                    self.socket.flush().await.map_err(broken)?;
                }
                message = self.socket.recv() => {
                    let message = message.ok_or(CloseReason::ByCaller)?.map_err(CloseReason::of_read_error)?;
                    self.handle(message).await?;
                }
                _ = pings.tick() => self.socket.send(Message::Ping(Vec::new().into())).await.map_err(broken)?,
            }
        }
    }

    async fn handle(&mut self, message: Message) -> Result<(), CloseReason> {
        match message {
            Message::Close(_) => return Err(CloseReason::ByCaller),
            Message::Ping(payload) | Message::Pong(payload) => self.connection.end_control_frame(payload.len()),
            message => {
                self.connection.end_message();
                apply_request(&mut self.source, &message.into_data()).await?;
            }
        }
        Ok(())
    }

    async fn close(&mut self, code: u16, problem: Option<Problem>) -> Result<(), axum::Error> {
        if let Some(problem) = &problem {
            self.socket
                .feed(Message::text(serde_json::to_string(&Body { error: problem }).unwrap_or_default()))
                .await?;
        }
        let reason = if code == close_code::AWAY {
            "the gateway is shutting down"
        } else {
            "see the last message for the reason"
        };
        self.socket.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await
    }
}

async fn apply_request(source: &mut Source, request: &[u8]) -> Result<(), Problem> {
    let request: Request = serde_json::from_slice(request).map_err(|error| {
        let expected = r#"expected {"done": [OFFSET, ...]}, {"working": [OFFSET, ...]}, {"reject": {"offset": OFFSET, "reason": TEXT}} or {"retry": {"offset": OFFSET, "delay_ms": DELAY}}"#;
        Problem::invalid(format!("{error}; {expected}"))
    })?;
    let Source::Own { upstream, .. } = source else {
        return Err(Problem::invalid("only events of durable and group subscriptions can be acknowledged"));
    };
    let acknowledged = upstream.acknowledge(|session| match request {
        Request::Done(offsets) => session.done(&offsets),
        Request::Working(offsets) => session.working(&offsets),
        Request::Reject { offset, reason } => session.reject(offset, &reason),
        Request::Retry { offset, delay_ms } => session.retry(offset, Duration::from_millis(delay_ms)),
    });
    acknowledged.await
}
