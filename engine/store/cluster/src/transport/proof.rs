//! The exchange by which both ends of a connection without TLS prove that they have the cluster's [`Secret`].
//!
//! ```text
//!   caller:  MAGIC, nonce
//!   called:  nonce, HMAC(secret, "called", its node id, both nonces)
//!   caller:  HMAC(secret, "caller", the same)
//! ```
//!
//! HTTP/2 follows even if a proof fails, so that the nodes can tell each other why they do not match. An end that cannot
//! or need not prove anything sends zeros. The node id keeps a process on a stopped member's port from relaying the
//! exchange to a running member.

use std::io;

use ring::hmac::{self, HMAC_SHA256, Key};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::secret::{RandomBytes, Secret, random_bytes};

/// The start of the exchange. HTTP/2 starts with another byte.
const MAGIC: &[u8; 8] = b"esc-key1";
const CALLER: &[u8] = b"caller";
const CALLED: &[u8] = b"called";

type Tag = [u8; 32];

/// The values that both proofs cover.
struct Exchange {
    key: Option<Key>,
    called_node: u64,
    nonces: [RandomBytes; 2],
}

impl Exchange {
    fn new(secret: Option<RandomBytes>, called_node: u64, nonces: [RandomBytes; 2]) -> Self {
        Self { key: secret.map(|secret| Key::new(HMAC_SHA256, &secret)), called_node, nonces }
    }

    fn message(&self, role: &[u8]) -> Vec<u8> {
        [role, &self.called_node.to_be_bytes(), self.nonces.as_flattened()].concat()
    }

    fn sign(&self, role: &[u8]) -> Tag {
        let tag = self.key.as_ref().map(|key| hmac::sign(key, &self.message(role)));
        tag.and_then(|tag| tag.as_ref().try_into().ok()).unwrap_or_default()
    }

    fn verify(&self, role: &[u8], tag: &Tag) -> bool {
        self.key.as_ref().is_some_and(|key| hmac::verify(key, &self.message(role), tag).is_ok())
    }
}

async fn read<const N: usize>(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    socket.read_exact(&mut bytes).await.map(|_| bytes)
}

/// Runs the caller's side, if this node has an agreed secret. Returns whether the peer has proved to be `node`.
pub(super) async fn call(
    socket: &mut (impl AsyncRead + AsyncWrite + Unpin),
    secret: &Secret,
    node: u64,
) -> io::Result<bool> {
    let Some(secret) = secret.agreed() else { return Ok(false) };
    let nonce = random_bytes()?;
    socket.write_all(&[&MAGIC[..], &nonce].concat()).await?;
    let exchange = Exchange::new(Some(secret), node, [nonce, read(socket).await?]);
    let is_proven = exchange.verify(CALLED, &read(socket).await?);
    socket.write_all(&if is_proven { exchange.sign(CALLER) } else { Tag::default() }).await?;
    Ok(is_proven)
}

/// Runs the side of `own_node`, if the caller starts the exchange. Returns whether the caller has proved to be a member.
pub(super) async fn answer(socket: &mut TcpStream, secret: &Secret, own_node: u64) -> io::Result<bool> {
    let mut first = [0];
    if socket.peek(&mut first).await? == 0 || first[0] != MAGIC[0] || read(socket).await? != *MAGIC {
        return Ok(false);
    }
    let nonce = random_bytes()?;
    let exchange = Exchange::new(secret.agreed(), own_node, [read(socket).await?, nonce]);
    socket.write_all([nonce, exchange.sign(CALLED)].as_flattened()).await?;
    Ok(exchange.verify(CALLER, &read(socket).await?))
}
