//! The admin port's web page: static files embedded in the binary, and the overview that they display.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::extract::State as Extract;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::IntoResponse;
use axum::routing::{MethodRouter, get};
use axum::{Json, Router};
use eventstream_control::engine::Control;
use eventstream_control::health::overview::{Overview, Watcher};
use eventstream_metrics::Finding;
use serde::Serialize;

use super::viewer::{Redactor, Viewer};

/// Minimum interval over which rates are computed, regardless of how many browsers are polling.
const STEP: Duration = Duration::from_millis(900);
/// Maximum age of a sample that is used to compute current rates. If the previous sample is older, two new samples are
/// taken `FIRST_STEP` apart.
const STALE_AFTER: Duration = Duration::from_secs(5);
const FIRST_STEP: Duration = Duration::from_millis(250);

/// Content security policy. The browser may load only this page's own files.
const POLICY: &str = "default-src 'self'; img-src 'self' data:; frame-ancestors 'none'; base-uri 'none'";

/// The paths of the views in `page/main.js`. They all serve the same document.
const VIEWS: &[&str] = &["/", "/explore", "/links", "/events", "/senders", "/engine"];

macro_rules! files {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("page/", $name)))),*] };
}

/// The name and the text of each file that is served under `/app`.
const FILES: &[(&str, &str)] = files![
    "address.js",
    "alerts.js",
    "api.js",
    "chart.js",
    "combobox.js",
    "connection.js",
    "dom.js",
    "doubts.js",
    "download.js",
    "event-table.js",
    "event.js",
    "evidence.js",
    "explore.js",
    "filter.js",
    "findings.js",
    "format.js",
    "groups.js",
    "highlight.js",
    "hints.js",
    "histogram.js",
    "link-data.js",
    "links.js",
    "lists.js",
    "live.js",
    "logs.js",
    "losses.js",
    "main.js",
    "names.js",
    "overview.css",
    "overview.js",
    "page.css",
    "paging.js",
    "pipeline.js",
    "position.js",
    "probes.js",
    "query-form.js",
    "query.js",
    "rates.js",
    "search-box.js",
    "search-syntax.js",
    "search-tree.js",
    "search-view.js",
    "search.css",
    "search.js",
    "senders.js",
    "series.js",
    "sources.js",
    "suggestions.js",
    "summaries.js",
    "table.js",
    "time.js",
    "traffic.js",
    "uplot/uPlot.iife.min.js",
    "uplot/uPlot.min.css",
];

/// Caches the overview, so that all browsers share one sample per second. Each response redacts its own copy.
struct OverviewCache {
    control: Control,
    seen: Mutex<(Watcher, Option<(Instant, Overview)>)>,
}

impl OverviewCache {
    /// Returns the current overview. May block on the engine, or sleep between two samples.
    fn overview(&self) -> Overview {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let (watcher, last) = &mut *seen;
        let age = last.as_ref().map(|(at, _)| at.elapsed());
        if let Some((_, overview)) = last
            && age.is_some_and(|age| age < STEP)
        {
            return overview.clone();
        }
        let mut look = || {
            let names = self.control.names().and_then(|names| names.list().ok());
            watcher.look(&self.control.report(), names.unwrap_or_default())
        };
        if age.is_none_or(|age| age > STALE_AFTER) {
            look();
            std::thread::sleep(FIRST_STEP);
        }
        let overview = look();
        *last = Some((Instant::now(), overview.clone()));
        overview
    }
}

pub(super) fn routes(control: Control) -> Router {
    let cache = Arc::new(OverviewCache { control, seen: Mutex::default() });
    let views = VIEWS.iter().map(|path| ((*path).to_owned(), file("index.html", include_str!("page/index.html"))));
    let files = FILES.iter().map(|(name, text)| (format!("/app/{name}"), file(name, text)));
    let router = views.chain(files).fold(Router::new(), |router, (path, file)| router.route(&path, file));
    router.route("/overview", get(overview)).with_state(cache)
}

fn file(name: &str, text: &'static str) -> MethodRouter<Arc<OverviewCache>> {
    let kind = match name.rsplit_once('.') {
        Some((_, "js")) => "text/javascript; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        _ => "text/html; charset=utf-8",
    };
    // Disable caching, because other engine versions serve different files under the same names.
    let headers = [(CONTENT_TYPE, kind), (CONTENT_SECURITY_POLICY, POLICY), (CACHE_CONTROL, "no-cache")];
    get(move || async move { (headers, text) })
}

#[derive(Serialize)]
struct OverviewBody {
    #[serde(flatten)]
    overview: Overview,
    /// The findings about lost data of the last minutes, each with the seconds since it was last active.
    recent_losses: Vec<(u64, Finding)>,
}

async fn overview(
    Extract(cache): Extract<Arc<OverviewCache>>,
    viewer: Viewer,
) -> Result<impl IntoResponse, StatusCode> {
    let read = move || {
        let mut overview = cache.overview();
        let redactor = Redactor::new(&viewer, &cache.control);
        redactor.redact_overview(&mut overview);
        let redacted = |(age, finding): (Duration, Finding)| {
            let mut findings = vec![finding];
            redactor.redact_findings(&mut findings);
            Some((age.as_secs(), findings.pop()?))
        };
        OverviewBody {
            overview,
            recent_losses: cache.control.recent_losses().into_iter().filter_map(redacted).collect(),
        }
    };
    Ok(([(CACHE_CONTROL, "no-store")], Json(super::http::run_blocking(read).await?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_needs_only_its_own_files() {
        for (name, text) in FILES.iter().filter(|(name, _)| !name.starts_with("uplot/")) {
            for import in text.lines().filter_map(|line| line.split_once(" from './")?.1.strip_suffix("';")) {
                assert!(FILES.iter().any(|(name, _)| *name == import), "{name} imports {import}, which is not served");
            }
            assert!(!text.replace("http://www.w3.org/2000/svg", "").contains("://"), "{name} has an external URL");
            assert!(!text.contains("innerHTML"), "{name} could turn a sender's text into markup");
        }
    }
}
