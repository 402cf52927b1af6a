//! Extracts fields from the text of a record, and makes them [added fields](crate::added).
//!
//! - **Threads**: the control thread compiles an [`Extraction`]. Each ingest agent has its own [`Extractor`].
//! - **Invariant**: a rule does not allocate, takes time linear in the length of its text, and changes no other field.

mod csv;
mod event;
mod json;
mod output;
mod pairs;
mod regex;
mod rule;

use eventstream_record::canonical::with_utf8;
use eventstream_record::error::{SpecError, check_range};
use eventstream_record::json::Scanner;
use eventstream_record::schema::{Phase, Schema};
use eventstream_record::value::{Record, SOURCE, Value};

use self::output::Output;
use self::regex::Matcher;
use self::rule::Rule;
use crate::added::AddedFields;
use crate::counts::{Counter, Counts};
use crate::spec::{ExtractFormat, ExtractSpec, ExtractType, Spec};
use crate::syslog::SenderZones;

const RULES_MAX: usize = 64;
/// Maximum length of the text that a rule reads. No event is this large.
const TEXT_BYTES_MAX: usize = (64 << 10) - 4;

/// Evaluates an expression for every byte at compile time. Reading the table takes no branch.
macro_rules! byte_table {
    (|$byte:ident| $value:expr) => {
        const {
            let (mut table, mut $byte) = (
                [{
                    let $byte = 0_u8;
                    $value
                }; 256],
                0_u8,
            );
            while $byte < u8::MAX {
                $byte += 1;
                table[$byte as usize] = $value;
            }
            table
        }
    };
}
use byte_table;

/// The rules of an input.
#[derive(Debug)]
pub(crate) struct Extraction {
    rules: Vec<Rule>,
    /// The first phase that needs an extracted field.
    pub(crate) phase: Phase,
}

impl Extraction {
    pub(crate) fn compile(spec: &Spec, schema: &mut Schema) -> Result<Self, SpecError> {
        let has_text = spec.decoder.properties().has_messages;
        check_range("extract", spec.extract.len(), 0..=if has_text { RULES_MAX } else { 0 })?;
        let compile =
            |(index, rule)| Rule::compile(rule, schema).map_err(|error| SpecError { rule: Some(index), ..error });
        let rules = spec.extract.iter().enumerate().map(compile).collect::<Result<_, _>>()?;
        Ok(Self { rules, phase: Phase::Render })
    }

    /// Chooses the phase, once all users of the fields are compiled.
    pub(crate) fn schedule(&mut self, schema: &Schema) {
        let extracted = (0..schema.fields.len()).filter(|&field| schema.is_extracted(field));
        self.phase = extracted.map(|field| schema.first_use(field)).fold(Phase::Render, Phase::min);
    }
}

/// One agent's buffers.
pub(crate) struct Extractor {
    /// The current rule's text as UTF-8. It is a copy, because it may be among the fields that the rule adds to.
    text: Vec<u8>,
    name: Vec<u8>,
    unescaped: Vec<u8>,
    scanner: Scanner,
    matcher: Matcher,
}

impl Extractor {
    /// Returns `None` if the input has no rules.
    pub(crate) fn new(Extraction { rules, .. }: &Extraction) -> Option<Self> {
        (!rules.is_empty()).then(|| Self {
            text: Vec::with_capacity(event::LEEF_MARKER.len() + TEXT_BYTES_MAX),
            name: Vec::with_capacity(output::NAME_BYTES_MAX + 1),
            unescaped: Vec::with_capacity(TEXT_BYTES_MAX),
            scanner: Scanner::new(&Schema::json(), 0),
            matcher: Matcher::new(rules.iter().filter_map(Rule::regex)),
        })
    }

    /// Applies the rules to a record that arrived at `now_ns`.
    #[inline(never)]
    pub(crate) fn run(
        &mut self,
        extraction: &Extraction,
        base: &impl Record,
        (zones, now_ns): (&SenderZones, i64),
        fields: &mut AddedFields,
        counts: &mut Counts,
    ) {
        let Self { text, name, unescaped, scanner, matcher } = self;
        let Value::Address(sender) = base.get(SOURCE) else { return };
        let (mut is_matched, mut is_limited) = (false, false);
        for rule in &extraction.rules {
            let record = fields.on(base);
            if rule.filter.as_ref().is_some_and(|filter| !filter.matches(&record)) {
                continue;
            }
            let Value::Text(source) = record.get(rule.from) else { continue };
            text.clear();
            if let Some((app, marker @ [tag @ .., _])) = rule.relayed_marker
                && matches!(record.get(app), Value::Text(app) if app == tag)
            {
                text.extend_from_slice(marker);
            }
            let copy = |source: &[u8]| (source.len() <= TEXT_BYTES_MAX).then(|| text.extend_from_slice(source));
            if with_utf8(source, copy).is_none() {
                is_limited = true;
                continue;
            }
            name.clear();
            name.extend_from_slice(rule.prefix.as_bytes());
            let clock = (zones, sender, now_ns);
            let mut out = Output { rule, name, fields, counts, clock, is_limited: &mut is_limited };
            is_matched |= rule.apply(text, unescaped, (scanner, matcher), &mut out);
        }
        if is_limited {
            counts.count(Counter::Limited);
        }
        if !is_matched {
            counts.count(Counter::Unmatched);
        }
    }
}

/// Returns the position of `part` in `text`.
#[inline(always)]
fn find(text: &[u8], part: &[u8]) -> Option<usize> {
    match part {
        [byte] => eventstream_record::scan::find(text, *byte),
        _ => memchr::memchr_iter(*part.first()?, text).find(|&at| text[at..].starts_with(part)),
    }
}

/// Returns the position of the first `end` that no backslash escapes.
#[inline]
fn find_unescaped(text: &[u8], end: u8) -> Option<usize> {
    let mut at = 0;
    loop {
        at += eventstream_record::scan::find(&text[at..], end)?;
        if text[..at].iter().rev().take_while(|&&byte| byte == b'\\').count().is_multiple_of(2) {
            return Some(at);
        }
        at += 1;
    }
}

/// Resolves a backslash before one of `escapes`. Any other backslash is kept, as in a Windows path.
#[inline]
fn unescape<'a>(mut text: &'a [u8], escapes: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    buffer.clear();
    while let Some(at) = eventstream_record::scan::find(text, b'\\') {
        let (byte, length) = match text.get(at + 1).filter(|next| escapes.contains(next)) {
            Some(b'n') => (b'\n', 2),
            Some(b'r') => (b'\r', 2),
            Some(&byte) => (byte, 2),
            None => (b'\\', 1),
        };
        buffer.extend_from_slice(&text[..at]);
        buffer.push(byte);
        text = &text[at + length..];
    }
    if buffer.is_empty() {
        return text;
    }
    buffer.extend_from_slice(text);
    buffer
}

/// Returns whether a key that nothing delimits can contain `byte`.
#[inline(always)]
fn is_key_byte(byte: u8) -> bool {
    byte_table!(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.' | b'@' | 0x80..))
        [usize::from(byte)]
}

/// Splits `text` before its last run of bytes for which `belongs` holds.
#[inline(always)]
fn split_last_run(text: &[u8], belongs: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    text.split_at(text.iter().rposition(|&byte| !belongs(byte)).map_or(0, |at| at + 1))
}
