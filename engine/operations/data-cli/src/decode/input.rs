//! An input without sockets, whose clock is the time of its messages.

use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use eventstream_collect::decoding::alerts::OfflineAlerts;
use eventstream_config::{Config, Input, InputFormat, Priority};
use eventstream_decode::{
    Aggregation, Decoder, Exporters, Keep, Merger, Partial, Plan, Processor, Spec, Step, Totals, starts_message,
};
use eventstream_metrics::{InputRecords, InputRows};
use eventstream_record::{AlertRows, AlertSpec, Window};

use super::datagram::Datagram;
use super::output::Events;

pub(crate) struct OfflineInput<'a> {
    pub input: &'a Input,
    pub decoder: Option<OfflineDecoder>,
}

pub(crate) struct OfflineDecoder {
    pub plan: Arc<Plan>,
    processor: Processor,
    /// Keeps every record, to show the fields of those that become no event.
    unfiltered: Option<Processor>,
    exporters: Exporters,
    summaries: Vec<OfflineSummary>,
    alerts: OfflineAlerts,
    totals: Totals,
    row_count: u64,
    priority: Priority,
    now_ns: i64,
    /// Whether the messages have no times, and count as one whole window that repeats.
    is_timeless: bool,
    /// The last line with a priority, if the messages stand for the lines of a syslog connection.
    last_header: Option<Vec<u8>>,
}

struct OfflineSummary {
    aggregation: Aggregation,
    spare: Partial,
    merger: Merger,
    /// `None` before the first datagram.
    window: Option<Window>,
}

impl<'a> OfflineInput<'a> {
    pub fn new(input: &'a Input, config: &Config, is_timeless: bool) -> Result<Self, String> {
        let Some((decoding, spec)) = input.decoding.as_ref().zip(input.decoder_spec(&config.limits)) else {
            return Ok(Self { input, decoder: None });
        };
        let compile = |spec| Plan::new(spec).map_err(|error| format!("input {}: {error}", input.name));
        let (plan, exporters) = (compile(spec.clone())?, Exporters::new(decoding.flow_limits(), |step| step()));
        let has_one_record = matches!(spec.decoder, Decoder::Syslog | Decoder::Text | Decoder::Json);
        let unfiltered =
            has_one_record.then(|| compile(Spec { filter: None, keep: Keep::All, summaries: Vec::new(), ..spec }));
        let summaries = plan.aggregations().iter().map(|aggregation| OfflineSummary {
            aggregation: aggregation.clone(),
            spare: aggregation.partial(),
            merger: aggregation.merger(),
            window: None,
        });
        let decoder = OfflineDecoder {
            processor: Processor::new(&plan, &exporters),
            unfiltered: unfiltered.transpose()?.map(|plan| Processor::new(&plan, &exporters)),
            exporters,
            summaries: summaries.collect(),
            alerts: OfflineAlerts::default(),
            totals: Totals::default(),
            row_count: 0,
            priority: input.priority,
            now_ns: 0,
            is_timeless,
            last_header: (input.tcp_port.is_some() && decoding.decode == Decoder::Syslog).then(Vec::new),
            plan,
        };
        Ok(Self { input, decoder: Some(decoder) })
    }

    /// Processes a datagram. `title` names it in an explanation.
    pub fn receive(
        &mut self,
        datagram: &Datagram<'_>,
        time_ns: i64,
        title: impl FnOnce() -> String,
        out: &mut Events<'_>,
    ) -> Result<(), String> {
        self.decoder.iter_mut().try_for_each(|decoder| decoder.advance(time_ns, out))?;
        let (input, source) = (self.input, Ipv6Addr::from(datagram.source).to_canonical());
        out.note(|| format!("{} from {source} to input {}", title(), input.name))?;
        if out.explains && !input.allow.is_all() && !input.allow.contains(source) {
            return out.note(|| "  dropped: the input's `allow` does not have this sender".to_owned());
        }
        let has_lines = input.format == InputFormat::Lines;
        for message in datagram.payload.split_inclusive(|byte| has_lines && *byte == b'\n') {
            let line = message.strip_suffix(b"\r\n").or(message.strip_suffix(b"\n"));
            match (line.filter(|_| has_lines).unwrap_or(message), &mut self.decoder) {
                ([], _) => {}
                (payload, Some(decoder)) => decoder.decode(&Datagram { payload, ..*datagram }, out)?,
                (payload, None) => {
                    let mut topic = input.topic.around_source(input.port(), &input.name).join(&source.to_string());
                    if let Some(key) = input.key {
                        let mut buffer = [0; eventstream_config::KEY_BYTES_MAX];
                        let text = String::from_utf8_lossy(key.text(payload, &mut buffer));
                        topic = topic.replace(eventstream_config::KEY_PLACEHOLDER, &text);
                    }
                    out.print(topic.as_bytes(), payload, (input.priority, time_ns))?;
                }
            }
        }
        Ok(())
    }
}

