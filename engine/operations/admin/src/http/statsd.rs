//! Serves `/metrics/statsd`. The page is formatted while it is sent, because many histograms take a hundred megabytes.
//!
//! - **Overload**: an unfinished response keeps old values in memory, so newer scrapes abort a slow one.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use eventstream_control::engine::Control;
use eventstream_core::runtime::lock;
use hyper::body::Frame;

use super::run_blocking;
use super::viewers::Reader;

/// Number of responses that may take any time, and the time that further ones may take.
const SLOW_PAGES_MAX: usize = 4;
const SLOW_AFTER: Duration = Duration::from_secs(3);

/// The rest of a page, or `None` once it has been aborted.
type Parts = Mutex<Option<Box<dyn Iterator<Item = String> + Send>>>;

/// The unfinished responses of this process, oldest first.
static UNFINISHED: Mutex<Vec<(Instant, Weak<Parts>)>> = Mutex::new(Vec::new());

fn register(parts: &Arc<Parts>) {
    let mut unfinished = lock(&UNFINISHED);
    unfinished.retain(|(_, parts)| parts.strong_count() > 0);
    unfinished.push((Instant::now(), Arc::downgrade(parts)));
    let slow = unfinished.iter().rev().skip(SLOW_PAGES_MAX).filter(|(start, _)| start.elapsed() > SLOW_AFTER);
    slow.filter_map(|(_, parts)| parts.upgrade()).for_each(|parts| *lock(&parts) = None);
}

pub(super) async fn page(State(control): State<Control>, Reader(viewer): Reader) -> Result<Response, StatusCode> {
    let may_read = move |topic: &str| viewer.may_read_topic(topic);
    let parts = run_blocking(move || control.decoding().statsd_snapshot().parts(&may_read)).await?;
    let parts = Arc::new(Mutex::new(Some(parts)));
    register(&parts);
    let body = Body::new(PageBody { parts, must_yield: false });
    Ok(([(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], body).into_response())
}

struct PageBody {
    parts: Arc<Parts>,
    /// Whether other requests get their turn before the next part.
    must_yield: bool,
}

impl hyper::body::Body for PageBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if std::mem::take(&mut self.must_yield) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.must_yield = true;
        Poll::Ready(match &mut *lock(&self.parts) {
            Some(parts) => parts.next().map(|part| Ok(Frame::data(part.into()))),
            None => Some(Err(io::ErrorKind::TimedOut.into())),
        })
    }
}
