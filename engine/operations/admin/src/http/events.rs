//! The event data of the web page: searches, charts and a live tail as lines of JSON, and the list of sources.
//!
//! A user sees only the topics that it may subscribe to. The page is the only client, so these routes are not a stable interface.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Query, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use eventstream_client::{Search, SearchError, SearchItem, SearchProgress, SearchStart};
use eventstream_control::engine::Control;
use eventstream_core::runtime::clock::unix_now;
use eventstream_json::EventLine;
use eventstream_search::{Boundary, Form, Job, Outbox, Plan, Results, Source, code_and_message, parse_filter};
use eventstream_server::access::Identity;
use eventstream_storage::TopicFilter;
use eventstream_subscribe::{Delivered, Item, Permissions as _, SubscribeError, Subscription};
use hyper::body::Frame;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::authorize::{SEARCH_PATH, UsersVersion};
use super::viewers::Reader;

/// Interval at which a live tail sends its events.
const TAIL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of events per interval, which is the length of the page's table. Older ones are only counted.
const TAIL_EVENTS_MAX: usize = 200;
const TAIL_BYTES_MAX: usize = 1 << 20;
/// Maximum number of subscriptions for one live view.
const TAIL_FILTERS_MAX: usize = 16;

#[derive(Deserialize)]
struct Parameters {
    /// A search, as in `$esc/search`.
    search: String,
    /// Whether to follow new events instead of searching stored ones.
    #[serde(default)]
    live: bool,
    /// Whether to return the aggregate as a chart.
    #[serde(default)]
    chart: bool,
    /// Whether to return the statistics of each link.
    #[serde(default)]
    links: bool,
    /// The [`Boundary`] at which the events start, as JSON.
    page: Option<String>,
}

pub(super) fn routes() -> Router<Control> {
    let handler = move |State(control): State<Control>,
                        _: Reader,
                        user: Option<Extension<Arc<Identity>>>,
                        version: Option<Extension<UsersVersion>>,
                        headers: HeaderMap,
                        Query(parameters): Query<Parameters>,
                        lists: Bytes| async move {
        // Another site could not read the response, but it could keep the engine searching.
        let is_cross_site = headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site");
        if is_cross_site {
            return (StatusCode::FORBIDDEN, "other sites may not search events\n").into_response();
        }
        let user = user.zip(version).map(|(Extension(user), Extension(version))| (user, version));
        respond(control, user, &parameters, &lists).unwrap_or_else(|error| {
            let (code, message) = code_and_message(error);
            let status = if code == "not_allowed" { StatusCode::FORBIDDEN } else { StatusCode::BAD_REQUEST };
            (status, [(super::CODE_HEADER, code)], message + "\n").into_response()
        })
    };
    let sources = move |State(control): State<Control>, _: Reader, user: Option<Extension<Arc<Identity>>>| async move {
        let readable = |source| readable_source(source, user.as_ref().map(|Extension(user)| &**user));
        let sources = control.searches().sources().map(|all| Vec::from_iter(all.into_iter().filter_map(readable)));
        // The page takes relative times from the engine's clock, as searches do.
        let body =
            json!({"now_ms": unix_now().div_ceil(1_000_000), "state": control.state().name(), "sources": sources});
        ([(CACHE_CONTROL, "no-store")], Json(body)).into_response()
    };
    // The lists of a search are too long for an address, so they are the body of a POST.
    let data = get(handler).post(handler).layer(DefaultBodyLimit::max(Search::BYTES_MAX));
    Router::new().route(SEARCH_PATH, data).route("/events/sources", get(sources))
}

/// Removes the topics of which the user may read nothing.
fn readable_source(mut source: Source, user: Option<&Identity>) -> Option<Source> {
    let is_readable = |topic: &str| {
        let allows =
            |filter| user.is_none_or(|user| user.may_subscribe(&filter) || !user.readable_parts(&filter).is_empty());
        TopicFilter::parse(topic).is_ok_and(allows)
    };
    source.topic.take_if(|topic| !is_readable(topic));
    source.summaries.retain(|summary| is_readable(&summary.topic));
    (source.topic.is_some() || !source.summaries.is_empty()).then_some(source)
}

