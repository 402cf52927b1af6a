//! Serves `/metrics/statsd`. The page is formatted while it is sent, because many histograms take a hundred megabytes.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Extension;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use eventstream_control::engine::Control;
use eventstream_server::access::Identity;
use hyper::body::Frame;

use super::{SUMMARIES_REFUSED, readable_topics, run_blocking};

pub(super) async fn page(
    State(control): State<Control>,
    user: Option<Extension<Arc<Identity>>>,
    is_loopback: bool,
) -> Result<Response, StatusCode> {
    let Some(may_read) = readable_topics(user, is_loopback) else { return Ok(SUMMARIES_REFUSED.into_response()) };
    let parts = run_blocking(move || control.decoding().statsd_snapshot().parts(&may_read)).await?;
    let body = Body::new(PageBody { parts, must_yield: false });
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body).into_response())
}

struct PageBody {
    parts: Box<dyn Iterator<Item = String> + Send>,
    /// Whether other requests get their turn before the next part.
    must_yield: bool,
}

impl hyper::body::Body for PageBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if std::mem::take(&mut self.must_yield) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.must_yield = true;
        Poll::Ready(self.parts.next().map(|part| Ok(Frame::data(part.into()))))
    }
}
