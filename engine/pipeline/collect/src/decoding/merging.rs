//! The `summaries` thread. It closes windows, merges the agents' tables, and saves and expires flow templates.
//!
//! - **Thread**: its own, on the control plane's CPUs. **In**: the agents' tables. **Out**: rows, to the outbox.
//! - **Overload**: a stall of this thread or of an agent [extends](super::timing) the window. Totals stay exact.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_core::runtime::waker::Waker;
use eventstream_decode::{Aggregation, Merger, Partial};
use eventstream_record::{Report, Window};

use super::alerts::{AlertStore, Alerting};
use super::exchange::Exchange;
use super::kept_rows::KeptRows;
use super::published::Published;
use super::timing::{Action, WindowTimer};
use super::{DecodingHub, InputDecoder, TemplateFile, lock, unix_now_ns};

const LOG_TARGET: &str = "eventstream::engine::decoding";

/// Time in which the agents are expected to release a retired decoder.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum time between two rounds, which bounds the effect of a step of the wall clock.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// Time in which the agents drain at a shutdown, or catch up after a restart.
const CHANGEOVER_NS: i64 = 2_000_000_000;
/// Time after a late row in which the latest window probably lacks flows too. It covers an exporter's next report.
const LATENESS_NS: i64 = 120_000_000_000;

/// Number of statsd rows that are queued together. They fill a few slots.
const PIECE_ROWS: usize = 1024;

/// A handle to the `summaries` thread. Dropping it stops the thread without waiting for the agents.
pub struct SummaryThread {
    hub: Arc<DecodingHub>,
    thread: JoinHandle<()>,
    is_stopped: Arc<AtomicBool>,
}

impl Drop for SummaryThread {
    /// Waits briefly for the thread, because it keeps the data directory locked.
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.hub.wake_thread();
        let deadline = Instant::now() + 2 * RESPONSE_TIMEOUT;
        while !self.thread.is_finished() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl SummaryThread {
    /// Starts the thread. `agents` wake the ingest agents.
    pub fn start(
        hub: Arc<DecodingHub>,
        agents: Vec<Waker>,
        clock: Clock,
        templates: Option<TemplateFile>,
        alert_store: Option<AlertStore>,
    ) -> Result<Self, String> {
        hub.unix_offset_ns.store(clock.to_unix_at_first(), Ordering::Relaxed);
        let work = if templates.is_some() { ThreadWork::Files } else { ThreadWork::Data };
        let alerting = Alerting::new(hub.clone(), alert_store);
        let published = Published::default();
        let mut merging =
            Merging { hub: hub.clone(), agents, clock, templates, alerting, published, decoders: Vec::new() };
        let is_stopped = Arc::new(AtomicBool::new(false));
        let stop_flag = is_stopped.clone();
        let run = move || {
            threads::begin(work);
            merging.run(&stop_flag);
        };
        let thread = std::thread::Builder::new().name("summaries".into()).spawn(run);
        let thread = thread.map_err(|error| format!("cannot start the summaries thread: {error}"))?;
        hub.thread.get_or_init(|| thread.thread().clone());
        Ok(Self { hub, thread, is_stopped })
    }

    /// Starts closing all windows as partial. Call this once the ingest agents have drained.
    pub fn close(&self) {
        self.hub.is_closing.store(true, Ordering::Relaxed);
        self.hub.wake_thread();
    }

    /// Returns whether any window is still open, or any row is still queued.
    pub fn holds_rows(&self) -> bool {
        let has_windows = |input: &Arc<InputDecoder>| !input.plan.aggregations().is_empty();
        lock(&self.hub.open_decoders).iter().any(has_windows) || self.hub.outbox.has_batches()
    }

    /// Returns the number of oversized messages that wait for the dead letter queue.
    pub fn oversized_count(&self) -> usize {
        self.hub.outbox.oversized_count()
    }

    /// Returns whether all rows have been published after [`close`](Self::close), and the inputs' state has been saved.
    pub fn is_flushed(&self) -> bool {
        self.hub.outbox.wake();
        self.thread.is_finished() && self.hub.outbox.is_empty()
    }
}

struct Merging {
    hub: Arc<DecodingHub>,
    agents: Vec<Waker>,
    clock: Clock,
    /// `None` without a data directory.
    templates: Option<TemplateFile>,
    alerting: Alerting,
    published: Published,
    decoders: Vec<OpenWindows>,
}

/// The open windows of one decoder, and the agents that contribute to them.
struct OpenWindows {
    input: Arc<InputDecoder>,
    exchanges: Vec<Arc<Exchange>>,
    /// One entry for each aggregation of the plan.
    windows: Vec<(WindowTimer, Merger)>,
    /// For each aggregation, the time until which more late flows are expected.
    late_until_ns: Vec<i64>,
    /// The time of the first message.
    opened_ns: i64,
}

impl Merging {
    fn run(&mut self, is_stopped: &AtomicBool) {
        let mut next_expiry = Instant::now() + EXPIRY_INTERVAL;
        while !is_stopped.load(Ordering::Relaxed) {
            let is_closing = self.hub.is_closing.load(Ordering::Relaxed);
            self.clock
                .to_unix()
                .into_iter()
                .for_each(|offset| self.hub.unix_offset_ns.store(offset, Ordering::Relaxed));
            self.add_exchanges();
            self.close_due_windows();
            self.log_warnings();
            self.close_retired_decoders();
            if is_closing && self.decoders.is_empty() {
                self.alerting.close();
                let is_saved = self.templates.as_mut().is_some_and(TemplateFile::close);
                if !is_saved && !self.hub.is_handing_over() {
                    self.hub.drop_held_data();
                }
                return;
            }
            if Instant::now() >= next_expiry {
                next_expiry = Instant::now() + EXPIRY_INTERVAL;
                self.expire();
            }
            self.templates.iter_mut().for_each(TemplateFile::save_if_due);
            if !is_closing {
                self.alerting.tick(|input| self.decoders.iter().any(|open| Arc::ptr_eq(&open.input, input)));
            }
            self.wait();
        }
    }

