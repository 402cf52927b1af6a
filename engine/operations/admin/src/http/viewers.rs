//! Determines the [`Viewer`] of a request: its user, or else the local account that has connected.
//!
//! Without users, any local account gets complete metrics, so that Prometheus needs no setup. The other paths show event
//! data only to the accounts that may read events.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Extension, FromRequestParts, Request, State};
use axum::http::StatusCode;
use axum::http::header::HOST;
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use eventstream_config::AdminAction;
use eventstream_control::engine::Control;
use eventstream_server::access::{Identity, Route, Verdict};
use eventstream_text::host;

use super::authorize::{OPEN_PATH, READY_PATH, action_of};
use super::connections::Peer;
use super::run_blocking;
use crate::viewer::Viewer;

/// The request's viewer, or the reason why it may see no event data.
#[derive(Clone)]
struct Judged(Result<Viewer, String>);

/// Extracts the viewer of a route that serves nothing but event data. Any other client is refused with the reason.
pub(super) struct Reader(pub Viewer);

impl<S: Sync> FromRequestParts<S> for Reader {
    type Rejection = (StatusCode, String);

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Self::Rejection> {
        let Judged(viewer) = parts.extensions.get().cloned().unwrap_or(Judged(Err(String::new())));
        viewer.map(Self).map_err(|why| (StatusCode::FORBIDDEN, why + "\n"))
    }
}

impl<S: Sync> FromRequestParts<S> for Viewer {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        Ok(Reader::from_request_parts(parts, state).await.map_or(Self::Excluded, |Reader(viewer)| viewer))
    }
}

/// Wraps `router` so that each request has a viewer. If there are users, an outer guard must authenticate it.
pub(super) fn judged(router: Router, control: Control, is_loopback: bool) -> Router {
    router.layer(from_fn_with_state((control, is_loopback), judge))
}

async fn judge(
    State((control, is_loopback)): State<(Control, bool)>,
    Extension(peer): Extension<Peer>,
    user: Option<Extension<Arc<Identity>>>,
    mut request: Request,
    next: Next,
) -> Response {
    if matches!(request.uri().path(), OPEN_PATH | READY_PATH) {
        return next.run(request).await;
    }
    let viewer = match user {
        Some(Extension(user)) if !user.is_unlimited() => Ok(Viewer::User(user)),
        Some(_) => Ok(Viewer::Unrestricted),
        None if peer.certificate_names.is_some() => Ok(Viewer::Unrestricted),
        None => {
            let route = peer.route.map(|route| Route { proxied: is_proxied(&request, route), ..route });
            // Only a port on loopback rejects unknown host names, and thereby DNS rebinding.
            let local = route.filter(|route| route.is_local() && (is_loopback || !route.proxied));
            admit_anonymous(control, local, action_of(request.uri().path())).await.map(|()| Viewer::Unrestricted)
        }
    };
    request.extensions_mut().insert(Judged(viewer));
    next.run(request).await
}

fn is_proxied(request: &Request, route: Route) -> bool {
    let headers = request.headers();
    let host = String::from_utf8_lossy(headers.get(HOST).map_or(&[], |host| host.as_bytes()));
    host::is_proxied(&host, route.server.ip(), |name| headers.contains_key(name))
}

/// Decides whether a client of an engine without users may see event data. `local` is `None` for another host.
async fn admit_anonymous(control: Control, local: Option<Route>, action: AdminAction) -> Verdict {
    let Some(route) = local else {
        return Err(
            "the engine has no users, so it shows event data only on its own host, at localhost. To see it from \
                    here, set access.users_file"
                .to_owned(),
        );
    };
    if action != AdminAction::Report && !route.proxied {
        return Ok(());
    }
    let verdict = run_blocking(move || control.peer_rule().admit_reader(&route)).await;
    verdict.unwrap_or_else(|_| Err("cannot look up the client's user; try again".to_owned()))
}
