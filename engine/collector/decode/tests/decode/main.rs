//! Tests of the decoders, filters and summaries through the crate's public interface.

mod alerts;
mod columns;
mod equivalence;
mod extract;
mod filters;
mod flow_exporters;
mod flow_marks;
mod flow_sets;
mod flow_sums;
mod flow_times;
mod flows;
mod lookups;
mod many_keys;
mod packets;
mod queries;
mod regexes;
mod robustness;
mod scaled_filters;
mod shedding;
mod spread;
mod summaries;
mod syslog;
mod text;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use eventstream_decode::{
    Counts, Decoder, Exporters, Measurement, Merger, Plan, Processor, SeriesUpdate, Shed, Spec, Step, Totals,
};
use eventstream_record::Window;
use eventstream_record::columns::{TypedRow, TypedSet};
use serde_json::Value;

/// 2026-03-14T09:26:53Z.
const NOW_NS: i64 = 1_773_480_413_000_000_000;

fn sender(host: u8) -> [u8; 16] {
    Ipv4Addr::new(192, 0, 2, host).to_ipv6_mapped().octets()
}

/// An input with three agents.
struct Input {
    plan: Arc<Plan>,
    exporters: Exporters,
    agents: Vec<Processor>,
    mergers: Vec<Merger>,
    totals: Totals,
    buffer_bytes: usize,
    topics: Vec<String>,
    /// The sizes of the statsd sets, as the Prometheus page receives them.
    set_sizes: Vec<f64>,
    shed: Shed,
    port: u16,
    now_ns: i64,
}

/// Returns the JSON of each event in a payload, which is JSON, a typed row or a typed set.
fn printed(payload: &[u8]) -> Vec<String> {
    let mut buffer = vec![0; 2 * payload.len() + 8192];
    let mut print = |index| {
        let length = match TypedSet::parse(payload) {
            Some(set) => set.print(index, &mut buffer, &mut Default::default()),
            None if serde_json::from_slice::<Value>(payload).is_ok() => return payload.to_vec(),
            None => {
                let row = TypedRow::parse(payload).unwrap();
                row.print(&mut buffer, &mut Default::default()).filter(|length| *length == row.json_bytes())
            }
        };
        buffer[..length.unwrap()].to_vec()
    };
    let count = TypedSet::parse(payload).map_or(1, |set| set.row_count());
    (0..count).map(|index| String::from_utf8(print(index)).unwrap()).collect()
}

impl Input {
    fn of(decoder: Decoder) -> Self {
        Self::new(Spec::new(decoder, "events"))
    }

    fn new(spec: Spec) -> Self {
        Self::with_exporters(spec, Exporters::default())
    }

    fn with_exporters(spec: Spec, exporters: Exporters) -> Self {
        let plan = Plan::new(spec).unwrap();
        let agents = (0..3).map(|_| Processor::new(&plan, &exporters).with_rows(true).with_sets(true)).collect();
        let mergers = plan.aggregations().iter().map(|aggregation| aggregation.merger()).collect();
        Self {
            plan,
            exporters,
            agents,
            mergers,
            totals: Totals::default(),
            buffer_bytes: 2048,
            topics: Vec::new(),
            set_sizes: Vec::new(),
            shed: Shed::Nothing,
            port: 5000,
            now_ns: NOW_NS,
        }
    }

    /// Returns the input of the next run, with the exporters that this one has saved.
    fn restarted(&self) -> Self {
        let saved = serde_json::json!([self.exporters.list(), self.exporters.long_flows()]);
        let (exporters, long_flows): (Vec<_>, Vec<_>) = serde_json::from_value(saved).unwrap();
        let next = Self { now_ns: self.now_ns, ..Self::new(self.plan.spec().clone()) };
        next.exporters.restore(&exporters, next.now_ns);
        next.exporters.restore_long_flows(&long_flows);
        next
    }

    fn send(&mut self, payload: impl AsRef<[u8]>) -> Vec<Value> {
        self.send_to(0, 1, payload)
    }

    fn send_to(&mut self, agent: usize, host: u8, payload: impl AsRef<[u8]>) -> Vec<Value> {
        let (agent, mut buffer, mut events) = (&mut self.agents[agent], vec![0; self.buffer_bytes], Vec::new());
        agent.start(sender(host), self.port, self.now_ns);
        agent.shed(self.shed);
        loop {
            let (bytes, step) = agent.fill(payload.as_ref(), &mut buffer);
            // As in the engine, an event that fits into an empty buffer waits for the next one.
            let oversized = if bytes == 0 { agent.take_pending() } else { None };
            for (topic, payload) in eventstream_decode::events(&buffer[..bytes]).chain(oversized) {
                for json in printed(payload) {
                    self.topics.push(String::from_utf8(topic.to_vec()).unwrap());
                    events.push(serde_json::from_str(&json).unwrap());
                }
            }
            if step != Step::Full {
                break;
            }
        }
        self.totals.add(&agent.take_counts());
        self.counts();
        events
    }

    /// Lets time pass, and returns the flows that have stopped waiting for a sampling rate.
    fn wait(&mut self, seconds: u32) -> Vec<Value> {
        self.now_ns += i64::from(seconds) * 1_000_000_000;
        let (agent, mut events) = (&mut self.agents[0], Vec::new());
        while agent.release_overdue(self.now_ns, |_, _, json| events.push(serde_json::from_slice(json).unwrap())) {}
        self.totals.add(&agent.take_counts());
        events
    }

    fn counts(&self) -> Counts {
        let counts = self.totals.read();
        assert!(counts.is_balanced(), "{counts:?}");
        counts
    }

    /// Closes the window of the first aggregation, and returns its rows.
    fn flush(&mut self) -> Vec<Value> {
        self.flush_window(Window::at(NOW_NS, Duration::from_secs(10)))
    }

    fn flush_window(&mut self, window: Window) -> Vec<Value> {
        let mut partial = self.plan.aggregations()[0].partial();
        for agent in &mut self.agents {
            assert!(agent.swap(&mut partial) && self.mergers[0].absorb(&mut partial));
        }
        let mut observe = |update: SeriesUpdate<'_>| {
            if let Measurement::Set(size) = update.measurement {
                self.set_sizes.push(size);
            }
        };
        let report = self.mergers[0].finish_with(window, true, &mut observe).next().unwrap();
        self.topics.extend(report.rows.iter().map(|row| row.topic.clone()));
        report.rows.iter().map(|row| serde_json::from_slice(&row.payload).unwrap()).collect()
    }
}

/// Asserts that there is one event for each expected object, with at least its fields. `null` stands for absent.
#[track_caller]
fn assert_fields(events: &[Value], expected: &[Value]) {
    assert_eq!(events.len(), expected.len(), "{events:?}");
    for (event, expected) in events.iter().zip(expected) {
        for (key, value) in expected.as_object().unwrap() {
            assert_eq!(&event[key], value, "{key} in {event}");
        }
    }
}
