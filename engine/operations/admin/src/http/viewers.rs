//! Determines the [`Viewer`] of a request: its user, or else the local account that has connected.
//!
//! Without users, every client gets totals and health, but only the accounts that may read events see topics, senders,
//! summaries' keys and statsd's tags.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::header::HOST;
use axum::http::request::Parts;
use eventstream_control::engine::Control;
use eventstream_server::access::{Identity, Route};
use eventstream_text::host;

use super::connections::Peer;
use super::run_blocking;
use crate::viewer::Viewer;

/// How long a request waits for the user database. A scrape then still gets the totals within Prometheus's 10 s.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The extension with which the extractors judge a request.
#[derive(Clone)]
pub(super) struct Judge {
    pub control: Control,
    /// Whether the port listens on loopback. Only then does it reject unknown host names, and thereby DNS rebinding.
    pub is_loopback: bool,
}

/// Extracts the viewer of a route that serves nothing but event data. Any other client is refused with the reason.
pub(super) struct Reader(pub Viewer);

impl<S: Sync> FromRequestParts<S> for Reader {
    type Rejection = (StatusCode, String);

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        viewer_of(parts).await.map(Self).map_err(|why| (StatusCode::FORBIDDEN, why + "\n"))
    }
}

impl<S: Sync> FromRequestParts<S> for Viewer {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        Ok(viewer_of(parts).await.unwrap_or(Self::Excluded))
    }
}

/// Returns the request's viewer, or the reason why it may see no event data. If there are users, a guard has already
/// authenticated the request.
async fn viewer_of(parts: &Parts) -> Result<Viewer, String> {
    if let Some(user) = parts.extensions.get::<Arc<Identity>>() {
        return Ok(if user.is_unlimited() { Viewer::Unrestricted } else { Viewer::User(user.clone()) });
    }
    let peer: Peer = parts.extensions.get().cloned().unwrap_or_default();
    if peer.certificate_names.is_some() {
        return Ok(Viewer::Unrestricted);
    }
    let route = peer.route.map(|route| Route { proxied: is_proxied(parts, route), ..route });
    let is_local = |(judge, route): &(Judge, Route)| {
        judge.control.peer_rule().is_local(route) && (judge.is_loopback || !route.proxied)
    };
    let (judge, route) = parts.extensions.get().cloned().zip(route).filter(is_local).ok_or(
        "the engine has no users, so it shows event data only on its own host, at localhost. To see it from here, set \
         access.users_file",
    )?;
    let lookup = run_blocking(move || judge.control.peer_rule().admit_reader(&route));
    let verdict = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok().and_then(Result::ok);
    verdict.ok_or("cannot look up the client's user; try again")?.map(|()| Viewer::Unrestricted)
}

fn is_proxied(Parts { headers, .. }: &Parts, route: Route) -> bool {
    let host = String::from_utf8_lossy(headers.get(HOST).map_or(&[], |host| host.as_bytes()));
    host::is_proxied(&host, route.server.ip(), |name| headers.contains_key(name))
}
