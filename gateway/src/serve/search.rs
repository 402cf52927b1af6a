//! Searches of the event log: `GET /v1/search?filter=...`, or a POST with the search as JSON.
//!
//! By default, the response has one JSON object per line. Its status is sent before the search runs, so the last line,
//! `end` or `error`, shows whether the result is complete.

mod document;

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use eventstream_client::{Search, SearchItem};
use eventstream_json::EventLine;
use futures_util::stream;
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;

use super::Gateway;
use super::body::Limit;
use super::caller::Caller;
use super::engine::searches::RunningSearch;
use super::events::NO_BUFFERING;
use super::parameters::{Parameters, check_text};
use super::problem::{self, Problem};

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Format {
    #[default]
    Lines,
    Json,
    Csv,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FormatParameter {
    #[serde(default)]
    format: Format,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SearchParameters {
    filter: String,
    since: Option<String>,
    until: Option<String>,
    #[serde(rename = "where")]
    condition: Option<String>,
    words: Option<String>,
    text: Option<String>,
    #[serde(default)]
    ignore_case: bool,
    last: Option<u64>,
    limit: Option<u64>,
    #[serde(default)]
    count: bool,
    every: Option<String>,
    spread: Option<String>,
    both_directions: Option<bool>,
    by: Option<String>,
    sum: Option<String>,
    min: Option<String>,
    max: Option<String>,
    distinct: Option<String>,
    top: Option<u64>,
    sort: Option<String>,
    #[serde(default)]
    format: Format,
}

impl SearchParameters {
    fn into_search(self) -> Result<Search, Problem> {
        check_text("filter", &self.filter)?;
        check_text("words", self.words.as_deref().unwrap_or_default())?;
        check_text("text", self.text.as_deref().unwrap_or_default())?;
        let list =
            |fields: Option<String>| fields.iter().flat_map(|fields| fields.split(',')).map(String::from).collect();
        let mut search = Search::new(self.filter);
        (search.since, search.until, search.every) = (self.since, self.until, self.every);
        (search.condition, search.text, search.spread) = (self.condition, self.text, self.spread);
        (search.ignore_case, search.both_directions) = (self.ignore_case, self.both_directions);
        (search.last, search.limit, search.top, search.count) = (self.last, self.limit, self.top, self.count);
        [search.by, search.sum, search.min, search.max, search.distinct] =
            [self.by, self.sum, self.min, self.max, self.distinct].map(list);
        search.words.extend(self.words.iter().flat_map(|words| terms(words)).map(String::from));
        search.sort = self.sort;
        Ok(search)
    }
}

/// Splits words at spaces, except within double quotes.
fn terms(words: &str) -> impl Iterator<Item = &str> {
    let parts = words.split('"').zip([false, true].into_iter().cycle());
    parts
        .flat_map(|(part, is_quoted)| part.split(move |letter| letter == ' ' && !is_quoted))
        .filter(|term| !term.is_empty())
}

struct Lines {
    search: RunningSearch,
    first: Option<SearchItem>,
    is_finished: bool,
    gateway: Arc<Gateway>,
    _slot: OwnedSemaphorePermit,
}

pub async fn by_parameters(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    Parameters(parameters): Parameters<SearchParameters>,
) -> Result<Response, Problem> {
    let (format, search) = (parameters.format, parameters.into_search()?);
    gateway.engine.authenticate(&caller).await?;
    respond(gateway, &caller, &search, format).await
}

pub async fn by_body(
    State(gateway): State<Arc<Gateway>>,
    caller: Caller,
    Parameters(FormatParameter { format }): Parameters<FormatParameter>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    let body =
        gateway.read_body(&caller, &headers, body, Limit("limits.body_bytes", gateway.limits.body_bytes)).await?;
    let search = serde_json::from_slice(&body.bytes)
        .map_err(|error| Problem::invalid(format!("the body is not a search: {error}")))?;
    respond(gateway, &caller, &search, format).await
}

async fn respond(
    gateway: Arc<Gateway>,
    caller: &Caller,
    request: &Search,
    format: Format,
) -> Result<Response, Problem> {
    let slot = gateway.subscription_slot()?;
    let (search, first) = gateway.engine.search(caller, request).await?;
    let lines = Lines { search, first: Some(first), is_finished: false, gateway, _slot: slot };
    if format != Format::Lines {
        return document::respond(lines, caller, request, format).await;
    }
    let body = stream::unfold(lines, |mut lines| async move {
        let bytes = lines.next().await?;
        Some((Ok::<_, Infallible>(bytes), lines))
    });
    let head = [(CONTENT_TYPE, "application/x-ndjson"), (CACHE_CONTROL, "no-store"), (NO_BUFFERING, "no")];
    Ok((head, Body::from_stream(body)).into_response())
}

impl Lines {
    async fn item(&mut self) -> Result<SearchItem, Problem> {
        match self.first.take() {
            Some(first) => Ok(first),
            None => tokio::select! {
                item = self.search.next() => item,
                () = self.gateway.stopped() => Err(Problem::busy("the gateway is shutting down")),
            },
        }
    }

    /// Waits for an item, and returns its line together with those of all items that arrived with it.
    async fn next(&mut self) -> Option<Bytes> {
        if self.is_finished {
            return None;
        }
        let mut next = Some(self.item().await);
        let mut lines = Vec::new();
        while let Some(item) = next {
            // Serializing these types to a `Vec` cannot fail.
            let _ = match &item {
                Ok(SearchItem::Event(event)) => serde_json::to_writer(&mut lines, &EventLine::from(event)),
                Ok(item) => serde_json::to_writer(&mut lines, item),
                Err(error) => serde_json::to_writer(&mut lines, &problem::Body { error }),
            };
            lines.push(b'\n');
            self.is_finished = matches!(item, Ok(SearchItem::End(_)) | Err(_));
            next = if self.is_finished { None } else { self.search.ready().transpose() };
        }
        Some(lines.into())
    }
}
