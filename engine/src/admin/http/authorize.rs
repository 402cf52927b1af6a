//! The user that a request is from, and whether it has the right to it.
//!
//! A request names its user by a bearer token (RFC 6750), from a browser by a password (RFC 7617), or its connection does by a certificate. Clients without either learn nothing:
//! not even which paths there are.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{AppendHeaders, IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::connections::Peer;
use crate::config::AdminAction;
use crate::server::access::{AccessControl, Credential, Denied, Identity};

/// For supervisors, which only want to know whether anything answers.
pub(super) const OPEN_PATH: &str = "/livez";
/// For readiness probes that cannot send a token, such as the kubelet's.
pub(super) const READY_PATH: &str = "/ready";

/// The same routes for clients that may use them.
pub(super) fn guarded(router: Router, access: Arc<AccessControl>) -> Router {
    router.layer(from_fn_with_state(access, authorize))
}

/// What a user has to be allowed for a path. Whatever is not named here shows as much as the report.
const fn action_of(path: &str) -> AdminAction {
    match path.as_bytes() {
        b"/metrics" => AdminAction::Metrics,
        b"/health" | b"/readyz" => AdminAction::Health,
        _ => AdminAction::Report,
    }
}

/// The token in a request's header: `Bearer TOKEN`, or as a browser sends it, `Basic` with the token as the password of any user.
fn token_in(header: &HeaderValue) -> Option<String> {
    let (scheme, value) = header.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.trim().to_owned());
    }
    let pair = BASE64.decode(value.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    String::from_utf8(pair).ok()?.split_once(':').map(|(_, token)| token.to_owned())
}

async fn authorize(
    State(access): State<Arc<AccessControl>>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    if matches!(request.uri().path(), OPEN_PATH | READY_PATH) {
        return next.run(request).await;
    }
    let identity = match identify(&access, &peer, &request) {
        Ok(identity) => identity,
        Err(denied) => return refusal(denied),
    };
    // Relaxed: it only decides which connection makes room for another.
    peer.is_known.store(true, Ordering::Relaxed);
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return match refused_change(&identity, request.headers()) {
            Some(text) => (StatusCode::FORBIDDEN, text).into_response(),
            None => next.run(request).await,
        };
    }
    let action = action_of(request.uri().path());
    if identity.may_administer(action) {
        return next.run(request).await;
    }
    let text = format!("user {} does not have `admin: [{action}]`\n", identity.name());
    (StatusCode::FORBIDDEN, text).into_response()
}

/// Why a request that changes something is refused. A browser sends the password that it knows with requests of any page's, but not without
/// saying whose they are.
fn refused_change(identity: &Identity, headers: &HeaderMap) -> Option<String> {
    let origin = headers.get(ORIGIN).map(|origin| origin.to_str().unwrap_or_default());
    let origin = origin.map(|origin| origin.split_once("://").map_or(origin, |(_, host)| host));
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    if !identity.may_control() {
        return Some(format!("user {} does not have `admin: [control]`\n", identity.name()));
    }
    (origin.is_some() && origin != host).then(|| "requests of other sites' pages change nothing here\n".to_owned())
}

fn identify(access: &AccessControl, peer: &Peer, request: &Request) -> Result<Arc<Identity>, Denied> {
    let Some(header) = request.headers().get(AUTHORIZATION) else {
        let credential = peer.certificate_names.clone().map_or(Credential::Nothing, Credential::Certificate);
        return access.identify(&credential).ok_or_else(|| {
            access.refused(peer.address, "its request to the admin port has no token");
            Denied::UnknownToken
        });
    };
    let token = token_in(header).unwrap_or_default();
    access.authenticate(&token, peer.address).map(|(_, identity)| identity)
}

