//! Authentication and authorization for the admin port.
//!
//! A client authenticates with a bearer token (RFC 6750), a Basic password (RFC 7617, for browsers), or a TLS client
//! certificate. Unauthenticated clients learn nothing, not even which paths exist.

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
use eventstream_config::AdminAction;
use eventstream_server::access::{AccessControl, Credential, Denied, Identity};

use super::connections::Peer;

/// Path of the liveness probe, which needs no authentication.
pub(super) const OPEN_PATH: &str = "/livez";
/// Path of the readiness probe. It needs no authentication, because callers such as the kubelet cannot send a token.
pub(super) const READY_PATH: &str = "/ready";
/// Path of the page's searches, where a POST modifies nothing.
pub(super) const SEARCH_PATH: &str = "/events/data";

/// The user directory's version, read before authenticating a request. A streaming response stops when it changes.
#[derive(Clone, Copy)]
pub(super) struct UsersVersion(pub u32);

/// Wraps `router` so that requests must be authenticated and authorized.
pub(super) fn guarded(router: Router, access: Arc<AccessControl>) -> Router {
    router.layer(from_fn_with_state(access, authorize))
}

/// Returns the permission required to access `path`. All other paths expose the same data as the report, so they
/// require the same permission as the report.
const fn action_of(path: &str) -> AdminAction {
    match path.as_bytes() {
        b"/metrics" | b"/metrics/summaries" | b"/metrics/statsd" => AdminAction::Metrics,
        b"/health" | b"/readyz" => AdminAction::Health,
        _ => AdminAction::Report,
    }
}

/// Extracts the token from an `Authorization` header: either `Bearer TOKEN`, or `Basic` with the token as the password
/// and any user name.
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
    mut request: Request,
    next: Next,
) -> Response {
    if matches!(request.uri().path(), OPEN_PATH | READY_PATH) {
        return next.run(request).await;
    }
    request.extensions_mut().insert(UsersVersion(access.version()));
    let identity = match identify(&access, &peer, &request) {
        Ok(identity) => identity,
        Err(denied) => return refusal(denied, request.headers()),
    };
    // Relaxed: the flag only affects which connection is evicted at the connection limit.
    peer.is_authenticated.store(identity.has_credentials(), Ordering::Relaxed);
    if !matches!(*request.method(), Method::GET | Method::HEAD) && request.uri().path() != SEARCH_PATH {
        return match refused_change(&identity, request.headers()) {
            Some(text) => (StatusCode::FORBIDDEN, text).into_response(),
            None => {
                request.extensions_mut().insert(identity);
                next.run(request).await
            }
        };
    }
    let action = action_of(request.uri().path());
    if identity.may_administer(action) {
        request.extensions_mut().insert(identity);
        return next.run(request).await;
    }
    if !identity.has_credentials() {
        return refusal(Denied::UnknownToken, request.headers());
    }
    let text = format!("user {} does not have the `admin: [{action}]` permission\n", identity.name());
    (StatusCode::FORBIDDEN, text).into_response()
}

/// Returns the reason to reject a request that modifies the engine, or `None` if it is allowed.
///
/// Browsers attach a saved password to cross-site requests too, but they also send `Origin`, which is checked to
/// prevent CSRF.
fn refused_change(identity: &Identity, headers: &HeaderMap) -> Option<String> {
    let origin = headers.get(ORIGIN).map(|origin| origin.to_str().unwrap_or_default());
    let origin = origin.map(|origin| origin.split_once("://").map_or(origin, |(_, host)| host));
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    if !identity.may_control() {
        return Some(format!("user {} does not have the `admin: [control]` permission\n", identity.name()));
    }
    (origin.is_some() && origin != host).then(|| "cross-origin requests may not modify the engine\n".to_owned())
}

fn identify(access: &AccessControl, peer: &Peer, request: &Request) -> Result<Arc<Identity>, Denied> {
    let Some(header) = request.headers().get(AUTHORIZATION) else {
        let credential = peer.certificate_names.clone().map_or(Credential::Nothing, Credential::Certificate);
        return access.identify(&credential).ok_or_else(|| {
            access.refused(peer.address(), "the request to the admin port has no token");
            Denied::UnknownToken
        });
    };
    let token = token_in(header).unwrap_or_default();
    access.authenticate(&token, peer.address()).map(|(_, identity)| identity)
}

fn refusal(denied: Denied, headers: &HeaderMap) -> Response {
    match denied {
        Denied::UnknownToken => {
            let text = "authentication required: the token is missing or wrong. In a browser, reload the page, and \
                        enter the token as the password, with any user name. Other clients send the header \
                        `Authorization: Bearer TOKEN`\n";
            // Offering `Basic` makes a browser prompt for a password. If a script's token fails, the page does that.
            let is_page_token = headers.contains_key("x-requested-with") && headers.contains_key(AUTHORIZATION);
            let offers = ["Bearer", "Basic realm=\"token as password\""].map(|offer| (WWW_AUTHENTICATE, offer));
            let offers = offers.into_iter().take(if is_page_token { 1 } else { 2 });
            (StatusCode::UNAUTHORIZED, AppendHeaders(offers), text).into_response()
        }
        Denied::TooManyFailures => {
            let text = "too many failed attempts from this address; try again in a minute\n";
            (StatusCode::TOO_MANY_REQUESTS, text).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use eventstream_server::access::{Directory, Token};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const SECRET: &str = "the engine's secret";

    /// Sends `request` to the router and returns the complete response.
    async fn answer(router: Router, request: &[u8]) -> String {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let router = router.layer(axum::Extension(Peer::default()));
        let served = tokio::spawn(eventstream_http::serve_connection(server, router));
        client.write_all(request).await.unwrap();
        // Let the server process the request first, because it does not respond after the client has closed the
        // connection.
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
    fn fuzzed_requests_without_a_valid_token_leak_nothing() {
        let token = Token::random().unwrap();
        let users = format!(
            "users: [{{name: a, token_sha256: '{}', admin: [report]}}]",
            eventstream_config::hex_of(&token.hash())
        );
        let access = eventstream_config::Access { max_auth_failures: 0, ..eventstream_config::Access::default() };
        let access =
            Directory::new(eventstream_config::parse_users(&users, "users").unwrap(), &access).guard().unwrap();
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
        eventstream_support::fuzz::inputs(5_000, &samples, |request, _| {
            let answer = runtime.block_on(answer(router.clone(), request));
            assert!(answer.is_empty() || answer.starts_with("HTTP/1."), "{answer}");
            assert!(!answer.contains(SECRET), "{answer}");
        });
    }

    #[test]
    fn changes_require_control_permission_and_the_same_origin() {
        let users = "users: [{name: a, certificate: a, admin: [report]}, {name: b, certificate: b, admin: [control]}]";
        let [reader, operator] = eventstream_config::parse_users(users, "").unwrap().try_into().unwrap();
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
        assert!(refused(&Identity::unlimited("this process"), None).is_some());
    }
}