impl Parameters {
    fn form(&self) -> Result<Form, SearchError> {
        let invalid = |message| SearchError::refused("bad_request", message);
        match (&self.page, self.chart, self.live) {
            (None, false, false) if self.links => Ok(Form::Links),
            (None, false, _) => Ok(Form::Plain),
            (None, true, false) => Ok(Form::Chart),
            (Some(page), false, false) => serde_json::from_str::<Boundary>(page)
                .map(Form::Page)
                .map_err(|error| invalid(format!("page: {error}"))),
            _ => Err(invalid("`page`, `chart` and `live` exclude each other".to_owned())),
        }
    }
}

fn respond(
    control: Control,
    user: Option<(Arc<Identity>, UsersVersion)>,
    parameters: &Parameters,
    lists: &[u8],
) -> Result<Response, SearchError> {
    let invalid = |error| SearchError::refused("bad_request", format!("search: {error}"));
    let mut search: Search = serde_json::from_str(&parameters.search).map_err(invalid)?;
    if !lists.is_empty() {
        search.lists = serde_json::from_slice(lists).map_err(invalid)?;
    }
    let filter = parse_filter(&search)?;
    let searches = control.searches().clone();
    let (mut outbox, results) = searches.outbox(append_line, None);
    let mut job = Job { search, topics: vec![filter.clone()], user: None, form: parameters.form()? };
    if let Some((user, UsersVersion(version))) = user {
        if !user.may_subscribe(&filter) {
            let message = format!("user `{}` may subscribe only to {}", user.name(), user.readable());
            job.topics = user.readable_parts(&filter);
            if job.topics.is_empty() {
                return Err(SearchError::refused("not_allowed", message));
            }
            append_json(&mut outbox.buffer, &json!({"restricted": message}));
        }
        job.user = (!user.is_unlimited()).then(|| user.name().to_owned());
        let access = control.access().cloned();
        outbox.stop_if(Box::new(move || match access.as_ref().is_some_and(|access| access.version() != version) {
            true => Err(SearchError::refused("reloaded", "the engine has reloaded its users; search again")),
            false => Ok(()),
        }));
    }
    match parameters.live {
        true => {
            check_live(&job)?;
            let topics = job.topics.clone();
            let follow = move |plan, outbox: &mut Outbox| {
                let Err(error) = tail(&control, &topics, plan, outbox);
                error
            };
            searches.start(job, Some(Box::new(follow)), outbox);
        }
        false => searches.start(job, None, outbox),
    }
    let head =
        [(CONTENT_TYPE, "application/x-ndjson"), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    // By default, nginx would hold back the events of a live view until its buffer is full.
    Ok((head, [("x-accel-buffering", "no")], Body::new(ResultBody(results))).into_response())
}

fn check_live(Job { search, topics, .. }: &Job) -> Result<(), SearchError> {
    let mut selection = Search::new(&search.filter);
    (selection.condition, selection.text) = (search.condition.clone(), search.text.clone());
    (selection.ignore_case, selection.both_directions) = (search.ignore_case, search.both_directions);
    (selection.words, selection.lists) = (search.words.clone(), search.lists.clone());
    if *search != selection {
        return Err(SearchError::refused(
            "bad_request",
            "a live view takes only `filter`, `where`, `words` and `text`",
        ));
    }
    if topics.len() > TAIL_FILTERS_MAX {
        let message = format!("the topic overlaps more than {TAIL_FILTERS_MAX} of your permissions; narrow it");
        return Err(SearchError::refused("bad_request", message));
    }
    Ok(())
}

/// Sends new events until the browser disconnects. Each progress item counts all matching events so far.
///
/// The events from before the start item's time are the page's history, which it finds with a search. If one of them
/// completes only now, that search may have missed it, so a `late_ms` line tells the page to search again.
///
/// Each filter has its own subscription, so that a flood on topics that the user may not read has no effect.
fn tail(
    control: &Control,
    topics: &[TopicFilter],
    mut plan: Plan,
    outbox: &mut Outbox,
) -> Result<Infallible, SearchError> {
    let failed = |error: SubscribeError| SearchError::refused("subscription_failed", error.to_string());
    let subscriptions = topics.iter().map(|filter| control.events(Subscription::to(filter.as_str())));
    let mut subscriptions: Vec<_> = subscriptions.collect::<Result<_, _>>().map_err(failed)?;
    // The page's times are whole milliseconds.
    let since_ns = unix_now().next_multiple_of(1_000_000);
    outbox.send(SearchItem::Start(SearchStart { since_ns: Some(since_ns), ..SearchStart::default() }))?;
    let mut progress = SearchProgress::default();
    loop {
        let mut newest = NewestEvents::default();
        let mut late_ns = u64::MAX;
        let mut dropped_count = 0;
        for (index, events) in subscriptions.iter_mut().enumerate() {
            let deadline = Instant::now() + TAIL_INTERVAL / topics.len() as u32;
            while let Some(left) = deadline.checked_duration_since(Instant::now()) {
                match events.next_within(left) {
                    Ok(Item::Event(event)) => {
                        let topic = event.topic.as_bytes();
                        let is_duplicate = topics[..index].iter().any(|earlier| earlier.matches(topic));
                        if is_duplicate || !plan.process(topic, &event.payload, event.received_ns) {
                            continue;
                        }
                        if event.position.is_some() && event.received_ns < since_ns {
                            late_ns = late_ns.min(event.received_ns);
                        } else {
                            progress.matched += 1;
                            newest.push(event);
                        }
                    }
                    Ok(Item::Dropped(count)) => dropped_count += count,
                    Ok(Item::Gap { from, to, .. }) => dropped_count += to - from,
                    Err(SubscribeError::Timeout) => {}
                    Err(error) => return Err(failed(error)),
                }
            }
        }
        newest.events.iter().for_each(|event| append_json(&mut outbox.buffer, &live_line(event)));
        if late_ns < since_ns {
            append_json(&mut outbox.buffer, &json!({"late_ms": late_ns / 1_000_000}));
        }
        let warnings = plan.take_warnings();
        if !warnings.is_empty() {
            append_json(&mut outbox.buffer, &json!({"warnings": warnings}));
        }
        if dropped_count > 0 {
            append_json(&mut outbox.buffer, &json!({"dropped": dropped_count}));
        }
        outbox.send(SearchItem::Progress(progress))?;
    }
}

/// The last events of an interval, oldest first.
#[derive(Default)]
struct NewestEvents {
    events: VecDeque<Delivered>,
    payload_bytes: usize,
}

impl NewestEvents {
    fn push(&mut self, event: Delivered) {
        self.payload_bytes += event.payload.len();
        while (self.events.len() >= TAIL_EVENTS_MAX || self.payload_bytes > TAIL_BYTES_MAX)
            && let Some(oldest) = self.events.pop_front()
        {
            self.payload_bytes -= oldest.payload.len();
        }
        self.events.push_back(event);
    }
}

fn live_line(event: &Delivered) -> EventLine<'_> {
    let position = event.position.map(|position| (position.epoch, position.offset));
    EventLine::new(&event.topic, &event.payload, event.received_ns, position)
}

fn append_line(out: &mut Vec<u8>, item: Result<SearchItem, SearchError>) {
    match item.map_err(code_and_message) {
        Ok(SearchItem::Event(event)) => append_json(out, &EventLine::from(&event)),
        Ok(item) => append_json(out, &item),
        Err((code, message)) => append_json(out, &json!({"error": {"code": code, "message": message}})),
    }
}

fn append_json(out: &mut Vec<u8>, line: &impl Serialize) {
    // Serializing these types to a `Vec` cannot fail.
    let _ = serde_json::to_writer(&mut *out, line);
    out.push(b'\n');
}

/// A response body. When the browser disconnects, it is dropped, which stops the search.
struct ResultBody(Results);

impl hyper::body::Body for ResultBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let frame = |bytes: Vec<u8>| Ok(Frame::data(bytes.into()));
        self.0.poll_recv(context).map(|chunk| chunk.map(|mut chunk| frame(std::mem::take(&mut chunk.bytes))))
    }
}
