//! Opens connections to the engine, and checks tokens over them.

use std::io;
use std::time::Duration;

use eventstream_client::wire::{self, Header};
use eventstream_client::{Error, Priority};
use eventstream_net::tls::Terms;
use eventstream_protocol::{HEADER_BYTES, VERSION, control};
use futures_util::StreamExt as _;
use futures_util::future::select_ok;
use futures_util::stream::FuturesUnordered;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::config::EngineAddress;
use crate::serve::caller::Token;
use crate::serve::problem::Problem;
use crate::serve::watched::Watched;

/// Timeout for checking a token at one address, including the connection.
pub const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a readiness probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum request size that an engine reads from an unauthenticated client. The engine's responses are smaller.
const CONTROL_BYTES_MAX: usize = 4096;
const TERMS: Terms<'_> = Terms::client("the gateway", "the engine", "engine.tls.ca_file", "engine.tls.cert_file");

pub struct Connector {
    pub nodes: Vec<Node>,
}

/// An engine, or one node of a cluster.
pub struct Node {
    pub address: String,
    /// The TLS connector, and the server name expected in the node's certificate.
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

/// The engine's response to `$esc/caller`.
pub enum CallerVerdict {
    /// The engine does not tell callers apart by their connections: it has users, or admits anonymous clients.
    AnyCaller,
    Admitted,
    Refused(String),
}

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Replaces a TLS error with its explanation.
pub fn explained(error: io::Error) -> io::Error {
    TERMS.explain_cause(&error).map_or(error, io::Error::other)
}

impl Connector {
    pub fn new(engine: &EngineAddress) -> Result<Self, Error> {
        let tls = engine.encryption()?.map(TlsConnector::from);
        let node = |(address, name): (&str, &str)| {
            let known = tls.as_ref().map(|_| ServerName::try_from(name.to_owned())).transpose();
            let known =
                known.map_err(|_| Error::Usage(format!("`{name}` is neither a host name nor an IP address")))?;
            Ok::<_, Error>(Node { address: address.to_owned(), tls: tls.clone().zip(known) })
        };
        Ok(Self { nodes: engine.addresses().map(node).collect::<Result<_, _>>()? })
    }

    /// Checks a token against the first engine node that responds.
    pub async fn check(&self, token: Option<&Token>) -> Result<(), Problem> {
        self.first_reachable(|node| async move {
            let checked = tokio::time::timeout(CHECK_TIMEOUT, node.check(token)).await;
            let checked = checked.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
            let verdict = checked.map_err(|error| Error::Socket(format!("{}: {error}", node.address)))?;
            Ok(verdict?)
        })
        .await
    }

    /// Makes an attempt at each node in turn, until one is reachable.
    pub async fn first_reachable<'a, T, F>(&'a self, attempt: impl Fn(&'a Node) -> F) -> Result<T, Problem>
    where
        F: Future<Output = Result<T, Problem>>,
    {
        let mut last = Problem::invalid("no engine address is configured");
        for node in &self.nodes {
            match attempt(node).await {
                Err(problem) if problem.is_unreachable() => last = problem,
                result => return result,
            }
        }
        Err(last)
    }

    /// Sends `$esc/caller` to all nodes concurrently, and returns the first response.
    pub async fn judge_caller(&self, question: &str) -> Result<CallerVerdict, Error> {
        let ask = async |node: &Node| {
            node.judge_caller(question).await.map_err(|error| Error::Socket(format!("{}: {error}", node.address)))
        };
        let first = select_ok(self.nodes.iter().map(|node| Box::pin(ask(node))));
        first.await.map(|(verdict, _)| verdict)
    }

    /// Sends a greeting to all nodes concurrently, and waits for the first response. A successful connection is not
    /// enough, because the kernel accepts connections even for a frozen process. The error has one line for each node.
    pub async fn probe(&self) -> Result<(), String> {
        let mut probes: FuturesUnordered<_> = self.nodes.iter().map(Node::probe).collect();
        let mut problems = String::new();
        while let Some(probed) = probes.next().await {
            let Err(problem) = probed else { return Ok(()) };
            problems += &problem;
        }
        Err(problems)
    }
}

impl Node {
    pub async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let stream = Watched::new(TcpStream::connect(&self.address).await?)?;
        match &self.tls {
            Some((connector, name)) => Ok(Box::new(connector.connect(name.clone(), stream).await.map_err(explained)?)),
            None => Ok(Box::new(stream)),
        }
    }

