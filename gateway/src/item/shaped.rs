//! The results of shaping: for one event while it is being shaped, and for all events of a chunk.

use std::sync::atomic::{AtomicBool, Ordering};

use super::events::Span;

/// The values that were derived from an event's original payload.
#[derive(Clone, Debug, Default)]
pub struct Shaped {
    /// The route among the event's names, unless it is just the topic.
    pub(super) route: Option<Span>,
    /// The Kafka record key, if it has a template.
    pub(super) record_key: Span,
    /// The record's own time, if the bridge uses it and the record has one.
    pub time_ns: Option<u64>,
    /// Whether the payload was a summary's row, if a shape for Graphite has changed it.
    pub was_summary_row: Option<bool>,
    /// The index of the file target's rule that applies.
    pub rule_index: u16,
    pub(super) is_last_line_written: Flag,
    /// Whether the file target's rules discard the event.
    pub is_discarded: bool,
    /// Whether the shape has left nothing of the payload.
    pub is_emptied: bool,
    /// Whether values in the route or in a series were replaced because of `max_field_values`.
    pub is_over_value_limit: bool,
    /// Whether that includes the parts of the topic.
    pub is_over_name_limit: bool,
    /// The sorted hashes of the event's series that become `other`.
    pub other_series: Vec<u128>,
}

/// A flag that only the lane's writer uses, and that the copy of an event inherits.
#[derive(Debug, Default)]
pub(super) struct Flag(pub(super) AtomicBool);

impl Clone for Flag {
    fn clone(&self) -> Self {
        Self(self.0.load(Ordering::Relaxed).into())
    }
}

/// The line of a file rule with `continue`. An event's payload starts with these.
#[derive(Clone)]
pub(super) struct EarlierLine {
    pub(super) path: Span,
    pub(super) rule_index: u16,
    /// The position after it in the payload.
    pub(super) end: usize,
    pub(super) is_written: Flag,
}

/// One event's results, apart from its payload. Its buffers are reused for the next event.
#[derive(Default)]
pub struct Draft {
    pub shaped: Shaped,
    pub(super) names: String,
    pub(super) earlier_lines: Vec<EarlierLine>,
}

impl Draft {
    pub fn clear(&mut self) {
        self.shaped = Shaped::default();
        self.names.clear();
        self.earlier_lines.clear();
    }

    pub fn route(&self) -> Option<&str> {
        self.shaped.route.map(|route| &self.names[route.range()])
    }

    /// Returns the paths of the event's earlier lines, and its route.
    pub fn routes<'a>(&'a self, topic: &'a str) -> impl Iterator<Item = &'a str> {
        let earlier = self.earlier_lines.iter().map(|line| &self.names[line.path.range()]);
        earlier.chain([self.route().unwrap_or(topic)])
    }

    pub fn set_route(&mut self, route: &str) {
        self.shaped.route = Some(Span::of_appended_text(&mut self.names, route));
    }

    pub fn set_record_key(&mut self, key: &str) {
        self.shaped.record_key = Span::of_appended_text(&mut self.names, key);
    }

    /// Starts the line of a file rule at a position in the payload. The current route becomes that of an earlier line.
    pub fn start_line(&mut self, rule_index: u16, position: usize) {
        let rule_index = std::mem::replace(&mut self.shaped.rule_index, rule_index);
        let earlier = |path| EarlierLine { path, rule_index, end: position, is_written: Flag::default() };
        self.earlier_lines.extend(self.shaped.route.take().map(earlier));
    }
}

#[derive(Default)]
pub(super) struct ShapedEvent {
    pub(super) shaped: Shaped,
    pub(super) payload: Span,
    pub(super) names: Span,
    pub(super) earlier_lines: Span,
}

/// The results of all events in a chunk.
#[derive(Default)]
pub struct ShapedEvents {
    pub(super) events: Vec<ShapedEvent>,
    pub(super) payloads: Vec<u8>,
    pub(super) names: String,
    pub(super) earlier_lines: Vec<EarlierLine>,
}

impl ShapedEvents {
    pub fn reserve(&mut self, count: usize) {
        self.events.reserve_exact(count);
    }

    pub fn push(&mut self, draft: &mut Draft, payload: &[u8]) {
        self.events.push(ShapedEvent {
            shaped: std::mem::take(&mut draft.shaped),
            payload: Span::of_appended(&mut self.payloads, payload),
            names: Span::of_appended_text(&mut self.names, &draft.names),
            earlier_lines: Span::of_appended(&mut self.earlier_lines, &draft.earlier_lines),
        });
    }

    /// Moves the results to buffers of exactly their size, because the bridge's limits count only the used bytes.
    pub fn take(&mut self) -> Self {
        Self {
            events: std::mem::take(&mut self.events),
            payloads: self.payloads.drain(..).as_slice().into(),
            names: self.names.drain(..).as_str().into(),
            earlier_lines: self.earlier_lines.drain(..).as_slice().into(),
        }
    }

    pub fn payload_bytes(&self) -> usize {
        self.payloads.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Shaped> {
        self.events.iter().map(|event| &event.shaped)
    }
}
