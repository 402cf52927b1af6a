//! Exports traces to a collector using OTLP over HTTP.
//!
//! - **Thread**: a dedicated thread, kept off the data threads' CPUs.
//! - **Input**: one ring per worker.
//! - **Output**: at most one request per second.
//! - **Overload**: if the collector does not respond, the rings fill up and workers drop new traces. Rejected traces
//!   are not resent. After a `Retry-After` header, traces stay in the rings until the delay has passed.

use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_config::Tracing;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::confine;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_metrics::{Counter, CounterBlock, Counters};
use eventstream_net::tls::{Terms, https};
use eventstream_text::http::{retry_after, without_credentials};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message as _;

use super::{Trace, spans};

const LOG_TARGET: &str = "eventstream::trace::exporter";

/// Interval between export requests.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a request to the collector.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Handle to the exporter thread. Dropping the handle detaches the thread.
pub struct Exporter {
    /// Dropping this sender signals shutdown to the thread.
    _shutdown: mpsc::Sender<()>,
    thread: JoinHandle<()>,
    counters: Arc<CounterBlock>,
}

impl Exporter {
    pub fn start(
        settings: &Tracing,
        rings: Vec<spsc::Consumer<Trace>>,
        (clock, run_id, cpus): (Clock, String, Vec<u32>),
    ) -> Result<Option<Self>, String> {
        let Some(endpoint) = &settings.endpoint else { return Ok(None) };
        let url = format!("{}/v1/traces", endpoint.trim_end_matches('/'));
        let counters = Counters::default();
        let block = counters.block();
        let (shutdown, shutdown_signal) = mpsc::channel();
        let run = move || {
            if let Err(error) = confine(&cpus) {
                tracing::warn!(target: LOG_TARGET, %error, "cannot keep the trace exporter thread off the data threads' CPUs; latency may increase");
            }
            threads::begin(ThreadWork::Files);
            let agent = agent(url.starts_with("https:"));
            ExportLoop { url, agent, rings, clock, run_id, counters, is_failing: false, not_before: Instant::now() }
                .run(&shutdown_signal);
        };
        let thread = std::thread::Builder::new().name("trace".into()).spawn(run);
        let thread = thread.map_err(|error| format!("cannot start the trace exporter thread: {error}"))?;
        Ok(Some(Self { _shutdown: shutdown, thread, counters: block }))
    }

    pub fn counters(&self) -> Arc<CounterBlock> {
        self.counters.clone()
    }

    /// Flushes the remaining traces, waiting at most `timeout` for the collector. Call this after the workers have
    /// stopped.
    pub fn end(self, timeout: Duration) {
        let Self { _shutdown, thread, .. } = self;
        drop(_shutdown);
        let deadline = Instant::now() + timeout;
        while !thread.is_finished() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Builds the HTTP client. The system's CA certificates are loaded only for HTTPS, because there are many of them.
fn agent(needs_tls: bool) -> ureq::Agent {
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(REQUEST_TIMEOUT))
        .max_redirects(0)
        .http_status_as_error(false);
    // Bypass any proxy, because the collector is usually on the same host or network.
    let mut config = config.proxy(None);
    if needs_tls {
        config = config.tls_config(https::system());
    }
    config.build().into()
}

struct ExportLoop {
    url: String,
    agent: ureq::Agent,
    rings: Vec<spsc::Consumer<Trace>>,
    clock: Clock,
    run_id: String,
    counters: Counters,
    /// Whether the last request failed. Used to log only the first failure in a series.
    is_failing: bool,
    /// Earliest time of the next request, from the collector's `Retry-After`.
    not_before: Instant,
}

impl ExportLoop {
    fn run(mut self, shutdown_signal: &mpsc::Receiver<()>) {
        while shutdown_signal.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if Instant::now() >= self.not_before {
                self.send();
            }
        }
        self.send();
    }

    fn send(&mut self) {
        let mut traces = Vec::new();
        for ring in &mut self.rings {
            let count = ring.available(usize::MAX);
            ring.take_each(count, |trace| traces.push(trace));
            ring.release();
        }
        if traces.is_empty() {
            return;
        }
        let to_unix = self.clock.to_unix().unwrap_or_else(|| self.clock.to_unix_at_first());
        let request = spans::request(&self.run_id, &traces, to_unix);
        let scopes = request.resource_spans.iter().flat_map(|resource| &resource.scope_spans);
        let span_count: u64 = scopes.map(|scope| scope.spans.len() as u64).sum();
        let (rejected_spans, error) = match self.post(&request.encode_to_vec()) {
            // The status is 200 even if spans were rejected: https://opentelemetry.io/docs/specs/otlp/#partial-success-1
            Ok(response) => {
                let partial = response.partial_success.unwrap_or_default();
                (u64::try_from(partial.rejected_spans).unwrap_or(0).min(span_count), partial.error_message)
            }
            Err(error) => (span_count, error),
        };
        let url = without_credentials(&self.url);
        if rejected_spans > 0 && !self.is_failing {
            tracing::warn!(target: LOG_TARGET, %url, %error, rejected_spans, "the collector is not accepting traces; traces are lost until it recovers");
        } else if rejected_spans == 0 && self.is_failing {
            tracing::info!(target: LOG_TARGET, %url, "the collector is accepting traces again");
        }
        self.is_failing = rejected_spans > 0;
        // The collector does not report which spans it rejected, so count the same fraction of traces as lost.
        let lost = (rejected_spans * traces.len() as u64).div_ceil(span_count);
        self.counters.add(Counter::TRACES_LOST, lost);
        self.counters.add(Counter::TRACES_SENT, traces.len() as u64 - lost);
        self.counters.flush();
    }

    fn post(&mut self, body: &[u8]) -> Result<ExportTraceServiceResponse, String> {
        if Instant::now() < self.not_before {
            return Err("the engine is shutting down before the collector's Retry-After delay has elapsed".to_owned());
        }
        let request = self.agent.post(&self.url).content_type("application/x-protobuf");
        let terms = Terms::client("the engine", "the collector", "the system's CAs", "the certificate of a proxy");
        let explain = |error| https::explain(&error, &terms, self.url.starts_with("https"));
        let mut response = request.send(body).map_err(explain)?;
        // Read to the end, so that the connection can be reused.
        let body = response.body_mut().read_to_vec();
        if !response.status().is_success() {
            // https://opentelemetry.io/docs/specs/otlp/#otlphttp-throttling
            let delay = response.headers().get("retry-after").and_then(|value| retry_after(value.to_str().ok()?));
            self.not_before = Instant::now() + delay.unwrap_or_default();
            return Err(format!("status {}", response.status().as_u16()));
        }
        // Some collectors respond with JSON or text. Treat that as no rejected spans.
        Ok(ExportTraceServiceResponse::decode(&*body.map_err(|error| error.to_string())?).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shutdown_does_not_wait_for_a_request_that_hangs() {
        let (response, awaited) = mpsc::channel::<()>();
        let thread = std::thread::spawn(move || _ = awaited.recv_timeout(Duration::from_secs(60)));
        let exporter = Exporter { _shutdown: mpsc::channel().0, thread, counters: Counters::default().block() };
        exporter.end(Duration::from_millis(10));
        assert!(response.send(()).is_ok(), "the thread has already exited");
    }
}