    fn add_exchanges(&mut self) {
        let added = std::mem::take(&mut *lock(&self.hub.new_exchanges));
        for (input, exchange) in added {
            match self.decoders.iter_mut().find(|open| Arc::ptr_eq(&open.input, &input)) {
                Some(open) => open.exchanges.push(exchange),
                None => self.decoders.push(OpenWindows::new(&self.hub, input, exchange)),
            }
        }
    }

    fn close_due_windows(&mut self) {
        self.decoders.iter_mut().for_each(OpenWindows::absorb_closed_exchanges);
        let now_ns = unix_now_ns();
        let mut due = Vec::new();
        let retired = self.decoders.iter().filter(|open| open.input.is_retired(&self.hub));
        let retired: Vec<_> = retired.map(|open| open.input.clone()).collect();
        for (decoder, OpenWindows { input, exchanges, windows, .. }) in self.decoders.iter_mut().enumerate() {
            let is_predecessor =
                |old: &Arc<InputDecoder>| Arc::ptr_eq(&old.state, &input.state) && old.created_ns < input.created_ns;
            // Relative updates need the gauges that the input's previous decoder is about to hand over.
            if retired.iter().any(is_predecessor)
                && u128::from(now_ns.abs_diff(input.created_ns)) < RESPONSE_TIMEOUT.as_nanos()
            {
                continue;
            }
            for (index, (timer, merger)) in windows.iter_mut().enumerate() {
                let is_pending = timer.awaits_tables() && exchanges.iter().any(|agent| agent.is_pending(index));
                let lag_ns = exchanges.iter().map(|agent| agent.stalls.lag_ns(self.clock.now())).max().unwrap_or(0);
                match timer.poll(now_ns, lag_ns, is_pending) {
                    Action::Wait => {}
                    Action::RequestTables => {
                        let allocate = || input.plan.aggregations()[index].partial();
                        for agent in exchanges.iter() {
                            agent.request(index, now_ns.min(timer.window.end_ns), allocate, |table| {
                                absorb(merger, table)
                            });
                        }
                    }
                    Action::Publish(ended) => due.push((decoder, index, ended)),
                }
            }
        }
        for (decoder, index, ended) in due {
            let open = &mut self.decoders[decoder];
            open.absorb_closed_exchanges();
            let merger = &mut open.windows[index].1;
            open.exchanges.iter().for_each(|agent| agent.collect(index, |table| absorb(merger, table)));
            // Flows that wait for a sampling rate are missing from their windows, which must not look like silence.
            let is_partial = ended.is_partial
                || open.input.has_missed(&self.hub, ended.start_ns..i64::MAX)
                || open.input.state.exporters.waiting_since_ns().is_some();
            self.publish(decoder, index, Window { is_partial, ..ended }, false);
        }
    }

    /// Publishes the partial windows of the decoders that no agent uses any more.
    fn close_retired_decoders(&mut self) {
        while let Some(decoder) = self.decoders.iter().position(|open| open.exchanges.is_empty()) {
            for index in 0..self.decoders[decoder].windows.len() {
                let window = self.decoders[decoder].windows[index].0.window;
                let end_ns = unix_now_ns().max(window.start_ns);
                self.publish(decoder, index, Window { end_ns, is_partial: true, ..window }, true);
            }
            let OpenWindows { input, mut windows, .. } = self.decoders.remove(decoder);
            lock(&self.hub.open_decoders).retain(|open| !Arc::ptr_eq(open, &input));
            if input.plan.aggregations().last().is_some_and(|last| last.is_statsd()) {
                *lock(&input.state.gauges) = windows.pop().map(|(_, merger)| merger.into_gauges()).unwrap_or_default();
            }
        }
    }