/// Calls `emit` with the topic and payload of each of a message's events.
fn process(
    processor: &mut Processor,
    (message, previous): (&Datagram<'_>, &[u8]),
    now_ns: i64,
    mut emit: impl FnMut(&[u8], &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    processor.start(message.source, message.source_port, now_ns);
    processor.inherit_header(previous);
    while let (_, Step::Full) = processor.fill(message.payload, &mut []) {
        processor.take_pending().map_or(Ok(()), |(topic, payload)| emit(topic, payload))?;
    }
    Ok(())
}

impl OfflineDecoder {
    /// Closes the windows that end by `time_ns`.
    fn advance(&mut self, time_ns: i64, out: &mut Events<'_>) -> Result<(), String> {
        // Packets from several interfaces can be slightly out of order.
        self.now_ns = self.now_ns.max(time_ns);
        // A window lacks the flows that wait for a sampling rate, or gets them late.
        let is_partial = self.exporters.waiting_since_ns().is_some();
        self.release_overdue(self.now_ns, out)?;
        for index in 0..self.summaries.len() {
            let summary = &mut self.summaries[index];
            let current = Window { is_partial, ..Window::at(self.now_ns, summary.aggregation.every) };
            let start_ns = if self.is_timeless { current.start_ns } else { self.now_ns };
            let window =
                summary.window.get_or_insert(Window { start_ns, is_partial: start_ns > current.start_ns, ..current });
            window.is_partial |= is_partial;
            let window = *window;
            if self.now_ns >= window.end_ns {
                summary.window = Some(current);
                self.close_window(index, window, false, out)?;
                // Alerts also end in windows without a packet.
                if out.explains && window.end_ns < current.start_ns {
                    let gap = Window { start_ns: window.end_ns, end_ns: current.start_ns, is_partial };
                    self.observe_silence(index, gap, out)?;
                }
            }
        }
        Ok(())
    }

    fn observe_silence(&mut self, index: usize, window: Window, out: &mut Events<'_>) -> Result<(), String> {
        let aggregation = &self.summaries[index].aggregation;
        match aggregation.has_spread() {
            true => self.close_window(index, window, false, out),
            false => self.observe(index, (window, false), aggregation.silence(window), out),
        }
    }

    fn decode(&mut self, message: &Datagram<'_>, out: &mut Events<'_>) -> Result<(), String> {
        let stamp = (self.priority, self.now_ns);
        let previous = match &mut self.last_header {
            Some(header) if starts_message(message.payload) => {
                message.payload.clone_into(header);
                &[][..]
            }
            header => header.as_deref().unwrap_or_default(),
        };
        process(&mut self.processor, (message, previous), self.now_ns, |topic, payload| {
            out.print(topic, payload, stamp)
        })?;
        if !out.explains {
            return Ok(());
        }
        let before = InputRecords::from(&self.totals.read());
        self.totals.add(&self.processor.take_counts());
        let now = InputRecords::from(&self.totals.read());
        if let Some(unfiltered) = self.unfiltered.as_mut().filter(|_| now.kept == before.kept) {
            process(unfiltered, (message, previous), self.now_ns, |_, json| {
                out.note(|| format!("  fields {}", String::from_utf8_lossy(json)))
            })?;
        }
        let filtered =
            format!("dropped: the input's `where: {}` is false", self.plan.spec().filter.as_deref().unwrap_or(""));
        for (count, text) in [
            (now.unmatched - before.unmatched, "an `extract` rule does not match"),
            (now.mistyped - before.mistyped, "an extracted value does not have its type"),
            (now.filtered - before.filtered, &filtered),
            (now.sampled_out - before.sampled_out, "dropped by the sampling of `keep`"),
            (now.summarized_only - before.summarized_only, "counted only in the rows of its window"),
        ] {
            if count > 0 {
                out.note(|| if count > 1 { format!("  {text} ({count} records)") } else { format!("  {text}") })?;
            }
        }
        for (now, before, text) in
            [(now.undecodable, before.undecodable, "undecodable"), (now.dropped, before.dropped, "dropped")]
        {
            let mut new = now.iter().filter(|(reason, count)| before.get(*reason) != Some(count));
            new.try_for_each(|(reason, _)| out.note(|| format!("  {text}: {reason}")))?;
        }
        Ok(())
    }

    /// Prints the flows whose sampling rate has not arrived by `due_ns`.
    fn release_overdue(&mut self, due_ns: i64, out: &mut Events<'_>) -> Result<(), String> {
        let (mut error, stamp) = (None, (self.priority, self.now_ns));
        let mut print =
            |_, topic: &[u8], payload: &[u8]| error = error.take().or_else(|| out.print(topic, payload, stamp).err());
        while self.processor.release_overdue(due_ns, &mut print) {}
        error.map_or(Ok(()), Err)
    }

    fn close_window(
        &mut self,
        index: usize,
        window: Window,
        is_last: bool,
        out: &mut Events<'_>,
    ) -> Result<(), String> {
        let OfflineSummary { aggregation, spare, merger, .. } = &mut self.summaries[index];
        spare.set_time(if is_last { i64::MAX } else { self.now_ns });
        // With `spread`, the second swap returns the emptied tables.
        let has_spread = aggregation.has_spread();
        let is_merged = (0..=u8::from(has_spread)).all(|_| self.processor.swap(spare) && merger.absorb(spare));
        debug_assert!(is_merged, "the table belongs to another aggregation");
        let reports = Vec::from_iter(merger.finish(window, is_last));
        for report in reports {
            self.row_count += report.rows.len() as u64;
            for row in &report.rows {
                out.note(|| "row at the end of a window".to_owned())?;
                out.print(row.topic.as_bytes(), &row.payload, (self.priority, self.now_ns))?;
            }
            if out.explains {
                self.observe(index, (report.window, has_spread && report.window.is_partial), report.alerts, out)?;
            }
        }
        Ok(())
    }

    /// Prints the events that a window causes in the alerts of a summary.
    fn observe(
        &mut self,
        index: usize,
        window: (Window, bool),
        found: Vec<AlertRows>,
        out: &mut Events<'_>,
    ) -> Result<(), String> {
        let specs = self.plan.spec().summaries.get(index).map_or(&[][..], |summary| &summary.alerts);
        for (spec @ AlertSpec { name, when, hold, .. }, found) in specs.iter().zip(found) {
            let spec = AlertSpec { hold: if self.is_timeless { Duration::ZERO } else { *hold }, ..spec.clone() };
            let events = self.alerts.observe(&spec, window, self.plan.aggregations()[index].alert_columns(), found);
            if events.is_empty() && self.is_timeless {
                out.note(|| format!("alert {name} does not start: `when: {when}` is false for every row"))?;
            }
            for (topic, payload) in events {
                let assumption =
                    if spec.hold == *hold { String::new() } else { format!(", if this lasts for {hold:?}") };
                out.note(|| format!("alert {name}{assumption}"))?;
                out.print(topic.as_bytes(), payload.as_bytes(), (Priority::Medium, self.now_ns))?;
            }
        }
        Ok(())
    }

    /// Prints the open windows, and returns the input's counts.
    pub fn finish(mut self, out: &mut Events<'_>) -> Result<InputRecords, String> {
        self.release_overdue(i64::MAX, out)?;
        for index in 0..self.summaries.len() {
            if let Some(window) = self.summaries[index].window {
                let cut = Window { end_ns: self.now_ns, is_partial: true, ..window };
                self.close_window(index, if self.is_timeless { window } else { cut }, true, out)?;
            }
        }
        self.totals.add(&self.processor.take_counts());
        self.totals.add(&self.exporters.drop_held());
        let rows = InputRows { produced: self.row_count, published: self.row_count, ..InputRows::default() };
        Ok(InputRecords { rows, ..InputRecords::from(&self.totals.read()) })
    }
}
