//! `eventstream decode`: runs a capture through the decoders, filters and summaries of a configuration, offline.

mod capture;
mod datagram;
mod duplicates;
mod fragments;
mod headers;
mod skipped;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, ErrorKind, IsTerminal as _, StdoutLock, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use eventstream_config::{Config, Input, InputFormat, LookupFrom};
use eventstream_decode::{Aggregation, Exporters, Merger, Partial, Plan, Processor, Step, Totals};
use eventstream_metrics::{InputRecords, InputRows};
use eventstream_record::Window;
use eventstream_text::escape::escaped_json;
use serde_json::json;

use self::datagram::{Datagram, Receiver};

#[derive(clap::Args)]
pub struct DecodeOptions {
    /// The capture file, in pcap or pcapng format, optionally compressed with gzip. If omitted or `-`, standard input
    /// is read.
    capture: Option<PathBuf>,
    /// The configuration file whose inputs decode the capture.
    #[arg(long)]
    config: PathBuf,
    /// Pass all UDP datagrams to this input. By default, each goes to the input that has its destination port.
    #[arg(long, value_name = "NAME")]
    input: Option<String>,
}

impl DecodeOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let mut config = Config::load(&self.config).map_err(|errors| errors.to_string())?;
        config.load_tables()?;
        let is_selected =
            |input: &&Input| self.input.as_deref().map_or(input.udp_port.is_some(), |name| name == &*input.name);
        let inputs = config.inputs.iter().filter(is_selected).filter_map(|input| OfflineInput::new(input, &config));
        let mut inputs: Vec<_> = inputs.collect::<Result<_, _>>()?;
        if inputs.is_empty() {
            let wanted = self.input.as_ref().map_or("UDP input".to_owned(), |name| format!("input `{name}`"));
            return Err(format!("{} has no {wanted} with a `decode` key", self.config.display()));
        }
        let path = self.capture.as_deref().filter(|path| path.as_os_str() != "-");
        let name = path.map_or("standard input".into(), |path| path.to_string_lossy());
        let in_capture = |error: String| format!("{name}: {error}");
        let file: Box<dyn BufRead> = match path {
            Some(path) => Box::new(BufReader::new(File::open(path).map_err(|error| in_capture(error.to_string()))?)),
            None if std::io::stdin().is_terminal() => return Err("specify a capture file, or pipe one in".to_owned()),
            None => Box::new(std::io::stdin().lock()),
        };
        // A pipe may come from a running capture, whose next packet can take a long time.
        let is_live = !path.is_some_and(|path| path.is_file());
        let mut out = Events(BufWriter::new(std::io::stdout().lock()));
        let (mut packet_count, mut receiver) = (0_u64, Receiver::default());
        let read = capture::read(file, |packet| {
            packet_count += 1;
            let route = |port| inputs.iter().position(|one| self.input.is_some() || one.input.port() == port);
            if let Some((index, datagram)) = receiver.receive(&packet, route) {
                inputs[index].decode(&datagram, packet.time_ns, &mut out)?;
            }
            if is_live { written(out.0.flush()) } else { Ok(()) }
        });
        let (skipped, mut warnings) = receiver.finish();
        let hint = warnings.first().cloned().unwrap_or_else(|| "try --input NAME".to_owned());
        warnings.extend(inputs.iter().flat_map(|one| {
            one.plan.take_warnings().into_iter().map(move |text| format!("input {}: {text}", one.input.name))
        }));
        warnings.extend(config.table_warnings());
        if config.lookups().any(|lookup| lookup.from == Some(LookupFrom::Dns)) {
            warnings.push("this command does not query DNS, so lookups with `from: dns` find nothing".to_owned());
        }
        // A capture that was interrupted still has results up to that point.
        let records = inputs.into_iter().map(|one| Ok((&*one.input.name, one.finish(&mut out)?)));
        let records: BTreeMap<&str, InputRecords> = records.collect::<Result<_, String>>()?;
        written(out.0.flush())?;
        if read.is_ok() || packet_count > 0 {
            let mut counts = json!({"packets": packet_count, "skipped": skipped, "inputs": records});
            if !warnings.is_empty() {
                counts["warnings"] = json!(warnings);
            }
            eprintln!("{counts:#}");
        }
        read.map_err(in_capture)?;
        if packet_count > 0 && skipped.0.values().sum::<u64>() == packet_count {
            return Err(in_capture(format!("no packet is a UDP datagram for an input's port; {hint}")));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Prints events as lines of JSON.
struct Events(BufWriter<StdoutLock<'static>>);

impl Events {
    fn print(&mut self, topic: &[u8], payload: &[u8]) -> Result<(), String> {
        // In valid JSON, these characters can only be whitespace between tokens.
        let payload = String::from_utf8_lossy(payload).replace(['\n', '\r', '\t'], " ");
        let line = format!("{{\"topic\":{},\"payload\":{payload}}}", json!(String::from_utf8_lossy(topic)));
        written(writeln!(self.0, "{}", escaped_json(line)))
    }
}

/// Exits successfully on a broken pipe, as with `head`.
fn written(result: std::io::Result<()>) -> Result<(), String> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => std::process::exit(0),
        result => result.map_err(|error| format!("cannot write to standard output: {error}")),
    }
}

