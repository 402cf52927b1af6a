//! Explains what each bridge would do with an event, for `eventstream decode`.

use std::sync::{Arc, Mutex};

use eventstream_bridging::Sample;
use eventstream_client::{Class, EventMetadata, EventRef, Priority};
use eventstream_protocol::{DEFAULT_STREAM, TopicFilter};
use eventstream_text::escape::escaped;

use crate::config::{Bridge, Config, Target};
use crate::item::{Origin, UniqueTimes, Unshaped};
use crate::shape::{Selector, Shaper, syslog_fields};
use crate::targets::{Merger, preview};

/// Stands for the id of the event log, in the keys of events.
const LOG: &str = "0000000000000000";

pub struct Preview {
    bridges: Vec<OfflineBridge>,
    next_offset: u64,
}

struct OfflineBridge {
    config: Bridge,
    selects: Box<dyn FnMut(EventRef<'_>) -> bool>,
    shaper: Option<Shaper>,
    merger: Arc<Mutex<Merger>>,
}

impl Preview {
    pub fn new(config: Config) -> Self {
        let offline = |config: Bridge| OfflineBridge {
            selects: match (Selector::new(&config), config.condition()) {
                (Some(mut selector), _) => Box::new(move |event| selector.selects(event)),
                (None, mut filter) => Box::new(move |event| filter.as_mut().is_none_or(|it| it.matches(event.payload))),
            },
            shaper: Shaper::new(&config).map(Shaper::without_dns),
            merger: Arc::default(),
            config,
        };
        Self { bridges: config.bridges.into_iter().map(offline).collect(), next_offset: 0 }
    }

    pub fn explain(&mut self, Sample { topic, payload, time_ns, priority, is_batch }: Sample) -> Vec<String> {
        let metadata = EventMetadata {
            id: None,
            sent_time_ns: None,
            priority: Priority::from_wire(priority),
            class: if is_batch { Class::Batch } else { Class::Transactional },
            delivery_count: 1,
            node: 0,
            epoch: 0,
            offset: Some(self.next_offset),
            received_time_ns: time_ns,
            sub: 0,
        };
        let event = EventRef { topic: &topic, payload: &payload, metadata: &metadata };
        self.next_offset += 1;
        let mut lines = Vec::from_iter(syslog_fields(event).map(|json| format!("in bridges also {json}")));
        for bridge in &mut self.bridges {
            let name = bridge.config.name.clone();
            match bridge.outputs(event) {
                Err(reason) => lines.push(format!("bridge {name} sends nothing: {reason}")),
                Ok(outputs) => outputs.into_iter().for_each(|(place, bytes)| {
                    lines.push(format!("bridge {name} sends to {place}"));
                    let text = bytes.strip_suffix(b"\n").unwrap_or(&bytes);
                    lines.extend(text.split(|byte| *byte == b'\n').map(|line| format!("  {}", escaped(line))));
                }),
            }
        }
        lines
    }
}

impl OfflineBridge {
    fn outputs(&mut self, event: EventRef<'_>) -> Result<Vec<(String, Vec<u8>)>, String> {
        let Self { config, selects, shaper, merger } = self;
        if !TopicFilter::parse(&config.filter)?.matches(event.topic.as_bytes()) {
            return Err(format!("the topic does not match `filter: {}`", config.filter));
        }
        if !selects(event) {
            return Err(format!("`where: {}` is false", config.payload_filter.as_deref().unwrap_or_default()));
        }
        let origin = Origin { log: LOG.into(), stream: DEFAULT_STREAM.into(), sequence: 0, group: Arc::default() };
        let chunk = Unshaped::new(origin, &[event]);
        let slice = chunk.slice();
        match shaper.as_mut().map(|shaper| shaper.apply(chunk.events())) {
            Some(results) => chunk.complete(results),
            None => chunk.complete_unchanged(),
        }
        let item = slice.items().next().expect("the chunk has one event");
        let shaped = item.shaped;
        if let Target::File(file) = &config.target
            && shaped.is_discarded
        {
            return Err(match &file.all_rules()[usize::from(shaped.rule_index)].condition {
                Some((text, _)) => format!("rules[{}] discards it, because `{text}` is true", shaped.rule_index),
                None => "no rule with a path matches".to_owned(),
            });
        }
        UniqueTimes::default().assign(&item);
        preview(config, &item, merger).map_err(|reason| format!("it becomes a dead letter: {reason}"))
    }
}