    fn publish(&mut self, decoder: usize, index: usize, window: Window, is_last: bool) {
        let OpenWindows { input, windows, late_until_ns, opened_ns, .. } = &mut self.decoders[decoder];
        let (aggregation, merger) = (&input.plan.aggregations()[index], &mut windows[index].1);
        // The windows that `spread` has held open all close at once, and their number is bounded.
        let has_capacity = || {
            is_last && aggregation.has_spread() || self.hub.outbox.has_capacity_for_rows(&(input.state.clone(), index))
        };
        let mut rows = 0;
        let reports = if aggregation.is_statsd() {
            rows = self.hub.publish_flush(input, index, merger, (window, is_last));
            None
        } else {
            Some(merger.finish(window, is_last))
        };
        for mut report in reports.into_iter().flatten() {
            self.alerting.observe(input, index, &mut report);
            if !report.rows.is_empty() {
                self.hub.rows_end_ns.fetch_max(report.window.end_ns, Ordering::Relaxed);
                let had_rows = self.published.insert(aggregation.topic.to_string(), report.window);
                if had_rows || report.window.start_ns < self.hub.earlier_rows_end_ns() {
                    add_field(&mut report, aggregation, "continues", "true");
                }
            }
            let is_incomplete = report.is_incomplete();
            if report.is_late {
                late_until_ns[index] = window.end_ns + LATENESS_NS;
                if !is_incomplete {
                    add_field(&mut report, aggregation, "lossless", "true");
                }
                rows += self.hub.outbox.push_rows(input, index, &report.rows, has_capacity());
                continue;
            }
            let whole = Window::at(report.window.end_ns - 1, aggregation.every);
            let is_successor = input.has_predecessor
                || self.hub.queued_since_ns.get().is_some()
                || whole.start_ns < self.hub.earlier_rows_end_ns();
            if is_successor && whole.start_ns <= report.window.start_ns && whole.start_ns < input.created_ns {
                add_field(&mut report, aggregation, "whole_start", &quoted(whole.start_ns));
            }
            if is_last {
                add_field(&mut report, aggregation, "whole_end", &quoted(whole.end_ns));
            }
            let is_cut = is_last
                || self.hub.is_closing.load(Ordering::Relaxed)
                || report.window.start_ns < *opened_ns + CHANGEOVER_NS;
            if report.window.is_partial
                && is_cut
                && !is_incomplete
                && input.has_all_since(&self.hub, whole.start_ns.min(report.window.start_ns))
            {
                add_field(&mut report, aggregation, "lossless", "true");
            }
            rows += self.hub.outbox.push_rows(input, index, &report.rows, has_capacity());
            report.window.is_partial |= is_incomplete || window.end_ns < late_until_ns[index];
            self.hub.set_last_report(input, index, &report);
        }
        if let Some((count, sender)) = merger.take_forgotten() {
            input.state.set_largest_sender("gauges", sender);
            input.state.forgotten_gauges.fetch_add(count, Ordering::Relaxed);
        }
        if rows > 0 {
            tracing::warn!(
                target: LOG_TARGET, input = %input.plan.spec().name, topic = %aggregation.topic, rows,
                "dropped rows, because they exceed limits.frame_bytes or the pipeline has not accepted earlier rows"
            );
        }
    }

    fn log_warnings(&self) {
        for plan in self.decoders.iter().map(|open| &open.input.plan) {
            for warning in plan.take_warnings() {
                tracing::warn!(target: LOG_TARGET, input = %plan.spec().name, "{warning}");
            }
        }
    }

    fn expire(&self) {
        self.hub.expire_series();
        let inputs = lock(&self.hub.inputs).clone();
        for state in inputs {
            state.counts.add(&state.exporters.expire(unix_now_ns()));
            state.undecodable_count.store(0, Ordering::Relaxed);
        }
    }

