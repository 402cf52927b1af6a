//! Decodes JSON payloads. One that is invalid, or too large for an event, is kept as text in `message`.
//!
//! A filter cannot judge an invalid object by fields that it cannot see. Such a payload is stored if it may match, but
//! summaries count it only if it does.

use std::io::Write as _;

use eventstream_record::columns::{Key, RowBuilder, RowPrefix};
use eventstream_record::filter::{Filter, Test};
use eventstream_record::json::{JsonError, Scanner};
use eventstream_record::scalars::HourCache;
use eventstream_record::scan::{floor_char_boundary, trim_line};
use eventstream_record::schema::Schema;
use eventstream_record::value::{Address, Record, Value};
use eventstream_record::writer::SLACK_BYTES;

use super::{Output, Shed, Stages, admit, is_kept, meets_filter, shorter_limit, write_or_shorten};
use crate::counts::{Counter, Counts, Undecodable};
use crate::frames::{FrameWriter, Target};
use crate::plan::Plan;
use crate::spec::Keep;

/// The object for an invalid payload leaves one part in this many of an event to the topic and the added fields.
const MARGIN_SHARE: usize = 64;

/// One agent's buffers.
pub(super) struct JsonDecoder {
    scanner: Scanner,
    /// The object that stands for an invalid payload.
    object: Box<[u8]>,
    /// The part of the input's filter that an invalid object must meet.
    known_part: Option<Filter>,
}

impl JsonDecoder {
    pub(super) fn new(plan: &Plan) -> Self {
        let bytes = plan.spec.event_bytes_max;
        let filter = plan.filter.as_ref().filter(|_| plan.spec.keep != Keep::None);
        Self {
            scanner: Scanner::new(&plan.schema, bytes.max(64 * 1024)),
            object: vec![0; bytes + SLACK_BYTES].into(),
            known_part: filter.map(|filter| known_part(filter, true, &plan.schema)),
        }
    }
}

/// Replaces each condition that the text of an invalid object cannot decide by the result `assumed`.
fn known_part(filter: &Filter, assumed: bool, schema: &Schema) -> Filter {
    let of_all = |terms: &[Filter]| terms.iter().map(|term| known_part(term, assumed, schema)).collect();
    let reads_only = |name| filter.fields().into_iter().all(|field| schema.fields[field].0 == name);
    match filter {
        Filter::All(terms) => Filter::All(of_all(terms)),
        Filter::Any(terms) => Filter::Any(of_all(terms)),
        Filter::Not(term) => Filter::Not(Box::new(known_part(term, !assumed, schema))),
        Filter::Test(_, Test::Contains(_)) if reads_only("message") => filter.clone(),
        _ if reads_only("source") => filter.clone(),
        _ if assumed => Filter::All(Vec::new()),
        _ => Filter::Any(Vec::new()),
    }
}