fn refusal(denied: Denied) -> Response {
    match denied {
        Denied::UnknownToken => {
            let text = "this port needs a token that the engine knows, in the header Authorization: Bearer TOKEN\n";
            // A browser asks for a password when it is offered `Basic`.
            let offers = ["Bearer", "Basic realm=\"token as password\""].map(|offer| (WWW_AUTHENTICATE, offer));
            (StatusCode::UNAUTHORIZED, AppendHeaders(offers), text).into_response()
        }
        Denied::TooManyFailures => {
            let text = "too many attempts from this address have failed; try again in a minute\n";
            (StatusCode::TOO_MANY_REQUESTS, text).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::super::connections::converse;
    use super::*;
    use crate::config;
    use crate::server::access::{Directory, Token};

    const SECRET: &str = "the engine's secret";

    /// All that a client gets back for these bytes.
    async fn answer(router: Router, request: &[u8]) -> String {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let served = tokio::spawn(converse(server, Peer::default(), router));
        client.write_all(request).await.unwrap();
        // As far as the server gets with that; it does not answer a client that has hung up.
        for _ in 0..50 {
            tokio::task::yield_now().await;
        }
        client.shutdown().await.unwrap();
        let mut answer = Vec::new();
        client.read_to_end(&mut answer).await.unwrap();
        served.await.expect("the task does not panic");
        String::from_utf8_lossy(&answer).into_owned()
    }

    #[test]
    fn fuzzed_requests_without_the_right_token_learn_nothing() {
        let token = Token::random().unwrap();
        let users = format!("users: [{{name: a, token_sha256: '{}', admin: [report]}}]", config::hex_of(&token.hash()));
        let access = config::Access { max_auth_failures: 0, ..config::Access::default() };
        let access = Directory::new(config::parse_users(&users, "users").unwrap(), &access).guard().unwrap();
        let secret = Router::new().route("/report", get(|| async { SECRET })).route("/", get(|| async { SECRET }));
        let router = guarded(secret.route(OPEN_PATH, get(|| async { "alive" })), access);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let get = |path: &str, header: &str| format!("GET {path} HTTP/1.1\r\nhost: a\r\n{header}\r\n\r\n");
        let right = get("/report", &format!("authorization: Bearer {}\r\nconnection: close", token.as_str()));
        assert!(runtime.block_on(answer(router.clone(), right.as_bytes())).contains(SECRET));

        let basic = format!("authorization: Basic {}", BASE64.encode("user:esc_0"));
        let post = "POST /report HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
        let samples =
            [get("/report", "authorization: Bearer esc_0"), get("/", &basic), get("/livez", "a: b"), post.into()];
        let samples: Vec<Vec<u8>> = samples.into_iter().map(String::into_bytes).collect();
        crate::fuzz::inputs(5_000, &samples, |request, _| {
            let answer = runtime.block_on(answer(router.clone(), request));
            assert!(answer.is_empty() || answer.starts_with("HTTP/1."), "{answer}");
            assert!(!answer.contains(SECRET), "{answer}");
        });
    }

    #[test]
    fn only_users_with_the_right_change_something_and_from_no_other_site() {
        let users = "users: [{name: a, certificate: a, admin: [report]}, {name: b, certificate: b, admin: [control]}]";
        let [reader, operator] = config::parse_users(users, "").unwrap().try_into().unwrap();
        let refused = |identity: &Identity, origin: Option<&'static str>| {
            let mut headers = HeaderMap::from_iter([(HOST, HeaderValue::from_static("127.0.0.1:8080"))]);
            headers.extend(origin.map(|origin| (ORIGIN, HeaderValue::from_static(origin))));
            refused_change(identity, &headers)
        };
        let operator = Identity::of(operator);
        for (origin, is_refused) in [
            (None, false),
            (Some("http://127.0.0.1:8080"), false),
            (Some("http://127.0.0.1:9090"), true),
            (Some("https://example.org"), true),
            (Some("null"), true),
        ] {
            assert_eq!(refused(&operator, origin).is_some(), is_refused, "{origin:?}");
        }
        assert!(refused(&Identity::of(reader), None).unwrap().contains("admin: [control]"));
        assert!(refused(&Identity::unlimited("anonymous"), None).is_some());
    }
}
