//! Runs a search on the calling thread, which blocks on the disk and on the receiver of the result.

mod aggregate;
mod largest;
mod late_rows;
mod order;

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;
use std::time::{Duration, Instant};

use eventstream_client::{Event, SearchEnd, SearchItem, SearchProgress};

use eventstream_protocol::control::SEARCH_SUB;
use eventstream_record::Matcher;
use eventstream_storage::StorageError;
use eventstream_storage::format::RecordView;
use eventstream_storage::inventory::AcceptedOffsets;
use eventstream_storage::log::{Gap, Query, Searched};
use serde_json::Value;

use self::largest::Largest;
use self::order::TimeOrder;
use super::catalog::{Catalog, Uses, omission};
use super::paging::Page;
use super::plan::{Output, Plan, chart};
use super::scan::{Scan, Step};
use crate::time;

const LOG_TARGET: &str = "eventstream::storage::search";

/// Interval between progress items. Sending one also shows whether the client is still there.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

struct Execution<'a, E> {
    plan: Plan,
    catalog: &'a Catalog,
    emit: &'a mut dyn FnMut(SearchItem) -> Result<(), E>,
    end: SearchEnd,
    /// Number of events or rows that have been emitted.
    result_count: u64,
    /// Number of matching events that are not known to be committed.
    unconfirmed_count: u64,
    /// The events for `last`, newest first, and their size.
    newest: Vec<Event>,
    newest_bytes: usize,
    largest: Largest,
    /// The time that the events of an aggregate cover, once it has one.
    span: Option<Range<i64>>,
    /// The offsets to search in each stream. They are fixed at the start, so that every pass sees the same events.
    offsets: Vec<Range<u64>>,
    /// The scans so far. A window that needs its events again names them by scan and stream.
    scans: Vec<(Query, Matcher)>,
    reported_at: Instant,
    progress: SearchProgress,
    /// The end of each range of unreadable offsets, by reason, stream and start. Several passes may find the same one.
    gaps: BTreeMap<(&'static str, usize), BTreeMap<u64, u64>>,
    page: Option<Page>,
    /// Whether a chart is reading the events again.
    is_second_pass: bool,
    /// The longest time from the start of a summary's window until its rows are stored, as far as it is known.
    row_delay_ns: Option<i64>,
    /// The further time that the rows of late flows may take, and the longest delay of the other rows.
    backlog_ns: i64,
    usual_delay_max_ns: i64,
    /// The end of the newest interval that has been emitted, and whether a summary's row came too late for that.
    emitted_ns: i64,
    has_late_row: bool,
    order: TimeOrder,
}

impl Plan {
    fn spread_ns(&self) -> u64 {
        self.spread.map_or(0, |spread| spread.as_nanos() as u64)
    }

    const fn has_range(&self) -> bool {
        self.since_ns.is_some() || self.until_ns.is_some()
    }

    /// Runs the search, and passes its events or rows and its progress to `emit`. Stops as soon as `emit` fails.
    pub fn run<E>(self, catalog: &Catalog, emit: &mut dyn FnMut(SearchItem) -> Result<(), E>) -> Result<SearchEnd, E> {
        self.run_in_form(catalog, emit).map(|(end, _)| end)
    }