    async fn probe(&self) -> Result<(), String> {
        let why = match tokio::time::timeout(PROBE_TIMEOUT, self.check(None)).await {
            // A request for a token also shows that the engine is running.
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {PROBE_TIMEOUT:?}; the engine may be frozen, paused or overloaded"),
        };
        Err(format!("cannot reach the engine at {}: {why}\n", self.address))
    }

    /// Connects, and returns the response to the greeting.
    async fn greet(&self) -> io::Result<(Box<dyn Stream>, Value)> {
        let mut stream = self.connect().await?;
        let hello = json!({"version": VERSION, "client": "eventstream-gateway"}).to_string();
        // With TLS 1.3, the refusal of a client certificate arrives after the handshake.
        let response = request(&mut stream, control::HELLO, &hello).await.map_err(explained)?;
        Ok((stream, response))
    }

    async fn judge_caller(&self, question: &str) -> io::Result<CallerVerdict> {
        let (mut stream, mut response) = self.greet().await?;
        let judges_callers = has_feature(&response, "caller");
        if judges_callers {
            response = request(&mut stream, control::CALLER, question).await?;
        }
        let message = response["message"].as_str().unwrap_or_default();
        match response["code"].as_str() {
            Some("not_allowed" | "auth_required") => Ok(CallerVerdict::Refused(message.to_owned())),
            Some(code) => Err(refused_connection(code, message)),
            None if judges_callers && response["any_caller"] != true => Ok(CallerVerdict::Admitted),
            None => Ok(CallerVerdict::AnyCaller),
        }
    }

    /// Performs the greeting and authentication described in docs/internals/protocol.md. The inner result is whether
    /// the engine accepted the token.
    async fn check(&self, token: Option<&Token>) -> io::Result<Result<(), Error>> {
        let refused =
            |code: &str, message: &str| Ok(Err(Error::AccessRefused { code: code.into(), message: message.into() }));
        let (mut stream, mut response) = self.greet().await?;
        let has_users = has_feature(&response, "auth");
        if let Some(token) = token.filter(|_| has_users) {
            let auth = json!({"token": token.as_str()}).to_string();
            if auth.len() > CONTROL_BYTES_MAX {
                return refused("auth_failed", "the token exceeds the maximum length that the engine accepts");
            }
            response = request(&mut stream, control::AUTH, &auth).await?;
        }
        let message = response["message"].as_str().unwrap_or_default();
        match response["code"].as_str() {
            Some(code @ ("auth_required" | "auth_failed" | "too_many_attempts")) => refused(code, message),
            Some(code) => Err(refused_connection(code, message)),
            // The engine reports its limits only to clients that it has accepted.
            None if response["max_frame"].is_null() => {
                refused("auth_required", "this engine needs a token: send the header `Authorization: Bearer TOKEN`")
            }
            None => Ok(Ok(())),
        }
    }
}

fn has_feature(greeting: &Value, name: &str) -> bool {
    greeting["features"].as_array().is_some_and(|features| features.iter().any(|feature| feature == name))
}

fn refused_connection(code: &str, message: &str) -> io::Error {
    io::Error::other(format!("the engine refused the connection ({code}): {message}"))
}

/// Sends a control frame, and returns the payload of the response.
async fn request(stream: &mut Box<dyn Stream>, topic: &str, payload: &str) -> io::Result<Value> {
    let (mut frame, header) =
        (Vec::new(), Header { priority: Priority::Critical, id: None, sent_time_ns: None, flags: 0 });
    wire::encode(&mut frame, &header, topic, payload.as_bytes()).map_err(io::Error::other)?;
    stream.write_all(&frame).await?;
    stream.flush().await?;
    let not_an_engine = || io::Error::other("unexpected response from the server; check engine.address and engine.tls");
    let length = stream.read_u32().await? as usize;
    if !(HEADER_BYTES..=CONTROL_BYTES_MAX).contains(&length) {
        return Err(not_an_engine());
    }
    frame.resize(length, 0);
    stream.read_exact(&mut frame).await?;
    let payload = frame.get(HEADER_BYTES + usize::from(u16::from_be_bytes([frame[1], frame[2]]))..);
    payload.and_then(|payload| serde_json::from_slice(payload).ok()).ok_or_else(not_an_engine)
}