    /// Sleeps until the next window ends. While an agent has work to do for this thread, wakes it and polls instead.
    fn wait(&self) {
        let needs_agent =
            |input: &InputDecoder| input.is_retired(&self.hub) || input.state.exporters.has_overdue(unix_now_ns());
        let timers = || self.decoders.iter().flat_map(|open| &open.windows).map(|(timer, _)| timer);
        if !self.hub.outbox.is_empty()
            || timers().any(WindowTimer::awaits_tables)
            || self.decoders.iter().any(|open| needs_agent(&open.input))
        {
            self.agents.iter().for_each(Waker::wake);
            return std::thread::park_timeout(POLL_INTERVAL);
        }
        let end_ns = timers().map(|timer| timer.window.end_ns).min();
        let left = end_ns.map(|end_ns| Duration::from_nanos((end_ns - unix_now_ns()).max(0) as u64));
        std::thread::park_timeout(left.unwrap_or(IDLE_INTERVAL).min(IDLE_INTERVAL));
    }
}

impl DecodingHub {
    /// Publishes a statsd flush in pieces. Returns the number of rows that were dropped.
    fn publish_flush(
        &self,
        input: &InputDecoder,
        index: usize,
        merger: &mut Merger,
        (window, is_last): (Window, bool),
    ) -> u64 {
        merger.inherit(std::mem::take(&mut *lock(&input.state.gauges)));
        let has_capacity = self.outbox.has_capacity_for_rows(&(input.state.clone(), index));
        let mut piece = Vec::with_capacity(PIECE_ROWS);
        let mut kept = KeptRows::of_flush();
        let mut dropped_count = 0;
        self.flush_series(input, merger, (window, is_last), &mut |row| {
            self.rows_end_ns.fetch_max(window.end_ns, Ordering::Relaxed);
            kept.push(&row);
            piece.push(row);
            if piece.len() == PIECE_ROWS {
                dropped_count += self.outbox.push_rows(input, index, &std::mem::take(&mut piece), has_capacity);
            }
        });
        dropped_count += self.outbox.push_rows(input, index, &piece, has_capacity);
        self.set_last_window(input, index, window, kept, |_| {});
        dropped_count
    }
}

impl OpenWindows {
    fn new(hub: &DecodingHub, input: Arc<InputDecoder>, exchange: Arc<Exchange>) -> Self {
        let now_ns = exchange.created_ns;
        let queued_since_ns = hub.queued_since_ns(&input, now_ns);
        let windows = input.plan.aggregations().iter().map(|aggregation| {
            let timer = match queued_since_ns {
                Some(since_ns) => WindowTimer::after_restart(now_ns, since_ns, aggregation.every),
                None => WindowTimer::new(now_ns, input.created_ns, aggregation.every),
            };
            (timer, aggregation.merger())
        });
        let late_until_ns = vec![0; windows.len()];
        Self { windows: windows.collect(), late_until_ns, exchanges: vec![exchange], input, opened_ns: now_ns }
    }

    fn absorb_closed_exchanges(&mut self) {
        self.exchanges.retain(|exchange| {
            let Some(tables) = exchange.take_if_closed() else { return true };
            tables.into_iter().for_each(|(index, mut table)| absorb(&mut self.windows[index].1, &mut table));
            false
        });
    }
}

impl InputDecoder {
    /// Returns whether a pause or an overload has kept records out of the summaries. A pause that is still going on
    /// counts only if it began before the end of `times_ns`.
    fn has_missed(&self, hub: &DecodingHub, times_ns: Range<i64>) -> bool {
        let [missed_ns, resumed_ns, paused_ns] =
            [&self.state.missed_ns, &hub.resumed_ns, &hub.paused_ns].map(|time| time.load(Ordering::Relaxed));
        missed_ns.max(resumed_ns) >= times_ns.start || paused_ns < times_ns.end
    }

    /// Returns whether this decoder or its predecessor has summarized all records since `start_ns`.
    fn has_all_since(&self, hub: &DecodingHub, start_ns: i64) -> bool {
        let is_from_startup = hub.started_ns.get().is_none_or(|started_ns| self.created_ns <= *started_ns);
        let continues = self.has_predecessor || is_from_startup && hub.continues_run.load(Ordering::Relaxed);
        (continues || self.created_ns <= start_ns) && !self.has_missed(hub, start_ns..unix_now_ns() - CHANGEOVER_NS)
    }
}

fn quoted(time_ns: i64) -> String {
    format!("\"{}\"", eventstream_search::time::shown(time_ns as u64))
}

/// Adds a field to a summary's rows that cover a part of their window, unless they have such a field.
fn add_field(report: &mut Report, aggregation: &Aggregation, field: &str, json: &str) {
    let member = format!(r#","{field}":{json}}}"#);
    if aggregation.columns.iter().all(|column| column.name != field) {
        for row in &mut report.rows {
            row.payload.pop();
            row.payload.extend_from_slice(member.as_bytes());
        }
    }
}

fn absorb(merger: &mut Merger, table: &mut Partial) {
    let is_absorbed = merger.absorb(table);
    debug_assert!(is_absorbed, "the table belongs to another aggregation");
}