    /// Like [`run`](Self::run), but also returns the JSON of a chart, of links, or of a page's position.
    pub(super) fn run_in_form<E>(
        mut self,
        catalog: &Catalog,
        emit: &mut dyn FnMut(SearchItem) -> Result<(), E>,
    ) -> Result<(SearchEnd, Option<Value>), E> {
        let query = Query {
            times: self.since_ns.unwrap_or(0)..self.until_ns.unwrap_or(u64::MAX).saturating_add(self.spread_ns()),
            topics: self.topics.clone(),
            text: self.literal.clone(),
            newest_first: matches!(self.output, Output::Last(_)),
        };
        catalog.streams.iter().for_each(|stream| stream.view.await_written());
        let page = self.boundary.as_ref().map(|boundary| Page::new(boundary, &catalog.streams, query.newest_first));
        let range = |stream: usize| {
            page.as_ref().map_or_else(|| 0..catalog.streams[stream].view.end_offset(), |page| page.range(stream))
        };
        let offsets = Vec::from_iter((0..catalog.streams.len()).map(range));
        let ranks_first = self.chart.as_ref().is_some_and(|chart| chart.has_keys);
        if ranks_first {
            self.query.regroup(None, None);
        }
        // The web page finds the routers behind each figure itself.
        if self.chart.is_some() || !catalog.lacks_edge(&self.topics) {
            self.query.ignore_routers();
        }
        let skips_rows = catalog.has_flows_of_rows(&self.topics) && self.query.skip_rows();
        let scans = vec![(query.clone(), self.query.matcher())];
        let scan = Scan::new(&catalog.streams, &query, &scans[0].1, &offsets, self.limits.memory_bytes);
        // Check retention after starting the scan, because the scan reports all later deletions.
        let expired = if self.has_range() { catalog.expired(&self.topics, query.times.start) } else { Vec::new() };
        let row_topics = if skips_rows { &[][..] } else { &self.topics };
        let row_delay_ns = catalog.row_delay_ns(row_topics);
        let backlog_ns = catalog.backlog_ns(row_topics);
        let mut execution = Execution {
            end: SearchEnd { incomplete: catalog.omissions(&self.topics), ..SearchEnd::default() },
            row_delay_ns,
            backlog_ns,
            usual_delay_max_ns: row_delay_ns.filter(|_| backlog_ns > 0).unwrap_or(i64::MAX),
            emitted_ns: i64::MIN,
            has_late_row: false,
            order: TimeOrder::new(scan.step_back_ns()),
            plan: self,
            catalog,
            emit,
            result_count: 0,
            unconfirmed_count: 0,
            newest: Vec::new(),
            newest_bytes: 0,
            largest: Largest::default(),
            span: None,
            offsets,
            scans,
            reported_at: Instant::now(),
            progress: SearchProgress::default(),
            gaps: BTreeMap::new(),
            page,
            is_second_pass: false,
        };
        let is_exhausted = execution.scan(scan)?.is_continue() && execution.scan_late_rows(&query)?.is_continue();
        if is_exhausted {
            execution.emit_last_rows()?;
        }
        if let Output::Largest(count) = execution.plan.output {
            execution.emit_largest(count)?;
        }
        if ranks_first {
            execution.fill_chart(&query)?;
        }
        // Once `last` has its events, older ones do not matter.
        let needed_ns = execution.newest.last().filter(|_| !is_exhausted).map(|oldest| oldest.received_time_ns);
        for (stream, start_ns) in expired {
            if needed_ns.unwrap_or(query.times.start) < start_ns {
                let start = time::shown(start_ns);
                execution.omit(
                    "retention",
                    format!("retention has deleted events of stream {stream}, possibly up to {start}"),
                );
            }
        }
        execution.add_warnings();
        let times_ns = needed_ns.unwrap_or(query.times.start)..execution.plan.until_ns.unwrap_or(u64::MAX);
        let uses = Uses { traffic: execution.plan.query.sums_traffic(), rows: !skips_rows };
        if let Some(delay_ns) = execution.row_delay_ns.or(uses.traffic.then_some(0)) {
            execution.end.incomplete.extend(catalog.unrecorded_gap(times_ns.end, delay_ns.max(0) as u64));
        }
        catalog.report_gaps(&query.topics, times_ns, uses, &mut execution.end);
        let links = execution.plan.links.take().map(|links| links.into_json(execution.plan.query.counted()));
        let appendix = links.or_else(|| execution.finish_chart()).or_else(|| execution.finish_page());

        Ok((execution.finish()?, appendix))
    }
}

