//! Runs a search on the calling thread, which blocks on the disk and on the receiver of the result.

mod late_rows;

use std::collections::BTreeMap;
use std::ops::ControlFlow::{self, Break, Continue};
use std::ops::Range;
use std::time::{Duration, Instant};

use eventstream_client::{Event, SearchEnd, SearchItem, SearchProgress};
use eventstream_core::runtime::clock::unix_now;
use eventstream_protocol::control::SEARCH_SUB;
use eventstream_record::{Matcher, Ranking, Role, Timeline, Window};
use eventstream_storage::format::RecordView;
use eventstream_storage::inventory::AcceptedOffsets;
use eventstream_storage::log::{Gap, Query, Search, Searched};
use serde_json::{Map, Value};

use super::catalog::{Catalog, omission};
use super::chart;
use super::paging::Page;
use super::plan::{Output, Plan, ROWS_MAX, signed};
use super::scan::{Scan, Step};
use crate::time;

const LOG_TARGET: &str = "eventstream::storage::search";

/// Interval between progress items. Sending one also shows whether the client is still there.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

struct Execution<'a, E> {
    plan: Plan,
    emit: &'a mut dyn FnMut(SearchItem) -> Result<(), E>,
    end: SearchEnd,
    /// Number of events or rows that have been emitted.
    result_count: u64,
    /// Number of matching events that are not known to be committed.
    unconfirmed_count: u64,
    /// The events for `last`, newest first, and their size.
    newest: Vec<Event>,
    newest_bytes: usize,
    /// The window of the rows that are being added up, once it has an event.
    window: Option<Window>,
    /// The number of unreadable records and the first of their offsets, by reason and stream.
    gaps: BTreeMap<(&'static str, usize), (u64, u64)>,
    page: Option<Page>,
    /// Whether a chart is reading the events again.
    is_second_pass: bool,
    /// The longest time from the start of a summary's window until its rows are stored, as far as it is known.
    row_delay_ns: Option<i64>,
    /// The end of the newest interval that has been emitted, and whether a summary's row came too late for that.
    emitted_ns: i64,
    has_late_row: bool,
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

    /// Like [`run`](Self::run), but also returns the JSON of a chart, or of a page's position.
    pub(super) fn run_in_form<E>(
        self,
        catalog: &Catalog,
        emit: &mut dyn FnMut(SearchItem) -> Result<(), E>,
    ) -> Result<(SearchEnd, Option<Value>), E> {
        let query = Query {
            times: self.since_ns.unwrap_or(0)..self.until_ns.unwrap_or(u64::MAX).saturating_add(self.spread_ns()),
            topics: self.topics.clone(),
            text: self.literal.clone(),
            newest_first: matches!(self.output, Output::Last(_)),
        };
        let page = self.boundary.as_ref().map(|boundary| Page::new(boundary, &catalog.streams, query.newest_first));
        let mut scan = self.scan(catalog, &query, &self.query.matcher(), page.as_ref());
        // Check retention after starting the scan, because the scan reports all later deletions.
        let expired = if self.has_range() { catalog.expired(&self.topics, query.times.start) } else { Vec::new() };
        let mut execution = Execution {
            end: SearchEnd { incomplete: catalog.omissions(&self.topics), ..SearchEnd::default() },
            row_delay_ns: catalog.row_delay_ns(&self.topics),
            emitted_ns: i64::MIN,
            has_late_row: false,
            plan: self,
            emit,
            result_count: 0,
            unconfirmed_count: 0,
            newest: Vec::new(),
            newest_bytes: 0,
            window: None,
            gaps: BTreeMap::new(),
            page,
            is_second_pass: false,
        };
        let is_exhausted = execution.scan(&mut scan, catalog)?.is_continue()
            && execution.scan_late_rows(&query, catalog)?.is_continue();
        execution.end.scanned += scan.progress().scanned_records;
        if execution.plan.timeline.as_mut().is_some_and(Timeline::start_second_pass) {
            (execution.is_second_pass, execution.end.matched, execution.unconfirmed_count) = (true, 0, 0);
            execution.gaps.clear();
            scan = execution.plan.scan(catalog, &query, &execution.plan.query.matcher(), None);
            let _ = (execution.scan(&mut scan, catalog)?, execution.scan_late_rows(&query, catalog)?);
            execution.end.scanned += scan.progress().scanned_records;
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
        execution.add_warnings(catalog);
        let appendix = execution.finish_chart().or_else(|| execution.finish_page(catalog));
        if is_exhausted {
            execution.emit_last_rows()?;
        }
        Ok((execution.finish(catalog)?, appendix))
    }

    fn scan(&self, catalog: &Catalog, query: &Query, matcher: &Matcher, page: Option<&Page>) -> Scan {
        Scan::new(&catalog.streams, query, matcher, page, self.limits.memory_bytes)
    }
}

impl<E> Execution<'_, E> {
    /// Processes records until the scan ends, or until no more are wanted.
    fn scan(&mut self, scan: &mut Scan, catalog: &Catalog) -> Result<ControlFlow<()>, E> {
        let mut reported_at = Instant::now();
        while let Some(step) = scan.step() {
            let (stream, searched) = match step {
                Step::Matches(stream, search, matches) => {
                    if let Some(timeline) = &mut self.plan.timeline {
                        for (index, &(_, time_ns)) in matches.clone().zip(&search.places()[matches]) {
                            self.end.matched += u64::from(search.matched().add_to(timeline, index, signed(time_ns)));
                        }
                        continue;
                    }
                    for (index, &(offset, time_ns)) in matches.clone().zip(&search.places()[matches]) {
                        let (matched, flow) = (self.end.matched, self.process(search, index, signed(time_ns))?);
                        if offset >= catalog.streams[stream].committed_offset {
                            self.unconfirmed_count += self.end.matched - matched;
                        }
                        if let Some(page) = &mut self.page {
                            page.streams.resize(self.end.matched as usize, stream);
                        }
                        if flow.is_break() {
                            return Ok(flow);
                        }
                    }
                    continue;
                }
                Step::Read(stream, search, searched) => {
                    if !self.is_second_pass {
                        self.plan.query.observe(search.matched());
                        self.row_delay_ns = self.row_delay_ns.max(self.seen_delay_ns());
                    }
                    (stream, searched)
                }
            };
            let accepted = || AcceptedOffsets::of(&catalog.streams[stream].view.directory);
            match searched {
                Ok(Some(Searched::Block) | None) => {}
                Ok(Some(Searched::Corrupt(gap)))
                    if !self.plan.has_range() && accepted().covers(&(gap.from..gap.until)) => {}
                Ok(Some(Searched::Corrupt(gap))) => self.add_gap("corruption", stream, gap),
                Ok(Some(Searched::Expired(gap))) => self.add_gap("retention", stream, gap),
                Err(error) => {
                    let stream = &catalog.streams[stream].view.stream;
                    tracing::warn!(target: LOG_TARGET, %stream, %error, "a search cannot read the event log");
                    let cause = if self.plan.shows_paths { error.to_string() } else { "see the engine's log".into() };
                    self.omit("unreadable", format!("cannot read the rest of stream {stream}: {cause}"));
                }
            }
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                let (progress, matched) = (scan.progress(), self.end.matched);
                let (done, total) = (progress.done_records, progress.total_records);
                (self.emit)(SearchItem::Progress(SearchProgress { done, total, matched }))?;
                reported_at = Instant::now();
            }
        }
        Ok(Continue(()))
    }

    /// Processes the match with the given index.
    #[inline]
    fn process(&mut self, search: &Search, index: usize, time_ns: i64) -> Result<ControlFlow<()>, E> {
        let Output::Rows { every, .. } = self.plan.output else {
            return search.record(index).map_or(Ok(Continue(())), |record| self.process_event(event(&record)));
        };
        let own = search.matched().window(index);
        self.has_late_row |= own.as_ref().is_some_and(|own| own.start < self.emitted_ns);
        let Range { start: start_ns, end: end_ns } = own.unwrap_or(time_ns..time_ns.saturating_add(1));
        match every {
            _ if self.window.is_some_and(|window| window.start_ns <= start_ns && end_ns <= window.end_ns) => {}
            None => {
                let window = self.window.get_or_insert(Window { start_ns, end_ns, is_partial: false });
                (window.start_ns, window.end_ns) = (window.start_ns.min(start_ns), window.end_ns.max(end_ns));
            }
            Some(every) => {
                let entered = self.plan.spread.is_none().then(|| Window::at(start_ns, every));
                if self.emit_closed(time_ns, entered)?.is_break() {
                    return Ok(Break(()));
                }
            }
        }
        self.end.matched += u64::from(self.plan.query.add(search.matched(), index));
        Ok(Continue(()))
    }

    fn process_event(&mut self, event: Event) -> Result<ControlFlow<()>, E> {
        if let Output::Last(count) = self.plan.output {
            return Ok(self.keep_newest(event, count));
        }
        let flow = self.emit_result(SearchItem::Event(event))?;
        self.end.matched += u64::from(flow.is_continue());
        Ok(flow)
    }

    fn keep_newest(&mut self, event: Event, count: u64) -> ControlFlow<()> {
        self.newest_bytes += size_of::<Event>() + event.topic.len() + event.payload.len();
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

    /// Continues with the window `entered`, and emits those to which an event at `time_ns` cannot add.
    fn emit_closed(&mut self, time_ns: i64, entered: Option<Window>) -> Result<ControlFlow<()>, E> {
        if let Some(left) = std::mem::replace(&mut self.window, entered) {
            self.plan.query.switch(left, entered);
        }
        while let Some((window, ranking)) = self.plan.query.take_closed(time_ns, self.row_wait_ns()) {
            self.emitted_ns = self.emitted_ns.max(window.end_ns);
            if self.emit_rows(window, &ranking)?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    fn emit_rows(&mut self, mut window: Window, ranking: &Ranking) -> Result<ControlFlow<()>, E> {
        let (since_ns, until_ns) = (self.plan.since_ns.map(signed), self.plan.until_ns.map(signed));
        let Output::Rows { every, has_top } = self.plan.output else { return Ok(Continue(())) };
        if every.is_some() {
            window.is_partial = since_ns.is_some_and(|since_ns| since_ns > window.start_ns)
                || until_ns.unwrap_or(i64::MAX).min(signed(unix_now())) < window.end_ns;
        } else {
            (window.start_ns, window.end_ns) = (since_ns.unwrap_or(window.start_ns), until_ns.unwrap_or(window.end_ns));
        }
        if !has_top && ranking.row_count() as u64 > ROWS_MAX {
            self.omit("rows", format!("the groups beyond the first {ROWS_MAX} are added up in the row `other`"));
        }
        for row in ranking.rows(window) {
            let row = serde_json::from_slice(&row.payload).unwrap_or_default();
            if self.emit_result(SearchItem::Row(row))?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    fn emit_last_rows(&mut self) -> Result<(), E> {
        if self.window.is_some() || self.plan.spread.is_some() {
            return self.emit_closed(i64::MAX, None).map(drop);
        }
        // A total over no events is 0 rather than missing.
        let columns = self.plan.query.columns();
        if let Output::Rows { every: None, .. } = self.plan.output
            && columns.iter().all(|column| column.role != Role::Key)
        {
            let totals = columns.iter().filter(|column| column.role == Role::Total);
            let row: Map<_, _> = totals.map(|column| (column.name.clone(), Value::from(0))).collect();
            (self.emit)(SearchItem::Row(row))?;
        }
        Ok(())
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
        let (count, first) = self.gaps.entry((reason, stream)).or_insert((0, from));
        (*count, *first) = (*count + until.saturating_sub(from), from.min(*first));
    }

    fn omit(&mut self, reason: &str, message: String) {
        let omission = omission(reason, message);
        if !self.end.incomplete.contains(&omission) {
            self.end.incomplete.push(omission);
        }
    }

    fn finish_chart(&mut self) -> Option<Value> {
        let chart = self.plan.timeline.take()?.finish();
        if chart.is_uncertain {
            let message = "the groups do not fit into search.memory_bytes, so `other` may contain larger groups than those \
                           listed; narrow the search";
            self.omit("memory", message.to_owned());
        }
        Some(chart::to_json(&chart, self.plan.query.columns(), self.seen_delay_ns().unwrap_or(0)))
    }

    fn finish_page(&mut self, catalog: &Catalog) -> Option<Value> {
        let page = self.page.take()?;
        for stream in page.expired(&catalog.streams) {
            self.omit("retention", format!("retention has deleted the records of stream {stream} before this page"));
        }
        Some(page.into_json(&catalog.streams))
    }

    fn finish(mut self, catalog: &Catalog) -> Result<SearchEnd, E> {
        while let Some(event) = self.newest.pop() {
            (self.emit)(SearchItem::Event(event))?;
        }
        for ((reason, stream), (count, first)) in std::mem::take(&mut self.gaps) {
            let stream = &catalog.streams[stream].view.stream;
            let cause = if reason == "retention" { "were deleted during the search" } else { "are corrupt or missing" };
            self.omit(reason, format!("{count} records of stream {stream}, the first at offset {first}, {cause}"));
        }
        if self.plan.query.has_overflowed() {
            let message = "the groups do not fit into search.memory_bytes, so some of their events were counted in the row \
                 `other`; narrow the search";
            self.omit("memory", message.to_owned());
        }
        self.end.complete = self.end.incomplete.is_empty();
        Ok(self.end)
    }

    fn add_warnings(&mut self, catalog: &Catalog) {
        self.end.warnings.extend(self.plan.take_warnings());
        self.warn_about_late_rows();
        let query = &self.plan.query;
        self.end.warnings.extend(query.one_sided_warning(&catalog.one_sided_fields(&self.plan.topics)));
        // The web page spreads by default, also events that have no times.
        let is_asked = |name: &&str| self.plan.timeline.is_none() || !matches!(*name, "start" | "end");
        self.end.warnings.extend(
            query.unseen_fields().filter(is_asked).map(|name| format!("no searched event has the field `{name}`")),
        );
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
