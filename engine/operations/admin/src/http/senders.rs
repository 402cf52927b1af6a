//! Serves the senders of inputs to the page's Senders view, and to scripts.

use std::sync::Arc;

use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::http::header::CACHE_CONTROL;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use eventstream_control::engine::Control;
use eventstream_server::access::Identity;
use serde_json::json;

use super::viewers::Reader;
use super::{NEEDS_CONTROL, run_blocking};
use crate::reply::ReplyCode;
use crate::senders::Forget;
use crate::viewer::Viewer;

pub(super) fn routes() -> Router<Control> {
    Router::new().route("/senders/data", get(list).delete(forget))
}

async fn list(
    State(control): State<Control>,
    Reader(viewer): Reader,
    user: Option<Extension<Arc<Identity>>>,
) -> Result<Response, StatusCode> {
    #[derive(serde::Serialize)]
    struct Body {
        inputs: Vec<eventstream_metrics::SenderListing>,
        may_forget: bool,
    }
    let may_forget = user.is_some_and(|user| user.may_control());
    let body = run_blocking(move || Json(Body { inputs: viewer.list(&control), may_forget }).into_response()).await?;
    Ok(([(CACHE_CONTROL, "no-store")], body).into_response())
}

async fn forget(
    State(control): State<Control>,
    viewer: Viewer,
    Query(which): Query<Forget>,
) -> Result<Response, StatusCode> {
    // Otherwise, the guard has checked the user's permission and the request's origin.
    if control.access().is_none() {
        return Ok(NEEDS_CONTROL.into_response());
    }
    Ok(match run_blocking(move || viewer.forget(&control, &which)).await? {
        Ok(count) => Json(json!({"forgotten": count})).into_response(),
        Err(error) => {
            let is_bad = error.code == ReplyCode::BadRequest;
            let status = if is_bad { StatusCode::BAD_REQUEST } else { StatusCode::SERVICE_UNAVAILABLE };
            (status, error.message + "\n").into_response()
        }
    })
}