impl<E> Execution<'_, E> {
    fn start_scan(&mut self, query: Query, matcher: Matcher) -> Scan {
        let scan = Scan::new(&self.catalog.streams, &query, &matcher, &self.offsets, self.plan.limits.memory_bytes);
        self.scans.push((query, matcher));
        scan
    }

    /// Processes records until the latest scan ends, or until no more are wanted.
    fn scan(&mut self, mut scan: Scan) -> Result<ControlFlow<()>, E> {
        let mut flow = Continue(());
        while flow.is_continue()
            && let Some(step) = scan.step()
        {
            match step {
                Step::Matches(stream, search, matches) => {
                    let mut records = matches.filter_map(|index| search.record(index));
                    while flow.is_continue()
                        && let Some(record) = records.next()
                    {
                        self.order.note_event(record.time_ns, &self.plan.output);
                        let matched = self.end.matched;
                        let is_unconfirmed = record.offset >= self.catalog.streams[stream].committed_offset;
                        match self.plan.output {
                            Output::Largest(count) => self.keep_largest(event(&record), is_unconfirmed, count),
                            Output::Last(count) => flow = self.keep_newest(event(&record), count),
                            _ => flow = self.emit_event(event(&record))?,
                        }
                        if is_unconfirmed {
                            self.unconfirmed_count += self.end.matched - matched;
                        }
                        if let Some(page) = &mut self.page {
                            page.streams.resize(self.end.matched as usize, stream);
                        }
                    }
                }
                Step::Read(stream, search, searched) => {
                    if !self.is_second_pass {
                        self.plan.query.observe(search.matched());
                        self.row_delay_ns = self.row_delay_ns.max(self.seen_delay_ns());
                    }
                    self.note_problem(stream, searched);
                    self.order.step_back_ns = self.order.step_back_ns.max(search.step_back_ns());
                    if let Output::Rows { .. } = self.plan.output {
                        self.add_sums(stream, search);
                        self.plan.query.skip_rare_keys(scan.progress().done_records, scan.progress().total_records);
                        flow = self.emit_closed(scan.time_ns().min(i64::MAX as u64 - 1) as i64)?;
                    }
                    let progress = scan.progress();
                    (self.progress.done, self.progress.total) = (progress.done_records, progress.total_records);
                    self.report_progress()?;
                }
            }
        }
        self.end.scanned += scan.progress().scanned_records;
        Ok(flow)
    }

    fn report_progress(&mut self) -> Result<(), E> {
        if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
            (self.emit)(SearchItem::Progress(SearchProgress { matched: self.end.matched, ..self.progress }))?;
            self.reported_at = Instant::now();
        }
        Ok(())
    }

    fn note_problem(&mut self, stream: usize, searched: Result<Option<Searched>, StorageError>) {
        let accepted = || AcceptedOffsets::of(&self.catalog.streams[stream].view.directory);
        match searched {
            Ok(Some(Searched::Block) | None) => {}
            Ok(Some(Searched::Corrupt(gap))) if !self.plan.has_range() && accepted().covers(&(gap.from..gap.until)) => {
            }
            Ok(Some(Searched::Corrupt(gap))) => self.add_gap("corruption", stream, gap),
            Ok(Some(Searched::Expired(gap))) => self.add_gap("retention", stream, gap),
            Err(error) => {
                let stream = &self.catalog.streams[stream].view.stream;
                tracing::warn!(target: LOG_TARGET, %stream, %error, "a search cannot read the event log");
                let cause = if self.plan.shows_paths { error.to_string() } else { "see the engine's log".into() };
                self.omit("unreadable", format!("cannot read the rest of stream {stream}: {cause}"));
            }
        }
    }

    fn emit_event(&mut self, event: Event) -> Result<ControlFlow<()>, E> {
        let flow = self.emit_result(SearchItem::Event(event))?;
        self.end.matched += u64::from(flow.is_continue());
        Ok(flow)
    }

    fn keep_newest(&mut self, event: Event, count: u64) -> ControlFlow<()> {
        self.newest_bytes += held_bytes(&event);
        if self.newest_bytes > self.plan.limits.memory_bytes {
            let kept = self.newest.len();
            self.omit("memory", format!("only the last {kept} events fit into search.memory_bytes; use a time range"));
            return Break(());
        }
        self.reserve_result()?;
        self.newest.push(event);
        self.end.matched += 1;
        if self.end.matched == count { Break(()) } else { Continue(()) }
    }

    fn emit_result(&mut self, item: SearchItem) -> Result<ControlFlow<()>, E> {
        let flow = self.reserve_result();
        if flow.is_continue() {
            (self.emit)(item)?;
        }
        Ok(flow)
    }

    /// Counts another event or row, unless it exceeds a limit.
    fn reserve_result(&mut self) -> ControlFlow<()> {
        let count = self.result_count;
        if Some(count) == self.plan.limit {
            self.omit("limit", format!("there are more results than the limit of {count}"));
        } else if count == self.plan.limits.max_results {
            self.omit("max_results", format!("the engine returns at most {count} results (search.max_results)"));
        } else {
            self.result_count += 1;
            return Continue(());
        }
        Break(())
    }

    fn add_gap(&mut self, reason: &'static str, stream: usize, Gap { from, until }: Gap) {
        self.gaps.entry((reason, stream)).or_default().insert(from, until);
    }

    fn omit(&mut self, reason: &str, message: String) {
        let omission = omission(reason, message);
        if !self.end.incomplete.contains(&omission) {
            self.end.incomplete.push(omission);
        }
    }

    fn finish_chart(&self) -> Option<Value> {
        Some(chart::to_json(self.plan.chart.as_ref()?, &self.plan.query, self.usual_delay_ns()))
    }

    fn finish_page(&mut self) -> Option<Value> {
        let page = self.page.take()?;
        for stream in page.expired(&self.catalog.streams) {
            self.omit("retention", format!("retention has deleted the records of stream {stream} before this page"));
        }
        Some(page.into_json(&self.catalog.streams))
    }

    fn finish(mut self) -> Result<SearchEnd, E> {
        while let Some(event) = self.newest.pop() {
            (self.emit)(SearchItem::Event(event))?;
        }
        for ((reason, stream), gaps) in std::mem::take(&mut self.gaps) {
            let first = gaps.keys().next().copied().unwrap_or(0);
            let add = |(count, end): (u64, u64), (from, until): (u64, u64)| {
                (count + until.saturating_sub(from.max(end)), until.max(end))
            };
            let (count, _) = gaps.into_iter().fold((0, 0), add);
            let stream = &self.catalog.streams[stream].view.stream;
            let cause = if reason == "retention" { "were deleted during the search" } else { "are corrupt or missing" };
            self.omit(reason, format!("{count} records of stream {stream}, the first at offset {first}, {cause}"));
        }

        self.end.complete = self.end.incomplete.is_empty();
        Ok(self.end)
    }

    fn add_warnings(&mut self) {
        for (reason, message) in self.plan.query.omissions() {
            self.omit(reason, message.to_owned());
        }
        self.end.warnings.extend(self.plan.take_warnings());
        self.warn_about_late_rows();
        self.end.warnings.extend(self.order.warning(&self.plan.output).filter(|_| !self.has_late_row));
        let query = &self.plan.query;
        if query.sums_routers() {
            let message = "the sum counts traffic twice if it passes two routers; select or group by `exporter`, or \
                           mark the edge of your network with the input's `external`";
            self.end.warnings.push(message.into());
        }
        // The web page spreads by default, also events that have no times.
        let is_asked = |name: &&str| self.plan.chart.is_none() || !matches!(*name, "start" | "end");
        self.end.warnings.extend(query.unseen_fields().filter(is_asked).map(|name| {
            let hint = match name {
                "addr" | "ip" | "port" => "; for either side of a flow, write `*_addr` or `*_port`",
                _ => "",
            };
            format!("no searched event has the field `{name}`{hint}")
        }));
        if let count @ 1.. = query.invalid_count() {
            self.end.warnings.push(format!("{count} searched events have no fields, because they are not JSON"));
        }
        if query.has_cut_keys() {
            self.end
                .warnings
                .push("values longer than 255 bytes were cut, so those that start alike share a row".into());
        }
        if let count @ 1.. = self.unconfirmed_count {
            self.end.warnings.push(format!(
                "this node's disk does not show whether the cluster committed the last {count} replicated events of \
                 the result; search a running node to be sure"
            ));
        }
    }
}

fn held_bytes(event: &Event) -> usize {
    size_of::<Event>() + event.topic.len() + event.payload.len()
}

fn event(record: &RecordView<'_>) -> Event {
    let frame = record.event();
    Event {
        topic: frame.topic().to_owned(),
        payload: frame.payload().to_vec(),
        id: frame.id(),
        sent_time_ns: frame.sent_time_ns(),
        priority: frame.priority(),
        class: record.class,
        delivery_count: 1,
        node: 0,
        epoch: record.epoch,
        offset: Some(record.offset),
        received_time_ns: record.time_ns,
        sub: SEARCH_SUB,
    }
}