/// An input whose clock is the capture's timestamps.
struct OfflineInput<'a> {
    input: &'a Input,
    plan: Arc<Plan>,
    processor: Processor,
    exporters: Exporters,
    summaries: Vec<OfflineSummary>,
    row_count: u64,
    now_ns: i64,
}

struct OfflineSummary {
    aggregation: Aggregation,
    spare: Partial,
    merger: Merger,
    /// `None` before the first datagram.
    window: Option<Window>,
}

impl<'a> OfflineInput<'a> {
    /// Returns `None` if the input has no decoder.
    fn new(input: &'a Input, config: &Config) -> Option<Result<Self, String>> {
        let exporters = Exporters::new(input.decoding.as_ref()?.flow_limits(), |step| step());
        let plan = Plan::new(input.decoder_spec(&config.limits)?);
        Some(plan.map_err(|error| format!("input {}: {error}", input.name)).map(|plan| {
            let summaries = plan.aggregations().iter().map(|aggregation| OfflineSummary {
                aggregation: aggregation.clone(),
                spare: aggregation.partial(),
                merger: aggregation.merger(),
                window: None,
            });
            let processor = Processor::new(&plan, &exporters);
            Self { input, processor, exporters, summaries: summaries.collect(), row_count: 0, now_ns: 0, plan }
        }))
    }

    fn decode(&mut self, datagram: &Datagram<'_>, time_ns: i64, out: &mut Events) -> Result<(), String> {
        // Packets from several interfaces can be slightly out of order.
        self.now_ns = self.now_ns.max(time_ns);
        self.release_overdue(self.now_ns, out)?;
        for index in 0..self.summaries.len() {
            let summary = &mut self.summaries[index];
            let current = Window::at(self.now_ns, summary.aggregation.every);
            let is_partial = self.now_ns > current.start_ns;
            let window = *summary.window.get_or_insert(Window { start_ns: self.now_ns, is_partial, ..current });
            if self.now_ns >= window.end_ns {
                summary.window = Some(current);
                self.close_window(index, window, false, out)?;
            }
        }
        let has_lines = self.input.format == InputFormat::Lines;
        for message in datagram.payload.split_inclusive(|byte| has_lines && *byte == b'\n') {
            let line = message.strip_suffix(b"\r\n").or(message.strip_suffix(b"\n"));
            let message = line.filter(|_| has_lines).unwrap_or(message);
            if !message.is_empty() {
                self.processor.start_from(datagram.source, datagram.source_port, self.now_ns);
                while let (_, Step::Full) = self.processor.fill(message, &mut []) {
                    self.processor.take_pending().map_or(Ok(()), |(topic, payload)| out.print(topic, payload))?;
                }
            }
        }
        Ok(())
    }

    /// Prints the flows whose sampling rate has not arrived by `due_ns`.
    fn release_overdue(&mut self, due_ns: i64, out: &mut Events) -> Result<(), String> {
        let mut error = None;
        let mut print =
            |_, topic: &[u8], payload: &[u8]| error = error.take().or_else(|| out.print(topic, payload).err());
        while self.processor.release_overdue(due_ns, &mut print) {}
        error.map_or(Ok(()), Err)
    }

    fn close_window(&mut self, index: usize, window: Window, is_last: bool, out: &mut Events) -> Result<(), String> {
        let OfflineSummary { aggregation, spare, merger, .. } = &mut self.summaries[index];
        spare.set_time(if is_last { i64::MAX } else { self.now_ns });
        // With `spread`, the second swap returns the emptied tables.
        let is_merged =
            (0..=u8::from(aggregation.has_spread())).all(|_| self.processor.swap(spare) && merger.absorb(spare));
        debug_assert!(is_merged, "the table belongs to another aggregation");
        let rows = Vec::from_iter(merger.finish(window, is_last).flat_map(|report| report.rows));
        self.row_count += rows.len() as u64;
        rows.iter().try_for_each(|row| out.print(row.topic.as_bytes(), &row.payload))
    }

    /// Prints the open windows as partial, and returns the input's counts.
    fn finish(mut self, out: &mut Events) -> Result<InputRecords, String> {
        self.release_overdue(i64::MAX, out)?;
        for index in 0..self.summaries.len() {
            if let Some(window) = self.summaries[index].window {
                self.close_window(index, Window { end_ns: self.now_ns, is_partial: true, ..window }, true, out)?;
            }
        }
        let totals = Totals::default();
        totals.add(&self.processor.take_counts());
        totals.add(&self.exporters.drop_held());
        let rows = InputRows { produced: self.row_count, published: self.row_count, ..InputRows::default() };
        Ok(InputRecords { rows, ..InputRecords::from(&totals.read()) })
    }
}