impl Output<'_> {
    pub(super) fn scan_json(
        &mut self,
        decoder: &mut JsonDecoder,
        payload: &[u8],
        source: Address,
    ) -> Result<bool, Undecodable> {
        // Valid JSON is passed on unchanged, including the white space around it.
        let line = trim_line(payload);
        let text = if line.len() == payload.len() || line.trim_ascii().len() == payload.trim_ascii().len() {
            payload
        } else {
            line
        };
        match decoder.scanner.scan(text, Some(source)).map(|record| self.json(&record, text, false)) {
            Ok(is_done) => Ok(is_done),
            // A NUL after the last line break arrives as a line of its own.
            Err(_) if line.is_empty() => Ok(true),
            Err(_) if self.latin1_json(decoder, line, source) => Ok(true),
            Err(_) if self.stages.plan.spec.keeps_invalid => self.invalid_json(decoder, line, source),
            Err(JsonError::Syntax) => Err(Undecodable::Syntax),
            Err(JsonError::TooDeep) => Err(Undecodable::TooDeep),
        }
    }

    /// Processes `text` and returns true, if it is valid JSON once the bytes that are not UTF-8 are read as Latin-1.
    #[cold]
    fn latin1_json(&mut self, decoder: &mut JsonDecoder, text: &[u8], source: Address) -> bool {
        if str::from_utf8(text).is_ok() {
            return false;
        }
        let bytes_max = self.stages.plan.spec.event_bytes_max;
        let mut spare = &mut decoder.object[..bytes_max];
        let written = text.utf8_chunks().try_for_each(|chunk| {
            spare.write_all(chunk.valid().as_bytes())?;
            chunk.invalid().iter().try_for_each(|byte| write!(spare, "{}", char::from(*byte)))
        });
        let length = bytes_max - spare.len();
        let json = &decoder.object[..length];
        written.is_ok() && decoder.scanner.scan(json, Some(source)).is_ok_and(|record| self.json(&record, json, false))
    }

    /// Processes `{"message":TEXT}`, so that filters, rules and topics see the record as it will be stored.
    #[cold]
    fn invalid_json(&mut self, decoder: &mut JsonDecoder, text: &[u8], source: Address) -> Result<bool, Undecodable> {
        let Stages { plan, frames, counts, .. } = self.stages;
        let object_bytes_max = plan.spec.event_bytes_max - plan.spec.event_bytes_max / MARGIN_SHARE;
        let mut bytes_max = None;
        let object = loop {
            build_text(&mut frames.row, text, bytes_max);
            match frames.row.row().and_then(|row| row.print(&mut decoder.object, &mut HourCache::default())) {
                Some(length) if length <= object_bytes_max => break &decoder.object[..length],
                _ => bytes_max = Some(shorter_limit(plan, text.len(), bytes_max).ok_or(Undecodable::Syntax)?),
            }
        };
        let kept_before = counts.get(Counter::Kept);
        let record = decoder.scanner.scan(object, Some(source)).map_err(|_| Undecodable::Syntax)?;
        let known_part = decoder.known_part.as_ref().filter(|_| text.trim_ascii_start().starts_with(b"{"));
        self.json(&record, object, known_part.is_some_and(|filter| filter.matches(&record)));
        if bytes_max.is_some() && self.stages.counts.get(Counter::Kept) > kept_before {
            self.stages.counts.count(Counter::Shortened);
        }
        Ok(true)
    }

    /// A record that `may_match` the filter is kept even if it does not.
    #[inline(always)]
    fn json(&mut self, record: &impl Record, payload: &[u8], may_match: bool) -> bool {
        self.stages.counts.count(Counter::Decoded);
        if let Some((mut steps, _)) = self.stages.extended() {
            steps.may_match = may_match;
            steps.json(record, payload, &mut self.target);
            return true;
        }
        let Stages { plan, counts, tables, sampler, shed, frames, .. } = self.stages;
        let is_admitted = match may_match && *shed != Shed::Records && !meets_filter(plan, record) {
            true => is_kept(plan, (sampler, *shed), counts),
            false => admit(plan, tables, (sampler, *shed), counts, record),
        };
        if is_admitted {
            write_unchanged(plan, counts, frames, (record, payload), &mut self.target);
        }
        true
    }
}

/// Writes `payload` as it is, if it fits, and counts the outcome.
#[inline(always)]
pub(super) fn write_unchanged(
    plan: &Plan,
    counts: &mut Counts,
    frames: &mut FrameWriter,
    (record, payload): (&impl Record, &[u8]),
    target: &mut Target<'_>,
) {
    if frames.write_copy(plan, record, payload, target) {
        counts.count(Counter::Kept);
    } else {
        write_as_text(plan, counts, frames, (record, payload), target);
    }
}

/// Writes the start of a `payload` that is too large, and counts the outcome.
#[cold]
pub(super) fn write_as_text(
    plan: &Plan,
    counts: &mut Counts,
    frames: &mut FrameWriter,
    (record, payload): (&impl Record, &[u8]),
    target: &mut Target<'_>,
) {
    write_or_shorten(plan, counts, payload.len(), |bytes_max| {
        build_text(&mut frames.row, payload, bytes_max);
        bytes_max.is_some() && frames.write_row(plan, record, target)
    });
}

/// Builds a row with `text` in `message`. With `bytes_max`, the text is cut and marked as truncated.
fn build_text(row: &mut RowBuilder, text: &[u8], bytes_max: Option<usize>) {
    let text = bytes_max.map_or(text, |bytes| &text[..floor_char_boundary(text, bytes)]);
    row.start(RowPrefix::default());
    row.push(const { Key::of("message") }, Value::Text(text));
    row.push(const { Key::of("truncated") }, bytes_max.map_or(Value::Absent, |_| Value::Bool(true)));
}
