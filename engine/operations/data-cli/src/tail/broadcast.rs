//! `eventstream tail --broadcast`: prints the events of a broadcast buffer, without connecting to the engine.

use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use eventstream_broadcast::{Delivery, Event, Reader};
use eventstream_config::{Broadcast, Config};
use eventstream_json::EventLine;
use eventstream_storage::TopicFilter;
use eventstream_text::escape::escaped;
use serde_json::json;

use super::{OUTPUT_BYTES, StopReason, TailOptions};

/// Time between two looks at the engine's state while no event comes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of looks in a row that must find no engine, because there is none for a moment in a takeover.
const STOPPED_POLLS: u64 = 50;

impl TailOptions {
    pub(super) fn print_broadcast(&self, name: &str) -> Result<ExitCode, StopReason> {
        let parse = |text: &String| TopicFilter::parse(text).map_err(|why| format!("filter `{text}`: {why}"));
        let filters: Vec<_> = self.filters.iter().map(parse).collect::<Result<_, _>>().map_err(StopReason::Error)?;
        let is_wanted = |topic: &[u8]| filters.is_empty() || filters.iter().any(|filter| filter.matches(topic));
        let failed = |error: eventstream_broadcast::Error| StopReason::Error(error.to_string());
        let path = self.broadcast_path(name).map_err(StopReason::Error)?;
        let mut reader = Reader::watch(&path).map_err(failed)?;
        let deadline = self.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let mut out = BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock());
        let mut left = self.count.unwrap_or(u64::MAX);
        let mut is_idle = false;
        let mut was_delayed = false;
        let mut stopped_count = 0_u64;
        while left > 0 {
            let delay = reader.delay();
            if delay.is_some() != was_delayed && reader.is_engine_running() {
                was_delayed = !was_delayed;
                self.report_delay(&mut out, delay)?;
            }
            let time_left = deadline.map_or(POLL_INTERVAL, |deadline| deadline.duration_since(Instant::now()));
            if time_left.is_zero() {
                break;
            }
            let wait = if is_idle { time_left.min(POLL_INTERVAL) } else { Duration::ZERO };
            let delivery = reader.wait(wait).map_err(failed)?;
            let has_waited = std::mem::replace(&mut is_idle, delivery.is_none());
            stopped_count = if is_idle { stopped_count } else { 0 };
            match delivery {
                Some(Delivery::Event(event)) if !is_wanted(event.topic) => {}
                Some(Delivery::Event(event)) => {
                    self.write_broadcast(&mut out, &event)?;
                    left -= 1;
                }
                Some(Delivery::Missed(count)) => {
                    let text = format!("the engine overwrote {count} events because they were not read in time");
                    self.report(&mut out, &json!({"dropped": count}), &text)?;
                }
                Some(Delivery::Gap) => {
                    let text = "an unknown number of events is missing: the engine crashed, or the file was deleted";
                    self.report(&mut out, &json!({"dropped": null}), text)?;
                }
                None if !has_waited => out.flush()?,
                None => {
                    stopped_count = if reader.is_engine_running() { 0 } else { stopped_count + 1 };
                    if stopped_count == STOPPED_POLLS {
                        eprintln!("eventstream: no engine is writing {}; waiting for one", path.display());
                    }
                }
            }
        }
        out.flush()?;
        if left > 0 && !path.exists() {
            return Err(StopReason::Error(format!("no engine has created {} within --timeout", path.display())));
        }
        Ok(ExitCode::from(u8::from(left > 0)))
    }

    fn report_delay(&self, out: &mut impl Write, delay: Option<Duration>) -> io::Result<()> {
        let delay_ms = delay.map_or(0, |delay| delay.as_millis().max(1));
        let text = match delay {
            Some(_) => format!("events are delayed, by {delay_ms} ms so far; check the engine's disk and its handlers"),
            None => "events are on time again".to_owned(),
        };
        self.report(out, &json!({"delay_ms": delay_ms}), &text)?;
        out.flush()
    }

    fn broadcast_path(&self, name: &str) -> Result<PathBuf, String> {
        let Some(file) = &self.config else { return Ok(Broadcast::path_of(name, None)) };
        let buffers = Config::load(file).map_err(|errors| errors.to_string())?.broadcast;
        buffers.iter().find(|buffer| *buffer.name == *name).map(Broadcast::path).ok_or_else(|| {
            let names = Vec::from_iter(buffers.iter().map(|buffer| &*buffer.name)).join(", ");
            format!("{} has no broadcast buffer `{name}`; it has [{names}]", file.display())
        })
    }

    fn write_broadcast(&self, out: &mut impl Write, event: &Event<'_>) -> io::Result<()> {
        let topic = String::from_utf8_lossy(event.topic);
        if event.is_too_large {
            let text =
                format!("an event of {} has no payload, because it is too large for the ring", escaped(event.topic));
            self.report(out, &json!({"too_large": {"topic": topic}}), &text)
        } else if self.json {
            let line = EventLine::new(&topic, event.payload, event.arrival_ns, None).with_id(event.id);
            crate::write_json(out, &line)
        } else {
            self.write_text(out, event.topic, event.payload)
        }
    }
}
