//! Identifies the caller of a request. The caller's token is forwarded to the engine unchanged.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::Mutex;
use std::time::Instant;

use axum::extract::FromRequestParts;
use axum::http::header::{AUTHORIZATION, HOST, SEC_WEBSOCKET_PROTOCOL};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri};
use eventstream_text::host;

use super::problem::Problem;

/// The WebSocket subprotocol name. Browsers cannot set an `Authorization` header on a WebSocket, so they pass the token
/// as the next entry in the subprotocol list.
pub const SUBPROTOCOL: &str = "eventstream";

/// A caller's token, which is redacted from debug output.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Token(Arc<str>);

#[derive(Clone, Debug)]
pub struct Caller {
    pub token: Option<Token>,
    pub peer: Peer,
    /// Whether the request may come from a reverse proxy's client.
    pub is_proxied: bool,
}

/// The client's connection, stored in the extensions of each request.
#[derive(Clone, Debug)]
pub struct Peer {
    pub client: SocketAddr,
    pub server: SocketAddr,
    /// The time at which an engine without users has last admitted the account that opened it.
    pub admitted_at: Arc<Mutex<Option<Instant>>>,
}

impl Peer {
    pub fn new(client: SocketAddr, server: SocketAddr) -> Self {
        Self { client, server, admitted_at: Arc::default() }
    }
}

impl Default for Peer {
    fn default() -> Self {
        let unknown = (Ipv4Addr::UNSPECIFIED, 0).into();
        Self::new(unknown, unknown)
    }
}

impl Token {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token")
    }
}

impl Caller {
    pub fn new(Parts { headers, uri, extensions, .. }: &Parts) -> Result<Self, Problem> {
        let peer: Peer = extensions.get().cloned().unwrap_or_default();
        let is_proxied = host::is_proxied(host_of(headers, uri), peer.server.ip(), |name| headers.contains_key(name));
        Ok(Self { token: token_of(headers)?.map(|text| Token(text.into())), peer, is_proxied })
    }
}

/// Returns the host that a request names, which HTTP/2 sends as part of the URI.
pub fn host_of<'a>(headers: &'a HeaderMap, uri: &'a Uri) -> &'a str {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    host.or_else(|| uri.authority().map(|authority| authority.as_str())).unwrap_or_default()
}

fn token_of(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let wrong =
        || Problem::new(StatusCode::UNAUTHORIZED, "auth_failed", "the Authorization header must be `Bearer TOKEN`");
    if let Some(value) = headers.get(AUTHORIZATION) {
        let (scheme, token) = value.to_str().ok().and_then(|text| text.split_once(' ')).ok_or_else(wrong)?;
        let token = token.trim();
        let is_token = scheme.eq_ignore_ascii_case("bearer") && !token.is_empty();
        return if is_token { Ok(Some(token)) } else { Err(wrong()) };
    }
    let offered = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let mut offered = offered.split(',').map(str::trim);
    Ok(offered.find(|name| *name == SUBPROTOCOL).and_then(|_| offered.next()).filter(|token| !token.is_empty()))
}

impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Self::new(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_read_from_either_header_and_redacted() {
        let caller = |name: &'static str, value: &str| {
            let request = axum::http::Request::builder().header(name, value).body(()).unwrap();
            Caller::new(&request.into_parts().0)
        };
        for (name, value, token) in [
            ("authorization", "Bearer esc_1", Some("esc_1")),
            ("authorization", "bearer  esc_1 ", Some("esc_1")),
            ("sec-websocket-protocol", "eventstream, esc_1", Some("esc_1")),
            ("sec-websocket-protocol", "eventstream", None),
            ("sec-websocket-protocol", "other, esc_1", None),
        ] {
            let caller = caller(name, value).unwrap();
            assert_eq!(caller.token.as_ref().map(Token::as_str), token, "{name}: {value}");
            assert!(!format!("{caller:?}").contains("esc_1"));
        }
        for value in ["Basic dTpw", "Bearer ", "esc_1"] {
            assert_eq!(caller("authorization", value).unwrap_err().status, StatusCode::UNAUTHORIZED, "{value}");
        }
    }
}
